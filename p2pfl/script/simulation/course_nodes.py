"""The simulated nodes of a script whose command names a topology."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import Any

from p2pfl.course.hosting.node_process.process import NodeProcess
from p2pfl.course.hosting.options import NodeOptions
from p2pfl.course.runs.script_folders import course_home
from p2pfl.course.status.board import StatusBoard
from p2pfl.host.version_info import own_software
from p2pfl.node.diagnostics.probe import Probed
from p2pfl.node.node import Node
from p2pfl.peer_protocol.member.options import GroupOptions
from p2pfl.peer_protocol.member.quiet_log import QuietLog
from p2pfl.script.backend.settings import LoopSettings
from p2pfl.script.course_backend.place import CoursePlace
from p2pfl.script.course_backend.pooling.program import CourseProgram
from p2pfl.script.course_backend.run.course import ScriptCourse
from p2pfl.script.course_backend.seat import at_home
from p2pfl.script.course_backend.serving.coordinator import coordinate_trial
from p2pfl.script.course_backend.site.entry import CourseEntry
from p2pfl.script.loop.rounds import GroupRounds
from p2pfl.script.simulation.member import ScriptStart, SimulatedRounds
from p2pfl.script.simulation.record import CourseRun, GroupRecord, node_name
from p2pfl.script.simulation.turns import outside_of_script
from p2pfl.terminal.console import LoggedDisplay

__all__ = ["SimulatedCourseEntry", "coordinate"]


class _SimulatedProcess(NodeProcess):
    """Has no port, no pages and no key file."""

    def __init__(self, start: ScriptStart, options: NodeOptions) -> None:
        self.node = start.new_node(options.peers)
        self.node.dispatch.expecting = True
        self.node.observe(QuietLog(self.node, (), lambda: True))
        self.display = LoggedDisplay()
        self.board = StatusBoard(self.node, simulated=True)
        self.probed = Probed(self.node, own_software())

    def close(self) -> None:
        """It has locked nothing."""

    @asynccontextmanager
    async def up(self) -> AsyncIterator[Node]:
        async with self.node:
            yield self.node


def _place(start: ScriptStart, course: ScriptCourse, seat: int) -> dict[str, Any]:
    hub = node_name(0 if 0 in course.sites else -1)
    return {"seat": seat, "peers": (hub,) if seat else (), "privacy_ledgers": start.ledgers}


async def coordinate(start: ScriptStart) -> None:
    """See `ScriptHost.coordinate`."""
    plan, run = start.plan, start.plan.coordinates
    assert run is not None, "only then is it called"
    course = ScriptCourse(plan.group.settings.course_settings, masked=run.masked)
    name = node_name(plan.index)
    options = NodeOptions(name=name, **_place(start, course, -1 - plan.index))
    options = at_home(options, course_home(plan.group.folder / name / run.folder, run.name))
    with outside_of_script():
        await coordinate_trial(course, options, partial(_SimulatedProcess, start))


class _SimulatedPlace(CoursePlace):
    def __init__(self, options: GroupOptions, start: ScriptStart) -> None:
        self._start = start
        super().__init__(options)

    def _tables(self) -> dict[str, Any]:
        return self._start.plan.group.settings.course_settings

    def _links(self) -> dict[str, Any]:
        return _place(self._start, self.course, self.course.sites[self._start.plan.index])

    def process(self, options: NodeOptions) -> NodeProcess:
        return _SimulatedProcess(self._start, options)


class SimulatedCourseEntry(CourseEntry):
    """A stay in a course on a node of the simulated network, in which training takes virtual time."""

    def __init__(self, options: GroupOptions, start: ScriptStart) -> None:
        self._start = start
        place = _SimulatedPlace(options, start)
        if start.plan.group.is_check and not place.course.can_be_patient:  # it would refuse the check's patience
            options = replace(options, patience=0)
        super().__init__(options, place)

    def _start_coordinators(self) -> None:
        options = self._options
        self._start.tell(GroupRecord.note_course, CourseRun(options.run, self._place.folder.name, options.masked))

    async def open(self) -> None:
        self._stack.enter_context(self._start.holding(self))
        with outside_of_script():
            await super().open()

    async def _be_admitted(self) -> CourseProgram:
        program = await super()._be_admitted()
        start, home = self._start, self._seat.home
        start.tell(GroupRecord.note_admission, str(home.path.relative_to(start.plan.group.folder)))
        self._note_step()
        program.results.follow(lambda result: start.tell(GroupRecord.note_own_result, home.facts.run, result))
        return program

    def _note_step(self) -> None:
        self._start.tell(GroupRecord.note_step, self._seat.home.facts.run, self.step)

    def rounds[TreeT](self, model: TreeT, settings: LoopSettings) -> GroupRounds[TreeT]:
        return SimulatedRounds(self._begin_rounds, self.node.emit, model, settings, self._start, self._note_step)
