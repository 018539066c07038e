"""A site's side of the sum of a pooled call. The stages are the group's; see sums/masked/member.py."""

from collections.abc import Callable
from dataclasses import replace

from p2pfl.consensus.held_sums import (
    ClosedSum,
    DecodedSum,
    HoldingMember,
    SumShortened,
)
from p2pfl.errors import (
    AggregationAborted,
    JournalError,
    P2pflError,
    PolicyError,
    RequestOutdated,
    SessionsExceeded,
)
from p2pfl.node.peer import Peer
from p2pfl.peer_protocol.calls.call import CallVector, GroupCall
from p2pfl.peer_protocol.calls.step_messages import MemberKeys
from p2pfl.remedy import Remedy
from p2pfl.script.course_backend.pooling.sum_messages import (
    BeginCall,
    FetchForCall,
    FetchValue,
    MaskedValue,
    MaskForCall,
    MeasureForCall,
    PlainValue,
    RevealForCall,
    ShareForCall,
    tree_sum_of,
)
from p2pfl.script.course_backend.run.meeting import ScriptMeeting
from p2pfl.script.course_backend.run.messages import RevealedSum, ScriptPlace
from p2pfl.script.course_backend.run.progress import ProgressTable
from p2pfl.script.course_backend.run.record import RunHome, digest_of
from p2pfl.sums.masked.member import SessionPledge, signer_of
from p2pfl.sums.masked.messages import (
    Mask,
    MaskedExtents,
    MeasuredShares,
    Reveal,
    Seeds,
    Shares,
)
from p2pfl.sums.masked.pledges import Pledges
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.protocols.secagg_client import Client
from p2pfl.sums.secagg import KEY_BYTES

__all__ = ["CallMember", "StageRouter"]

_PROMISES = "sums.json"
_KEPT_PROMISES = 256  # a restart repeats only the calls before the loop, and those of one round


def _stored_promises(home: RunHome) -> dict[str, str]:
    """A digest of the sites of each revealed sum, by its call. Raises JournalError."""
    promises = home.read(_PROMISES, dict[str, str])
    if promises is None and home.facts.has_promises:
        cure = t"restore it from a backup, or give all sites another {Remedy('run')}"
        raise JournalError(f"{home.path / _PROMISES} is missing", remedy=cure)
    return promises or {}


class CallMember(HoldingMember):
    """Gives the value of this script's open call to the sum of its adder."""

    def __init__(
        self,
        meeting: ScriptMeeting,
        progress: ProgressTable,
        floors: SiteMinimums,
        on_held: Callable[[RevealedSum], None],
    ) -> None:
        """`on_held`: is called once this site has helped to reveal a sum with the value of its open call."""
        super().__init__(Pledges(None, floors, is_endless=True, reads_given=False))
        self._meeting = meeting
        self._progress = progress
        self._node = meeting.node
        self._floors = replace(floors, admits=self._admits)
        self._on_held = on_held
        self._open: tuple[ScriptPlace, GroupCall] | None = None
        self._claims = b""  # of the open call
        self._begun: BeginCall | None = None  # of the present session
        self._secret = signer_of(self._node).draw(KEY_BYTES)
        self._promises = _stored_promises(meeting.home)

    def open(self, place: ScriptPlace, call: GroupCall, claims: bytes) -> None:
        """`claims`: see received.py."""
        self._claims = claims
        call.basis = signer_of(self._node).draw(KEY_BYTES).hex()
        self._open = place, call

    def close(self) -> None:
        """End the call. Its session stays, since the next adder may need this site's shares."""
        self._open = None

    async def obey(self, peer: Peer) -> None:
        self._require_adder(peer)

    def _require_adder(self, peer: Peer) -> None:
        if peer.id != self._progress.adder():
            raise RequestOutdated("another node adds for this site")

    def _asked(self, peer: Peer, session: str) -> SessionPledge[Client]:
        self._require_adder(peer)
        self._pass_to(peer)
        return super()._asked(peer, session)

    def _admits(self, peer_id: str) -> bool:
        """A site that this one does not know could be the adder in disguise, and a server has no value to add."""
        if peer_id == self._meeting.home.facts.hub:
            return 0 in self._meeting.course.sites
        return peer_id == self._node.id or self._node.transport.admits(peer_id)

    def _call_for(self, request: BeginCall | FetchValue, peer: Peer) -> GroupCall:
        """The open call, in the types that the adder has chosen for its single numbers."""
        self._require_adder(peer)
        if self._open is None or self._open[0] != request.place or self._open[1].is_watching:
            raise RequestOutdated("that call has ended")
        call = self._open[1]
        if request.call.identity(request.place) != call.widened:
            raise AggregationAborted("the adder asks for another call than this site makes")
        leaves = zip(request.call.layout.leaves, call.layout.leaves, strict=True)
        if any(asked != own and asked.dtype != "f64" for asked, own in leaves):  # it could round a value away
            raise AggregationAborted("the adder asks for narrower types than this site's call has")
        call.given_at = 0
        converted = replace(call)  # the next attempt may have other sites, and so other types
        converted.convert(request.call.layout)
        return converted

    def value(self, request: FetchValue, peer: Peer) -> PlainValue:
        self._floors.admit((), masked=False)
        call = self._call_for(request, peer)
        return PlainValue(call.layout.joined(call.addend.content), call.addend.weight)

    def begin(self, request: BeginCall, peer: Peer) -> MemberKeys:
        call = self._call_for(request, peer)
        if self._pledges.is_used(call.basis):  # before `_renew`, which would drop the shares of that sum
            if not request.is_remade:
                raise RequestOutdated("this site has helped to reveal a sum of that call")
            # A second sum of the same sites shows nothing new, and `_promise` keeps the value out of any other.
            assert self._open is not None, "`_call_for` has found it"
            call.basis = self._open[1].basis = signer_of(self._node).draw(KEY_BYTES).hex()
        try:
            self._renew(call.basis)
        except SessionsExceeded as error:
            self._fail(PolicyError(str(error), ("sessions_per_hour",)))
            raise
        floors = replace(self._floors, server="" if peer.id == self._node.id else peer.id, claims=self._claims)
        tree_sum = tree_sum_of(self._meeting.home.facts.run, request)
        client = Client(tree_sum.session, signer_of(self._node), floors)
        vector = CallVector(self._node, call, tree_sum, client, floors, self._secret)
        self._pledge = SessionPledge(client, vector, call.basis, call.basis, peer.id)
        self._begun = request
        return MemberKeys(client.advert.keys, client.advert.signature)

    def _leave(self) -> None:
        vector = None if self._pledge is None else self._pledge.vector
        if isinstance(vector, CallVector) and isinstance(vector.call.outcome, P2pflError):  # its value cannot be added
            self._fail(vector.call.outcome)
        super()._leave()

    def _fail(self, error: P2pflError) -> None:
        if self._open is not None:
            self._open[1].outcome = error
            self._node.notify_change()

    @Reveal.handler
    async def reveal(self, request: Reveal, peer: Peer) -> Seeds:
        pledge = self._asked(peer, request.session)
        begun = self._begun
        assert begun is not None, "each session has one"
        ids = tuple(sorted(pledge.client.roster.chosen(request.survivors)))
        await self._promise(begun.place, ids)
        try:
            return await super().reveal(request, peer)
        finally:  # a broken link cancels this handler
            if self._pledges.is_used(pledge.basis) and self._open is not None and self._open[1].basis == pledge.basis:
                self._on_held(RevealedSum(request.session, begun.call, ids))

    async def _promise(self, place: ScriptPlace, ids: tuple[str, ...]) -> None:
        """Two sums of one call over different sites would show their difference, also across a restart."""
        home = self._meeting.home
        name = f"{home.facts.run} {place.stage} {place.round} {place.is_after_mean} {place.calls}"
        if self._promises.setdefault(name, digest_of(ids)) != digest_of(ids):
            raise AggregationAborted("this site has given that value to a sum of other sites")
        self._promises = dict([*self._promises.items()][-_KEPT_PROMISES:])
        await home.write(_PROMISES, self._promises)
        home.update(has_promises=True)  # after the file, or a crash in between would stop the site


class StageRouter:
    """The role that passes the adder's requests to the `CallMember`."""

    def __init__(self, member: CallMember) -> None:
        self._member = member

    @FetchValue.handler
    async def value(self, request: FetchValue, peer: Peer) -> PlainValue:
        return self._member.value(request, peer)

    @BeginCall.handler
    async def begin(self, request: BeginCall, peer: Peer) -> MemberKeys:
        return self._member.begin(request, peer)

    @ShareForCall.handler
    async def share(self, request: ShareForCall, peer: Peer) -> Shares | MeasuredShares:
        return await self._member.share(request, peer)

    @MeasureForCall.handler
    async def measure(self, request: MeasureForCall, peer: Peer) -> MaskedExtents:
        return await self._member.measure_extents(request, peer)

    @MaskForCall.handler
    async def mask(self, request: MaskForCall, peer: Peer) -> MaskedValue:
        mask = Mask(request.session, request.sharers, request.sealed, request.ranges, request.cover)
        masked = await self._member.mask(mask, peer)
        return MaskedValue(masked.words, masked.signature)

    @RevealForCall.handler
    async def reveal(self, request: RevealForCall, peer: Peer) -> Seeds:
        return await self._member.hold_and_reveal(request, peer)

    @FetchForCall.handler
    async def hand_over(self, request: FetchForCall, peer: Peer) -> ClosedSum | DecodedSum | SumShortened:
        return await self._member.give_closed_sum(request, peer)
