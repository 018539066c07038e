"""The requests by which the adder makes the sum of a pooled call, and the terms that both sides derive."""

from dataclasses import fields
from typing import Any

from p2pfl.consensus.held_sums import (
    FetchClosedSum,
    HoldAndReveal,
)
from p2pfl.peer_protocol.calls.step_messages import FlatBytes, MemberKeys
from p2pfl.peer_protocol.calls.tree_sum import RESILIENCE, TreeSum
from p2pfl.script.course_backend.run.messages import PooledCall, ScriptPlace
from p2pfl.script.course_backend.run.record import digest_of
from p2pfl.sums.masked.messages import (
    Mask,
    Masked,
    MeasureExtents,
    Share,
)
from p2pfl.sums.secagg import AggregationSession, SessionTerms
from p2pfl.sums.trees.digits import MOST_MEMBERS
from p2pfl.sums.trees.encoding import TreeEncoding
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = [
    "BeginCall",
    "FetchForCall",
    "FetchValue",
    "MaskForCall",
    "MaskedValue",
    "MeasureForCall",
    "PlainValue",
    "RevealForCall",
    "ShareForCall",
    "for_call",
    "tree_sum_of",
]


class BeginCall(Request[MemberKeys], reveals=Reveals.CALL, task="join the sum"):
    """Put the value of your call into a new masked session, with the types of this call."""

    session: str
    place: ScriptPlace
    call: PooledCall
    is_remade: bool = False
    """Whether a sum of this call could not be finished. The sites reveal the new one only for the same members."""


class PlainValue(Message, reveals=Reveals.PLAIN_SUMS):
    """The answer to FetchValue."""

    content: FlatBytes
    weight: float


class FetchValue(Request[PlainValue], reveals=Reveals.CALL, task="send its value"):
    """Send the value of your call, in a run without masks."""

    place: ScriptPlace
    call: PooledCall


# A node has one handler for each type, and its course may be in a masked sum too. So a call has types of its own.
class ShareForCall(Share, reveals=Reveals.NOTHING, task="exchange keys"):
    """`Share`, for a pooled call."""


class MeasureForCall(MeasureExtents, reveals=Reveals.NOTHING, task="help to scale the sum"):
    """`MeasureExtents`, for a pooled call."""


class MaskedValue(Masked, reveals=Reveals.MASKED_SUMS):
    """`Masked`, for a pooled call. The record of what has left a site must not count it as an update."""


class MaskForCall(Request[MaskedValue], reveals=Reveals.RANGES, task="send a masked value"):
    """`Mask`, for a pooled call."""

    session: str
    sharers: list[int]
    sealed: dict[str, bytes]
    ranges: bytes
    cover: float | None


class RevealForCall(HoldAndReveal, reveals=Reveals.MASKED_SUM, task="help to unmask the sum"):
    """`HoldAndReveal`, for a pooled call."""


class FetchForCall(FetchClosedSum, reveals=Reveals.NOTHING, task="hand over a masked sum"):
    """`FetchClosedSum`, for a pooled call."""


_FOR_CALLS: dict[type, type[Request[Any]]] = {
    Share: ShareForCall,
    MeasureExtents: MeasureForCall,
    Mask: MaskForCall,
    HoldAndReveal: RevealForCall,
    FetchClosedSum: FetchForCall,
}


def for_call[ReplyT: Message](request: Request[ReplyT]) -> Request[ReplyT]:
    if (kind := _FOR_CALLS.get(type(request))) is None:
        return request
    return kind(**{each.name: getattr(request, each.name) for each in fields(kind)})


def tree_sum_of(run: str, request: BeginCall) -> TreeSum:
    """Each site signs the place and the call, so that no sum mixes two calls."""
    identity = request.call.identity(request.place)
    encoding = TreeEncoding(request.call.layout, identity.is_mean, has_base=False).planned()
    terms = SessionTerms(encoding, RESILIENCE, MOST_MEMBERS, most_examples=0, schema=identity.key)
    signed = digest_of(request.place, request.call)
    session = AggregationSession(run, request.place.round, request.session, signed, terms)
    return TreeSum(identity, session, encoding, None)
