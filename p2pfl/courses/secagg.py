"""Names that programs import from here since the first release."""

from p2pfl.rounds.secure.messages import Confirm, Confirmation, Enlist, Keys, Mask, Masked, Reveal, Seeds, Share, Shares
from p2pfl.rounds.secure.session import (
    AggregationLeft,
    digest,
    distributed,
    masked_hash,
    signer_of,
    tensors_of,
    unhurried,
    words_of,
    words_schema,
)
from p2pfl.rounds.secure.session import SecAggContext as Secrecy
from p2pfl.rounds.secure.session import SessionInput as Given

__all__ = [
    "AggregationLeft", "Confirm", "Confirmation", "Enlist", "Given", "Keys", "Mask", "Masked", "Reveal", "Secrecy",
    "Seeds", "Share", "Shares", "digest", "distributed", "masked_hash", "signer_of", "tensors_of", "unhurried",
    "words_of", "words_schema",
]  # fmt: skip
