"""Has the values of a step added with masks, or finishes such a sum that an earlier attempt has begun to reveal."""

from collections.abc import AsyncIterator, Collection, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial

from p2pfl.consensus.held_sums import FinishableSum
from p2pfl.errors import AggregationAborted, RemoteProtocolError
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.spread.grid import runs_of
from p2pfl.peer_protocol.calls.commits import Commits
from p2pfl.peer_protocol.calls.repeats import LostSums
from p2pfl.peer_protocol.calls.results import MAX_REASON
from p2pfl.peer_protocol.calls.step_members import GroupStep, StepMembers
from p2pfl.peer_protocol.calls.step_messages import (
    BeginSum,
    CheckMembers,
    MemberKeys,
    MembersChecked,
    SumObjection,
    bytes_spec,
)
from p2pfl.peer_protocol.calls.tree_sum import TreeSum
from p2pfl.sums.absences.exchange import exchange_of
from p2pfl.sums.masked.leader import MembersLost, WrongShares
from p2pfl.sums.masked.member import signer_of
from p2pfl.sums.outliers import Peaks
from p2pfl.sums.protocols.enlisting import session_nonce
from p2pfl.sums.protocols.secagg_server import Aggregator
from p2pfl.sums.secagg import AdvertisedKeys
from p2pfl.sums.sliced import slicing
from p2pfl.sums.sliced.recipe import Recipe
from p2pfl.sums.thresholds import FEWEST_MASKED, MOST_COMPLETE
from p2pfl.sums.vectors import Vector, words_schema
from p2pfl.text import plain, some
from p2pfl.wire.tensor import schema_bytes

__all__ = ["HeldBack", "MaskedSteps", "StepOutcome"]


@dataclass(frozen=True, slots=True)
class StepOutcome:
    """The result of the adding, before it becomes part of a state."""

    content: Vector
    seats: tuple[int, ...]
    velocity: Vector | None = None
    recipe: Recipe | None = None
    peaks: dict[str, Peaks] | None = None


class HeldBack(AggregationAborted):
    """A member objects to the members of an attempt. The text says what it waits for."""


class MaskedSteps:
    """Runs the leader's side of the sessions, and keeps the members' objections to the last one."""

    def __init__(self, node: Node, commits: Commits, members: StepMembers, losses: LostSums) -> None:
        self.held_for = ""
        """Words for what the members wait for, while they object to the attempts."""
        self.lacks_hosts = False
        """Whether the last attempt had enough members, but too few known hosts among them."""
        self._node = node
        self._commits = commits
        self._members = members
        self._losses = losses
        self._slicing = slicing.Slicing(commits.slicer)
        self._warned: set[str] = set()  # the ids of those that have sent wrong shares in the last finished sum

    async def add(self, step: GroupStep) -> StepOutcome:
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
        """Collect the members' keys, and set the threshold of the session. Raises HeldBack if members object."""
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
        seats = runs_of(map(self._members.seat_of, step.calls))
        begin = BeginSum(session.nonce, ticket="", version=version, is_sliced=session.slicing is not None, seats=seats)
        await self._members.ask({peer: replace(begin, ticket=ticket) for peer, ticket in step.calls.items()}, take)
        # An objection holds up the step only if the others are too few, or its member was in the last sum. So a
        # newcomer with an outdated list of hosts waits alone.
        if len(thresholds) < FEWEST_MASKED or any(self._commits.is_in_step(peer.id) for peer in objections):
            self._heed(objections.values())
        self.held_for = ""
        listed = {peer.id for peer in thresholds}
        lost = [peer for peer in step.calls if peer not in thresholds]
        if lost and (step.is_repeated or not self._members.is_accepted(listed)):  # the rest would refuse, and warn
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

        request = CheckMembers(nonce, runs_of(map(self._members.seat_of, members)))
        await self._members.ask(dict.fromkeys(members, request), take)
        self._heed([each.objection for each in answers if each.objection is not None])
        if len(answers) < len(members):
            raise AggregationAborted("a further site was lost")
        return max(each.threshold for each in answers)

    def _heed(self, objections: Collection[SumObjection]) -> None:
        """Raise HeldBack if there are objections, and let the next attempt invite those that the members miss."""
        self._members.retries.pardon(caller for each in objections for caller in each.callers)
        self.lacks_hosts = any(each.lacks_hosts for each in objections)
        if objections:
            words = min(each.awaited for each in objections)  # the same, in whichever order the answers have come
            raise HeldBack(plain(words[:MAX_REASON]))

    def _check_survivors(self, senders: Collection[str]) -> None:
        """Raise AggregationAborted if the sum of these members must not be revealed.

        A member refuses to unmask a sum that has become too small for it, but the others could do that alone.
        """
        self._members.check_attendance(senders)
        if any(report.fewest > len(senders) for peer_id, report in self._members.reports.items() if peer_id in senders):
            raise AggregationAborted(f"only {len(senders)} values are left, and a site's policy asks for more")

    async def finish(self, step: GroupStep, nonce: str, holders: Sequence[Peer]) -> StepOutcome:
        """Fetch the masked total of a revealed session from one of its holders, and take the masks off."""
        # Any member with a seat may be in that sum, also one that has died or has no call any more.
        others = (
            self._node.peer(peer_id) for peer_id in self._commits.consensus.seats if peer_id != self._members.own.id
        )
        tree_sum, session = self._session(step, nonce, (self._members.own, *others))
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
        return tree_sum, FinishableSum(self._node, aggregator, members, self._members.ask_stage)

    async def _outcome(self, tree_sum: TreeSum, session: FinishableSum) -> StepOutcome:
        """Decode a session whose seeds are recovered, unless a holder has sent its result."""
        commits = self._commits
        recipe = session.recipe
        result = session.result
        if result is None:
            result = await commits.result(tree_sum, session.aggregator.masked_total, recipe, commits.state)
        seats = sorted(map(self._members.seat_of, session.of(session.aggregator.survivors)))
        return StepOutcome(result.content, tuple(seats), result.velocity, recipe)

    @asynccontextmanager
    async def _given_up_on_failure(
        self, step: GroupStep, session: FinishableSum, *, has_all_shares: bool = False
    ) -> AsyncIterator[None]:
        """Commit the sum as lost if the block fails once members were asked to reveal. Warn of wrong shares."""
        try:
            yield
        except (AggregationAborted, RemoteProtocolError) as error:
            if session.is_spoilt:
                self._members.retries.bar(session.aggregator.culprits)
            # This is the point of no return. With the shares that may be out, a second sum of the same values could be
            # subtracted from this one.
            if session.is_revealing:
                await self._losses.give_up(step, session.nonce, error, is_final=has_all_shares or session.is_spoilt)
            raise
        if not has_all_shares:
            return
        # A member that sends wrong shares in every sum is named only in the first.
        for peer_id, what in session.aggregator.culprits.items():
            if peer_id not in self._warned:
                self._node.emit(WrongShares(session.name_of(peer_id), what))
        self._warned = set(session.aggregator.culprits)
