"""A member's side of a group's sums. The value of its call leaves only if the member's own checks allow it.

sums/masked/member.py has the stages of a session, with the checks that courses share.
"""

from abc import abstractmethod
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace

from p2pfl.consensus.held_sums import HoldAndReveal, HoldingMember
from p2pfl.errors import (
    AggregationAborted,
    JournalError,
    PolicyError,
    RequestOutdated,
    SessionsExceeded,
)
from p2pfl.node.events import Trouble
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.spread.grid import Runs, numbers_in, runs_of
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.peer_protocol.calls.absentees import Absentees, AskIntent, CallIgnored, Intent, IntentAnswer
from p2pfl.peer_protocol.calls.call import CallVector, GroupCall
from p2pfl.peer_protocol.calls.commits import Commits
from p2pfl.peer_protocol.calls.history import CallHistory, Outcome
from p2pfl.peer_protocol.calls.identity import CallId, Position
from p2pfl.peer_protocol.calls.outlier_news import Episodes, HostSitsOut, RoundSatOut, SittingOut
from p2pfl.peer_protocol.calls.own_pace import WorkTimer
from p2pfl.peer_protocol.calls.planner import SumPlanner
from p2pfl.peer_protocol.calls.results import StepResult
from p2pfl.peer_protocol.calls.step_messages import (
    BeginSum,
    CheckMembers,
    FetchTree,
    FirstTree,
    MemberKeys,
    MembersChecked,
    Phase,
    PlainTree,
    SumObjection,
)
from p2pfl.sums.known_hosts import LIST_THE_HOSTS, KnownHosts
from p2pfl.sums.masked.member import SessionPledge, signer_of
from p2pfl.sums.masked.messages import Mask, Masked, MeasuredShares, Reveal, Seeds, Share, Shares
from p2pfl.sums.masked.pledges import Pledges
from p2pfl.sums.minimums import ALL_SITES, SiteMinimums
from p2pfl.sums.outliers import Excess
from p2pfl.sums.protocols.ranges import EXACT_BYTES
from p2pfl.sums.protocols.secagg_client import Client
from p2pfl.sums.secagg import KEY_BYTES, SessionStage
from p2pfl.sums.trees.digits import MOST_MEMBERS
from p2pfl.sums.trees.fragments import TreeFragment
from p2pfl.sums.vectors import words_schema
from p2pfl.text import some
from p2pfl.wire.tensor import Tensors

__all__ = ["CallAdder", "SumNotRepeated"]

_MEETING_SECONDS = 5.0  # to learn the round that has admitted a member of a list
_MAX_SESSIONS = 16  # that a call remembers


@dataclass(frozen=True, slots=True)
class SumNotRepeated(Trouble):
    """A call that a restart makes again gets its stored result."""

    call: str
    cure: str = "give the call another name in name="

    def __str__(self) -> str:
        return (
            f"WARNING: {self.call} returns its result from before the restart, because a different set of sites makes "
            f"the call now, and comparing two results would show their values. For a new sum, {self.cure}"
        )


class CallAdder(HoldingMember):
    """Adds the value of the open call. A subclass opens and ends the calls."""

    def __init__(
        self,
        commits: Commits,
        planner: SumPlanner,
        timer: WorkTimer,
        pledges: Pledges,
        minimums: SiteMinimums,
        run: str,
    ) -> None:
        """`run`: see CallHistory."""
        super().__init__(pledges)
        self.timer = timer
        self.history = CallHistory(run, is_masked=commits.is_masked)
        self.position = Position()
        """That of the open call, or else of the next one. Call `notify_change` after a change."""
        self.objection: SumObjection | None = None
        """The reason why this member has held back the last attempt at its open call, if it has."""
        self._node = planner.census.node
        self.episodes = Episodes(self._node)
        self._commits = commits
        commits.holder = self
        self._consensus = commits.consensus
        self.census = planner.census
        self.planner = planner
        self._absentees = Absentees(self._node, timer)
        self._rule = None if planner.exchange is None else planner.exchange.rule
        self._minimums = replace(minimums, admits=self._admits, all_read=True, absences=self._rule)
        self._call: GroupCall | None = None
        self._secret = b""  # see CallVector.lasting_secret
        self._answered = ""  # the last session for which this member has given out its shares
        self._was_invited = False  # to any session, since it was last in a result
        self._ignored = ""  # the ticket of the last call that was reported as left out
        self._given_starts: Counter[CallId] = Counter()  # requests for first weights that were not refused
        if minimums.needs_all_sites and self.census.count < self.fewest:
            problem = f"the policy has {ALL_SITES}, and needs {self.fewest} hosts or more"
            raise PolicyError(f"{problem}; {LIST_THE_HOSTS}", ("require",))

    @property
    @abstractmethod
    def _phase(self) -> Phase: ...

    @abstractmethod
    def settle(self) -> None:
        """End the open call, if the state has its outcome."""

    @abstractmethod
    def _end(self, call: GroupCall, outcome: Outcome) -> None: ...

    @abstractmethod
    def _report_again(self) -> None: ...

    @property
    def _open_call(self) -> GroupCall | None:
        return self._call if self._call is not None and self._call.outcome is None else None

    @property
    def revealed_call(self) -> CallId | None:
        """The open call, if this member has helped to reveal a sum with its value."""
        call = self._open_call
        return call.id if call is not None and self._answered in call.sessions else None

    @property
    def fewest(self) -> int:
        """The members of the smallest sum that this one accepts."""
        return self._minimums.fewest(has_reader=True)

    def _check_weight(self) -> None:
        """End the open call if its weight of 0 would make this site missing from a sum without its consent."""
        call = self._open_call
        if call is None or not call.is_watching:
            return
        if call.is_withdrawn or call.may_skip:  # the leader finds out whether the others need this site
            return
        try:
            self._minimums.admit_weight(0)
        except PolicyError as error:
            self._end(call, error)

    def _note_end(self, call: GroupCall) -> None:
        self.objection = None
        if call.outcome is None:  # only the program can cancel a call, whereas the leader can end it with an error
            del self._given_starts[call.id]
        if not isinstance(call.outcome, StepResult):
            return
        if call.id.is_sum and call.is_in(call.outcome, self._node.seat):
            self._was_invited = False
            self._absentees.note_result(self._commits.ids_in(call.outcome))
        else:
            self._absentees.note_result(None)

    # -- the leader asks for the value -------------------------------------------------------------------------------

    async def obey(self, peer: Peer) -> None:
        await self._consensus.obey(peer)

    def _asked(self, peer: Peer, session: str) -> SessionPledge[Client]:
        """A session passes to the next leader as soon as this member follows it, and so before it reports to it."""
        if not self._consensus.is_leader(peer):
            raise RequestOutdated("another node leads now")
        self._pass_to(peer)
        return super()._asked(peer, session)

    async def _ready_call(self, peer: Peer, ticket: str) -> GroupCall | None:
        """The open call, if it has this ticket and its value can be added. Raises unless the peer leads."""
        await self._consensus.obey(peer)
        self.settle()
        call = self._open_call
        if call is None or call.ticket != ticket or not call.id.has_tree or self._phase not in ("ready", "unsure"):
            return None
        return call

    @BeginSum.handler
    async def begin(self, request: BeginSum, peer: Peer) -> MemberKeys:
        if (call := await self._call_to_add(peer, request)) is None:
            return MemberKeys(b"", "")
        self._was_invited = True
        self._absentees.begin_session()
        members = self._ids_at(request.seats)
        await self.census.identify(members)
        objection = await self._object_to_absences(call, members)
        hosts = await self.census.known()
        self.objection = objection or self._object_to_strangers(call, members, hosts)
        if self.objection is not None or call is not await self._call_to_add(peer, request):
            return MemberKeys(b"", "", objection=self.objection)
        if (client := self._begin(peer, request, call, hosts)) is None:
            return MemberKeys(b"", "")
        threshold = hosts.threshold(members, client.session.terms.resilience)
        return MemberKeys(client.advert.keys, client.advert.signature, threshold)

    async def _call_to_add(self, peer: Peer, request: BeginSum) -> GroupCall | None:
        call = await self._ready_call(peer, request.ticket)
        state = self._commits.state
        if call is None or call.id.is_start or request.version != state.version:
            return None
        if self._pledges.revealed_step >= state.sums:  # the leader finishes that sum once it hears of it
            self._report_again()
            return None
        return call

    def _begin(self, leader: Peer, request: BeginSum, call: GroupCall, hosts: KnownHosts) -> Client | None:
        """Join a session, and leave any earlier one. Returns None if that ends the call."""
        step = self._commits.state.sums
        try:
            self._renew(call.basis, step)
        except SessionsExceeded as error:
            self._end(call, PolicyError(str(error), ("sessions_per_hour",)))
            return None
        tree_sum = self._commits.begin_sum(request.session, call.id, call.layout)
        self.slicer = self._commits.slicer if request.is_sliced else None
        self._node.expect(*words_schema(tree_sum.session.terms.ring, tree_sum.encoding.words))  # from a later leader
        minimums = replace(self._minimums, hosts=hosts)
        client = Client(tree_sum.session, signer_of(self._node), minimums)
        self._secret = self._secret or signer_of(self._node).draw(KEY_BYTES)
        vector = CallVector(self._node, call, tree_sum, client, self._minimums, self._secret)
        self._pledge = SessionPledge(client, vector, call.ticket, call.basis, leader.id, step)
        call.given_at = request.version
        call.sessions = [*call.sessions, request.session][-_MAX_SESSIONS:]
        return client

    @FetchTree.handler
    async def give(self, request: FetchTree, peer: Peer) -> PlainTree | FirstTree:
        call = await self._ready_call(peer, request.ticket)
        if call is None:
            raise RequestOutdated("that call has ended")
        call.given_at = self._commits.state.version
        if self._commits.is_masked and not call.id.is_start:
            raise AggregationAborted("the leader asked for this site's value without a mask")
        await self._check_before_giving(call)
        if self._commits.is_masked and peer.id != self._node.id:
            await self._claim_start(call.id)
        call.check_unchanged()
        flat = call.layout.joined(call.addend.content)
        if call.id.is_start:
            return FirstTree(flat)
        fragment = TreeFragment(call.layout, self._commits.state.fragment_in(call.id))
        return PlainTree(flat[fragment.places], call.addend.weight)

    async def _check_before_giving(self, call: GroupCall) -> None:
        """The script gets the error of a call's check. The leader learns nothing of it, and asks another member."""
        try:
            if call.check is not None:
                await call.check(range(len(call.layout.leaves)))
        except PolicyError as error:
            self._end(call, error)
            raise RequestOutdated("that call has ended") from None

    async def _claim_start(self, call: CallId) -> None:
        """Raise AggregationAborted if the leader has another member's first weights, which are all that it needs."""
        self._given_starts[call] += 1  # before it asks, so that two members cannot both be the first
        answers = await self._absentees.ask(self._consensus.members(), AskIntent(call, self._commits.state.version, 1))
        self._node.notify_change()
        if givers := [peer.name for peer, answer in answers.items() if answer.intent == "has given"]:
            self._given_starts -= Counter([call])
            raise AggregationAborted(f"the leader has asked {some(givers)} for the first weights already")

    # -- the members of a sum ----------------------------------------------------------------------------------------

    def _ids_at(self, seats: Runs) -> set[str]:
        """A seat that this member has not heard of yet stands for an unlisted member."""
        holders = {seat: peer_id for peer_id, seat in self._consensus.seats.items()}
        return {holders.get(seat, str(seat)) for seat in numbers_in(seats)}

    async def _object_to_absences(self, call: GroupCall, members: Collection[str]) -> SumObjection | None:
        """The objection to a sum whose difference to an earlier one could show a member's value."""
        state = self._commits.state
        earlier = self.history.repeated(call.id, state)
        if earlier is not None and self._commits.ids_in(earlier) != set(members):
            if call.id.is_step:
                self._node.emit(SumNotRepeated(str(call.id)))
            elif call.id == earlier.call:
                self._node.emit(SumNotRepeated("the mean of the buffers", "begin a new run with all sites"))
            self._end(call, self.history.once_more(call, state))
            return SumObjection("the sites with which it has made this call before")
        rule = self._rule
        assert rule is not None, "a masked run has a rule"
        if (objection := rule.objection(members)) is not None:  # an honest leader has yet to hear this site's stance
            return SumObjection("a sum that shows no site without its consent", sorted(objection.missing))
        # The leader may have to keep out any other host, since some members refuse a sum with a newcomer.
        absent = self.census.ids.intersection(rule.consents.signatures, rule.stance.founders or self.census.ids)
        absent = absent.difference(members)
        if not absent or len(self.census.ids.intersection(members)) >= MOST_MEMBERS:  # a full sum has no room
            return None
        seats = self._consensus.seats
        asking = AskIntent(
            call.id, state.version, len(members), runs_of(seats[each] for each in members if each in seats)
        )
        awaited = await self._absentees.awaited(asking, absent, self._consensus.members())
        if not awaited:
            return None
        callers = [peer.id for peer, intent in awaited.items() if intent == "calls"]
        return SumObjection(f"{some([peer.name for peer in awaited])}, which the leader has left out", callers)

    def _object_to_strangers(self, call: GroupCall, members: Collection[str], hosts: KnownHosts) -> SumObjection | None:
        """The objection to a sum with too few known hosts."""
        is_first = self._rule is not None and not self._rule.stance.founders
        if self._minimums.needs_all_sites and is_first and not hosts.are_exactly(members):
            words = f"a sum of exactly the listed hosts, since a site has {ALL_SITES} ({LIST_THE_HOSTS})"
            return SumObjection(words, lacks_hosts=True)
        if not hosts.accepts(members):
            absent = hosts.ids.difference(members)
            linked = [peer.name for peer in self._consensus.members() if peer.id in absent]
            names = some([*self.census.awaited, *linked] or ["more of the listed hosts"])
            limit = ", for up to ten minutes" if self.census.awaited and not linked else " to add a value"
            words = f"{names}{limit} (if hosts were added or replaced, {LIST_THE_HOSTS})"
            return SumObjection(words, lacks_hosts=True)
        try:
            hosts.check(members, may_fall_back=not self._minimums.forbids_fallback)
        except AggregationAborted as error:
            self._end(call, PolicyError(f'the policy has require = "secure-sum", but {error}', ("require",)))
            return SumObjection("a sum that its policy allows")
        return None

    @CheckMembers.handler
    async def check_members(self, request: CheckMembers, peer: Peer) -> MembersChecked:
        await self._follow_again(peer)
        pledge = self._asked(peer, request.session)
        members = self._ids_at(request.seats)
        call = _call_of(pledge)
        hosts = pledge.client.hosts
        assert hosts is not None, "a member of a group counts its hosts"
        objection = await self._object_to_absences(call, members) or self._object_to_strangers(call, members, hosts)
        return MembersChecked(hosts.threshold(members, pledge.client.session.terms.resilience), objection)

    async def _insist_on_absentees(self, pledge: SessionPledge[Client], members: Collection[str]) -> None:
        """Leave the session if this member objects. An honest leader has asked beforehand."""
        objection = await self._object_to_absences(_call_of(pledge), members)
        self._still(pledge)
        if objection is not None:
            with self._watched(self._node, pledge.round):
                raise AggregationAborted(f"this site waits for {objection.awaited}")

    @AskIntent.handler
    async def tell_intent(self, request: AskIntent, peer: Peer) -> IntentAnswer:
        await self._consensus.asker(peer)
        self.settle()
        intent = self._intent(request)
        call = self._open_call
        if intent == "calls" and call is not None and call.ticket != self._ignored:
            self._ignored = call.ticket
            self._node.emit(CallIgnored(self._leader_name, str(call.id)))
        return IntentAnswer(intent, self.timer.summary) if intent == "works" else IntentAnswer(intent)

    def _intent(self, request: AskIntent) -> Intent:
        if request.call.is_start:
            return "has given" if request.call in self._given_starts else "stays out"
        phase = self._phase
        if phase in ("leaving", "watching") or self.position.stage > request.call.position.stage:
            return "cannot add"
        if request.version != self._commits.state.version:  # a leader can withhold a commit
            return "is hindered" if phase in ("ready", "working", "withdrawn") else "stays out"
        if self._rule is not None and self._rule.objection({self._node.id, *self._ids_at(request.seats)}) is not None:
            return "stays out"
        if phase == "withdrawn":
            return "sits out" if self._open_call is not None and self._open_call.id == request.call else "is hindered"
        if phase == "working" or (phase == "catching up" and self._commits.is_in_step(self._node.id)):
            return "works"
        is_calling = phase == "ready" and self._open_call is not None and self._open_call.id == request.call
        if not is_calling or self.fewest > request.members + 1:
            return "stays out"
        return "is hindered" if self._was_invited or self._consensus.leadership is None else "calls"

    @property
    def _leader_name(self) -> str:
        lead = self._consensus.leadership
        if lead is not None and lead.seat == self._node.seat:
            return self._node.name
        leader = None if lead is None else self._node.at(lead.seat)
        return "of the last term" if leader is None else leader.name

    # -- within a session --------------------------------------------------------------------------------------------

    @Share.handler
    async def share(self, request: Share, peer: Peer) -> Shares | MeasuredShares:
        await self._follow_again(peer)
        await self._insist_on_absentees(self._asked(peer, request.session), [each for each, _, _ in request.adverts])
        return await super().share(request, peer)

    @Mask.handler
    async def mask(self, request: Mask, peer: Peer) -> Masked:
        await self._follow_again(peer)
        vector = _vector_of(self._asked(peer, request.session))
        call = vector.call
        if call.id.skips_outliers:
            if len(request.ranges) < EXACT_BYTES:
                raise AggregationAborted("the leader has not sent the totals that find outliers")
            if (excess := vector.excess(request.ranges[-EXACT_BYTES:])) is not None:
                self._leave()
                self.sit_out(call, excess)
                return _withdrawal()
            request = replace(request, ranges=request.ranges[:-EXACT_BYTES])
        # The others of an endless loop may have few rows for once. That costs this value, and not the run.
        if call.may_skip and (refusal := vector.share_refusal(request.ranges, request.cover)):
            self._leave()
            call.unequal_share = refusal
            self._withdraw(call)
            return _withdrawal()
        return await super().mask(request, peer)

    def _withdraw(self, call: GroupCall) -> None:
        call.withdraw()
        self._was_invited = False  # it has not failed, so the others insist on it in the next sum
        self._node.notify_change()

    def sit_out(self, call: GroupCall, excess: Excess) -> None:
        """Withdraw the value of a round's mean for good, and say so. The call ends with the others' result."""
        call.excess = excess
        self._withdraw(call)
        position = call.id.position
        self.episodes.warn(RoundSatOut(position.round, excess), position, self._node.id)
        self._node.spawn(self._node.tell_all(self._consensus.members(), SittingOut(position.round)))

    @SittingOut.handler
    def hear_of_sitting_out(self, news: SittingOut, peer: Peer) -> None:
        if peer.id in self._consensus.seats:
            self.episodes.warn(HostSitsOut(news.round, peer.name), self.position, peer.id)

    @HoldAndReveal.handler
    async def hold_and_reveal(self, request: HoldAndReveal, peer: Peer) -> Seeds:
        await self._follow_again(peer)
        return await super().hold_and_reveal(request, peer)

    async def _follow_again(self, peer: Peer) -> None:
        """After a broken link, a repeated request may come before the news that its sender still leads."""
        if self._consensus.leadership is None:
            await self._consensus.obey(peer)

    @Reveal.handler
    async def reveal(self, request: Reveal, peer: Peer) -> Seeds:
        pledge = self._asked(peer, request.session)
        if pledge.client.stage == SessionStage.MASKED:
            await self._insist_on_absentees(pledge, pledge.client.roster.chosen(request.survivors))
        seeds = await super().reveal(request, peer)
        self._answered = request.session
        if self._call is not None and self._pledges.is_used(self._call.basis):
            self._call.spend()
        return seeds

    def _admits(self, peer_id: str) -> bool:
        return peer_id == self._node.id or (peer_id in self._consensus.seats and self._node.transport.admits(peer_id))

    async def _meet(self, node: Node, members: Sequence[str]) -> None:
        await wait_while(node, lambda: not all(map(self._admits, members)), _MEETING_SECONDS)

    @contextmanager
    def _watched(self, node: Node, round: int) -> Iterator[None]:
        """A member that cannot save its record would spoil every further session, so its call fails."""
        try:
            with super()._watched(node, round):
                yield
        except AggregationAborted as error:
            if isinstance(error.__cause__, JournalError) and (call := self._open_call) is not None:
                call.outcome = error.__cause__
            node.notify_change()
            raise


def _withdrawal() -> Masked:
    """The answer to Mask of a member that has taken its value back."""
    return Masked(Tensors((), ()), "")


def _call_of(pledge: SessionPledge[Client]) -> GroupCall:
    return _vector_of(pledge).call


def _vector_of(pledge: SessionPledge[Client]) -> CallVector:
    assert isinstance(pledge.vector, CallVector), "a group adds only the values of calls"
    return pledge.vector
