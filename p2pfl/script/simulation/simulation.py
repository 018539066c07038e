"""A whole simulation of a script: its restart check, its baselines, its group, and the record in its folder."""

import asyncio
import os
import signal
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from p2pfl.course.runs.group_runs import names_in_rounds
from p2pfl.course.runs.rehearsals import REHEARSAL, Baseline, Rehearsal, RestartCheck
from p2pfl.course.shape import CourseShape
from p2pfl.errors import UserError, require_posix
from p2pfl.journal.disk import Folder
from p2pfl.script.places.simulated import SIMULATED, SIMULATING
from p2pfl.script.simulation.baselines import ROWS_IN_GOSSIP, ROWS_TOGETHER, alone_baseline, pooled_baseline
from p2pfl.script.simulation.fork_server import serving
from p2pfl.script.simulation.member import GroupPlan
from p2pfl.script.simulation.notes import equal_updates, less_training, shared_files
from p2pfl.script.simulation.processes import ProcessWorld
from p2pfl.script.simulation.record import GroupRecord
from p2pfl.script.simulation.restart_check import check_restart
from p2pfl.script.simulation.script import UserScript
from p2pfl.script.simulation.settings import ScriptSettings
from p2pfl.script.simulation.threads import sharing_process
from p2pfl.script.simulation.turns import ScriptLoop
from p2pfl.script.simulation.world import ScriptFailed, ScriptWorld
from p2pfl.sim.availability import AvailabilitySpec
from p2pfl.sim.loop import Stalled
from p2pfl.system.capacity import thread_share

__all__ = ["ScriptSimulation"]

_Worlds = Callable[[GroupPlan, GroupRecord], ScriptWorld]
_ONE_AT_A_TIME = threading.Lock()  # a process has one set of default generators, also for Optuna's threads


class ScriptSimulation:
    """Call `run` once, on a thread without an event loop."""

    def __init__(self, script: UserScript, settings: ScriptSettings, progress: Callable[[GroupRecord], object]) -> None:
        """`progress`: gets the record of a run after each of its means. Raises UserError."""
        if SIMULATED.get() is not None:
            raise UserError("a simulated script calls p2pfl.simulate; move that call to another file or function")
        settings.outages()  # checks a trace before any training
        self.stop = threading.Event()
        """Any thread may set it. `run` then raises KeyboardInterrupt."""
        self.record = GroupRecord("together", range(settings.nodes), progress)
        self._script = script
        self._settings = settings
        self._progress = progress
        self._runs: list[GroupRecord] = []  # those that have begun
        self._restart_check: RestartCheck | None = None

    def run(self, folder: Path) -> Rehearsal:
        """Raises ScriptFailed, Stalled and UserError. The folder then has the run so far."""
        baselines: list[Baseline] = []
        has_ended = False
        failure = ""
        try:
            with _ONE_AT_A_TIME, self._taking_ctrl_c(), self._worlds() as worlds:
                baselines = self._run_all(worlds, folder)
            has_ended = True
        except Exception as error:
            failure = _words_for(error)
            raise
        finally:
            rehearsal = self._rehearsal(baselines, failure, has_ended=has_ended)
            Folder(folder).store(REHEARSAL, msgspec.json.encode(rehearsal))
        if not rehearsal.member:
            raise UserError(f"{self._script} has ended without joining a group; train within `with p2pfl.Group():`")
        return rehearsal

    @contextmanager
    def _worlds(self) -> Iterator[_Worlds]:
        script, settings = self._script, self._settings
        if callable(script.program):
            with sharing_process(script) as worlds:
                yield worlds
            return
        require_posix("a simulation of a script")
        defaults = {"PYTHONHASHSEED": str(settings.seed % 2**32), **thread_share(settings.at_once(settings.nodes))}
        environment = {**defaults, **os.environ, SIMULATING: "1"}
        with serving(script.argv("{rank}"), script.path, environment, self.stop, _modules_of(settings)) as server:
            yield partial(ProcessWorld, script=script, server=server)

    @contextmanager
    def _taking_ctrl_c(self) -> Iterator[None]:
        with ExitStack() as held:
            is_main = threading.current_thread() is threading.main_thread()
            if is_main and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
                held.callback(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, self._on_ctrl_c))
            yield

    def _on_ctrl_c(self, number: int, frame: object) -> None:
        """The first one ends the scripts in good order. A second one does not wait for them."""
        if self.stop.is_set():
            raise KeyboardInterrupt
        self.stop.set()

    def _run_all(self, worlds: _Worlds, folder: Path) -> list[Baseline]:
        """The group comes last, so that the files which the script writes are the group's in the end."""
        settings = self._settings
        if settings.check_restart:
            new_record = partial(GroupRecord, indices=range(settings.nodes), on_mean=self._progress)
            self._restart_check = check_restart(new_record, partial(self._run_check, worlds, folder))
        if not settings.baselines:
            self._run_group(worlds, self.record, GroupPlan(settings, folder))
            return []
        alone = [GroupRecord(f"site-{index} alone", [index], self._progress) for index in range(settings.nodes)]
        failures = (self._run_baseline(worlds, record, settings.nodes, folder / "alone") for record in alone)
        alone_failure = next(filter(None, failures), "")
        pooled = GroupRecord("pooled", [0], self._progress)
        pooled_failure = self._run_baseline(worlds, pooled, 1, folder / "pooled")
        self._run_group(worlds, self.record, GroupPlan(settings, folder))
        return [alone_baseline(alone, alone_failure), pooled_baseline(pooled, pooled_failure, self.record)]

    def _run_baseline(self, worlds: _Worlds, record: GroupRecord, size: int, folder: Path) -> str:
        """Returns a sentence if it has failed. A script that works in a group need not work alone."""
        settings = replace(self._settings, nodes=size, availability=AvailabilitySpec())
        return self._try_group(worlds, record, GroupPlan(settings, folder, is_baseline=True))

    def _run_check(self, worlds: _Worlds, folder: Path, record: GroupRecord) -> str:
        """Returns a sentence if it has failed. It has no outages but those of the check, and keeps no folder."""
        settings = replace(self._settings, availability=AvailabilitySpec())
        with TemporaryDirectory(prefix="check-", dir=folder) as own:
            return self._try_group(worlds, record, GroupPlan(settings, Path(own), is_check=True))

    def _try_group(self, worlds: _Worlds, record: GroupRecord, plan: GroupPlan) -> str:
        try:
            self._run_group(worlds, record, plan)
        except (ScriptFailed, Stalled) as error:
            return _words_for(error)
        return ""

    def _run_group(self, worlds: _Worlds, record: GroupRecord, plan: GroupPlan) -> None:
        async def run() -> None:
            await worlds(plan, record).run()

        plan = replace(plan, peers=tuple(site.name for site in record.sites))
        self._runs.append(record)
        with asyncio.Runner(loop_factory=partial(ScriptLoop, self.stop)) as runner:
            runner.run(run())
        if self.stop.is_set():
            raise KeyboardInterrupt

    def _rehearsal(self, baselines: list[Baseline], failure: str, *, has_ended: bool) -> Rehearsal:
        record = self.record
        course = self._settings.course_settings
        is_gossip = bool(course) and CourseShape(course).flow == "peers"
        return Rehearsal(
            script=str(self._script),
            seed=self._settings.seed,
            virtual_seconds=max(record.progressed_at, *(site.ended_at or 0.0 for site in record.sites)),
            means=record.means,
            sites=record.summaries(),
            history=record.history,
            rows=ROWS_IN_GOSSIP if is_gossip else ROWS_TOGETHER,
            of_own_models=sorted(names_in_rounds(record.history)) if is_gossip else [],
            baselines=baselines,
            member=max(record.sites, key=lambda site: (site.reached, site.ended_at is not None)).folder,
            has_ended=has_ended,
            failure=failure,
            notes=list(self._notes(baselines)),
            course=self._course_words(),
            coordinator_bytes=sum(node.sent_bytes for node in record.coordinators),
            costs=record.costs,
            server_restarts={node.name: node.restarts for node in record.coordinators},
            restart_check=self._restart_check,
        )

    def _course_words(self) -> str:
        shape = CourseShape(self._settings.course_settings)
        return " on ".join(filter(None, (shape.algorithm, shape.topology_file or shape.topology_family)))

    def _notes(self, baselines: list[Baseline]) -> Iterator[str]:
        yield from shared_files(self._runs)
        yield from equal_updates(self.record.sites)
        if baselines and baselines[-1].history:  # pooled is shown
            *_, pooled, together = self._runs
            yield from less_training(pooled, together)
        if not self._settings.train_seconds:
            yield "the time of a training is only a guess from weight= in the script; give it with --train-seconds"


def _words_for(failure: Exception) -> str:
    if not isinstance(failure, ScriptFailed):
        return str(failure)
    error = " ".join(traceback.format_exception_only(failure.error)[0].split())
    return f"the script of {failure.site} has failed with {error}"


def _modules_of(settings: ScriptSettings) -> list[str]:
    """Those that each node of a course would otherwise load for itself."""
    shape = CourseShape(settings.course_settings)
    common = ["p2pfl.script.simulation.course_nodes", "p2pfl.course.hosting.model_run"]
    return [*common, shape.entry.path] if shape.is_built_in else []
