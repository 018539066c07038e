"""Makes one step for the leader: has the values of some calls added, and commits the result.

One attempt, in `StepMaker._commit`, has two parts:

1. The values are added, in one of three ways. `_masked` collects the members' keys, and runs a secure aggregation.
   `_finished` takes over such a sum once its masks have begun to come off. `_plain` fetches the values as they are,
   for a start or in a group without masks.
2. The state with the result is put to the vote. The members' calls end when they learn that it is committed.

A sum that fails before anything is revealed is tried again, with new keys. One that cannot be finished later is
committed as lost, and its values enter no sum of other members: the difference of two sums could be one member's value.
Only a pooled call is then made again; see repeats.py.

Nothing here repeats an attempt. It only returns, and the next pass of steps.py finds the calls still open.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial

from p2pfl.consensus.held_sums import FinishableSum
from p2pfl.consensus.quorums import majority
from p2pfl.consensus.spread_sums import spread_stage
from p2pfl.consensus.witnesses import TooFewWitnesses
from p2pfl.errors import AggregationAborted, P2pflError, RemoteError, RemoteProtocolError, SumOverflow
from p2pfl.node.events import Event, Trouble
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.replies import Replies
from p2pfl.node.spread.grid import numbers_in, runs_of
from p2pfl.node.waits.pace import Pace
from p2pfl.node.waits.relinking import RelinkedReplies
from p2pfl.node.waits.stragglers import StragglerWatch
from p2pfl.peer_protocol.calls.commits import Commits
from p2pfl.peer_protocol.calls.identity import CallId
from p2pfl.peer_protocol.calls.incomplete import MissingCallers
from p2pfl.peer_protocol.calls.results import MAX_REASON, GroupState, Loop, LoopTerms, LostSum, StepResult
from p2pfl.peer_protocol.calls.screening import PlainScreen, changes_of
from p2pfl.peer_protocol.calls.step_messages import (
    BeginSum,
    CheckMembers,
    EndCall,
    FetchTree,
    FirstTree,
    GiveUpSums,
    MemberKeys,
    MembersChecked,
    PlainTree,
    ReportStatus,
    SitOut,
    StateVersion,
    SumObjection,
    bytes_spec,
)
from p2pfl.peer_protocol.calls.tree_sum import TreeSum, outer_step
from p2pfl.sums.absences.exchange import exchange_of
from p2pfl.sums.masked.leader import MembersLost, OutliersWithdrawn, WrongShares
from p2pfl.sums.masked.member import MaskingMember, signer_of
from p2pfl.sums.masked.messages import Mask
from p2pfl.sums.outliers import Peaks
from p2pfl.sums.protocols.enlisting import session_nonce
from p2pfl.sums.protocols.secagg_server import Aggregator
from p2pfl.sums.retries import Retries
from p2pfl.sums.secagg import AdvertisedKeys
from p2pfl.sums.sliced import slicing
from p2pfl.sums.sliced.recipe import Recipe
from p2pfl.sums.thresholds import FEWEST_MASKED, MOST_COMPLETE
from p2pfl.sums.trees.fragments import TreeFragment
from p2pfl.sums.trees.layout import TreeLayout
from p2pfl.sums.trees.plain import plain_result, unequal_infinities
from p2pfl.sums.trees.values import TreeAddend, unequal_infinity
from p2pfl.sums.vectors import Vector, hash_of, words_schema
from p2pfl.system.offload import offload
from p2pfl.text import plain, some, with_pronoun
from p2pfl.wire.message import Message, Request
from p2pfl.wire.tensor import schema_bytes

__all__ = ["GroupStep", "StepFailed", "StepMaker", "StepRetried"]

_MAX_PAUSE_SECONDS = 8.0  # between two attempts; no less, or `Retries.is_lasting` would never lead to a warning
_PATIENT_ATTEMPTS = 3  # so a member that crashes in every sum cannot stretch a limited patience for ever


@dataclass(frozen=True, slots=True)
class StepRetried(Event):
    """A sum has failed before anything was revealed, and is tried again. Steps count from 1."""

    step: int
    reason: str

    def __str__(self) -> str:
        return f"step {self.step} is tried again: {self.reason}"


@dataclass(frozen=True, slots=True)
class StepFailed(Trouble):
    """A step keeps failing, or its leader cannot save it. Steps count from 1."""

    step: int
    reason: str

    def __str__(self) -> str:
        return f"WARNING: step {self.step} has failed, and is tried again: {self.reason}"


@dataclass(frozen=True, slots=True)
class GroupStep:
    """The calls that go into one step."""

    call: CallId
    layout: TreeLayout
    calls: dict[Peer, str]  # their tickets, in the order of the seats
    terms: LoopTerms | None = None  # of the loop that they begin
    is_repeated: bool = False
    """Whether its members have promised to add only among themselves; see repeats.py."""


@dataclass(frozen=True, slots=True)
class _Outcome:
    """The result of the adding, before it becomes part of a state."""

    content: Vector
    seats: tuple[int, ...]
    velocity: Vector | None = None
    recipe: Recipe | None = None
    peaks: dict[str, Peaks] | None = None


class _HeldBack(AggregationAborted):
    """A member objects to the members of an attempt. The text says what it waits for."""


class StepMaker:
    """Makes the attempts at steps, and sends the leader's requests. Its own member is asked like any other."""

    def __init__(self, node: Node, commits: Commits, member: MaskingMember, pace: Pace, *, is_masked: bool) -> None:
        self.fewest = FEWEST_MASKED if is_masked else 1
        """The members that any step needs."""
        self.own = Peer(node, node.id)
        """Stands for this node among the members."""
        self.is_busy = False
        """Whether a step is under way. `_commit` wakes those that wait for its end."""
        self.held_for = ""
        """Words for what the members wait for, while they object to the attempts."""
        self.lacks_hosts = False
        """Whether the last attempt had enough members, but too few known hosts among them."""
        self.reports: dict[str, ReportStatus] = {}
        """The last report of each member, by id. It is dropped when the member's call is ended."""
        self.missing = MissingCallers(node, commits.consensus)
        self._node = node
        self._commits = commits
        self._member = member
        self._pace = pace
        self._is_masked = is_masked
        self._slicing = slicing.Slicing(commits.slicer)
        self._unfinished = -1  # the `GroupState.sums` of the last revealed sum that was left to a later attempt
        self._links: dict[Peer, object] = {}  # the members of this attempt, each with the link of its report
        self._report_links: dict[str, object] = {}  # the link on which each last report has come, by id
        self._failures: dict[str, str] = {}  # of members in this attempt, by id
        self._warned: set[str] = set()  # the ids of those that have sent wrong shares in the last finished sum
        self._withdrawn: dict[str, str] = {}  # the ticket of the last call that each outlier has withdrawn, by id
        self.retries: Retries[str] = Retries(_MAX_PAUSE_SECONDS)
        """Knows the ids of the members that the next attempt should do without."""

    def note_report(self, member: Peer, report: ReportStatus) -> None:
        """Keep a report with its link. Once the member has another link, the report may be that of a dead process."""
        self.reports[member.id] = report
        self._report_links[member.id] = member.active
        self._mark_if_withdrawn(member)

    def _mark_if_withdrawn(self, member: Peer) -> None:
        """Correct the report of an outlier that has withdrawn this call.

        The next attempt begins at once, and must not invite it because of a report from before.
        """
        report = self.reports.get(member.id)
        if report is not None and report.status.ticket == self._withdrawn.get(member.id):
            self.reports[member.id] = replace(report, status=replace(report.status, phase="withdrawn"))

    def seat_of(self, member: Peer) -> int:
        """The committed seat of a member. One that restarts claims none for a moment."""
        return self._commits.consensus.seats[member.id]

    def is_busy_without(self, member: Peer) -> bool:
        """Whether a step is under way that needs neither the value nor the vote of a member."""
        if not self.is_busy or member in self._links:
            return False
        voters = self._commits.consensus.voters
        linked = {self.own, *(peer for peer in self._links if peer.connected)}
        return sum(self.seat_of(peer) in voters for peer in linked) >= majority(len(voters))

    @property
    def is_reveal_held_up(self) -> bool:
        """Whether a revealed sum could not be finished, and the run waits for a site that may still have its shares."""
        return self._unfinished == self._commits.state.sums and self._lacks_needed_site

    @property
    def _lacks_needed_site(self) -> bool:
        """Whether the rule on absences allows no sum until a site is linked again."""
        exchange = exchange_of(self._node)
        linked = {peer.id for peer in (self.own, *self._commits.consensus.members())}
        return exchange is not None and not exchange.plan(linked).members

    def _is_accepted(self, members: Collection[str]) -> bool:
        """Whether the rule on absences allows a sum of only these members. The first sum needs all."""
        exchange = exchange_of(self._node)
        if exchange is None:
            return True
        return bool(exchange.rule.stance.founders) and exchange.plan(members).members == set(members)

    async def make(self, step: GroupStep) -> None:
        """Commit a step. If it fails, return after a pause that grows. Raises Deposed and JournalError."""
        if not self._is_masked or step.call.is_start:  # a start is one member's tree, which no mask could hide
            await self._commit(step, self._plain(step))
        elif (promised := self._as_promised(step)) is not None:
            await self._commit(promised, self._masked(promised))
        else:
            reason = "a site that was in its sum is left out now"
            await self.lose(LostSum("", step.call, reason, given_up_at=self._commits.state.version))

    def _as_promised(self, step: GroupStep) -> GroupStep | None:
        """The step among exactly the members of its call's lost sum, if there is one; None if it lacks any of them."""
        promises = {frozenset(numbers_in(self.reports[peer.id].promised)) for peer in step.calls} - {frozenset()}
        if not promises:
            return step
        calls = {peer: ticket for peer, ticket in step.calls.items() if all(self.seat_of(peer) in p for p in promises)}
        if promises != {frozenset(map(self.seat_of, calls))}:
            return None
        return replace(step, calls=calls, is_repeated=True)

    async def finish(self, step: GroupStep, session: str, holders: Sequence[Peer]) -> None:
        """Commit the step of a session that an earlier leader had begun to reveal; see `make`.

        `holders`: the members that have revealed.
        """
        await self._commit(step, self._finished(step, session, holders))

    async def dismiss(self, requests: Mapping[Peer, Request[StateVersion]]) -> bool:
        """End or change some calls. Their members then report again. Returns whether there were any."""
        if not requests:
            return False
        # The reports go first, so that no call is answered twice. Afterwards a new report might be dropped instead,
        # since it can arrive before the answer to the request.
        for peer in requests:
            self.reports.pop(peer.id, None)
        unanswered = dict(requests)

        async def take(peer: Peer, version: StateVersion) -> None:
            del unanswered[peer]

        await self._ask(requests, take)
        for peer in unanswered:
            if peer is not self.own and peer.id not in self.reports:
                self._node.spawn(_ask_for_report(peer))
        return True

    # -- one attempt -------------------------------------------------------------------------------------------------

    async def _commit(self, step: GroupStep, adding: Awaitable[_Outcome]) -> None:
        """Make one attempt at a step. `adding` must not have begun, since it uses the fields that are set here."""
        state = self._commits.state
        self.is_busy = True
        self.lacks_hosts = False
        self._failures = {}
        self._links = {peer: self._report_links.get(peer.id) for peer in step.calls}
        try:
            outcome = await adding
            result = await self._result(step, outcome)
            after = self._commits.state_after(result)
            if step.call.is_pooling or step.call.operation == "round.average":
                self.missing.announce(after.results[step.call.key], self.reports)
            await self._propose(step, after, outcome.recipe)
        # The first three errors are kinds of AggregationAborted, so they stand before it.
        except SumOverflow:  # its callers have been told, by `_give_up` or `_refuse`
            pass
        except OutliersWithdrawn as withdrawn:  # that is no failure, so there is no pause
            for member in withdrawn.members:
                self._withdrawn[member.id] = step.calls[member]
                self._mark_if_withdrawn(member)
        except _HeldBack as awaited:
            self.held_for = str(awaited)
            # No member has failed, so nobody is left out, and only the pause grows. No write ends this wait: the next
            # attempt asks the members whether they still object.
            self.retries.note(set(), set(), FEWEST_MASKED)
            with self._node.waiting(self.held_for):
                await asyncio.sleep(self.retries.pause)
        except (AggregationAborted, RemoteProtocolError) as error:
            await self._retry(step, state, error)
        else:
            self.retries.reset()
        finally:
            self.is_busy = False
            self._links = {}
            self._node.notify_change()  # `StateDownloads.begin` and `GroupMember.take_leave` wait for this

    async def _propose(self, step: GroupStep, state: GroupState, recipe: Recipe | None) -> None:
        """Commit the state after a step. A sum with too few witnesses is lost, since its masks are off already."""
        try:
            await self._commits.propose(self._node, state, recipe)
        except TooFewWitnesses as error:
            assert recipe is not None, "only a masked sum has witnesses"
            await self._give_up(step, recipe.nonce, error)
            raise

    async def _give_up(self, step: GroupStep, nonce: str, error: P2pflError, *, is_final: bool = False) -> None:
        """Commit the session of a step as lost, unless a later attempt may still finish it.

        `is_final`: whether the answers are at fault, and no absence. The same members would only fail again.
        """
        loss = LostSum(nonce, step.call, str(error)[:MAX_REASON], isinstance(error, SumOverflow))
        if is_final or loss.is_invalid:
            await self.lose(replace(loss, given_up_at=self._commits.state.version))
            return
        # A member whose link has broken still has its shares. The wait for one that the run needs costs no more time.
        has_new_link = any(peer.connected and peer.active is not link for peer, link in self._links.items())
        if not (has_new_link or self._lacks_needed_site):
            await self.lose(loss)
            return
        self._unfinished = self._commits.state.sums
        # Only new reports name the revealed session. Without them, the next pass would begin another one.
        await self.dismiss(dict.fromkeys(step.calls, _report_again()))

    async def lose(self, loss: LostSum) -> None:
        """Commit a sum without a result. Raises Deposed and JournalError."""
        await self._commits.propose(self._node, self._commits.state.losing(loss))

    async def _result(self, step: GroupStep, outcome: _Outcome) -> StepResult:
        """The result of a step as the state keeps it. A loop records the hash of its first weights."""
        loop = None
        if step.terms is not None:
            loop = Loop(step.terms, self._commits.run_name, await hash_of(outcome.content))
        return StepResult(
            call=step.call,
            seats=outcome.seats,
            loop=loop,
            layout=step.layout.encoded,
            content=outcome.content,
            velocity=outcome.velocity,
            peaks=outcome.peaks or {},
        )

    def _worth_waiting_for(self) -> set[str]:
        """The ids of the members that have lost their links since they called, if the group has patience for them."""
        patience = self._pace.patience
        if not patience:
            return set()
        if math.isfinite(patience) and self.retries.count >= _PATIENT_ATTEMPTS:
            return set()
        return {peer.id for peer, link in self._links.items() if peer.active is not link}

    def _check_attendance(self, senders: Collection[str]) -> None:
        """Raise AggregationAborted before anything is revealed, so that the step waits for a member that was lost."""
        if self._worth_waiting_for().difference(senders):
            raise AggregationAborted("a site was lost, and the group has patience for it")

    def _check_survivors(self, senders: Collection[str]) -> None:
        """Raise AggregationAborted if the sum of these members must not be revealed.

        A member refuses to unmask a sum that has become too small for it, but the others could do that alone.
        """
        self._check_attendance(senders)
        if any(report.fewest > len(senders) for peer_id, report in self.reports.items() if peer_id in senders):
            raise AggregationAborted(f"only {len(senders)} values are left, and a site's policy asks for more")

    async def _retry(self, step: GroupStep, before: GroupState, error: P2pflError) -> None:
        """Record and report a failed attempt, and pause before the next. `before`: the state when it began."""
        number = before.step + 1
        available = self.retries.left_out.union(peer.id for peer in step.calls)
        # The next attempt does without those that have failed, unless the group has patience for them.
        failed = self._failures.keys() - self._worth_waiting_for()
        # A pooled call whose sum is lost needs all of its members again.
        is_bound = step.call.is_pooling and self._commits.state.losses > before.losses
        if is_bound or not self._is_accepted({peer.id for peer in step.calls} - failed):
            failed = set()
        self.retries.note(failed, available, FEWEST_MASKED)
        reason = str(error)
        if self._failures:
            reason = f"{error} ({some([*self._failures.values()])})"
        if self.retries.is_lasting:
            self._node.emit(StepFailed(number, reason))
        else:  # the loss of a member is no cause for a warning
            self._node.emit(StepRetried(number, reason))
        await asyncio.sleep(self.retries.pause)

    # -- adding with masks -------------------------------------------------------------------------------------------

    async def _masked(self, step: GroupStep) -> _Outcome:
        """Add the values in a new session. sums/masked/leader.py runs its stages after the keys."""
        nonce = session_nonce(signer_of(self._node))
        tree_sum, session = self._session(step, nonce, step.calls)
        aggregator = session.aggregator
        # The check holds only the aggregator, since a cycle with the session would keep the sum in memory for longer.
        session.check_size = lambda _: self._check_survivors(aggregator.survivors)
        nbytes = schema_bytes(words_schema(tree_sum.session.terms.ring, tree_sum.encoding.words))
        is_sliced = slicing.is_worth_slicing_a_call(len(step.calls), nbytes)
        if is_sliced:
            session.slicing = self._slicing
        session.finds_outliers = step.call.skips_outliers
        session.allows_withdrawal = True
        session.check_survivors = partial(self._check_members, nonce)
        await self._enlist(step, session)  # nothing is revealed yet, so a failure here loses no sum
        async with self._given_up_on_failure(step, session):
            await session.total()
        async with self._given_up_on_failure(step, session, has_all_shares=True):
            return await self._outcome(tree_sum, session)

    async def _enlist(self, step: GroupStep, session: FinishableSum) -> None:
        """Collect the members' keys, and set the threshold of the session. Raises _HeldBack if members object."""
        thresholds: dict[Peer, int] = {}
        objections: dict[Peer, SumObjection] = {}

        async def take(peer: Peer, keys: MemberKeys) -> None:
            if keys.objection is not None:
                objections[peer] = keys.objection
            elif not keys.keys:
                raise AggregationAborted("its call has ended")
            else:
                session.aggregator.enlist(peer.id, AdvertisedKeys(peer.id, keys.keys, keys.signature))
                thresholds[peer] = keys.threshold

        version = self._commits.state.version
        seats = runs_of(map(self.seat_of, step.calls))
        begin = BeginSum(session.nonce, ticket="", version=version, is_sliced=session.slicing is not None, seats=seats)
        await self._ask({peer: replace(begin, ticket=ticket) for peer, ticket in step.calls.items()}, take)
        # An objection holds up the step only if the others are too few, or its member was in the last sum. So a
        # newcomer with an outdated list of hosts waits alone.
        if len(thresholds) < FEWEST_MASKED or any(self._commits.is_in_step(peer.id) for peer in objections):
            self._heed(objections.values())
        self.held_for = ""
        listed = {peer.id for peer in thresholds}
        lost = [peer for peer in step.calls if peer not in thresholds]
        if lost and (step.is_repeated or not self._is_accepted(listed)):  # the rest would refuse this list, and warn
            raise MembersLost([peer.id for peer in lost], some([session.name_of(peer.id) for peer in lost]))
        exchange = exchange_of(self._node)
        session.needs_whole_list = step.is_repeated or (exchange is not None and exchange.needs_whole_list(listed))
        threshold = max(thresholds.values(), default=0)
        # The members have agreed to a sum of all that were invited, and their thresholds are for that list. If some
        # have dropped out, the rest must be asked again.
        if FEWEST_MASKED <= len(thresholds) < len(step.calls):
            threshold = await self._check_members(session.nonce, thresholds)
        # Each member refuses a threshold below its own, so the highest one is taken. In a larger sum, members share
        # only with some neighbours, and the usual threshold holds.
        if len(thresholds) <= MOST_COMPLETE:
            session.aggregator.threshold = min(threshold, len(thresholds))

    async def _check_members(self, nonce: str, members: Collection[Peer]) -> int:
        """Ask the members that are left whether they go on. Returns the threshold for a list of them."""
        answers: list[MembersChecked] = []

        async def take(peer: Peer, checked: MembersChecked) -> None:
            answers.append(checked)

        request = CheckMembers(nonce, runs_of(map(self.seat_of, members)))
        await self._ask(dict.fromkeys(members, request), take)
        self._heed([each.objection for each in answers if each.objection is not None])
        if len(answers) < len(members):
            raise AggregationAborted("a further site was lost")
        return max(each.threshold for each in answers)

    def _heed(self, objections: Collection[SumObjection]) -> None:
        """Raise _HeldBack if there are objections, and let the next attempt invite those that the members miss."""
        self.retries.pardon(caller for each in objections for caller in each.callers)
        self.lacks_hosts = any(each.lacks_hosts for each in objections)
        if objections:
            words = min(each.awaited for each in objections)  # the same, in whichever order the answers have come
            raise _HeldBack(plain(words[:MAX_REASON]))

    async def _finished(self, step: GroupStep, nonce: str, holders: Sequence[Peer]) -> _Outcome:
        """Fetch the masked total of a revealed session from one of its holders, and take the masks off."""
        # Any member with a seat may be in that sum, also one that has died or has no call any more.
        others = (self._node.peer(peer_id) for peer_id in self._commits.consensus.seats if peer_id != self.own.id)
        tree_sum, session = self._session(step, nonce, (self.own, *others))
        async with self._given_up_on_failure(step, session):
            await session.take_over(holders, self._expect_result(step))
            await session.recover_masks()
        async with self._given_up_on_failure(step, session, has_all_shares=True):
            return await self._outcome(tree_sum, session)

    def _expect_result(self, step: GroupStep) -> tuple[int, int | None]:
        """Accept the arrays of a step's result from a member. Returns the sizes of its content and its velocity.

        A holder of a large sum may have decoded it already, and then has only the result; see `Commits.result`.
        """
        before = self._commits.state.results.get(step.call.key)
        self._node.expect(bytes_spec(step.layout.nbytes))
        momentum = None if before is None else before.momentum
        if momentum is None:
            return step.layout.nbytes, None
        self._node.expect(bytes_spec(momentum.velocity_layout.nbytes))
        return step.layout.nbytes, momentum.velocity_layout.nbytes

    def _session(self, step: GroupStep, nonce: str, members: Iterable[Peer]) -> tuple[TreeSum, FinishableSum]:
        """Prepare a session: the terms that all its members derive, and the leader's side of it."""
        tree_sum = self._commits.begin_sum(nonce, step.call, step.layout)
        aggregator = Aggregator(tree_sum.session, tree_sum.encoding.words, signer_of(self._node).verifies)
        return tree_sum, FinishableSum(self._node, aggregator, members, self._ask_stage)

    async def _outcome(self, tree_sum: TreeSum, session: FinishableSum) -> _Outcome:
        """Decode a session whose seeds are recovered, unless a holder has sent its result."""
        commits = self._commits
        recipe = session.recipe
        result = session.result
        if result is None:
            result = await commits.result(tree_sum, session.aggregator.masked_total, recipe, commits.state)
        seats = sorted(map(self.seat_of, session.of(session.aggregator.survivors)))
        return _Outcome(result.content, tuple(seats), result.velocity, recipe)

    @asynccontextmanager
    async def _given_up_on_failure(
        self, step: GroupStep, session: FinishableSum, *, has_all_shares: bool = False
    ) -> AsyncIterator[None]:
        """Commit the sum as lost if the block fails once members were asked to reveal. Warn of wrong shares."""
        try:
            yield
        except (AggregationAborted, RemoteProtocolError) as error:
            if session.is_spoilt:
                self.retries.bar(session.aggregator.culprits)
            # This is the point of no return. With the shares that may be out, a second sum of the same values could be
            # subtracted from this one.
            if session.is_revealing:
                await self._give_up(step, session.nonce, error, is_final=has_all_shares or session.is_spoilt)
            raise
        if not has_all_shares:
            return
        # A member that sends wrong shares in every sum is named only in the first.
        for peer_id, what in session.aggregator.culprits.items():
            if peer_id not in self._warned:
                self._node.emit(WrongShares(session.name_of(peer_id), what))
        self._warned = set(session.aggregator.culprits)

    # -- adding without masks ----------------------------------------------------------------------------------------

    async def _plain(self, step: GroupStep) -> _Outcome:
        """Fetch the values, drop those that must stay out, and add the rest on this node."""
        state = self._commits.state
        fragment = TreeFragment(step.layout, state.fragment_in(step.call))
        layout = fragment.layout
        addends = await self._fetch_addends(step, layout)
        if not step.call.is_start:
            self._check_attendance([peer.id for peer in addends])
            await self._drop_infinite(step, layout, addends)
        peaks = None
        if step.call.operation == "round.average":
            peaks = await self._look_for_outliers(step, fragment, addends)
        # The rounding of a sum of floats depends on their order, so that must not be the order of their arrival.
        members = sorted(addends, key=self.seat_of)
        if not members:
            raise AggregationAborted("no site has sent a value that can be added")
        seats = tuple(map(self.seat_of, members))
        if step.call.is_start:
            return _Outcome(layout.joined(addends[members[0]].content), seats)
        adding = partial(plain_result, layout, [addends[peer] for peer in members], is_mean=step.call.is_mean)
        rounding_seed = b"mean" + state.version.to_bytes(8, "little")
        try:
            content = await offload(layout.nbytes, adding, rounding_seed)
            if fragment.number is not None:  # the other fragments stay as they are in the last result
                base = state.results[step.call.key].content
                content = await offload(len(base), fragment.within, base, content)
            velocity = await outer_step(state, step.call, content)
        except SumOverflow as error:
            await self._refuse(step, dict.fromkeys(step.calls, error))
            raise
        return _Outcome(content, seats, velocity, peaks=peaks)

    async def _fetch_addends(self, step: GroupStep, layout: TreeLayout) -> dict[Peer, TreeAddend]:
        """Fetch the values of a step's calls. A member whose value is late or does not fit is left out."""
        addends: dict[Peer, TreeAddend] = {}

        async def take(peer: Peer, tree: PlainTree | FirstTree) -> None:
            weight = tree.weight if isinstance(tree, PlainTree) else 1.0  # a start has no weight
            addend = TreeAddend(tree.content, weight)
            if len(addend.content) != layout.nbytes or not 0 < addend.weight < math.inf:
                raise RemoteProtocolError("its pytree does not fit the layout, or its weight is not positive")
            addends[peer] = addend

        self._node.expect(bytes_spec(layout.nbytes))
        await self._ask({peer: FetchTree(ticket) for peer, ticket in step.calls.items()}, take)
        return addends

    async def _drop_infinite(self, step: GroupStep, layout: TreeLayout, addends: dict[Peer, TreeAddend]) -> None:
        """Drop the values with infinities that cannot be added, and end their calls."""
        members = list(addends)
        finding = partial(unequal_infinities, layout, list(addends.values()), is_mean=step.call.is_mean)
        found = await offload(layout.nbytes, finding)
        unfit = {members[number]: name for number, name in found.items()}
        for peer in unfit:
            del addends[peer]
        if unfit:
            await self._refuse(step, {peer: unequal_infinity(name) for peer, name in unfit.items()})

    async def _look_for_outliers(
        self, step: GroupStep, fragment: TreeFragment, addends: dict[Peer, TreeAddend]
    ) -> dict[str, Peaks]:
        """Drop the outliers of a round without masks, if it skips them. Returns the new peaks."""
        common = self._commits.state.results[step.call.key]
        if not step.call.skips_outliers:
            return common.peaks
        measuring = partial(changes_of, {peer.id: each for peer, each in addends.items()}, fragment, common)
        changes = await offload(len(addends) * step.layout.numel, measuring)
        screen = PlainScreen(common)
        found = screen.outliers(changes, fragment.number)
        outliers = {peer: found[peer.id] for peer in addends if peer.id in found}
        if outliers:
            await self._ask({peer: SitOut(step.calls[peer], excess) for peer, excess in outliers.items()}, _ignore)
            for peer in outliers:
                del addends[peer]
        return dict(screen.peaks)

    async def _refuse(self, step: GroupStep, errors: Mapping[Peer, P2pflError]) -> None:
        """End calls without masks, whose values would fail again."""
        await self.dismiss({peer: GiveUpSums([step.calls[peer]], str(error)) for peer, error in errors.items()})

    # -- asking the members ------------------------------------------------------------------------------------------

    async def _ask_stage[ReplyT: Message](
        self, requests: Mapping[Peer, Request[ReplyT]], take: Callable[[Peer, ReplyT], Awaitable[None]]
    ) -> None:
        """Send the requests of one stage of a masked sum. In a large group, the members pass long ones on."""
        with spread_stage(self._commits.consensus.spreader, requests) as sent:
            errors = await self._ask(sent, take)
        is_masking = any(isinstance(request, Mask) for request in requests.values())
        if is_masking and any(isinstance(error, RemoteError | AggregationAborted) for error in errors):
            # It may have withdrawn because it has nearly all the weight, for which the others have rounded.
            raise AggregationAborted("a site has withdrawn after the ranges were found")

    async def _ask[ReplyT: Message](
        self, requests: Mapping[Peer, Request[ReplyT]], take: Callable[[Peer, ReplyT], Awaitable[None]]
    ) -> list[Exception]:
        """Send each member its request, and give each reply to `take`; see AskMembers. Returns the members' errors.

        A member that fails or is late raises nothing here, since the caller may be able to go on without it.
        node/waits/pace.py says how long a member is waited for, also the one on this node.
        """
        errors: list[Exception] = []
        others = {peer: request for peer, request in requests.items() if peer is not self.own}

        async def use(peer: Peer, reply: Awaitable[ReplyT] | ReplyT) -> None:
            try:
                if isinstance(reply, Awaitable):  # this node's own answer, which may fail like any other
                    await take(peer, await reply)
                else:
                    await take(peer, reply)
            except (P2pflError, ValueError) as error:
                errors.append(error)
                self._failures[peer.id] = f"{peer.name}: {with_pronoun(peer.name, str(error))}"

        idle = max(0, len(self._commits.consensus.members()) + 1 - len(requests))  # linked, and not asked
        watch = StragglerWatch(self._node, self._pace, self._commits.state.version, fewest=self.fewest, idle=idle)
        # A broken link may cost a step its member or its sum, whereas a new link brings a new report anyway.
        kind = RelinkedReplies if self.is_busy else Replies
        replies = kind(self._node, others)
        replies.call = ""  # the same request may be for one number or a whole model, so its pace would say nothing
        # This wait ends when each member has answered or failed, or when the watch lets `limit` expire because the rest
        # are late. The requests are sent before this node works on its own, so that all work at once.
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as limit, watch.over(replies, limit):
                if self.own in requests:
                    with watch.own_part(self.own):
                        await use(self.own, self._member.answer(requests[self.own], self.own))
                async for peer, reply in replies:
                    watch.answered(peer)
                    await use(peer, reply)
        async for peer, reply in replies:  # they have come while this node's own part hung
            await use(peer, reply)
        for peer in sorted(watch.waiting(replies), key=lambda peer: peer.id):
            self._failures[peer.id] = f"{peer.name}: no answer in time"
        for peer, error in replies.failed.items():
            self._failures[peer.id] = f"{peer.name}: {with_pronoun(peer.name, str(error))}"
        return [*errors, *replies.failed.values()]


async def _ask_for_report(member: Peer) -> None:
    """Have a member report again, however long it is frozen.

    A request that is given up is cancelled, so its member may never learn that its report was dropped. Each would then
    wait for the other. This request names no call, since the leader must decide anew when the member is back.
    """
    with suppress(P2pflError):  # a new link or a new leader gets a new report anyway
        await member.ask(_report_again())


async def _ignore(peer: Peer, version: StateVersion) -> None:
    """Take a reply that only confirms its request."""


def _report_again() -> EndCall:
    """Makes a member send its report. It names no call, and so ends none."""
    return EndCall("", "passed")
