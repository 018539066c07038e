"""Warns a site of gossip of the neighbours that its mean lacks, once for each absence."""

from p2pfl.node.events import Bystander, Event, Observer, UpdateMissing
from p2pfl.node.naming import seat_called
from p2pfl.node.node import Node
from p2pfl.peer_protocol.status.absences import AbsenceWatch
from p2pfl.peer_protocol.status.notices import RoundAveraged
from p2pfl.script.course_backend.run.course import ScriptCourse
from p2pfl.script.course_backend.run.tasks import NodeTasks

__all__ = ["LostNeighbours"]


class LostNeighbours(Bystander, Observer):
    """Gathers the lost neighbours of each round. `QuietLog` hides those, and warns of all other causes itself."""

    def __init__(self, node: Node, course: ScriptCourse, tasks: NodeTasks) -> None:
        self._node = node
        self._course = course
        self._tasks = tasks
        self._absences = AbsenceWatch(self._node)
        self._lost: set[str] = set()  # since the last mean

    def push(self, event: Event) -> None:
        self.has_left = self._tasks.is_stopping
        if isinstance(event, UpdateMissing) and event.cause == "lost":
            self._lost.add(event.peer)
        elif isinstance(event, RoundAveraged):
            names = {f"seat {seat}": seat_called(seat, self._node.members) for seat in self._course.sites}
            self._absences.note("round.average", sorted(names.get(each, each) for each in self._lost))
            self._lost = set()
