"""The messages of a masked sum, after its members have advertised their keys. secagg.py explains the stages."""

from p2pfl.sums.sliced.recipe import SlicePlan
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = [
    "Confirm", "Confirmation", "Mask", "Masked", "MaskedExtents", "MeasureExtents", "MeasuredShares", "Reveal",
    "Seeds", "Share", "Shares",
]  # fmt: skip


class Shares(Message, reveals=Reveals.NOTHING):
    """The answer to Share: a hash of the client's own seed, and one sealed share for each neighbour, by id."""

    commitment: bytes
    sealed: dict[str, bytes]
    signature: str


class MeasuredShares(Shares, reveals=Reveals.MASKED_EXTENTS):
    """The answer to Share, if the sum has ranges. `summand`: as for MeasureExtents with all members of the list."""

    summand: bytes


class Share(Request[Shares | MeasuredShares], reveals=Reveals.NOTHING, task="exchange keys"):
    """The complete list of the session's members: ids, keys and signatures."""

    session: str
    adverts: list[tuple[str, bytes, str]]
    plan: SlicePlan | None = None
    """For a sum by slices; see sums/sliced/head_start.py."""
    threshold: int = 0
    """The shares that recover a secret, if that is more than usual for a list of this length."""


class MaskedExtents(Message, reveals=Reveals.MASKED_EXTENTS):
    """The answer to MeasureExtents; see sums/protocols/ranges.py."""

    summand: bytes


class MeasureExtents(Request[MaskedExtents], reveals=Reveals.NOTHING, task="help to scale the sum"):
    """Send the extents of your update, for a sum over these members of the list.

    `adverts`: the list, in a session that has not sent it with an earlier request.
    """

    session: str
    members: list[int]
    adverts: list[tuple[str, bytes, str]]
    threshold: int = 0
    """As in Share."""


class Masked(Message, reveals=Reveals.MASKED_UPDATE):
    """The answer to Mask: the client's update with all masks applied; empty if it withdraws as an outlier."""

    words: Tensors
    signature: str


class Mask(Request[Masked], reveals=Reveals.RANGES, task="send a masked update"):
    """The clients that have shared, as numbers in the list, and the shares that your neighbours have sealed for you."""

    session: str
    sharers: list[int]
    sealed: dict[str, bytes]
    ranges: bytes = b""
    """The packed ranges of the sum; empty if the clients share noise. To find outliers, `exact_totals` follow."""
    cover: float | None = None
    """The weight without the two heaviest members, if a policy asks for it; see sums/cover.py."""
    plan: SlicePlan | None = None
    """In place of that in Share, if the ranges show tensors that nobody has changed."""


class Confirmation(Message, reveals=Reveals.NOTHING):
    """The answer to Confirm: a signature of the list of survivors; empty if the member declines."""

    signature: str


class Confirm(Request[Confirmation], reveals=Reveals.NOTHING, task="confirm who is in the sum"):
    """The clients that have sent a masked update (the survivors). Sign this list."""

    session: str
    survivors: list[int]
    is_early: bool = False
    """Whether the slices are still under way. A member then signs once it has the whole sum, and else declines."""


class Seeds(Message, reveals=Reveals.NOTHING):
    """The answer to Reveal: by owner, shares of the survivors' own seeds and of the other clients' mask keys."""

    session: str
    own: dict[str, bytes]
    mask: dict[str, bytes]
    signature: str


class Reveal(Request[Seeds], reveals=Reveals.NOTHING, task="help to unmask the sum"):
    """The clients that have sent a masked update, and the confirmations of your neighbours."""

    session: str
    survivors: list[int]
    confirmations: dict[str, str]
