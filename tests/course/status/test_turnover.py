"""The status of an open course."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from p2pfl.course.build import prepare
from p2pfl.course.status.facts import CourseFacts
from p2pfl.course.status.rounds import RoundTracker
from p2pfl.course.status.turnover import TurnoverLog
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.events import RoundEnded, RoundStarted
from p2pfl.node.node import Node
from p2pfl.node.overlay.events import NeighboursChanged
from tests.course.hosting.kit import course
from tests.course.status.kit import sentence, watched
from tests.node.kit import QUIET, until


@pytest.mark.slow
async def test_the_status_does_not_grow_with_the_nodes_that_came() -> None:
    network = MemoryNetwork()
    async with Node(transport=network.transport("own"), listen="own", seat=0, settings=QUIET) as node:
        tracker = RoundTracker(node)
        tracker.facts = CourseFacts(tables={"topology": {"open": True}}, view="gossip", rounds=99)
        for round, seat in enumerate(range(900_000, 900_040), 1):
            async with Node(transport=network.transport(str(seat)), peers="own", seat=seat, settings=QUIET):
                await until(lambda seat=seat: node.at(seat) is not None)
                for event in (NeighboursChanged((seat,)), RoundStarted(round, 1), RoundEnded(round, 1, {})):
                    tracker.push(event)
            await until(lambda: not node.peers)
    assert tracker.turnover.counts == {"joined": 40, "left": 39}
    assert tracker.histories[seat].missed == [(40, 40)]
    assert (len(tracker.histories), len(tracker.turnover.changes)) == (7, 12)


def test_a_server_shows_its_clients_and_a_client_only_itself(tmp_path: Path) -> None:
    setup = prepare(course(course={"rounds": 2}, topology={"open": True, "least": 4}, model={"name": "logistic"}))
    server, client, *_ = (board.seen[-1] for board in watched(setup, tmp_path))
    assert [member.seat for member in server.members] == [1, 2, 3]
    assert {change.seat for change in server.turnover.changes} == {1, 2, 3}
    assert "3 clients" in sentence(server) and "open course" in server.about
    assert ([member.own for member in client.members], client.turnover) == ([True], None)


def test_a_removed_site_is_not_lost() -> None:
    log = TurnoverLog()
    log.update({4: Mock(connected=False, has_left=False, removed=True)}, str, 1, neighbours=True)
    [change] = log.update({}, str, 2, neighbours=True)
    assert change.kind == "parted" and "removed" in change.text


@pytest.mark.smoke
def test_a_paced_peer_says_that_it_pauses_and_a_lone_one_that_it_waits(tmp_path: Path) -> None:
    paced = {"name": "dpsgd", "rounds": 3, "round_seconds": 5.0}
    setup = prepare(course(course=paced, topology={"open": True, "n": 3}, model={"name": "logistic"}))
    waiting = []

    def then(board):
        with board.tracker.node.waiting("a neighbour; this node runs no rounds alone", kind="too_few"):
            waiting.append(board.status())

    first = watched(setup, tmp_path, then)[0].seen[0]
    assert "is over, and the next is not yet due" in sentence(first)
    assert waiting[0].state == "waiting" and "runs no rounds alone" in waiting[0].detail
