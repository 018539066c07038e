"""The narrator prints one line per round with news, names instead of ids, and every loss in the middle of a run."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from p2pfl.bounds import ENDLESS
from p2pfl.course.hosting.node_process.narrator import Narrator
from p2pfl.course.status.facts import CourseFacts
from p2pfl.errors import CourseError, LinkTruncated
from p2pfl.host.monitoring.status import Viewpoint
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.link.ways import way
from p2pfl.node import events
from p2pfl.node.node import Node
from p2pfl.rounds.client_events import CaughtUp
from p2pfl.rounds.durable import RoundCommitted
from p2pfl.terminal.console import Display
from tests.node.kit import QUIET

ID = "abcdefghijklmnop"


@asynccontextmanager
async def linked(
    name: str = "", *, verbose: bool = False, endless: bool = False, of_tables: bool = False, view: Viewpoint = "none"
) -> AsyncIterator[tuple[Node, Node, list[str]]]:
    """A narrated node in a course of three rounds, its peer in seat 2, and its log."""
    network, log = MemoryNetwork(), list[str]()
    hub = Node(transport=network.transport("hub"), listen="hub", name="hub", settings=QUIET)
    display = Display(as_json=False, total=0, verbose=verbose)
    course = {"name": "glm" if of_tables else "fedavg", "rounds": ENDLESS if endless else 3}
    facts = CourseFacts(tables={"course": course}, rounds=3, view=view)
    hub.observe(narrator := Narrator(hub, display, lambda: facts, ["old:1"]))
    peer = Node(transport=network.transport(ID), peers="hub", name=name, settings=QUIET)
    async with hub, peer, narrator.telling():
        await asyncio.sleep(1)
        await peer.members.announce(seat=2)
        await asyncio.sleep(1)
        display.log_to(lambda line, _: log.append(line))
        yield hub, peer, log


def lines(capsys: pytest.CaptureFixture[str]) -> list[str]:
    return [line for line in capsys.readouterr().out.splitlines() if not line.startswith("listening")]


@pytest.mark.parametrize(("name", "called"), [("north", "north"), ("", "seat 2")])
async def test_peers_have_names_and_troubles_stay(name: str, called: str, capsys: pytest.CaptureFixture[str]) -> None:
    async with linked(name) as (hub, _, _):
        assert lines(capsys) == [f"{called} joined"]
        hub.emit(events.UpdateMissing(1, hub.peer(ID).label, "late", "late"))
        hub.emit(events.Waiting(f"an answer of {ID[:10]}", 5))
        missing, waiting = lines(capsys)
        assert called in missing and called in waiting and ID[:10] not in missing + waiting
        hub.emit(events.PeerMisbehaved(ID, "nonsense"))
        assert lines(capsys)[0].startswith(f"{called} ({ID[:10]}) ")


async def test_two_nodes_of_one_name_differ_by_their_seats(capsys: pytest.CaptureFixture[str]) -> None:
    async with linked("hub") as (hub, _, _):
        hub.emit(events.Waiting(ID[:10], 5))
    assert "hub (seat 2)" in lines(capsys)[-1]


@pytest.mark.parametrize("verbose", [False, True])
async def test_only_verbose_lines_count_rounds(verbose: bool, capsys: pytest.CaptureFixture[str]) -> None:
    told = [
        event
        for round in (1, 2, 3)
        for event in (events.RoundAsked(round, 3), events.RoundAnswered(round), RoundCommitted(round, None))
    ]
    async with linked(verbose=verbose) as (hub, _, log):
        lines(capsys)
        for event in told:
            hub.emit(event)
        assert lines(capsys) == list(map(str, told * verbose))
    assert str(events.PeerJoined(ID)) in log, "it happened before there was a log"
    assert set(map(str, told)) & set(log) == set(map(str, told * verbose))


async def test_rounds_without_news_get_a_line_only_after_a_long_silence(capsys: pytest.CaptureFixture[str]) -> None:
    async with linked(of_tables=True) as (hub, _, log):
        lines(capsys)
        for round in range(1, 7):
            hub.emit(events.RoundEnded(round, 2))
            await asyncio.sleep(12)
        [late] = lines(capsys)
    assert late.startswith("round 4") and late.endswith("after 36 s") and not any("round" in line for line in log)


async def test_goodbyes_at_the_end_are_only_logged(capsys: pytest.CaptureFixture[str]) -> None:
    async with linked() as (hub, peer, log):
        lines(capsys)
        await peer.stop()
        hub.emit(events.RoundEnded(3, 1, {"loss": 0.5}))
        hub.emit(ended := events.CourseEnded(3, "done"))
    assert lines(capsys) == ["round 3 has ended at this node  loss 0.5000", str(ended)]
    assert any("has left" in line for line in log) and not any("is gone" in line for line in log)


@pytest.mark.parametrize(("view", "count"), [("server", ", with 1 update"), ("client", ""), ("gossip", "")])
async def test_only_a_server_counts_one_update(view: Viewpoint, count: str, capsys: pytest.CaptureFixture[str]) -> None:
    async with linked(view=view) as (hub, _, _):
        lines(capsys)
        hub.emit(events.RoundEnded(1, 1))
        assert lines(capsys) == [f"round 1 has ended at this node{count}"]


@pytest.mark.parametrize(
    "then",
    [events.RoundEnded(2, 1), events.RoundAsked(3, 3), events.Waiting("it", 5), events.AggregationFailed(3, "none")],
    ids=lambda event: type(event).__name__,
)
async def test_a_goodbye_is_shown_if_the_run_goes_on(then: events.Event, capsys: pytest.CaptureFixture[str]) -> None:
    async with linked() as (hub, peer, _):
        lines(capsys)
        await peer.stop()
        hub.emit(then)
        assert lines(capsys)[0] == "seat 2 has left"


async def test_a_goodbye_is_shown_if_the_run_fails(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(CourseError):
        async with linked() as (_, peer, _):
            await peer.stop()
            raise CourseError("too few clients")
    assert lines(capsys)[-1] == "seat 2 has left"


async def test_a_crash_is_shown_at_once(capsys: pytest.CaptureFixture[str]) -> None:
    async with linked() as (hub, _, _):
        lines(capsys)
        hub.peer(ID).connection().link.abort(LinkTruncated("cut"))
        await asyncio.sleep(0.001)
        assert lines(capsys)[0].startswith("seat 2 is gone")


@pytest.mark.parametrize(("endless", "printed"), [(True, 3), (False, 24)])
async def test_only_an_endless_course_skips_lines(
    endless: bool, printed: int, capsys: pytest.CaptureFixture[str]
) -> None:
    async with linked(endless=endless) as (hub, _, _):
        lines(capsys)
        for round in range(1, 25):
            hub.emit(events.RoundEnded(round, 1))
            await asyncio.sleep(0.126)
        assert len(lines(capsys)) == printed


@pytest.mark.parametrize("address", ["old:1", "given:1"])
async def test_a_cause_that_needs_action_is_reported_once(address: str, capsys: pytest.CaptureFixture[str]) -> None:
    async with linked() as (hub, _, log):
        lines(capsys)
        for _ in range(3):
            hub.emit(events.PeerUnreached(address, "wrong key", 1))
            hub.emit(events.PeerRefused(address, "wrong key"))
        assert len(lines(capsys)) == 2
        assert sum("wrong key" in line for line in log) == 2


@pytest.mark.slow
async def test_a_dead_peer_fills_neither_the_terminal_nor_the_log(capsys: pytest.CaptureFixture[str]) -> None:
    async with linked() as (hub, peer, log):
        await peer.stop()
        await asyncio.sleep(1)
        lines(capsys)
        log.clear()
        for seconds in range(5, 3600, 5):
            await asyncio.sleep(5)
            hub.emit(events.PeerUnreached(way("relay", ID), "refused", 1))
            hub.emit(events.Waiting("the peer", seconds))
        for told in (lines(capsys), log):
            assert sum("no link" in line for line in told) == 3  # after 10, 20 and 40 minutes
            assert sum("waiting" in line for line in told) == 10


async def test_one_line_is_enough_for_too_few_peers(capsys: pytest.CaptureFixture[str]) -> None:
    async with linked() as (hub, _, _):
        lines(capsys)
        hub.emit(events.Waiting("north, to elect a leader", 5))
        hub.emit(events.Waiting("north, for a sum", 5, kind="too_few"))
        assert lines(capsys) == ["waiting for north, to elect a leader (5 s)"]


def test_a_new_site_joins_and_a_known_one_continues() -> None:
    assert str(CaughtUp(1, 615, "a")).startswith("joins in round 615")
    assert str(CaughtUp(7, 615, "a")).startswith("was in round 7")
