"""The program of `python -m p2pfl.node --course job.toml`, on a simulated node.

The simulator's own server is told each run by the simulator. This one has the lobby, `--stay`, and the way back to an
earlier run.
"""

from contextlib import suppress

from p2pfl.course.hosting.node_process.process import NextProgram
from p2pfl.course.hosting.options import NodeOptions
from p2pfl.script.course_backend.run.course import ScriptCourse
from p2pfl.script.course_backend.serving.coordinator import _Coordinator
from p2pfl.script.course_backend.serving.server_runs import ServerRuns
from p2pfl.script.simulation.course_nodes import _place, _SimulatedProcess
from p2pfl.script.simulation.record import node_name
from p2pfl.script.simulation.turns import outside_of_script


class _SimulatedCoordinator(_Coordinator):
    def with_simulated_node(self, start):
        self._process = _SimulatedProcess(start, self._options_at(self._home))
        return self

    def _show_command(self):
        """A simulated node has no address to show."""


async def serve(start, plan):
    """Runs a server or an edge server until its command would exit."""
    group = start.plan.group
    name = node_name(start.plan.index)
    seat = -1 - start.plan.index
    course = ScriptCourse(group.settings.course_settings, masked=plan.column.is_masked)
    runs = ServerRuns(group.folder / name / "job", course, is_fresh=False)
    options = NodeOptions(name=name, **_place(start, course, seat))
    coordinator = _SimulatedCoordinator(runs, options, "", stays=plan.does_server_stay)
    with outside_of_script():
        while True:
            with suppress(NextProgram):
                return await coordinator.with_simulated_node(start).run()
