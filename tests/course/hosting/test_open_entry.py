"""Open courses among peers, on hosts with virtual time: any node admits newcomers, and the author may go."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from p2pfl.compute.around import ComputeDecorator
from p2pfl.compute.inline import Inline
from p2pfl.course.config import Config
from p2pfl.course.hosting.course_text import first_model
from p2pfl.course.hosting.enrolment import Enrolment
from p2pfl.course.hosting.joining.driver import OwnCode
from p2pfl.course.hosting.joining.first_model import FirstModelServer
from p2pfl.course.hosting.joining.offers import CourseServer
from p2pfl.course.hosting.running import run_roles
from p2pfl.course.status.board import StatusBoard
from p2pfl.course.status.of_setup import facts_of
from p2pfl.errors import ConfigError, CourseError
from p2pfl.learn.params import model_hash
from p2pfl.node.overlay.seats import default_seat
from p2pfl.results.status_text import status_text
from p2pfl.rounds.algorithm import HoldsModel
from p2pfl.terminal.console import Display
from tests.course.hosting.kit import Sites, course, patients

pytestmark = pytest.mark.slow


def open_course(source: str = "digits", least: int = 2, **settings: Any) -> Config[Any]:
    topology = {"open": True, "least": least, "degree": 3}
    return course(source, course={"name": "dpsgd", **settings}, topology=topology, model={"name": "logistic"})


class SlowCompute(ComputeDecorator):
    """Each job takes a second."""

    async def run(self, job: Any) -> Any:
        await asyncio.sleep(1)
        return await super().run(job)


class OpenSites(Sites):
    """Sites that run their courses, each in a task."""

    def __init__(self, base: Path, config: Config[Any]) -> None:
        super().__init__(base, config)
        self.tasks: dict[str, asyncio.Task[str]] = {}
        self.boards: dict[str, StatusBoard] = {}
        self.roles: dict[str, Any] = {}

    def start(self, name: str, contact: str = "hub") -> None:
        self.boards.pop(name, None)
        self.tasks[name] = asyncio.create_task(self._run(name, contact))

    async def _run(self, name: str, contact: str) -> str:
        async with self.node(name, peers=(contact,)) as node:
            options = {} if name == "hub" else {"peers": (contact,)}
            enrolled = self._open[name] = await self.enrolment(node, **options).enrol()
            setup, kept = enrolled.setup, enrolled.kept
            roles = setup.roles(kept.mark.seat, SlowCompute(Inline()), journal=kept.journal)
            self.roles[name], board = roles[0], StatusBoard(node)
            board.begin(facts_of(setup, kept.mark.seat, roles), kept.folder)
            self.boards[name], display = board, Display(as_json=False, total=1)
            display.line = self.lines[name].append
            await run_roles(node, kept, display, (enrolled.courier, *roles))
            return model_hash([role for role in roles if isinstance(role, HoldsModel)][-1].params)

    async def round(self, name: str, number: int) -> None:
        while name not in self.boards or self.boards[name].tracker.round < number:
            await asyncio.wait([self.tasks[name]], timeout=0.2)
            assert not self.tasks[name].done(), self.tasks[name].result()

    async def stop(self, name: str, *, kill: bool = False) -> None:
        if kill:
            self.network.kill(self.boards[name].tracker.node.id)
        self.tasks[name].cancel()
        await asyncio.wait([self.tasks.pop(name)])


@asynccontextmanager
async def running(base: Path, config: Config[Any]) -> AsyncIterator[OpenSites]:
    sites = OpenSites(base, config)
    try:
        async with asyncio.timeout(600):
            yield sites
    finally:
        for name in [*sites.tasks]:
            await sites.stop(name)


async def test_a_course_outlives_the_nodes_that_began_it(tmp_path: Path) -> None:
    async with running(tmp_path, open_course(rounds=24, finish="agree")) as sites:
        sites.start("hub")
        sites.start("a")
        await sites.round("a", 3)
        for name, contact in ("ba", "cb"):
            sites.start(name, contact)
            await sites.round(name, 4)
        await sites.round("c", 9)
        await sites.stop("hub", kill=True)
        await sites.stop("a")
        sites.start("d", "c")
        await sites.round("d", 18)
        status = sites.boards["c"].status()
        assert len({await task for task in sites.tasks.values()}) == 1
    assert sites.boards["d"].tracker.curve.points[0].round >= 9, "it begins in the round of the others"
    assert not [line for lines in sites.lines.values() for line in lines if "WARNING" in line]
    assert {member.name for member in status.members} == {"b", "d"}
    assert all(member.took_part and member.state != "missing" for member in status.members)
    gone = {change.text.split()[0]: change.kind for change in status.turnover.changes if change.kind != "joined"}
    assert gone == {"hub": "lost", "a": "left"}
    assert (status.state, status.troubles, status.turnover.present) == ("running", [], 2)
    assert 0 < status.spectral_gap <= 1
    assert all(change.text in status_text(status) for change in status.turnover.changes)


async def test_a_killed_node_resumes_through_another_node(tmp_path: Path) -> None:
    async with running(tmp_path, open_course(rounds=16)) as sites:
        for name in ("hub", "a", "b"):
            sites.start(name)
        await sites.round("b", 5)
        seat = sites.boards["b"].tracker.node.seat
        await sites.stop("b", kill=True)
        await sites.stop("hub", kill=True)
        sites.start("b", "a")
        await sites.tasks["b"]
    assert (sites.boards["b"].tracker.node.seat, sites.boards["b"].tracker.round) == (seat, 16)
    assert len(list((tmp_path / "b").glob("dpsgd*"))) == 1


@pytest.mark.smoke
async def test_a_stopped_node_hands_its_mass_over_once(tmp_path: Path) -> None:
    async with running(tmp_path, open_course(name="pushsum", rounds=14)) as sites:
        sites.start("hub")
        sites.start("a")
        await sites.round("a", 4)
        await sites.stop("a")
        await sites.round("hub", 6)
        assert sites.roles["hub"].purse.weight == pytest.approx(2)
        sites.start("a")
        await asyncio.wait(sites.tasks.values())
    assert sum(role.purse.weight for role in sites.roles.values()) == pytest.approx(2)


async def test_later_sites_use_the_preparation_of_the_first(tmp_path: Path) -> None:
    tables = {name: patients(tmp_path / f"{name}.csv") for name in ("hub", "a", "b")}
    sites = Sites(tmp_path, open_course(tables["hub"]))
    async with sites.node("a") as a:
        async with sites.node("hub") as hub:
            founding = await sites.found(hub)
            first = await sites.enrol(a, tables["a"])
            await founding
        async with sites.node("b", peers=("a",)) as b:
            later = await sites.enrol(b, tables["b"], peers=("a",))
    assert later.setup.dataset.scaling == first.setup.dataset.scaling is not None
    assert later.courier.course.kind.rows == len(first.setup.dataset.train_indices) * 2
    assert later.kept.mark.seat == default_seat(first.kept.mark.run, b.id)


@pytest.mark.parametrize("seat", [-1, 0, 2**31])
async def test_a_seat_that_cannot_be_claimed_is_refused(tmp_path: Path, seat: int) -> None:
    sites = Sites(tmp_path, open_course())
    async with sites.node("hub") as hub, sites.node("a") as a:
        await sites.enrol(hub)
        with pytest.raises(ConfigError, match="--seat"):
            await sites.enrol(a, seat=seat)


async def test_a_changed_course_is_refused_without_asking_its_author(tmp_path: Path) -> None:
    sites = Sites(tmp_path, open_course())
    async with sites.node("hub") as hub:
        genuine = (await sites.enrol(hub)).courier.course
    changed = CourseServer(replace(genuine, first="0" * 64))
    async with sites.node("a", changed, peers=()), sites.node("b", peers=("a",)) as b, asyncio.timeout(60):
        with pytest.raises(CourseError, match="signature"):
            await sites.enrol(b, peers=("a",))


@pytest.mark.smoke
async def test_own_code_takes_only_the_first_weights_that_the_author_has_signed(tmp_path: Path) -> None:
    sites = Sites(tmp_path, open_course())
    code = OwnCode(fit=print, score=None, check=lambda course: None, entered=lambda *_: None)
    async with sites.node("a") as a, sites.node("b", peers=("a",)) as b:
        async with sites.node("hub") as hub:
            await sites.enrol(hub)
            genuine = first_model((await sites.enrol(a)).setup)
        server = next(role for role in a.roles if isinstance(role, FirstModelServer))
        server.first = lambda: replace(genuine, params=genuine.params + 1)
        usual = sites.enrolment(b, peers=("a",))
        with pytest.raises(CourseError, match="first weights"):
            await Enrolment(b, usual.options, None, usual.data, usual.display, code=code).enrol()
