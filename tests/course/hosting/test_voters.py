"""Runs with an elected leader belong to their members: restarts, lost folders and missed ends, on virtual time."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from p2pfl.compute.inline import Inline
from p2pfl.consensus.archive import FetchLastRound
from p2pfl.consensus.voter import VOTE, Voter
from p2pfl.course.config import Config
from p2pfl.course.hosting.enrolment import Enrolment
from p2pfl.course.hosting.options import LocalData
from p2pfl.course.hosting.running import run_roles
from p2pfl.course.hosting.voters.archive import AskRun, RunStanding
from p2pfl.course.runs.run_folder import RunMark
from p2pfl.errors import ConfigError, RemoteError, RunReplaced
from p2pfl.learn.params import model_hash
from tests.course.hosting.kit import Sites, course
from tests.course.hosting.test_open_entry import SlowCompute
from tests.peer_protocol.conftest import one_thread  # noqa: F401 - a fixture

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_thread")]

ALL = ("hub", "a", "b", "c")
CLOSED, OPEN = {"n": 4}, {"open": True, "least": 4}
both_kinds = pytest.mark.parametrize("topology", [CLOSED, OPEN], ids=["closed", "open"])


def elected(topology: dict[str, Any], rounds: int = 1000, lr: float = 0.1) -> Config[Any]:
    settings = {"coordinator": "elect", "server_trains": True, "rounds": rounds, "rejoin_seconds": 1}
    small = {"model": {"name": "logistic"}, "train": {"steps": 1, "lr": lr}, "data": {"subsample": 0.05}}
    return course(course=settings, topology=topology, **small)


class Voters(Sites):
    """Sites that run one command each, as `run_program` does. With `listed`, all have the course and the same peers."""

    def __init__(self, base: Path, config: Config[Any], listed: tuple[str, ...] = ()) -> None:
        super().__init__(base, config)
        self.listed = listed
        self.tasks: dict[str, asyncio.Task[str]] = {}
        self.marks: dict[str, RunMark] = {}
        self.roles: dict[str, Any] = {}

    def start(self, *names: str, **options: Any) -> None:
        for name in names:
            self.tasks[name] = asyncio.create_task(self._command(name, options))

    def enrolment(self, node: Any, data: str | LocalData = "", **options: Any) -> Enrolment:
        usual = super().enrolment(node, data, **options)
        if not self.listed:
            return usual
        return Enrolment(node, replace(usual.options, peers=self.listed), self.config, usual.data, usual.display)

    async def _command(self, name: str, options: dict[str, Any]) -> str:
        while True:
            with suppress(RunReplaced):
                return await self._run(name, options)
            options = {}

    async def _run(self, name: str, options: dict[str, Any]) -> str:
        async with self.node(name, peers=self.listed or ("hub",)) as node:
            enrolment = self.enrolment(node, **options)
            async with enrolment.unless_outvoted():
                enrolled = self._open[name] = await enrolment.enrol()
                kept = enrolled.kept
                roles = enrolled.setup.roles(kept.mark.seat, SlowCompute(Inline()), journal=kept.journal)
                self.marks[name], self.roles[name] = kept.mark, roles[0]
                await run_roles(node, kept, enrolment.display, (enrolled.courier, *roles))
            kept.folder.report({})
            kept.folder.end()
            return model_hash(roles[0].params)

    async def until(self, holds: Any) -> None:
        while not holds():
            await asyncio.sleep(0.1)
            for task in self.tasks.values():
                assert not task.done(), task.result()

    async def round(self, name: str, number: int) -> None:
        await self.until(lambda: name in self.roles and self.roles[name].rounds >= number)

    async def stop(self, *names: str) -> None:
        for name in names:
            self.tasks[name].cancel()
            await asyncio.wait([self.tasks.pop(name)])
            self.roles.pop(name, None)

    async def lose_folder(self, name: str) -> None:
        await self.stop(name)
        shutil.rmtree(self.base / name)

    async def finish_without(self, name: str) -> str:
        """Run the course, of which one site misses the last rounds. Returns the hash of the result."""
        self.start(*ALL)
        await self.round(name, 2)
        await self.stop(name)
        (result,) = {await self.tasks.pop(each) for each in [*self.tasks]}
        return result

    def warnings(self) -> list[str]:
        return [line for lines in self.lines.values() for line in lines if "WARNING" in line]


@asynccontextmanager
async def voters(base: Path, config: Config[Any], listed: tuple[str, ...] = ()) -> AsyncIterator[Voters]:
    sites = Voters(base, config, listed)
    try:
        async with asyncio.timeout(300):
            yield sites
    finally:
        await sites.stop(*sites.tasks)


@pytest.mark.pairings
@both_kinds
@pytest.mark.parametrize("again", [("b",), ("hub", "a", "b")], ids=["one", "all"])
async def test_a_member_that_has_finished_hands_the_result_over(
    tmp_path: Path, topology: dict[str, Any], again: tuple[str, ...]
) -> None:
    async with voters(tmp_path, elected(topology, rounds=6)) as sites:
        result = await sites.finish_without("c")
        sites.start(*again)
        await asyncio.sleep(5)
        sites.start("c")
        assert await sites.tasks["c"] == result
    assert not sites.warnings()


async def test_an_author_that_has_missed_the_end_fetches_it(tmp_path: Path) -> None:
    async with voters(tmp_path, elected(CLOSED, rounds=6)) as sites:
        result = await sites.finish_without("hub")
        sites.start("hub", "a")
        assert await sites.tasks["hub"] == result


@both_kinds
async def test_a_result_needs_the_signatures_of_a_majority(tmp_path: Path, topology: dict[str, Any]) -> None:
    async with voters(tmp_path, elected(topology, rounds=6)) as sites:
        await sites.finish_without("c")
        giver = sites.roles["b"]
        last = giver.consensus.committed
        own = {sites.marks["b"].peer: sites._signers["b"].sign(last.statement)}
        await giver._durable.journal.keep(VOTE, Voter(last.run, committed=replace(last, signatures=own)).state())
        sites.start("b", "c")
        await sites.until(sites.warnings)
        assert "signatures" in sites.warnings()[0] and sites.roles["c"].rounds < 6


async def test_only_members_get_a_result(tmp_path: Path) -> None:
    async with voters(tmp_path, elected(CLOSED, rounds=3)) as sites:
        await sites.finish_without("c")
        run = sites.marks["hub"].run
        sites.start("hub")
        async with sites.node("stranger") as stranger:
            await asyncio.sleep(5)
            (hub,) = stranger.peers
            assert await hub.ask(AskRun(run)) == RunStanding()
            with pytest.raises(RemoteError, match="no result"):
                await hub.ask(FetchLastRound(run))


async def test_only_fresh_leaves_an_unfinished_run(tmp_path: Path) -> None:
    async with voters(tmp_path, elected(CLOSED)) as sites:
        sites.start(*ALL)
        await sites.round("c", 2)
        run = sites.marks["c"].run
        await sites.stop("hub", "c")
        sites.config = elected(CLOSED, lr=0.2)
        sites.start("hub")
        with pytest.raises(ConfigError, match=r"train\.lr.*--fresh"):
            await sites.tasks["hub"]
        sites.start("hub", fresh=True)
        await asyncio.sleep(5)
        sites.start("c")
        await sites.round("c", sites.roles["a"].rounds + 2)
        assert sites.marks["c"].run == run != sites.marks["hub"].run
        await sites.stop("c")
        sites.start("c", fresh=True)
        await sites.until(lambda: sites.marks["c"].run == sites.marks["hub"].run)


@pytest.mark.pairings("hub-open")
@both_kinds
@pytest.mark.parametrize("name", ["hub", "b"])
async def test_a_voter_that_has_lost_its_folder_returns_to_its_run(
    tmp_path: Path, topology: dict[str, Any], name: str
) -> None:
    async with voters(tmp_path, elected(topology)) as sites:
        sites.start(*ALL)
        await sites.round(name, 3)
        before = sites.marks[name]
        await sites.lose_folder(name)
        await asyncio.sleep(5)
        sites.start(name)
        await sites.until(lambda: name in sites.roles and sites.marks[name].run == before.run)
        assert (sites.marks[name].seat == before.seat) == (topology is CLOSED)
        assert sites.roles[name].consensus.voter.abstains == (topology is CLOSED)
        await sites.round(name, sites.roles["a"].rounds + 6)
        await sites.stop("c", *({"hub", "b"} - {name} if topology is OPEN else ()))  # the rest need its vote
        sites.start(*({"hub", "b"} - sites.tasks.keys()))
        await sites.round(name, sites.roles["a"].rounds + 2)
    assert not sites.warnings()


async def test_a_listed_founder_that_has_lost_its_folder_returns_to_its_run(tmp_path: Path) -> None:
    async with voters(tmp_path, elected({"n": 3}), listed=("a", "b", "c")) as sites:
        sites.start(*sites.listed)
        await sites.round("a", 2)
        before = sites.marks["a"]
        assert before.is_first
        await sites.lose_folder("a")
        sites.start("a")
        await sites.round("a", sites.roles["b"].rounds + 2)
        assert (sites.marks["a"].run, sites.marks["a"].seat) == (before.run, before.seat)


async def test_an_author_that_has_lost_its_folder_gives_no_seat_away(tmp_path: Path) -> None:
    async with voters(tmp_path, elected(CLOSED)) as sites:
        sites.start(*ALL)
        await sites.round("hub", 2)
        await sites.lose_folder("hub")
        sites.start("hub")
        await sites.round("hub", 3)
        await sites.stop("c")
        sites.start("stranger")
        with pytest.raises(ConfigError, match="seats are taken"):
            await sites.tasks["stranger"]


async def test_a_voter_without_its_folder_completes_no_majority(tmp_path: Path) -> None:
    async with voters(tmp_path, elected(CLOSED)) as sites:
        sites.start(*ALL)
        await sites.round("b", 2)
        await sites.stop("c")
        await sites.lose_folder("b")
        await asyncio.sleep(5)
        rounds = sites.roles["a"].rounds
        sites.start("b")
        await asyncio.sleep(20)
        await sites.stop("b")
        sites.start("b")
        await asyncio.sleep(20)
        assert sites.roles["a"].rounds == rounds and sites.roles["b"].consensus.voter.abstains
        sites.start("c")
        await sites.until(lambda: not sites.roles["b"].consensus.voter.abstains)
        assert sites.roles["b"].consensus.voter.rounds >= rounds + 3


@pytest.mark.parametrize("n", [2, 3])
async def test_a_run_begins_although_all_its_peers_have_taken_their_seats_twice(tmp_path: Path, n: int) -> None:
    async with voters(tmp_path, elected({"n": n}, rounds=2)) as sites:
        others = ALL[1:n]
        async with sites.node("hub") as hub:
            await sites.enrol(hub)
            for name in others:
                async with sites.node(name) as node:
                    await sites.enrol(node)
                shutil.rmtree(tmp_path / name)
        sites.start("hub", *others)
        assert len({await task for task in sites.tasks.values()}) == 1
        assert all(sites.marks[name].lost_votes for name in others)
