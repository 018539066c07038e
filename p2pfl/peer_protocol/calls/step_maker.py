"""Makes one step for the leader: has the values of some calls added, and commits the result.

One attempt, in `StepMaker._commit`, has two parts:

1. The values are added, in one of three ways. `MaskedSteps.add` runs a secure aggregation, and `MaskedSteps.finish`
   takes over such a sum once its masks have begun to come off. `_plain` fetches the values as they are, for a start or
   in a group without masks.
2. The state with the result is put to the vote. The members' calls end when they learn that it is committed.

A sum that fails before anything is revealed is tried again, with new keys. One that cannot be finished later is
committed as lost, and its values enter no sum of other members: the difference of two sums could be one member's value.
Only a pooled call is then made again; see repeats.py.

Nothing here repeats an attempt. It only returns, and the next pass of steps.py finds the calls still open.
"""

import asyncio
import math
from collections.abc import Awaitable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from p2pfl.consensus.witnesses import TooFewWitnesses
from p2pfl.errors import AggregationAborted, P2pflError, RemoteProtocolError, SumOverflow
from p2pfl.node.events import Event, Trouble
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.peer_protocol.calls.commits import Commits
from p2pfl.peer_protocol.calls.incomplete import MissingCallers
from p2pfl.peer_protocol.calls.masked_steps import HeldBack, MaskedSteps, StepOutcome
from p2pfl.peer_protocol.calls.repeats import LostSums
from p2pfl.peer_protocol.calls.results import GroupState, Loop, LostSum, StepResult
from p2pfl.peer_protocol.calls.screening import PlainScreen, changes_of
from p2pfl.peer_protocol.calls.step_members import GroupStep, StepMembers
from p2pfl.peer_protocol.calls.step_messages import (
    FetchTree,
    FirstTree,
    GiveUpSums,
    PlainTree,
    SitOut,
    StateVersion,
    bytes_spec,
)
from p2pfl.peer_protocol.calls.tree_sum import outer_step
from p2pfl.sums.masked.leader import OutliersWithdrawn
from p2pfl.sums.outliers import Peaks
from p2pfl.sums.sliced.recipe import Recipe
from p2pfl.sums.thresholds import FEWEST_MASKED
from p2pfl.sums.trees.fragments import TreeFragment
from p2pfl.sums.trees.layout import TreeLayout
from p2pfl.sums.trees.plain import plain_result, unequal_infinities
from p2pfl.sums.trees.values import TreeAddend, unequal_infinity
from p2pfl.sums.vectors import hash_of
from p2pfl.system.offload import offload
from p2pfl.text import some

__all__ = ["StepFailed", "StepMaker", "StepRetried"]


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


class StepMaker:
    """Makes the attempts at steps."""

    def __init__(self, node: Node, commits: Commits, members: StepMembers) -> None:
        self.losses = LostSums(node, commits, members)
        self.masked = MaskedSteps(node, commits, members, self.losses)
        self.missing = MissingCallers(node, commits.consensus)
        self._node = node
        self._commits = commits
        self._members = members

    async def make(self, step: GroupStep) -> None:
        """Commit a step. If it fails, return after a pause that grows. Raises Deposed and JournalError."""
        if not self._commits.is_masked or step.call.is_start:  # a start is one member's tree, which no mask could hide
            await self._commit(step, self._plain(step))
        elif (promised := self.losses.as_promised(step)) is not None:
            await self._commit(promised, self.masked.add(promised))
        else:
            reason = "a site that was in its sum is left out now"
            await self.losses.lose(LostSum("", step.call, reason, given_up_at=self._commits.state.version))

    async def finish(self, step: GroupStep, session: str, holders: Sequence[Peer]) -> None:
        """Commit the step of a session that an earlier leader had begun to reveal; see `make`.

        `holders`: the members that have revealed.
        """
        await self._commit(step, self.masked.finish(step, session, holders))

    # -- one attempt -------------------------------------------------------------------------------------------------

    async def _commit(self, step: GroupStep, adding: Awaitable[StepOutcome]) -> None:
        """Make one attempt at a step. `adding` must not have begun, since it needs the attempt that begins here."""
        state = self._commits.state
        self.masked.lacks_hosts = False
        with self._members.attempt(step):
            try:
                outcome = await adding
                result = await self._result(step, outcome)
                after = self._commits.state_after(result)
                if step.call.is_pooling or step.call.operation == "round.average":
                    self.missing.announce(after.results[step.call.key], self._members.reports)
                await self._propose(step, after, outcome.recipe)
            # The first three errors are kinds of AggregationAborted, so they stand before it.
            except SumOverflow:  # its callers have been told, by `LostSums.give_up` or `_refuse`
                pass
            except OutliersWithdrawn as withdrawn:  # that is no failure, so there is no pause
                for member in withdrawn.members:
                    self._members.note_withdrawal(member, step.calls[member])
            except HeldBack as awaited:
                self.masked.held_for = str(awaited)
                # No member has failed, so nobody is left out, and only the pause grows. No write ends this wait: the
                # next attempt asks the members whether they still object.
                self._members.retries.note(set(), set(), FEWEST_MASKED)
                with self._node.waiting(self.masked.held_for):
                    await asyncio.sleep(self._members.retries.pause)
            except (AggregationAborted, RemoteProtocolError) as error:
                await self._retry(step, state, error)
            else:
                self._members.retries.reset()

    async def _propose(self, step: GroupStep, state: GroupState, recipe: Recipe | None) -> None:
        """Commit the state after a step. A sum with too few witnesses is lost, since its masks are off already."""
        try:
            await self._commits.propose(self._node, state, recipe)
        except TooFewWitnesses as error:
            assert recipe is not None, "only a masked sum has witnesses"
            await self.losses.give_up(step, recipe.nonce, error)
            raise

    async def _result(self, step: GroupStep, outcome: StepOutcome) -> StepResult:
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

    async def _retry(self, step: GroupStep, before: GroupState, error: P2pflError) -> None:
        """Record and report a failed attempt, and pause before the next. `before`: the state when it began."""
        number = before.step + 1
        available = self._members.retries.left_out.union(peer.id for peer in step.calls)
        # The next attempt does without those that have failed, unless the group has patience for them.
        failed = self._members.failures.keys() - self._members.worth_waiting_for()
        # A pooled call whose sum is lost needs all of its members again.
        is_bound = step.call.is_pooling and self._commits.state.losses > before.losses
        if is_bound or not self._members.is_accepted({peer.id for peer in step.calls} - failed):
            failed = set()
        self._members.retries.note(failed, available, FEWEST_MASKED)
        reason = str(error)
        if self._members.failures:
            reason = f"{error} ({some([*self._members.failures.values()])})"
        if self._members.retries.is_lasting:
            self._node.emit(StepFailed(number, reason))
        else:  # the loss of a member is no cause for a warning
            self._node.emit(StepRetried(number, reason))
        await asyncio.sleep(self._members.retries.pause)

    # -- adding without masks ----------------------------------------------------------------------------------------

    async def _plain(self, step: GroupStep) -> StepOutcome:
        """Fetch the values, drop those that must stay out, and add the rest on this node."""
        state = self._commits.state
        fragment = TreeFragment(step.layout, state.fragment_in(step.call))
        layout = fragment.layout
        addends = await self._fetch_addends(step, layout)
        if not step.call.is_start:
            self._members.check_attendance([peer.id for peer in addends])
            await self._drop_infinite(step, layout, addends)
        peaks = None
        if step.call.operation == "round.average":
            peaks = await self._look_for_outliers(step, fragment, addends)
        # The rounding of a sum of floats depends on their order, so that must not be the order of their arrival.
        members = sorted(addends, key=self._members.seat_of)
        if not members:
            raise AggregationAborted("no site has sent a value that can be added")
        seats = tuple(map(self._members.seat_of, members))
        if step.call.is_start:
            return StepOutcome(layout.joined(addends[members[0]].content), seats)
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
        return StepOutcome(content, seats, velocity, peaks=peaks)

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
        await self._members.ask({peer: FetchTree(ticket) for peer, ticket in step.calls.items()}, take)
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
            await self._members.ask({peer: SitOut(step.calls[peer], outliers[peer]) for peer in outliers}, _ignore)
            for peer in outliers:
                del addends[peer]
        return dict(screen.peaks)

    async def _refuse(self, step: GroupStep, errors: Mapping[Peer, P2pflError]) -> None:
        """End calls without masks, whose values would fail again."""
        await self._members.dismiss({peer: GiveUpSums([step.calls[peer]], str(errors[peer])) for peer in errors})


async def _ignore(peer: Peer, version: StateVersion) -> None:
    """Take a reply that only confirms its request."""
