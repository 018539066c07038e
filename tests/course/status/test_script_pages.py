"""A script's run looks the same among peers, on a star and on a ring: in Chromium, the terminal and the report."""

import asyncio
import re
import shutil
import ssl
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import aiohttp
import numpy as np
import pytest
from aiohttp import web

import p2pfl
from p2pfl.cli.main import main
from p2pfl.course.status.board import StatusBoard
from p2pfl.host.monitoring.routes import live_routes
from p2pfl.host.monitoring.status import NodeStatus
from p2pfl.peer_protocol.status.board import GroupBoard
from p2pfl.results.status_text import status_text
from p2pfl.script.simulation.wiring import signer_of
from p2pfl.sim.loop import run_virtual
from tests.course.status.browser import Browser, serving
from tests.course.status.test_page import browser, chromium  # noqa: F401 - fixtures
from tests.link.certificates import CERTIFICATE, KEY
from tests.preloaded import all_forked
from tests.script.course_backend.test_joining import Star

# ruff: noqa: F811 - arguments have the names of those fixtures
pytestmark = [
    pytest.mark.slow,
    pytest.mark.sockets(patient=True),
    pytest.mark.xdist_group("browser"),
]

SITES = [f"site-{index}" for index in range(4)]
AWAY = 2
ROUNDS = 12
PREFIX = "/hospital/p2pfl"


class Outage:
    """A run in which one site is killed in round 4, and is back for round 10."""

    def __init__(self, topology: str, folder: Path) -> None:
        self.topology = topology
        self.folder = folder
        self.boards: list[StatusBoard | GroupBoard] = []
        self.live: dict[int, NodeStatus] = {}
        """Each site's status in the last round."""
        self._network = p2pfl.MemoryNetwork(seed=0, latency_ms=10)
        self._tasks: dict[int, asyncio.Task[None]] = {}

    def home(self, index: int) -> Path:
        return self.folder / f"state-{index}"

    async def run(self) -> None:
        async with asyncio.timeout(10_000), asyncio.TaskGroup() as self._group:
            for index in range(-(self.topology == "star"), len(SITES)):
                self._start(index)
                await asyncio.sleep(0.01)  # A server gives its seats in the order of arrival.

    def _start(self, index: int) -> None:
        self._tasks[index] = self._group.create_task(self._live(index))

    async def _live(self, index: int) -> None:
        options = {"topology": self.topology, "sites": 4, "masked": self.topology != "ring", "folder": self.home(index)}
        transport = self._network.transport(signer=signer_of(0, index))
        async with p2pfl.Node(transport=transport, listen="server" if index < 0 else SITES[index]) as node:
            if index < 0:
                await p2pfl.Group(node, **options).serve()
                return
            peers = "server" if self.topology == "star" else SITES
            async with p2pfl.Group(node, peers=peers, may_be_left_out=True, **options) as group:
                await self._train(group, index, node)

    async def _train(self, group: p2pfl.Group, index: int, node: p2pfl.Node) -> None:
        async for round in group.rounds(np.zeros(2, np.float32), ROUNDS):
            number = round.number + 1
            if (index, number) == (AWAY, 4):
                self._network.kill(node.id)
                self._tasks[AWAY].cancel()
            if (index, number) == (1, 10):
                self._start(AWAY)
            round.state[:] += 1
            await asyncio.sleep(20)
            await round.average()
            await group.average(
                {"loss": 130.4 if number < ROUNDS else 130.2, "accuracy": 0.5, "recall": 0.25}, weight=1
            )
            if number == ROUNDS:
                *_, board = (each for each in self.boards if getattr(each, "tracker", each).node.id == node.id)
                self.live[index] = board.status()


@contextmanager
def collected_boards() -> Iterator[list[StatusBoard | GroupBoard]]:
    """The boards that are made during the block. On virtual time, no node serves its own page."""
    boards = []
    with pytest.MonkeyPatch.context() as patch:
        for kind in (StatusBoard, GroupBoard):

            def collect(board, *arguments, make=kind.__init__, **options):
                make(board, *arguments, **options)
                boards.append(board)

            patch.setattr(kind, "__init__", collect)
        yield boards


@pytest.fixture(scope="module", params=["peers", "star", "ring"])
def outage(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Outage:
    outage = Outage(request.param, tmp_path_factory.mktemp(request.param))
    with collected_boards() as outage.boards:
        run_virtual(outage.run())
    return outage


@contextmanager
def viewing(*folders: Path) -> Iterator[str]:
    """Run `p2pfl view`, and give the address of its page."""
    command = [sys.executable, "-m", "p2pfl", "view", *map(str, folders)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process.stdout.readline().split()[1]
        finally:
            process.kill()


def rows_of(browser: Browser, table: str) -> list[list[str]]:
    return browser.each(f"{table} tbody tr", "[...it.cells].map((cell) => cell.textContent)")


def check_page(browser: Browser) -> None:
    """The page of the site that was away."""
    browser.sees("#history text.value", "130.2")
    assert browser.each("#history option")[:4] == ["loss", "accuracy", "recall", "Members in the mean"]
    rows = rows_of(browser, "#history")
    assert ["site-2", "1 to 3, 10 to 12", "4 to 9"] in rows
    assert ["11", "130.400"] in rows and ["12", "130.200"] in rows
    assert len(browser.each("#history .curve")) == 2, "the curve has a gap"
    ticks = [text for text in browser.each("#history text.end") if text.startswith("130")]
    assert len(set(ticks)) == len(ticks) > 1


def test_a_site_that_was_away_shows_it_live(browser: Browser, outage: Outage) -> None:
    with serving(live_routes(lambda: outage.live[AWAY], None)) as url:
        browser.get(url)
        check_page(browser)
    for index in (AWAY, 1):  # on the ring, that is a neighbour
        text = status_text(outage.live[index])
        assert re.findall("(.*) was not counted in (.*)", text) == [("site-2", "rounds 4 to 9")]
        assert re.search(r"loss +130\.2000 in round 12 .* 130\.4000 in round 1 ", text)


def test_so_do_its_status_and_its_report(browser: Browser, outage: Outage, tmp_path: Path, capsys) -> None:
    report = tmp_path / "report.html"
    for command in (["status"], ["report", "--html", str(report)]):
        assert main([command[0], str(outage.home(AWAY)), *command[1:]]) == 0
        text = capsys.readouterr().out
        assert "site-2 was not counted in rounds 4 to 9" in text
        assert all(word in text for word in ("130.2000", "130.4000", "accuracy", "recall"))
    browser.get(report.as_uri())
    assert ["site-2", "1 to 3, 10 to 12", "4 to 9"] in rows_of(browser, "figure")
    loss = "svg[aria-label*='of loss']"
    assert browser.each(f"{loss} .curve", "it.getAttribute('d').split('M').length - 1") == [2]
    assert {"130.2", "130.4"} <= set(browser.each(f"{loss} text"))


@all_forked
def test_view_lists_a_new_run_and_keeps_the_metric(browser: Browser, outage: Outage, tmp_path: Path) -> None:
    runs = tmp_path / "runs"
    shutil.copytree(outage.home(AWAY), runs / "first/site-2/state")
    (runs / "first/site-2/state/identity.key").touch()  # as `p2pfl launch` leaves it
    with viewing(runs) as url:
        browser.get(url)
        browser.sees("h1", "One run")
        browser.click("[href='#run=first']")
        check_page(browser)
        browser.click("#history option:nth-child(3)")
        shutil.copytree(runs / "first", runs / "second")
        browser.refresh()
        browser.sees("#history text.value", "0.250")
        browser.execute_script("location.hash = 'runs'")
        browser.sees("h1", "2 runs")
        browser.execute_script("location.hash = 'run=first&run=second'")
        browser.sees("#curves option", "recall")
        assert {"loss", "accuracy", "recall"} <= set(browser.each("#curves option"))


async def grown_star(folder: Path, boards: list[StatusBoard]) -> NodeStatus:
    """The server's status after a fifth site has joined, and the first has retired."""
    async with Star(folder, 4).running() as star:
        await star.go_on()
        await star.start(4, sites=5)
        await star.go_on()
        await star.stop(0)
        assert await star.go_on(3) == {1, 2, 3, 4}
        await asyncio.sleep(1)
        return boards[0].status()


def test_at_a_server_neither_a_newcomer_nor_a_retired_site_has_missed_a_round(browser: Browser, tmp_path: Path) -> None:
    with collected_boards() as boards:
        status = run_virtual(grown_star(tmp_path, boards))
    assert not status.troubles and status.state == "running"
    assert [member.seat for member in status.members] == [2, 3, 4, 5]
    with serving(live_routes(lambda: status, None)) as url:
        browser.get(url)
        browser.sees("#history .row", "site-4")
        counted = {row[0]: row[1:] for row in rows_of(browser, "#history") if len(row) == 3}
    assert [missed for _, missed in counted.values()] == ["none"] * 5
    assert len({counted[name][0] for name in ("site-0", "site-1", "site-4")}) == 3


@contextmanager
def behind_proxy(page: str, folder: Path) -> Iterator[str]:
    """Forward what lies below PREFIX to a page's port, with TLS and the usual headers. Gives the page's new address."""
    (folder / "proxy.pem").write_text(CERTIFICATE + KEY)
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(folder / "proxy.pem")
    port: Future[int] = Future()
    stop: Future[None] = Future()

    async def forward(request: web.Request) -> web.StreamResponse:
        url = page.removesuffix("/live") + request.raw_path.removeprefix(PREFIX)
        headers = {**request.headers, "X-Forwarded-For": "127.0.0.1", "X-Forwarded-Proto": "https"}
        async with aiohttp.request(request.method, url, headers=headers) as answer:
            response = web.StreamResponse(status=answer.status, headers=answer.headers)
            await response.prepare(request)
            async for chunk in answer.content.iter_any():
                await response.write(chunk)
        return response

    async def serve() -> None:
        application = web.Application()
        application.router.add_route("*", PREFIX + "/{rest:.*}", forward)
        runner = web.AppRunner(application, handler_cancellation=True, shutdown_timeout=0.1)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls).start()
        port.set_result(runner.addresses[0][1])
        await asyncio.wrap_future(stop)
        await runner.cleanup()

    with ThreadPoolExecutor(1) as thread:
        served = thread.submit(asyncio.run, serve())
        try:
            yield f"https://127.0.0.1:{port.result(60)}{PREFIX}/live"
        finally:
            stop.set_result(None)
            served.result()


def test_the_page_works_behind_a_proxy_with_tls_and_a_prefix(browser: Browser, outage: Outage, tmp_path: Path) -> None:
    shown = [outage.live[1]]
    browser.execute_cdp_cmd("Security.setIgnoreCertificateErrors", {"ignore": True})  # it does not know the tests' CA
    with serving(live_routes(lambda: shown[-1], None, token="secret")) as page, behind_proxy(page, tmp_path) as url:
        browser.get(url)
        browser.sees("body", "the token is missing")
        browser.get(f"{url}?token=secret")
        browser.sees("#history text.value", "130.2")
        assert len(browser.each("#history .curve")) == 1
        shown.append(outage.live[AWAY])  # Only the stream of events can bring this.
        browser.until(lambda: len(browser.each("#history .curve")) == 2)
        browser.get("about:blank")
