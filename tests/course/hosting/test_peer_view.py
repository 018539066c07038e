"""Every peer of a course among peers measures the model itself, and shows the run as a peer. On virtual time."""

import asyncio
import logging
import re
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from p2pfl.compute.around import ComputeDecorator
from p2pfl.compute.inline import Inline
from p2pfl.compute.job import FitJob
from p2pfl.course.hosting.node_process.narrator import Narrator
from p2pfl.course.hosting.running import run_roles
from p2pfl.course.status.board import StatusBoard
from p2pfl.course.status.of_setup import facts_of
from p2pfl.course.status.stored import stored_status
from p2pfl.journal.json_lines import rows_of
from p2pfl.learn.params import model_hash
from p2pfl.node.events import Waiting
from p2pfl.peer_protocol.status.census import PeerCensus
from p2pfl.results.status_text import status_text
from p2pfl.rounds.election.local_meter import LocalMeter
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.terminal.console import Display
from p2pfl.wire.message import Request
from tests.course.hosting.kit import course
from tests.course.hosting.test_open_entry import OpenSites
from tests.package_classes import package_classes
from tests.peer_protocol.conftest import one_thread  # noqa: F401 - a fixture

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_thread")]

NAMES = ("hub", "ann", "bob", "cleo")
PEERS = {"coordinator": "elect", "server_trains": True}


class Timed(ComputeDecorator):
    """Each job takes the seconds that a function gives for it."""

    def __init__(self, seconds: Callable[[Any], float]) -> None:
        super().__init__(Inline())
        self._seconds = seconds

    async def run(self, job: Any) -> Any:
        await asyncio.sleep(self._seconds(job))
        return await super().run(job)


class NarratedSites(OpenSites):
    """Sites with a narrator and, among peers, a meter. A training takes a second, and a measurement no time."""

    def __init__(self, base: Path, **settings: Any) -> None:
        usual = {"rounds": 8, "rejoin_seconds": 1, "privacy": "secagg+consistency"}
        super().__init__(base, course(course=usual | settings, model={"name": "logistic"}))
        self.minimums = SiteMinimums()
        self.training: dict[str, float] = {}
        self.measuring: dict[str, Callable[[Any], float]] = {}

    async def _run(self, name: str, contact: str) -> str:
        async with self.node(name, peers=(contact,)) as node:
            enrolled = self._open[name] = await self.enrolment(node).enrol()
            setup, kept, seat = enrolled.setup, enrolled.kept, enrolled.kept.mark.seat
            compute = Timed(lambda job: self.training.get(name, 1) * isinstance(job, FitJob))
            roles = setup.roles(seat, compute, journal=kept.journal, floors=self.minimums)
            learner = setup.learner(seat, Timed(self.measuring.get(name, lambda job: 0)))
            meter = LocalMeter(node, roles[0], learner, setup.config.course)
            board = self.boards[name] = StatusBoard(node)
            board.begin(facts_of(setup, seat, (*roles, meter)), kept.folder)
            display = Display(as_json=False, total=1)
            display.line = self.lines[name].append
            node.observe(narrator := Narrator(node, display, lambda: board.tracker.facts, ()))
            async with narrator.telling():
                if setup.config.shape.settings.is_elected:
                    async with meter.measuring():
                        await run_roles(node, kept, display, (enrolled.courier, *roles))
                else:
                    await run_roles(node, kept, display, (enrolled.courier, *roles))
            board.end("finished")
            return model_hash(roles[0].params)

    def folder(self, name: str) -> Path:
        return next((self.base / name).glob("fedavg*"))

    def measured(self, name: str) -> list[int]:
        file = self.folder(name) / "local.jsonl"
        return [row["round"] for row in rows_of(file.read_bytes())] if file.exists() else []

    async def end(self) -> None:
        assert len({await task for task in self.tasks.values()}) == 1


@asynccontextmanager
async def started(sites: NarratedSites) -> AsyncIterator[NarratedSites]:
    try:
        async with asyncio.timeout(900):
            for name in NAMES:
                sites.start(name)
            yield sites
    finally:
        for name in [*sites.tasks]:
            await sites.stop(name)


async def test_the_leader_and_the_others_show_their_own_loss_and_all_peers(tmp_path: Path) -> None:
    async with started(NarratedSites(tmp_path, **PEERS, evaluate_every=3)) as sites:
        await sites.round("ann", 5)
        for name in ("hub", "ann"):
            status = sites.boards[name].status()
            assert (status.metric, [point.round for point in status.curve]) == ("loss", [3])
            assert status.peers is not None and (status.peers.leader, status.peers.may_fail) == (0, 1)
            assert [(each.leads, each.took_part[0][0]) for each in status.members] == [(True, 1), *[(False, 1)] * 3]
            assert not re.search("coordinat|client|he server", status_text(status))
        await sites.end()
    for name, leader in (("hub", "this peer"), ("ann", "hub")):
        lines = sites.lines[name]
        rounds = [line for line in lines if re.match(r"round \d+ ended with 4 of 4 peers", line)]
        assert [bool(re.search(r"loss [\d.]+ here", line)) for line in rounds] == [n in (3, 6, 8) for n in range(1, 9)]
        assert [line for line in lines if "leads" in line] == [
            f"{leader} leads; all 4 peers are alive; 1 more may fail"
        ]
        assert sites.measured(name) == [3, 6, 8]
        stored = stored_status(sites.folder(name))
        assert (stored.metric, [point.round for point in stored.curve]) == ("loss", [3, 6, 8])


async def test_no_round_waits_for_a_measurement_that_hangs_crawls_or_fails(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    sites = NarratedSites(tmp_path, **PEERS)
    sites.minimums = SiteMinimums(min_cohort=4)
    sites.measuring = {"ann": lambda job: 1e6, "bob": lambda job: 1.5, "cleo": lambda job: 1 / 0}
    async with started(sites):
        await sites.end()
    assert sum("ended with 4 of 4" in line for line in sites.lines["ann"]) == 8
    assert "hub leads; all 4 peers are alive; no more may fail" in sites.lines["ann"]
    assert [sites.measured(name) for name in NAMES[1:]] == [[], [1, 8], []]
    assert any(line.endswith("here after round 1") for line in sites.lines["bob"])
    assert ["was not measured" in record.getMessage() for record in caplog.records] == [True]


async def test_all_peers_learn_who_is_slow(tmp_path: Path) -> None:
    async with started(NarratedSites(tmp_path, **PEERS, rounds=10)) as sites:
        await sites.round("ann", 2)
        sites.training["bob"] = 20
        await sites.round("ann", 5)
        for board in sites.boards.values():
            assert [member.name for member in board.status().members if member.slow] == ["bob"]
        del sites.training["bob"]
        await sites.end()
    for name, slow in (("hub", "bob"), ("ann", "bob"), ("bob", "this peer")):
        news = [line for line in sites.lines[name] if "slow" in line or "keep" in line]
        assert news == [f"{slow} is slow", "all keep up again"]


async def test_a_hung_leader_is_shown_as_slow_until_it_delivers(tmp_path: Path) -> None:
    async with started(NarratedSites(tmp_path, **PEERS, rounds=16)) as sites:
        await sites.round("ann", 4)
        before = {name: len(lines) for name, lines in sites.lines.items()}
        sites.training["hub"] = 70
        await asyncio.sleep(30)
        for board in sites.boards.values():
            assert [member.seat for member in board.status().members if member.slow] == [0]
        await sites.round("ann", 10)
        for name in NAMES:
            lines = sites.lines[name][before[name] :]
            news = re.findall(r"is slow|is gone|keep up|\w+ more may fail", "\n".join(lines))
            assert news == ["is slow", "no more may fail"], lines
        del sites.training["hub"]
        await sites.end()


@pytest.mark.parametrize("settings", [PEERS, {"server_trains": True}], ids=["peers", "server"])
async def test_recovery_prints_no_warning_and_no_name_of_a_message(
    settings: dict[str, Any], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with started(NarratedSites(tmp_path, **settings, rounds=22)) as sites:
        await sites.round("ann", 3)
        sites.training["cleo"] = 2
        await asyncio.sleep(1.5)
        node = sites.boards["hub"].tracker.node
        for what, _ in node.waits():  # these nodes report no waits by themselves
            node.emit(Waiting(what, 5))
        for name, kill in (("bob", True), ("bob", False), ("hub", True), ("hub", False)):
            await sites.stop(name, kill=kill)
            await asyncio.sleep(4)
            if settings is PEERS:
                status = sites.boards["ann"].status()
                assert status.peers is not None and (status.peers.alive, status.peers.may_fail) == (3, 0)
                assert [row.title for row in status.troubles if row.kind == "missing"] == [f"{name} is gone"]
            sites.start(name)
            await sites.round(name, sites.boards["ann"].tracker.round + 2)
        await sites.end()
    printed = "\n".join(line for lines in sites.lines.values() for line in lines)
    classes = "|".join(kind.__name__ for kind in package_classes() if Request in kind.__bases__)
    unwanted = rf"WARNING|Traceback|failed|\b(?:{classes})\b" + r"|\bclient|he server|no link" * (settings is PEERS)
    of_absence = "is in one masked sum and not in another"  # a death does expose a site, so that warning is due
    assert [line for line in re.findall(rf".*(?:{unwanted}).*", printed) if of_absence not in line] == []
    assert "cleo to finish the round" in printed
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING] == []


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("peers", "dead", "fewest", "left_out", "may_fail"),
    [(5, 0, 1, 0, 2), (5, 0, 4, 0, 1), (3, 0, 3, 0, 0), (4, 2, 1, 0, -1), (5, 0, 3, 1, 1), (4, 0, 3, 2, 0)],
)
def test_the_quorum_and_the_sum_both_limit_who_may_fail(
    peers: int, dead: int, fewest: int, left_out: int, may_fail: int
) -> None:
    seats = frozenset(range(peers))
    census = PeerCensus(
        leader=0, voters=seats, trainers=seats, alive=frozenset(range(peers - dead)), fewest=fewest, is_masked=True,
        left_out=frozenset(range(left_out)),
    )  # fmt: skip
    assert census.may_fail == may_fail
