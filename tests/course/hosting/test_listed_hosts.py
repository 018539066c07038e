"""Hosts that all have the course file and one list of peers, on virtual time."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from p2pfl.consensus.closed_ports import ClosedPorts
from p2pfl.course.config import Config
from p2pfl.course.hosting import listed_hosts
from p2pfl.course.hosting.dry_run import review_course
from p2pfl.course.hosting.enrolment import Enrolment
from p2pfl.course.hosting.options import LocalData
from p2pfl.course.runs.run_folder import RunMark
from p2pfl.errors import ConfigError, ListenFailed, RunReplaced, UserError
from p2pfl.journal.journal import Commit
from p2pfl.link.memory.network import MemoryTransport
from p2pfl.node.node import Node
from tests.course.hosting.kit import Sites, course
from tests.node.kit import SETTLED

pytestmark = pytest.mark.slow
LISTED = ("a", "b", "c")
COURSES = {
    "server": {},
    "elected": {"course": {"coordinator": "elect", "server_trains": True}},
    "gossip": {"course": {"name": "dpsgd"}},
    "open gossip": {"course": {"name": "dpsgd"}, "topology": {"open": True}},
}


def small(**tables: dict[str, Any]) -> Config[Any]:
    return course(**{"model": {"name": "logistic"}, **tables})


class EqualSites(Sites):
    """Sites that take a seat, and then stay until they are stopped."""

    def __init__(self, base: Path, config: Config[Any]) -> None:
        super().__init__(base, config)
        self.tasks: dict[str, asyncio.Task[None]] = {}
        self.marks: dict[str, RunMark] = {}
        self.own_courses: dict[str, Config[Any]] = {}

    def enrolment(self, node: Any, data: str | LocalData = "", **options: Any) -> Enrolment:
        usual = super().enrolment(node, data, **options)
        return Enrolment(node, usual.options, self.own_courses.get(node.name, self.config), usual.data, usual.display)

    def start(self, *names: str, peers: tuple[str, ...] = LISTED, **options: Any) -> None:
        for name in names:
            self.marks.pop(name, None)
            self.tasks[name] = asyncio.create_task(self._stay(name, peers, options))

    async def _stay(self, name: str, peers: tuple[str, ...], options: dict[str, Any]) -> None:
        async with self.node(name, peers=peers) as node, self.enrolment(node, peers=peers).unless_outvoted():
            self.marks[name] = (await self.enrol(node, peers=peers, **options)).kept.mark
            await asyncio.Event().wait()

    async def stop(self, *names: str) -> None:
        for name in names:
            self.tasks[name].cancel()
            await asyncio.wait([self.tasks.pop(name)])

    def finish(self, *names: str) -> None:
        for name in names:
            folder = self._open[name].kept.folder
            folder.report({})
            folder.end()

    async def one_run(self, *names: str) -> str:
        """Wait until these sites have seats, and give their run."""
        for name in names:
            while name not in self.marks:
                await asyncio.wait([self.tasks[name]], timeout=1)
                assert not self.tasks[name].done(), self.tasks[name].result()
        (run,) = {self.marks[name].run for name in names}
        assert len({self.marks[name].seat for name in names}) == len(names)
        return run


@asynccontextmanager
async def equal_sites(base: Path, config: Config[Any] | None = None) -> AsyncIterator[EqualSites]:
    sites = EqualSites(base, config or small())
    try:
        async with asyncio.timeout(900):
            yield sites
    finally:
        await sites.stop(*sites.tasks)


@pytest.mark.parametrize("kind", COURSES)
async def test_a_majority_founds_one_run_that_each_restart_resumes(tmp_path: Path, kind: str) -> None:
    async with equal_sites(tmp_path, small(**COURSES[kind])) as sites:
        sites.start("c", "b")
        run = await sites.one_run("b", "c")
        await sites.stop("b", "c")
        sites.start("b", "c", "a")
        assert await sites.one_run(*LISTED) == run, "the founder still gives seats"
        marks = dict(sites.marks)
        for name in LISTED:
            await sites.stop(name)
            sites.start(name)
            assert await sites.one_run(*LISTED) == run
        assert sites.marks == marks
    assert [len(list((tmp_path / name).iterdir())) for name in LISTED] == [1, 1, 1], "one run folder, and no vote"


@pytest.mark.parametrize("commit", [Commit(1, {}), Commit(1, {}, final=True)], ids=["a round", "the last round"])
async def test_restarted_hosts_listen_at_their_listed_addresses(
    tmp_path: Path, commit: Commit, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def listen_as_listed(node: Node, *_: object) -> None:
        await node.listen(node.name)

    monkeypatch.setattr(listed_hosts, "listen_as_listed", listen_as_listed)
    async with equal_sites(tmp_path, small(**COURSES["elected"])) as sites:
        sites.listens = False
        sites.start("a", "b")
        run = await sites.one_run("a", "b")
        for name in "ab":
            await sites._open[name].kept.journal.commit(commit)
        await sites.stop("a", "b")
        sites.start("a", "b")
        assert await sites.one_run("a", "b") == run
        assert sites.network.doors.keys() == {"a", "b"}


@pytest.mark.smoke
async def test_a_host_whose_listed_port_is_taken_says_so_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def listen_as_listed(*_: object) -> ListenFailed:
        return ListenFailed("in use")

    monkeypatch.setattr(listed_hosts, "listen_as_listed", listen_as_listed)
    async with equal_sites(tmp_path) as sites:
        sites.listens = False
        sites.start("a")
        await asyncio.sleep(SETTLED)
    assert len([line for line in sites.lines["a"] if line.startswith("WARNING") and "in use" in line]) == 1


async def test_hosts_that_have_a_run_help_to_found_no_other(tmp_path: Path) -> None:
    async with equal_sites(tmp_path) as sites:
        sites.start("a", "b")
        run = await sites.one_run("a", "b")
        await sites.stop("a", "b")
        sites.start("b", "c")
        await asyncio.sleep(3 * SETTLED)
        assert "c" not in sites.marks
        sites.start("a")
        assert await sites.one_run(*LISTED) == run


async def test_a_founder_that_has_missed_the_end_of_its_run_joins_the_next(tmp_path: Path) -> None:
    async with equal_sites(tmp_path) as sites:
        sites.start(*LISTED)
        first = await sites.one_run(*LISTED)
        sites.finish("b", "c")
        await sites.stop("b", "c")
        sites.start("b", "c")
        second = await sites.one_run("b", "c")
        assert second != first
        with pytest.raises(RunReplaced):
            await sites.tasks["a"]
        sites.start("a")
        assert await sites.one_run(*LISTED) == second


async def test_a_host_does_not_leave_its_run_for_that_of_a_minority(tmp_path: Path) -> None:
    async with equal_sites(tmp_path) as sites:
        sites.start(*LISTED)
        await sites.one_run(*LISTED)
        await sites.stop(*LISTED)
        sites.start("b", "c", fresh=True)
        second = await sites.one_run("b", "c")
        await sites.stop("b", "c")
        sites.start("a")
        await sites.one_run("a")
        sites.start("c")
        await asyncio.sleep(SETTLED)
        sites.start("b")
        assert await sites.one_run("b", "c") == second


async def test_a_founder_cannot_begin_anew_while_the_others_are_in_its_run(tmp_path: Path) -> None:
    async with equal_sites(tmp_path) as sites:
        sites.start(*LISTED)
        await sites.one_run(*LISTED)
        await sites.stop("a")
        sites.start("a", fresh=True)
        with pytest.raises(ConfigError, match="--fresh"):
            await sites.tasks["a"]


async def test_listed_clients_wait_for_a_hub_that_is_still_loading(tmp_path: Path) -> None:
    async with equal_sites(tmp_path) as sites, sites.node("hub") as hub:
        sites.start("a", "b", peers=("hub", "a", "b"))
        await asyncio.sleep(20)
        run = (await sites.enrol(hub)).kept.mark.run
        assert await sites.one_run("a", "b") == run


@pytest.mark.parametrize("kind", ["server", "elected", "gossip"])
async def test_the_list_decides_the_seats_whatever_the_order_of_starting(tmp_path: Path, kind: str) -> None:
    async with equal_sites(tmp_path, small(**COURSES[kind])) as sites:
        sites.start("d", "c", "b", peers=tuple("abcd"))
        await sites.one_run(*"bcd")
        sites.start("a", peers=tuple("abcd"))
        await sites.one_run(*"abcd")
        assert [sites.marks[name].seat for name in "abcd"] == [0, 1, 2, 3]


async def test_a_host_that_is_not_listed_leaves_the_listed_ones_their_seats(tmp_path: Path) -> None:
    async with equal_sites(tmp_path) as sites:
        sites.start("b", "c")
        await sites.one_run("b", "c")
        sites.start("guest", peers=("b",))
        await sites.one_run("guest")
        assert sites.marks["guest"].seat == 3


async def test_the_host_that_asks_for_seat_0_is_the_founder(tmp_path: Path) -> None:
    async with equal_sites(tmp_path) as sites:
        sites.start("a", "b")
        sites.start("c", seat=0)
        await sites.one_run(*LISTED)
        assert sites.marks["c"].is_first
        assert any(line.startswith("note:") and "--peers" in line for line in sites.lines["a"]), "it has lost its seat"


@pytest.mark.parametrize("is_late", [False, True])
async def test_a_host_with_another_course_names_the_settings(tmp_path: Path, is_late: bool) -> None:
    async with equal_sites(tmp_path) as sites:
        sites.own_courses["a"] = small(train={"lr": 0.25}, course={"server_trains": True})
        sites.start("b", "c")
        if is_late:
            await sites.one_run("b", "c")
            await sites.stop("b", "c")
            sites.start("b", "c")  # they vote no more
            await sites.one_run("b", "c")
        sites.start("a")
        with pytest.raises(
            ConfigError, match=r"course.server_trains is true here and \w+ there, train.lr is 0.25 here"
        ):
            await sites.tasks["a"]
        await sites.one_run("b", "c")


@pytest.mark.parametrize(
    ("tables", "options", "field"),
    [
        ({"model": {"name": "logistik"}}, {}, "model.name"),
        ({"model": {"name": "no_such_package:Net"}}, {}, "model.name"),
        ({"model": {"name": "logistic", "loss": "hinj"}}, {}, "model.loss"),
        ({"model": {"name": "own"}, "course": {"name": "dpsgd"}}, {}, "model.name"),
        ({"metrics": {"groups": {"north": [0]}}}, {}, "metrics.groups"),
        ({"train": {"optimizer": "Adamm"}}, {}, "train.optimizer"),
        ({"course": {"name": "dpsgd"}}, {"require": "noise"}, "noise"),
        ({}, {"seat": 7}, "--seat"),
    ],
)
async def test_each_host_refuses_what_the_founder_would(
    tmp_path: Path, tables: dict[str, Any], options: dict[str, Any], field: str
) -> None:
    async with equal_sites(tmp_path, small(**tables)) as sites:
        sites.start(*LISTED, **options)
        sites.start("alone", peers=("alone",), **options)
        await asyncio.wait(sites.tasks.values())
        errors = [task.exception() for task in sites.tasks.values()]
    assert all(isinstance(error, UserError) for error in errors)
    (sentence,) = set(map(str, errors))
    assert field in sentence
    assert not [file for name in LISTED for file in (tmp_path / name).iterdir()], "no host has voted"


async def test_a_host_without_data_still_takes_part(tmp_path: Path) -> None:
    async with equal_sites(tmp_path, small(course={"evaluate": "clients"})) as sites:
        sites.start("b", "c")
        sites.start("a", without_data=True)
        await sites.one_run(*LISTED)


async def test_a_list_of_one_makes_its_host_the_founder(tmp_path: Path) -> None:
    async with equal_sites(tmp_path) as sites:
        sites.start("b", "a", peers=("a",))
        await sites.one_run("a", "b")
        assert sites.marks["a"].is_first


async def test_a_host_without_the_course_that_names_only_itself_says_so(tmp_path: Path) -> None:
    sites = Sites(tmp_path, small())
    async with sites.node("a", peers=("a",)) as node:
        with pytest.raises(ConfigError, match="--peers"):
            await sites.enrol(node, peers=("a",))


async def test_a_dry_run_needs_no_other_host(tmp_path: Path) -> None:
    async with equal_sites(tmp_path) as sites, sites.node("a", peers=LISTED) as node:
        review = await review_course(sites.enrolment(node, peers=LISTED, dry_run=True))
    assert review.terms.algorithm == "fedavg" and not (tmp_path / "a").exists()


@pytest.mark.parametrize("kind", COURSES)
async def test_hosts_without_ports_ask_for_ids_and_then_found_a_run_and_resume_it(
    tmp_path: Path, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with equal_sites(tmp_path, small(**COURSES[kind])) as sites:
        warned = []
        monkeypatch.setattr(ClosedPorts, "_warn", lambda role, cause: warned.append(role._node.name))

        async def start_all() -> None:
            for name in LISTED:
                sites.listens = name == "a"
                sites.start(name, dial_only=name != "a")
                await asyncio.sleep(0.1)

        await start_all()
        await asyncio.sleep(55)
        assert set(warned) == set(LISTED) and not sites.marks
        await sites.stop(*LISTED)
        ids = frozenset(signer.peer_id for signer in sites._signers.values())
        monkeypatch.setattr(MemoryTransport, "allowed_ids", lambda _: ids, raising=False)
        await start_all()
        run = await sites.one_run(*LISTED)
        await sites.stop(*LISTED)
        await start_all()
        assert await sites.one_run(*LISTED) == run


async def test_an_open_host_takes_the_course_from_a_founder_that_is_listed_by_its_id(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with equal_sites(tmp_path) as sites:
        ids = lambda _: frozenset(signer.peer_id for signer in sites._signers.values())  # noqa: E731
        monkeypatch.setattr(MemoryTransport, "allowed_ids", ids, raising=False)
        sites.start("a", peers=("a", "b"))
        await asyncio.sleep(0.1)
        sites.listens = False
        sites.start("b", peers=("a", "b"), dial_only=True, seat=0)
        await sites.one_run("a", "b")
        assert sites.marks["b"].is_first
