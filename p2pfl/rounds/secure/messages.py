"""The messages with which a course begins a masked sum of updates, or of metrics."""

from p2pfl.rounds.secure.cohort_hosts import HostSeats
from p2pfl.sums.exact.messages import MaskedSummand, SumKey
from p2pfl.sums.protocols.exact import SignedKey
from p2pfl.sums.sliced.messages import MaskedPiece
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = ["Abstention", "AddMetrics", "Enlist", "EvaluateHidden", "FetchUpload", "Keys"]


class Keys(Message, reveals=Reveals.NOTHING):
    """The answer to Enlist: the client's signed keys for this session. It reveals only that the training is done.

    The keys are empty if the client has already helped to reveal a sum with its update from this model.
    """

    keys: bytes
    signature: str
    fewest: int = 0
    """Among peers: the fewest members of a sum that the client accepts. The leader awaits them."""
    is_repeat: bool = False
    """Whether the client has sent this update to an earlier session, which it has not helped to reveal."""
    ignores_model: bool = False
    """Whether the keys are empty because the client has sent the very same update before, from another model."""
    hosts: HostSeats | None = None
    """Only among peers."""


class Abstention(Keys, reveals=Reveals.NOTHING):
    """The answer to Enlist of a site whose update has the weight 0. Its keys are empty."""


class Enlist(Request[Keys | Abstention], reveals=Reveals.COMMON_MODEL, task="finish the round"):
    """Train from this model, and then take part in a session that adds up the updates. Rounds count from 0."""

    session: str
    run: str
    round: int
    params: Tensors
    counted: int | None = None
    """As in Train."""
    lost_sums: int = 0
    """In a script's course: the sums of this round that may have been revealed, but have no result."""


class FetchUpload(Request[MaskedPiece], reveals=Reveals.NOTHING, task="send a masked update"):
    """Send these words of the masked update whose hash was your answer to Mask."""

    session: str
    start: int
    stop: int


class EvaluateHidden(Request[SumKey], reveals=Reveals.EVALUATED_MODEL, task="evaluate the model"):
    """Evaluate this model, keep the metrics, and send a key for their sum."""

    round: int
    params: Tensors
    asked: int = 0
    """The number of clients that get this request, or 0. A client that needs more declines, and the others go on."""


class AddMetrics(Request[MaskedSummand], reveals=Reveals.NOTHING, task="send masked metrics"):
    """The keys of the clients that have evaluated, sorted by id. Send the totals of your metrics under their masks."""

    adverts: list[SignedKey]
