"""A member's program, as the group sees it: one call after the other, each with its identity.

The members never exchange their scripts. They meet in a step because each counts its own way through the script in a
`Position`, and names each call by a `CallId`. This file does that counting, and turns results back into pytrees.
`GroupCaller` takes each call from here to the leader.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from p2pfl.bounds import ENDLESS
from p2pfl.consensus.founding import SETTLE_SECONDS
from p2pfl.errors import (
    ConfigError,
    InvalidTree,
    JournalError,
    P2pflError,
    PolicyError,
    UserError,
)
from p2pfl.node.events import Note
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.peer_protocol.calls.call import GroupCall
from p2pfl.peer_protocol.calls.history import SHORTAGE_WORDS, CallMissed
from p2pfl.peer_protocol.calls.identity import MEAN_PLACE, NO_ROUND, CallId, Operation, Position
from p2pfl.peer_protocol.calls.results import LoopEnd, StepResult
from p2pfl.peer_protocol.member.member import GroupMember
from p2pfl.peer_protocol.status.absences import AbsenceWatch, Excuse
from p2pfl.peer_protocol.status.notices import ScriptWarning, forgotten_results, missing_result, old_result
from p2pfl.peer_protocol.status.pooled import PooledHistory
from p2pfl.peer_protocol.status.run_notes import joined_note
from p2pfl.peer_protocol.status.script import LoopEnding
from p2pfl.script.backend.best_models import BestModels, BestPlace
from p2pfl.script.backend.empty_result import LastResult, empty_result
from p2pfl.script.backend.first_weights import FirstTensors
from p2pfl.script.backend.noise import GroupNoise, NoiseSite
from p2pfl.script.backend.number_names import NumberNames
from p2pfl.script.backend.run_stop import RunStop, StopPlace
from p2pfl.script.backend.tree_calls import SECOND_CALL, TreeCall, UnnamedCalls, copy_tree, read_at_once
from p2pfl.script.peer_backend.call_watch import CallWatch
from p2pfl.script.peer_backend.first_start import PeerStart
from p2pfl.script.peer_backend.recorder import HistoryRecorder
from p2pfl.script.stop_checks.negative_variance import VarianceCheck
from p2pfl.sums.narrow import WIDE_BITS
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.layout import CHUNK, FLOATS, TreeLayout, named_statistics, values_of
from p2pfl.sums.trees.numbers import converted, for_true_mean, widened
from p2pfl.sums.trees.values import has_infinity
from p2pfl.sums.vectors import Vector
from p2pfl.system.offload import offload
from p2pfl.wire.memory import release_idle

__all__ = [
    "Program",
]

_IDLE_SECONDS = 1.0  # a call that follows sooner reuses the last one's buffers; otherwise the training needs the room
_RESTART_SECONDS = 120.0  # between the first and the last host of a restart by hand
_START_REPLACED = (
    "this mean is far smaller than the pytree of start_from, and a site that restarts gets it in place of that pytree; "
    "to average changes of weights, use group.rounds"
)
_SHARE_OF_A_CHANGE = 0.25  # of the norm of the weights; no training shrinks a model so much in one step


class _PreparedCall[TreeT](NamedTuple):
    """A script's call that is ready to be opened, with all that is needed to hand its result back."""

    call: GroupCall
    form: FlatTree[TreeT]
    names: dict[int, str]
    """The names of its single numbers in `group.history`, by their leaves."""
    variances: VarianceCheck | None


class Program:
    """Makes the calls of one process."""

    def __init__(self, member: GroupMember) -> None:
        self.member = member
        self.history = member.caller.history
        self.recorder = HistoryRecorder(member)
        self.noise = GroupNoise(_noise_site(member))
        self.stop = RunStop(_stop_place(member), member.site.gate)
        self.best = BestModels(_best_place(member))
        self._absences = AbsenceWatch(member.node)
        self.last: LastResult | None = None
        self.ended_loops: dict[int, LoopEnd] = {}
        """See `ProgramEnd.loops`."""
        self._background: set[asyncio.Task[Any]] = set()  # the calls beside the training, each until it ends
        self._node = member.node
        self._names = NumberNames(member.node)
        self._caller = member.caller
        self._is_calling = False
        self._was_in_step = False  # whether the value of the present call has gone into a step
        self._releasing: asyncio.TimerHandle | None = None
        self._repeats: Counter[str] = Counter()  # see CallId.repeat; by name
        self._unnamed = UnnamedCalls()
        self._start_norms: dict[str, float] = {}  # by key, until the first mean
        self._variances: dict[str, VarianceCheck] = {}  # by the digests of layouts
        # A member that has crashed expects results from before its start. Any other is told that the run had begun.
        self._is_expected = not member.is_new and not member.has_finished
        self._forgotten = member.state.forgotten
        self._has_told_of_forgetting = False
        self._has_told_of_share = False

    @property
    def position(self) -> Position:
        """The position of the open call, or else of the next one."""
        return self._caller.position

    @property
    def step(self) -> int:
        return self.history.step

    @property
    def results(self) -> PooledHistory:
        return self.recorder.history

    def move_to(self, stage: int, round: int = NO_ROUND) -> None:
        """Begin a stage of the program, or a round."""
        self._caller.position = Position(stage, round)
        self._repeats.clear()
        self._unnamed.begin_round()
        self._names.begin_round()
        self._node.notify_change()  # wakes `GroupCaller.report`, since the position is part of the status

    def move_to_mean(self) -> Position:
        """Go on to the mean of this round, which has a fixed place; see MEAN_PLACE. Returns its position."""
        mean = replace(self.position, place=MEAN_PLACE)
        self._caller.position = mean
        return mean

    def begin_loop(self, count: int) -> int:
        """Begin a loop of so many rounds. Returns its stage."""
        stage = self.position.stage + 1
        self.move_to(stage)
        self.history.is_endless = count >= ENDLESS
        self.member.script.begin_loop(stage, count)
        return stage

    def begin_round(self) -> None:
        """Record that the script gets its round now. With overlap, `move_to` follows only after the mean before."""
        self.history.begin_round()

    def end_loop(self, stage: int, end: LoopEnd, ending: LoopEnding) -> None:
        """Go on to the stage after a loop.

        A loop that too few members were left in has not ended for good, so a restart continues it.
        """
        self.move_to(stage + 1)
        if ending not in SHORTAGE_WORDS:
            self.ended_loops[stage] = end
        self.member.script.end_loop(ending)

    async def call[TreeT](self, asked: TreeCall[Any], read: Callable[[], FlatTree[TreeT]]) -> TreeT:
        """Make a script's call of `start_from`, `average` or `sum`, and return its result as a pytree.

        The call takes its turn and its place, is prepared, and waits for its outcome.
        `read`: copies the call's tree, or raises InvalidTree.
        """
        if self._background:
            read = read_at_once(read)
            await self.await_background()
        # The end of the background moves the position to the next round, so it is read only now.
        is_in_round = self.position.round != NO_ROUND
        counted = self._counted(asked.name) if is_in_round else self._counted_start(asked.operation, asked.name)
        # The turn comes first, so that a second call at the same time is refused before it takes a place.
        with self.turn(), counted as repeat:
            call, form, names, variances = await self._prepare(asked, read, repeat, is_in_round=is_in_round)
            with self._comparing(call), self._caller.calling(call):
                try:
                    result = await self._outcome(call)
                except P2pflError as error:
                    if not self.history.leaves_empty(call, error):
                        raise
                    if isinstance(error, CallMissed) and not self.history.is_endless:
                        self._node.emit(missing_result(f"group.{call.id}"))
                    self.last = empty_result(form, is_mean=call.id.is_mean)
                    empty: TreeT = self.last.form.rebuilt(self.last.content)
                    return empty
                with self.stop.judging():
                    if variances is not None and (note := variances.check(result.content, self.noise.gate)):
                        self._node.emit(note)
                return await self._tree(result, call, form, names)

    def _comparing(self, call: GroupCall) -> AbstractContextManager[None]:
        """The block in which a masked group compares the trees of `start_from`, since one leaves without a mask."""
        if not (call.id.is_start and self.member.commits.is_masked):
            return nullcontext()
        start = PeerStart(FirstTensors(call.layout, call.addend.content, None, self.noise.gate), self.member)
        start.guard(call, (), {})
        return start.answering()

    async def _prepare[TreeT](
        self, asked: TreeCall[Any], read: Callable[[], FlatTree[TreeT]], repeat: int, *, is_in_round: bool
    ) -> _PreparedCall[TreeT]:
        """Copy and check the tree of a call, and give the call its identity. Nothing is sent yet."""
        form, addend = await copy_tree(read, asked.weight)
        asked.check_weight(form.layout)
        if is_in_round:
            self._unnamed.note(asked, form.layout)
        # The guard charges DP-SGD before anything leaves. With a budget that is spent, it makes the weight 0.
        weight = await self.noise.before_call(asked.operation, asked.tree, asked.weight)
        addend = addend._replace(weight=weight)
        identity = CallId(asked.operation, form.layout.digest, asked.name, self.position, repeat, asked.bits)
        call = GroupCall(identity, form.layout, addend, is_watching=not weight)
        call.may_skip = is_in_round and (not asked.weight or self.history.is_endless)
        names = self._names.names_in(identity, form.layout)
        call.is_of_changed_model = await asked.scores_changed_model(names, weight)
        variances = await self._watch_variances(call)
        del addend  # only the call holds the copy, so that it can free it as soon as its sum is being revealed
        self._choose_types(call)
        return _PreparedCall(call, form, names, variances)

    def _choose_types(self, call: GroupCall) -> None:
        """Choose the types in which the single numbers of a pooled call travel; see sums/trees/numbers.py.

        The types are part of the call's key. So a call that has a result, as from `start_from` or from before a
        restart, goes on with the types of that result.
        """
        state = self.member.state
        known = state.results.get(call.id.key)
        if not call.id.is_pooling or (known is not None and known.call.position.round == call.id.position.round):
            return
        if call.id.is_mean:
            call.convert(for_true_mean(call.layout, is_distinct=not call.id.is_in_round))
        # Before a restart, the members may have made this call with doubles. Under its own types it would pass for a
        # new call, and a second sum of the same values among other members would show those of the missing ones.
        if self.history.repeated(call.id, state) is None and self.history.repeated(call.widened, state) is not None:
            call.convert(widened(call.layout))

    async def _tree[TreeT](
        self, result: StepResult, call: GroupCall, form: FlatTree[TreeT], names: dict[int, str]
    ) -> TreeT:
        """The result as a pytree, with the containers of the call's own and the types that the script has passed."""
        layout = form.layout if result.call.layout == form.layout.digest else TreeLayout.parse(result.layout)
        content, fractions = converted(result.content, layout, form.layout)
        form = form.with_fractions(fractions)
        leaves = await offload(layout.numel, form.separated, content)
        await self._compare_with_start(call.id, layout, result)
        # No wait follows from here on. So a result is recorded as given only if the script gets it, and never for a
        # call that is cancelled.
        last = self._hand_over(call, form, result)
        self.last = last._replace(content=content, fractions=fractions)
        # The leader's news is not stored, so after a restart this member has only its own model to go by.
        is_changed = call.is_of_changed_model or self._caller.steps.maker.missing.is_of_changed_model(result)
        self.recorder.note_numbers(result, layout, names, is_of_changed_model=is_changed)
        return form.assembled(leaves)

    async def _watch_variances(self, call: GroupCall) -> VarianceCheck | None:
        """The check for a mean with fewer bits, which has seen this call's value; None for any other call."""
        if call.id.bits == WIDE_BITS or call.is_watching:
            return None
        layout = call.layout
        own = call.addend.content
        if layout.digest not in self._variances:
            checking = partial(VarianceCheck, layout, own, named_statistics(layout), call.id.bits, overshoots=False)
            self._variances[layout.digest] = await offload(layout.numel, checking)
        self._variances[layout.digest].note_own(own)
        return self._variances[layout.digest]

    def in_background[TreeT](self, calling: Coroutine[Any, Any, TreeT]) -> asyncio.Task[TreeT]:
        """Make a call beside the training. The next call waits for it."""
        task = asyncio.create_task(calling)
        self._background.add(task)
        task.add_done_callback(self._background.discard)
        return task

    async def await_background(self) -> None:
        """Wait for the mean that travels with overlap. It ends with its call, or by `BackgroundMean.cancel`."""
        if self._background:
            await asyncio.wait(self._background)

    async def ask(self, call: GroupCall, form: FlatTree[Any] | None = None) -> StepResult:
        """Make one of a loop's own calls, whose result the caller reads by itself. Call it within `turn`.

        `form`: that of the model, if the result is one that the script gets, and that `group.latest` then shows.
        """
        with self._caller.calling(call):
            result = await self._outcome(call)
            if form is not None:
                self.last = self._hand_over(call, form, result)
        self.recorder.note_model(result)
        return result

    @contextmanager
    def turn(self) -> Iterator[None]:
        """The block of one call. A member makes one at a time, since its status has room for only one.

        If the call fails by this member's fault, the others hear why. If its tree is invalid, they stop waiting for it.
        """
        if self._is_calling:
            raise UserError(SECOND_CALL)
        self._is_calling = True
        self._was_in_step = False
        if self._releasing is not None:
            self._releasing.cancel()
        try:
            yield
        except InvalidTree:
            # The tree may have been refused before its call was opened, and then `GroupCaller` does not know of it.
            self._caller.is_absent = True
            self._node.notify_change()
            self._excuse("tree")
            raise
        except PolicyError:
            self._excuse("policy")
            raise
        except JournalError:
            self.member.attendance.excuse("disk")
            raise
        finally:
            self._is_calling = False
            self._releasing = asyncio.get_running_loop().call_later(_IDLE_SECONDS, release_idle)

    async def outlast_restart(self) -> None:
        """Stay for a while if the run has another model. Hosts that restart later need a majority to learn that too."""
        member = self.member
        if member.is_new or not self.history.has_other_model:
            return
        # The later hosts first repeat their calls before the loop. With this member past them, they get stored results.
        if member.state.common(self.position.stage + 1) is not None:
            self.move_to(self.position.stage + 1)
        awaited = member.commits.consensus.seats.keys() - self._caller.departures.left

        def is_any_awaited() -> bool:
            awaited.difference_update(member.ids)  # a host that has come once is not awaited again after it has ended
            return bool(awaited) and member.state.newest_version == self.history.entered and not member.has_finished

        with self._node.waiting("the other hosts to restart; this one then ends, since the run has another model"):
            # The last host ends this wait when it is linked (`Node.linked_to`) and has its seat (`Gossip.reseated`). So
            # does a new result (`Commits.catch_up`), which shows that the others go on without this member.
            await wait_while(self._node, is_any_awaited, _RESTART_SECONDS)
            # That host has yet to get the state. `Node.lost` ends this wait when the last of the others has left.
            await wait_while(self._node, lambda: len(member.ids) > 1, SETTLE_SECONDS)

    def _excuse(self, reason: Excuse) -> None:
        """Tell the others why this member stays out.

        A failure within a step stays secret: it can show this member's weight, and an overflow is nobody's fault.
        """
        if not self._was_in_step:
            self.member.attendance.excuse(reason)

    @contextmanager
    def taking_place(self, *, is_mean: bool = True) -> Iterator[None]:
        """The block of a call in a round. It takes its place even if it fails, since the others have made theirs."""
        position = self.move_to_mean() if is_mean else self.position
        try:
            yield
        finally:
            if self.position == position:  # the loop may have been left meanwhile
                self._caller.position = replace(position, place=position.place + 1)
                self._node.notify_change()

    @contextmanager
    def _counted(self, name: str) -> Iterator[int]:
        """The block of a pooled call in a round. It gives `CallId.repeat`, and counts even a call that fails."""
        self._repeats[name] += 1
        with self.taking_place(is_mean=False):
            yield self._repeats[name] - 1

    @contextmanager
    def _counted_start(self, operation: Operation, name: str) -> Iterator[int]:
        """The block of a call outside of rounds. It gives `CallId.repeat`, for which only successful starts count."""
        if operation == "start_from":
            yield self._repeats[name]
            self._repeats[name] += 1
        else:
            self.history.calls_since_result += 1
            yield 0

    async def _compare_with_start(self, call: CallId, layout: TreeLayout, result: StepResult) -> None:
        """Tell if the first mean after `start_from` looks like a change of weights, and not like a model.

        Both have one key, so a member that restarts would get that change as its model.
        """
        if result.call.is_start and not call.is_in_round:
            self._start_norms[call.key] = await offload(layout.numel, _norm, layout, result.content)
            return
        start_norm = self._start_norms.pop(call.key, 0.0)
        if start_norm:
            norm = await offload(layout.numel, _norm, layout, result.content)
            if norm < _SHARE_OF_A_CHANGE * start_norm:
                self._node.emit(Note(_START_REPLACED))

    async def _outcome(self, call: GroupCall) -> StepResult:
        """Wait until the open call has ended. Returns its result, or raises its error."""
        watch = CallWatch(self.member, call)
        awaited = f"the group's result of {call.id}" if call.id.has_tree else "the group's answer"
        # The write of `call.outcome` ends these waits. Usually that is `GroupCaller._end`, when `settle` finds the
        # result in a committed state, or when the leader dismisses the call. Within a session, `CallVector` and
        # `CallAdder._watched` write this member's own errors. Without a leader, the watch gives up by itself.
        while not watch.is_over():
            kind = watch.kind
            with self._node.waiting(lambda: self.member.awaited_words(awaited), kind=kind):
                await self.member.until(partial(watch.ends_wait, kind), watch.deadline)
        self._tell_of_share(call)
        if isinstance(call.outcome, P2pflError):
            self._was_in_step = call.given_at is not None
            raise call.outcome
        assert call.outcome is not None, "the call has ended"
        return call.outcome

    def _tell_of_share(self, call: GroupCall) -> None:
        """Warn if an endless loop has held a value back, once until the next mean with this site."""
        if call.unequal_share and not self._has_told_of_share:
            self._has_told_of_share = True
            self._node.emit(ScriptWarning(f"this site has added nothing to {call.id}: {call.unequal_share}"))
        elif call.id.operation == "round.average" and not call.is_watching:
            self._has_told_of_share = False

    def _tell_if_old(self, call: CallId, result: StepResult) -> None:
        """Say so if a call gets a result that was made before this process started.

        A member that has crashed needs no warning for the results that bring it back to the others.
        """
        state = self.member.state
        is_stored = result.version <= self.history.entered
        is_after_loop = call.position.stage > 0 and not call.position.is_in_loop
        if is_stored and is_after_loop:
            if not call.is_start:
                self._node.emit(old_result(str(call)))
        elif is_stored and result.step and not (self._is_expected or state.has_loops):
            self._is_expected = True
            self._node.emit(joined_note(str(self.member.site.run), f"step {state.step}"))

    def _hand_over(self, call: GroupCall, form: FlatTree[Any], result: StepResult) -> LastResult:
        """Record that the script gets this result, and give the warnings that follow from it."""
        state = self.member.state
        holders = self._node.members.reserved
        contributors = tuple(holders[seat] for seat in result.seats if seat in holders)
        self.history.note(call, result, state)
        self._tell_if_old(call.id, result)
        missing = self._caller.steps.maker.missing.missing_in(result)
        if call.id.operation == "round.average" or not state.has_loops:
            linked = {self._node.id, *(peer.id for peer in self._node.peers)}
            self.member.script.curves.missing.update("late" if each in linked else "lost" for each in missing)
        # The sites of an endless loop come and go. One that dies is named when its link is lost.
        if call.id.is_pooling and not self.history.is_endless:
            self._absences.note(f"group.{call.id}", self.member.names_of(missing))
        if state.forgotten > self._forgotten and not self._has_told_of_forgetting:
            self._has_told_of_forgetting = True
            self._node.emit(forgotten_results())
        return LastResult(form, result.content, contributors, call.is_in(result, self._node.seat))


def _stop_place(member: GroupMember) -> StopPlace:
    def is_member(peer: Peer) -> bool:
        return peer in member.commits.consensus.members()

    def keep_model_before(stage: int, rounds: int) -> None:
        if member.older_models is not None:
            member.older_models.keep_before(stage, rounds)

    # Peers are all linked with each other, so none is a relay.
    return StopPlace(member.node, member.site.run.home, is_member, lambda: False, keep_model_before)


def _best_place(member: GroupMember) -> BestPlace:
    def partners() -> list[Peer]:
        members = member.commits.consensus.members()
        return [peer for peer in member.node.peers if peer in members]

    return BestPlace(member.node, member.site.run.home, partners)


def _noise_site(member: GroupMember) -> NoiseSite:
    site = member.site

    def seat_in_trial() -> int | None:
        if site.network is not None and site.network.addresses.are_others_local:
            with suppress(ConfigError):
                return member.own.index
        return None

    return NoiseSite(
        node=member.node,
        policy=site.policy,
        gate=site.gate,
        run=member.node.members.own.run,
        home=site.run.home,
        seat_in_trial=seat_in_trial,
        is_simulated=site.is_simulated,
        show_budget=partial(setattr, member.script, "budget"),
        on_charge=lambda: member.script.on_charge(),
        is_in_job=site.is_in_job,
    )


def _norm(layout: TreeLayout, content: Vector) -> float:
    """An estimate of the Euclidean norm of the floats in a flat tree, without its masks."""
    squares = 0.0
    for leaf, entries in layout.views(content):
        stride = 1 + len(entries) // CHUNK
        sample = entries[::stride]
        if leaf.dtype in FLOATS and not has_infinity(sample, leaf):
            squares += stride * float(np.square(values_of(sample, leaf.dtype), dtype=np.float64).sum())
    return math.sqrt(squares)
