"""The messages of a secure aggregation session, in which clients add up their updates without showing them."""

from __future__ import annotations

from p2pfl.privacy.protocols.exact import SignedKey
from p2pfl.rounds.sums.messages import MaskedSummand, SumKey
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = [
    "AddMetrics",
    "Confirm",
    "Confirmation",
    "Enlist",
    "EvaluateHidden",
    "Keys",
    "Mask",
    "Masked",
    "MaskedExtents",
    "MeasureExtents",
    "Reveal",
    "Seeds",
    "Share",
    "Shares",
]  # fmt: skip


class Keys(Message, reveals=Reveals.NOTHING):
    """The answer to Enlist: the client's signed keys for this session. It reveals only that the training is done.

    The keys are empty if the client has already helped to reveal a sum with its update from this model.
    """

    keys: bytes
    signature: str
    fewest: int = 0
    """Among peers: the fewest members of a sum that the client accepts. The leader waits for so many."""


class Enlist(Request[Keys], reveals=Reveals.COMMON_MODEL):
    """Train from this model, and then take part in a session that adds up the updates. Rounds count from 0."""

    session: str
    run: str
    round: int
    params: Tensors
    counted: int | None = None
    """As in Train."""


class Shares(Message, reveals=Reveals.NOTHING):
    """The answer to Share: a hash of the client's own seed, and one sealed share for each neighbour, by id."""

    commitment: bytes
    sealed: dict[str, bytes]
    signature: str


class Share(Request[Shares], reveals=Reveals.NOTHING):
    """The complete list of the session's members: ids, keys and signatures."""

    session: str
    adverts: list[tuple[str, bytes, str]]


class MaskedExtents(Message, reveals=Reveals.MASKED_EXTENTS):
    """The answer to MeasureExtents; see privacy/protocols/ranges.py."""

    summand: bytes


class MeasureExtents(Request[MaskedExtents], reveals=Reveals.NOTHING):
    """Send the extents of your update, for a sum over these members of the list.

    `adverts`: the list, in a session that has not sent it with an earlier request.
    """

    session: str
    members: list[int]
    adverts: list[tuple[str, bytes, str]]


class Masked(Message, reveals=Reveals.MASKED_UPDATE):
    """The answer to Mask: the client's update with all masks applied."""

    words: Tensors
    signature: str


class Mask(Request[Masked], reveals=Reveals.RANGES):
    """The clients that have shared, as numbers in the list, and the shares that your neighbours have sealed for you."""

    session: str
    sharers: list[int]
    sealed: dict[str, bytes]
    ranges: bytes = b""
    """The packed ranges of the sum; empty if the clients share noise."""


class Confirmation(Message, reveals=Reveals.NOTHING):
    """The answer to Confirm: a signature of the list of survivors."""

    signature: str


class Confirm(Request[Confirmation], reveals=Reveals.NOTHING):
    """The clients that have sent a masked update (the survivors). Sign this list."""

    session: str
    survivors: list[int]


class Seeds(Message, reveals=Reveals.NOTHING):
    """The answer to Reveal: by owner, shares of the survivors' own seeds and of the other clients' mask keys."""

    session: str
    own: dict[str, bytes]
    mask: dict[str, bytes]
    signature: str


class Reveal(Request[Seeds], reveals=Reveals.NOTHING):
    """The clients that have sent a masked update, and the confirmations of your neighbours."""

    session: str
    survivors: list[int]
    confirmations: dict[str, str]


class EvaluateHidden(Request[SumKey], reveals=Reveals.EVALUATED_MODEL):
    """Evaluate this model, keep the metrics, and send a key for their sum."""

    round: int
    params: Tensors
    asked: int = 0
    """The number of clients that get this request, or 0. A client that needs more declines, and the others go on."""


class AddMetrics(Request[MaskedSummand], reveals=Reveals.NOTHING):
    """The keys of the clients that have evaluated, sorted by id. Send the totals of your metrics under their masks."""

    adverts: list[SignedKey]
