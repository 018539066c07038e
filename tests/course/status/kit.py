"""Simulates a course with a status board on each node, as hosts have one."""

from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from p2pfl.course.build import Setup
from p2pfl.course.config import to_mapping
from p2pfl.course.runs.run_folder import RunFolder
from p2pfl.course.simulation.run import simulate
from p2pfl.course.status.board import StatusBoard
from p2pfl.course.status.of_setup import facts_of
from p2pfl.host.monitoring.status import NodeStatus
from p2pfl.node.events import Event, RoundAnswered, RoundEnded
from p2pfl.node.node import Node
from p2pfl.sim.world import Seat


class WatchedBoard(StatusBoard):
    """Keeps the status after each round, and calls `then` with itself."""

    def __init__(self, node: Node, then: Callable[[WatchedBoard], None]) -> None:
        super().__init__(node)
        self.seen: list[NodeStatus] = []
        self._then = then

    def push(self, event: Event) -> None:
        super().push(event)
        if isinstance(event, (RoundEnded, RoundAnswered)):
            self.seen.append(self.status())
            self._then(self)


def watched(setup: Setup, runs: Path, then: Callable[[WatchedBoard], None] = lambda board: None) -> list[WatchedBoard]:
    """The boards by seat, after the course. The run folders are named by seat."""
    boards: dict[int, WatchedBoard] = {}

    def made(seat: Seat) -> None:
        number = seat.node.seat
        assert number is not None
        if number in boards:
            boards[number].watch(seat.node)
        else:
            boards[number] = WatchedBoard(seat.node, then)
            folder = held.enter_context(RunFolder(runs, to_mapping(setup.config), str(number)))
            boards[number].begin(facts_of(setup, number, seat.roles), folder)

    with ExitStack() as held:
        simulate(setup, made=made)
        for board in boards.values():
            board.end("finished")
    return [boards[number] for number in sorted(boards)]


def sentence(status: NodeStatus) -> str:
    return "".join(phrase.text for phrase in status.sentence)
