"""The requests of the consensus that grow with the group, because a certificate lists its members."""

from p2pfl.consensus.messages import Endorse, Endorsed, Follow, VoteRequest, VoterState
from p2pfl.node.spread.pieces import SpreadNotice
from p2pfl.wire.message import Request
from p2pfl.wire.reveals import Reveals

__all__ = ["SpreadEndorse", "SpreadFollow", "may_spread", "short_for"]


class SpreadEndorse(Request[Endorsed], tag="spread/endorse", reveals=Reveals.DIGESTS, task="sign the round"):
    """Stands for `Endorse`."""

    notice: SpreadNotice


class SpreadFollow(Request[VoterState], tag="spread/follow", reveals=Reveals.DIGESTS, task="catch up"):
    """Stands for `Follow`."""

    notice: SpreadNotice


def may_spread(request: VoteRequest) -> bool:
    """Whether a request can wait for its pieces. The news of a new leader cannot, since others would campaign."""
    if isinstance(request, Follow):
        return request.committed is not None and request.committed.term == request.term
    return isinstance(request, Endorse)


def short_for(request: VoteRequest, notice: SpreadNotice) -> SpreadEndorse | SpreadFollow:
    """The request that stands for one that is spread."""
    return SpreadEndorse(notice) if isinstance(request, Endorse) else SpreadFollow(notice)
