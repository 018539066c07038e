"""Courses with an elected leader as real processes, of which any may be killed for good."""

import asyncio
import json
import random
import sys
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from tests.end_to_end.process import Running, node
from tests.link.other_protocols import HELLOS, say_hello
from tests.preloaded import all_forked
from tests.releases.kit import in_folder, p2pfl

pytestmark = [pytest.mark.slow, pytest.mark.sockets, pytest.mark.timeout(200)]

ROUNDS = 12
COURSE = f"""\
[course]
name = "fedavg"
rounds = {ROUNDS}
coordinator = "elect"
server_trains = true
privacy = "secagg"
min_clients = 4  # so the course cannot end before a node that is started late has joined
rejoin_seconds = 1

[data]
source = "HOME/site-{{seat}}.csv"
label = "label"

[partition]
scheme = "own"

[model]
name = "logistic"

[train]
epochs = 2
lr = 0.3

[topology]
n = 5
"""
OPEN = "open = true\nleast = 5\n"


def table(file: Path, rows: int) -> None:
    """Write a table whose label follows from two columns of different scales."""
    draw, lines = random.Random(file.name), ["income,sleep,label"]
    for _ in range(rows):
        rich, ill = draw.gauss(0, 1), draw.random() < 0.5
        lines.append(
            f"{50_000 + 9_000 * rich:.0f},{7 + rich + draw.gauss(2 * ill, 0.5):.2f},{'ill' if ill else 'well'}"
        )
    file.write_text("\n".join(lines) + "\n")


class Sites:
    """Each site has a number, a table and a folder. Site 0 is the author."""

    def __init__(self, home: Path, stack: AsyncExitStack) -> None:
        self.home, self._stack = home, stack
        self.running: dict[int, Running] = {}
        for site in range(6):
            table(home / f"site-{site}.csv", 150)

    async def begin(self, topology: str = "", sites: int = 5) -> None:
        """Start the author, and the sites of the first seats. None of those is told to listen."""
        (course := self.home / "course.toml").write_text(COURSE.replace("HOME", str(self.home)) + topology)
        self.author = await (await self.start(0, "--course", str(course), "--listen", ":0")).address()
        for site in range(1, sites):
            await self.join(site, self.author, "--seat", str(site))

    async def start(self, site: int, *options: str) -> Running:
        own = ("--name", f"site{site}", "--privacy-ledgers", str(self.home / f"{site}/ledgers"))
        own += ("--may-be-left-out",)  # these tests go on without sites
        self.running[site] = await self._stack.enter_async_context(node(self.home / str(site), *options, *own))
        return self.running[site]

    async def join(self, site: int, contact: str, *options: str) -> Running:
        return await self.start(site, "--peers", contact, "--data", str(self.home / f"site-{site}.csv"), *options)

    async def kill(self, site: int) -> None:
        await self.running.pop(site).stop()

    async def next_leader(self) -> int:
        """The first seat that leads after the author, once it has committed a round."""
        since = len(self.running[1].rows)
        elected = await self.running[1].row("event", event="LeaderElected", since=since)
        await self.running[1].row("round", since=self.running[1].rows.index(elected, since))
        return int(elected["text"].split()[1])

    async def end(self) -> Path:
        """Check that all end well and with one model, and return the run folder of one of them."""

        async def ends_well(running: Running) -> None:
            assert await running.end() == 0, running.stderr

        async with asyncio.TaskGroup() as group:  # the others may wait for one that has failed
            for running in self.running.values():
                group.create_task(ends_well(running))
        hashes = set()
        for site, running in self.running.items():
            folder = self.home / f"{site}/runs/run"
            assert (folder / "model.safetensors").exists() and "Traceback" not in running.stderr
            assert await running.row("round", round=ROUNDS)
            hashes.add(json.loads((folder / "report.json").read_bytes())["model_hash"])
        assert len(hashes) == 1
        return folder


@pytest.fixture
async def sites(tmp_path: Path) -> AsyncIterator[Sites]:
    async with AsyncExitStack() as stack:
        yield Sites(tmp_path, stack)


def accuracy(run: Path, data: Path, capsys: pytest.CaptureFixture[str]) -> float:
    capsys.readouterr()
    assert p2pfl("evaluate", str(run), "--data", str(data), "--json") == 0
    return float(json.loads(capsys.readouterr().out)["metrics"]["accuracy"])


async def test_two_leaders_die_and_a_sixth_site_joins(sites: Sites, capsys: pytest.CaptureFixture[str]) -> None:
    await sites.begin(OPEN)
    await sites.running[1].row("round", round=3, participants=5)
    await sites.kill(0)
    await sites.kill(await sites.next_leader())
    listening = await sites.running[max(sites.running)].row("event", event="Listening")
    sixth = await sites.join(5, listening["text"].split()[-1])
    disturbed = await sites.end()
    assert (await sixth.row("round", round=ROUNDS))["participants"] == 4

    course, runs, kept_back = str(sites.home / "course.toml"), sites.home / "runs", sites.home / "kept-back.csv"
    options = ("--runs", str(runs), "--run", "calm", "--compare-alone", "never")
    assert await asyncio.to_thread(p2pfl, "simulate", course, *options) == 0
    table(kept_back, 2000)
    calm = accuracy(runs / "calm", kept_back, capsys)
    assert calm > 0.95 and accuracy(disturbed, kept_back, capsys) == pytest.approx(calm, abs=0.01)


async def test_a_killed_site_resumes_in_a_closed_course_whose_author_is_dead(sites: Sites) -> None:
    await sites.begin()
    await sites.running[1].row("round", round=3, participants=5)
    await sites.kill(0)
    await sites.next_leader()
    await sites.kill(4)
    resumed = await sites.join(4, sites.author, "--seat", "4")
    await sites.end()
    assert 0 < (await resumed.row("resumed"))["round"] < ROUNDS


@all_forked
async def test_a_member_invites_after_the_author_has_died(sites: Sites) -> None:
    """By `p2pfl host`, `invite` and `join`, each in the folder of its site."""
    async with AsyncExitStack() as stack:

        async def start(site: int, *arguments: str) -> Running:
            own = ("--run", "run", "--data", str(sites.home / f"site-{site}.csv"), "--may-be-left-out")
            (folder := sites.home / str(site)).mkdir(exist_ok=True)
            sites.running[site] = await stack.enter_async_context(in_folder(folder, *arguments, *own))
            return sites.running[site]

        async def invitation(site: int) -> str:
            command = (sys.executable, "-m", "p2pfl", "invite")
            inviting = await asyncio.create_subprocess_exec(*command, cwd=sites.home / str(site), stdout=PIPE)
            return (await inviting.communicate())[0].decode()

        (course := sites.home / "course.toml").write_text(COURSE + "open = true\nleast = 4\n")
        await (await start(0, "host", str(course), "--listen", ":0")).row("event", "to prepare the data")
        first = await invitation(0)
        for site in (1, 2, 3):
            await start(site, "join", first)
        await sites.running[1].row("round", round=3, participants=4)
        await sites.running[1].row("event", event="HostsUnverified")
        await sites.kill(0)
        sites.running[3].interrupt()
        assert await sites.running[3].end() == 0 and await sites.running[1].row("event", "has left (it said goodbye")
        await start(4, "join", await invitation(2))
        await (await start(3, "join")).row("resumed")
        await sites.end()


async def test_a_host_says_who_must_upgrade_and_goes_on(sites: Sites) -> None:
    await sites.begin(OPEN, sites=1)
    while not (sites.home / "0/runs/run/kept-agreement.safetensors").exists():  # noqa: ASYNC110 - another process
        await asyncio.sleep(0.05)
    for hello, who in HELLOS:
        assert (await say_hello(sites.author, hello)).status == 426
        assert await sites.running[0].row("event", who)
        assert sites.running[0].alive
