"""A whole simulation of a script: its baselines, its group, and the record in its folder."""

from __future__ import annotations

import asyncio
import signal
import sys
import threading
import traceback
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from p2pfl.app.runs.rehearsals import REHEARSAL, Baseline, Rehearsal
from p2pfl.app.simulation.scripts.baselines import ROWS_TOGETHER, alone_baseline, pooled_baseline
from p2pfl.app.simulation.scripts.member import GroupPlan, ScriptStart
from p2pfl.app.simulation.scripts.process_state import ProcessSwitch
from p2pfl.app.simulation.scripts.record import GroupRecord
from p2pfl.app.simulation.scripts.script import UserScript
from p2pfl.app.simulation.scripts.settings import ScriptSettings
from p2pfl.app.simulation.scripts.sharing import TensorOwners
from p2pfl.app.simulation.scripts.stand_ins import standing_in
from p2pfl.app.simulation.scripts.turns import ScriptLoop
from p2pfl.app.simulation.scripts.world import ScriptFailed, ScriptWorld
from p2pfl.atomic import SKIPS_SYNCS
from p2pfl.errors import UserError
from p2pfl.group.places.simulated import SIMULATED
from p2pfl.journal.disk import Folder
from p2pfl.sim.availability import Availability, AvailabilitySpec
from p2pfl.sim.loop import Stalled

__all__ = ["ScriptSimulation"]

_ONE_AT_A_TIME = threading.Lock()  # a process has one set of default generators, also for Optuna's threads


class ScriptSimulation:
    """Call `run` once, on a thread without an event loop."""

    def __init__(
        self, script: UserScript, settings: ScriptSettings, progress: Callable[[str, float, int], object]
    ) -> None:
        """`progress`: gets the name of a run, its virtual time and its number of means. Raises UserError."""
        if SIMULATED.get() is not None:
            raise UserError("a simulated script calls p2pfl.simulate; move that call to another file or function")
        Availability(settings.availability, settings.seed, settings.nodes)  # checks a trace before any training
        self.stop = threading.Event()
        """Any thread may set it. `run` then raises KeyboardInterrupt."""
        self.record = GroupRecord(range(settings.nodes), partial(progress, "together"))
        self._script = script
        self._settings = settings
        self._progress = progress
        self._owners = TensorOwners()
        self._switch: ProcessSwitch

    def run(self, folder: Path) -> Rehearsal:
        """Raises ScriptFailed, Stalled and UserError. The folder then has the run so far."""
        baselines: list[Baseline] = []
        has_ended = False
        try:
            with self._owning_process():
                baselines = self._run_all(folder)
            has_ended = True
        finally:
            rehearsal = self._rehearsal(baselines, has_ended=has_ended)
            Folder(folder).store(REHEARSAL, msgspec.json.encode(rehearsal))
        if not rehearsal.member:
            raise UserError(f"{self._script} has ended without joining a group; train within `with p2pfl.Group():`")
        return rehearsal

    @contextmanager
    def _owning_process(self) -> Iterator[None]:
        with _ONE_AT_A_TIME, ExitStack() as held:
            self._switch = ProcessSwitch()
            held.callback(self._switch.close)
            held.callback(SKIPS_SYNCS.reset, SKIPS_SYNCS.set(True))
            is_main = threading.current_thread() is threading.main_thread()
            if is_main and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
                held.callback(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, self._on_ctrl_c))
            if "torch" in sys.modules:
                from torch.optim.optimizer import register_optimizer_step_pre_hook  # noqa: PLC0415 - optional

                held.enter_context(
                    register_optimizer_step_pre_hook(partial(_claim_trained, weakref.WeakKeyDictionary()))
                )
            held.enter_context(standing_in())
            yield

    def _on_ctrl_c(self, number: int, frame: object) -> None:
        """The first one ends the scripts in good order. A second one does not wait for them."""
        if self.stop.is_set():
            raise KeyboardInterrupt
        self.stop.set()

    def _run_all(self, folder: Path) -> list[Baseline]:
        """The baselines come first, so that the files which the script writes are the group's in the end."""
        settings = self._settings
        together = GroupPlan(settings, folder, self.record, self._owners)
        if not settings.baselines:
            self._run_group(together)
            return []
        alone = [
            GroupRecord([index], partial(self._progress, f"site-{index} alone")) for index in range(settings.nodes)
        ]
        failures = (self._run_baseline(record, settings.nodes, folder / "alone") for record in alone)
        alone_failure = next(filter(None, failures), "")
        pooled = GroupRecord([0], partial(self._progress, "pooled"))
        pooled_failure = self._run_baseline(pooled, 1, folder / "pooled")
        self._run_group(together)
        return [alone_baseline(alone, alone_failure), pooled_baseline(pooled, pooled_failure, self.record)]

    def _run_baseline(self, record: GroupRecord, size: int, folder: Path) -> str:
        """Returns a sentence if it has failed. A script that works in a group need not work alone."""
        settings = replace(self._settings, nodes=size, availability=AvailabilitySpec())
        try:
            self._run_group(GroupPlan(settings, folder, record, self._owners, is_baseline=True))
        except ScriptFailed as failure:
            error = " ".join(traceback.format_exception_only(failure.error)[0].split())
            return f"the script of {failure.site} has failed with {error}"
        except Stalled as error:
            return str(error)
        return ""

    def _run_group(self, plan: GroupPlan) -> None:
        with asyncio.Runner(loop_factory=partial(ScriptLoop, self.stop)) as runner:
            runner.run(ScriptWorld(plan, self._script, self._switch).run())
        if self.stop.is_set():
            raise KeyboardInterrupt

    def _rehearsal(self, baselines: list[Baseline], *, has_ended: bool) -> Rehearsal:
        record = self.record
        return Rehearsal(
            script=str(self._script),
            seed=self._settings.seed,
            virtual_seconds=max(record.progressed_at, *(site.ended_at or 0.0 for site in record.sites)),
            means=record.means,
            sites=record.summaries(),
            history=record.history,
            rows=ROWS_TOGETHER,
            baselines=baselines,
            member=max(record.sites, key=lambda site: (site.reached, site.ended_at is not None)).folder,
            has_ended=has_ended,
        )


def _claim_trained(users: weakref.WeakKeyDictionary[Any, weakref.ref[ScriptStart]], optimizer: Any, *_: object) -> None:
    """Before an optimizer's step. It finds a shared model that the group never sees, such as a discriminator."""
    start = ScriptStart.current()
    if start is not None and users.get(optimizer) != weakref.ref(start):
        users[optimizer] = weakref.ref(start)
        trained = (each for group in optimizer.param_groups for each in group["params"] if each.requires_grad)
        start.claim((f"a parameter of the script's {type(optimizer).__name__}", each) for each in trained)
