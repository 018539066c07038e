"""The model and the local state of a script on one rank, and what happens to them between two rounds."""

import asyncio
import sys
import threading
from collections import deque
from collections.abc import AsyncIterator, Callable, Hashable
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from p2pfl.modules.stateful import keras_seeds
from p2pfl.node.events import Event, Note
from p2pfl.privacy.gate import Gate
from p2pfl.script.backend.models import memory_of, shared_model
from p2pfl.script.backend.settings import LoopSettings
from p2pfl.script.backend.tree_calls import read_at_once
from p2pfl.script.local.files import SiteRanks
from p2pfl.script.local.objects import LocalObjects
from p2pfl.script.local.state import LocalState, LoopPlace
from p2pfl.script.local.undo import FiniteState, ScheduleMark
from p2pfl.script.loop.change_watch import ChangeWatch
from p2pfl.script.loop.devices import ScriptDevices, to_its_end
from p2pfl.script.loop.skips import RoundEnd
from p2pfl.script.stop_checks.dropped_change import ModelEdit
from p2pfl.script.stop_checks.unsaved_state import check_libraries
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.layout import TreeBytes
from p2pfl.sums.trees.walk import walk
from p2pfl.system.offload import HUGE, on_thread_if
from p2pfl.wire.arrays import is_torch

if TYPE_CHECKING:
    from p2pfl.script.local.optimizer_state import OptimizerState

__all__ = ["ScriptState"]


class _OpenRound(NamedTuple):
    """The round that the script is in."""

    number: int
    point: Literal["training", "averaging", "averaged", "deferred"]
    is_skipped: bool = False


class ScriptState:
    """Saves and restores `local`, and finds the changes that the global model would replace."""

    def __init__(self, model: Any, settings: LoopSettings, ranks: SiteRanks, emit: Callable[[Event], object]) -> None:
        """`emit`: is called on the event loop. Raises UserError."""
        objects = LocalObjects(settings.local)
        self.model = shared_model(model, objects.personal())
        objects.model_seeds = keras_seeds(self.model.module)
        self.local = objects
        self.needs_restoring = True
        self.devices = ScriptDevices()
        self._loading = threading.Lock()  # another task may close the loop while a thread loads the model
        self._leavings = 0
        self._has_other_ranks = ranks.size > 1
        self._notices: deque[Event] = deque()  # from other threads, too
        self._local = LocalState(objects, ranks, self._notices.append)
        self._changes = ChangeWatch(self.model)
        self._has_overlap = settings.overlap
        self._names_local = settings.names_local
        self._is_endless = settings.is_endless
        self._finite: FiniteState | None = None  # in an endless loop, once the state is restored
        self._has_told_of_undoing = False
        self._unsaved: list[OptimizerState] = []  # those that were found, if no folder keeps them
        self._schedule = ScheduleMark(())  # at the start of the round
        self._deferred: int | None = None  # a round that the script has ended, and may get again
        self._emit = emit
        self._round: _OpenRound | None = None
        self._edit: ModelEdit | None = None  # after the last mean
        self._has_told_of_buffer = False
        self._dropped: Note | None = None  # when the loop was left
        self._has_told_of_score = False

    def find_optimizers(self) -> None:
        """Call it before the loop opens, so that the script has not yet changed their settings."""
        if self.local.found is not None or not self.needs_restoring or sys.modules.get("torch") is None:
            return
        from p2pfl.modules.personal import personal_tensors  # noqa: PLC0415 - needs torch
        from p2pfl.script.local.optimizers import LoopTensors  # noqa: PLC0415 - needs torch

        leaves = walk([self.model.shared(), personal_tensors(self.local.personal())])[0]
        tensors = [leaf for _, leaf in leaves if is_torch(leaf)]
        # A state dict has other objects for the same memory.
        identity = _memory_unless_lazy if self.model.module is None else id
        names = {identity(leaf): name for name, leaf in leaves}
        model = LoopTensors(tensors, lambda tensor: names.get(identity(tensor), ""), self.model.watch.is_own_step)
        self.local.find(model)

    def has_state(self) -> bool:
        """Whether a restart would need more than the global model."""
        return self._local.is_needed

    def check_named(self, gate: Gate) -> None:
        """Call it before the first round of a loop with a folder. Raises PolicyError."""
        if not self._names_local:
            check_libraries(self.model.module, gate)

    def check_saved(self, gate: Gate) -> None:
        self._local.check_saved(gate)

    @asynccontextmanager
    async def taking_over(self) -> AsyncIterator[None]:
        """The block for a call of the script, which may use other streams before and after it."""
        self.devices = ScriptDevices(self._tensors)
        await self.devices.settle()
        try:
            yield
        finally:
            await self.devices.settle()

    def _tensors(self) -> list[Any]:
        from p2pfl.modules.personal import personal_tensors  # noqa: PLC0415 - needs torch

        return [*self.model.tensors(), *personal_tensors(self.local.personal())]

    async def read_ahead(self, read: Callable[[], FlatTree[Any]]) -> Callable[[], FlatTree[Any]]:
        """Copy a model from its devices once, on another thread. One in host memory is read when it is needed."""
        return await self.devices.run(partial(read_at_once, read)) if self.devices else read

    async def load(self, form: FlatTree[Any], content: TreeBytes) -> None:
        """Give the model these numbers, unless the loop is left first."""
        leavings = self._leavings

        def load() -> None:
            with self._loading:
                if self._leavings == leavings:
                    self._load(form, content)

        await self.devices.run(load)

    def load_last(self, form: FlatTree[Any], content: TreeBytes) -> None:
        """Give the model these numbers after `leave`. It blocks, since `break` cannot wait."""
        self.devices.between_waits(partial(self._load, form, content))

    def _load(self, form: FlatTree[Any], content: TreeBytes) -> None:
        self._changes.look_for(form, content)
        self.model.load(form, content, self._changes.holder_of(content))
        self._changes.note_load(form, content, has_devices=bool(self.devices))

    @asynccontextmanager
    async def taking_snapshot(self) -> AsyncIterator[None]:
        """The block for a mean. Meanwhile the local state is copied from its devices, for the end of the round."""
        is_needed = self._local.will_save or self._finite is not None
        # A `state_dict` may need the other ranks, which now wait for rank 0.
        if self._has_other_ranks or not (self.devices and is_needed):
            yield
            return
        taking = asyncio.create_task(self.devices.run(self.local.take_snapshot))
        try:
            yield
        finally:
            await to_its_end(taking)  # before the load, since a local object may hold the model

    async def restore(self, place: LoopPlace, rounds: int, *, goes_on: bool, is_discarded: bool) -> bool:
        """See `LocalState.restore`."""
        local = self._local
        self.needs_restoring = False
        found = self.local.found
        if self._is_endless:  # its sites come and go, so a state that lacks some rounds needs no note
            place = place._replace(skips_rounds=True)
        elif place.home is None and found is not None:  # DP-SGD charges the steps in a state that is kept
            self._unsaved = found.states()
            found.forget()
        restoring = partial(
            local.restore, place, self.model.tensors(), rounds, goes_on=goes_on, is_discarded=is_discarded
        )
        is_restored = await self._in_thread(restoring)
        if self._is_endless:
            self._finite = await self._in_thread(partial(FiniteState, self.local, self.model.module))
        return is_restored

    async def end_deferral(self, rounds: int) -> None:
        """Call it once the next round is known. `rounds`: those of the global model. Raises ConfigError."""
        deferred = self._deferred
        self._deferred = None
        if deferred is None:
            return
        if rounds > deferred:  # the others have made its mean meanwhile, so it has been a round like any other
            await self._in_thread(partial(self._local.end_round, is_skipped=True))
        elif self._schedule.schedulers:  # the script will step them again for the same round
            self._schedule.rewind()

    def begin_round(self, number: int) -> None:
        self._round = _OpenRound(number, "training")
        self._changes.forget_finding()
        self.local.snapshot = {}
        self.model.watch.begin_training()
        unsaved = (part for each in self._unsaved for part in each.parts())
        self._schedule = ScheduleMark([*self.local.steppers(), *unsaved])
        self._local.begin_round(number)
        self._tell()

    def begin_average(self, number: int) -> None:
        if self._round == _OpenRound(number, "training"):
            self._round = _OpenRound(number, "averaging")
            self._changes.forget_load()
            self._local.end_training()

    async def undo_training(self) -> bool:
        """Reload the last finite local state, after a bad update. Returns whether that has changed anything."""
        if self._finite is None:
            return False
        return await self._in_thread(partial(self._finite.renew, self.model.tensors(), is_after_bad_update=True))

    def end_average(self, number: int, end: RoundEnd) -> None:
        if self._round == _OpenRound(number, "averaging"):
            self._round = _OpenRound(number, "deferred" if end.is_deferred else "averaged", end.is_skipped)

    def distrust_round(self) -> None:
        """Save nothing if the script leaves its loop in this round, so that a restart repeats it."""
        if self._round is not None:
            self._round = self._round._replace(point="averaging")

    async def end_round(self) -> None:
        """Call it when the script asks for the next round. Raises ConfigError."""
        ended = self._round
        if ended is None or ended.point == "training":  # the loop raises for a round without a mean
            return
        self._round = None
        local = self._local
        if ended.point == "deferred":
            self._deferred = ended.number
        if not local.is_round_discarded:
            await self._in_thread(partial(self._save, local, ended))
        self._edit = await self._compare(self._changes.numel, self._changes.edit)
        # This follows the review, since a local object may hold the model, and put older weights back.
        if local.is_round_discarded:
            await self._in_thread(partial(local.undo_round, self.model.tensors()))
        self._tell()

    def _save(self, local: LocalState, ended: _OpenRound) -> None:
        self._keep_finite(ended)
        if ended.point != "deferred":  # a restart gets that round again, and must begin it as this start has
            local.end_round(is_skipped=ended.is_skipped)

    def _keep_finite(self, ended: _OpenRound) -> None:
        """Call it before each save. A moment that has overflowed, or an empty batch, leaves the update finite."""
        if self._finite is None or not self._finite.renew(self.model.tensors()):
            return
        self._changes.forget_load()  # a local object may hold the model, and have put older weights back
        if not (ended.is_skipped or self._has_told_of_undoing):
            self._has_told_of_undoing = True
            self._notices.append(Note("a part of the local state is not finite, so it gets its last finite value"))

    def refuse_edit(self, gate: Gate) -> None:
        """Call it after `end_round`, before a load drops a change from after the mean. Raises PolicyError."""
        edit = self._edit
        self._edit = None
        if edit is None:
            return
        if edit.is_weight:
            edit.refuse(gate, has_overlap=self._has_overlap)
        elif not self._has_told_of_buffer:
            self._has_told_of_buffer = True
            self._emit(Note(f"{edit.cause}; to keep it, make it before round.average()"))

    def leave(self) -> None:
        """Call it when the loop ends, before the global model is loaded. It blocks, since `break` cannot wait."""
        with self._loading:
            self._leavings += 1
        self.devices = ScriptDevices(self._tensors)
        self.devices.wait()
        self._changes.forget_finding()  # the script may have run since, as after an error
        if self.local.found is not None:
            self.local.found.close()
        left = self._round
        self._round = None
        edit = None if left is None else self._changes.edit()
        if left is not None and edit is not None and edit.is_weight:
            self._dropped = Note(  # `break` cannot raise, and the loop does end with a valid model
                f"the loop was left in round {left.number + 1}, and the global model has replaced the change of "
                f"{edit.name}; to keep it, make it before round.average() or after the loop"
            )
        # At any other point, the state may be in mid-step, or have the steps of a round that is still to come.
        if left is not None and left.point == "averaged":
            self._keep_finite(left)
            self._local.leave(has_averaged=True)
        elif left is None and self._deferred is None:
            self._local.leave(has_averaged=False)
        self.local.snapshot = {}
        self._tell()

    def tell_of_dropped(self) -> None:
        """Call it once it is known that no error has ended the loop. After one, the drop needs no note."""
        if self._dropped is not None:
            self._emit(self._dropped)
            self._dropped = None

    async def has_other_model(self, form: FlatTree[Any], content: TreeBytes) -> bool:
        """Whether the model lacks these numbers, with which its loop has ended. It says so the first time."""
        name = await self._compare(form.layout.numel, partial(self._changes.difference, form, content))
        if name and not self._has_told_of_score:
            self._has_told_of_score = True
            self._emit(
                Note(
                    f"{name} was changed after the loop, so the numbers that are pooled now are shown with '(changed "
                    "model)'; to make the best round the run's result, call round.keep() in it"
                )
            )
        return bool(name)

    async def _compare[ResultT](self, numel: int, work: Callable[[], ResultT]) -> ResultT:
        return await on_thread_if(numel >= HUGE or bool(self.devices), self.devices.between_waits, work)

    async def _in_thread[ResultT](self, work: Callable[[], ResultT]) -> ResultT:
        try:
            return await asyncio.to_thread(self.devices.between_waits, work)
        finally:
            self._tell()

    def _tell(self) -> None:
        while self._notices:
            self._emit(self._notices.popleft())


def _memory_unless_lazy(tensor: Any) -> Hashable:
    """The parameter of a lazy layer has no memory before its first batch."""
    return id(tensor) if hasattr(tensor, "materialize") else memory_of(tensor)
