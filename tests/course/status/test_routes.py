"""Access to the live page and its events, and `p2pfl status` as their reader."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import aiohttp
import msgspec
import orjson
import pytest
from aiohttp.test_utils import make_mocked_request

from p2pfl.cli.main import main
from p2pfl.course.hosting.node_process.process import NodeProcess
from p2pfl.course.hosting.node_process.process_options import ProcessOptions
from p2pfl.course.status import simulated
from p2pfl.host.monitoring import routes
from p2pfl.host.monitoring.routes import live_routes
from p2pfl.host.monitoring.status import MemberStatus, NodeStatus, Phrase
from p2pfl.host.token_file import MonitorOptions
from p2pfl.link.address import Address, parse_address
from p2pfl.link.web.pages import PagePort, Pages
from p2pfl.node.events import Listening
from tests.node.kit import Log

pytestmark = pytest.mark.slow
PATHS = ("/live", "/live/status", "/live/events", "/live/sent", "/live/runs")
Output = pytest.CaptureFixture[str]
sockets = pytest.mark.sockets(patient=True)


@pytest.fixture(autouse=True)
def _at_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@asynccontextmanager
async def listening(**options: Any) -> AsyncIterator[str]:
    """The URL of a node's own port."""
    process = NodeProcess(ProcessOptions(listen=(":0",), **options))
    log = Log(process.node)
    async with process.up():
        await asyncio.sleep(0)
        yield f"http://{parse_address(log.of(Listening)[0].addresses[0]).label}"


async def codes(url: str, paths: tuple[str, ...] = PATHS, **options: Any) -> set[int]:
    found = set()
    for path in paths:
        async with aiohttp.request("GET", url + path, **options) as response:
            found.add(response.status)
    return found


@sockets
async def test_only_this_machine_reads_by_default_even_if_metrics_are_open() -> None:
    async with listening(monitor=MonitorOptions(metrics_open=True)) as url:
        assert await codes(url) == await codes(url, headers={"Origin": url}) == {200}
        for name, value in (
            ("Host", "rebound.example"),
            ("X-Forwarded-For", "127.0.0.1"),
            ("Origin", "http://localhost:1"),
            ("Connection", "upgrade"),
        ):
            assert await codes(url, headers={name: value}, params={"token": ""}) == {404}, name
        assert await codes(url, version=aiohttp.HttpVersion10) == {404}
        assert await codes(url, PATHS[1:], headers={"Sec-Fetch-Site": "cross-site"}) == {404}
        assert await codes(url, PATHS[3:], params={"run": ".."}) == {404}
        assert await codes(url, ("/live/sent?skip=-1",)) == {400}


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("peer", "host", "code"),
    [
        ("192.0.2.1", "192.0.2.1", 200),
        ("192.0.2.1", "a.example", 404),
        ("192.0.2.2", "192.0.2.1", 404),
        ("192.0.2.2", "localhost", 404),
    ],
)
async def test_a_port_at_a_public_address_tells_its_machine_from_others(peer: str, host: str, code: int) -> None:
    transport = Mock(get_extra_info={"peername": (peer, 5), "sockname": ("192.0.2.1", 7700)}.get)
    request = make_mocked_request("GET", "/live", {"Host": f"{host}:7700"}, transport=transport)
    assert (await live_routes(None, list)["/live"](request)).status == code


@sockets
@pytest.mark.parametrize("options", [{"advertise": ("127.0.0.1:1",)}, {"monitor": MonitorOptions(metrics_off=True)}])
async def test_behind_a_proxy_no_request_counts_as_local(options: dict[str, Any]) -> None:
    async with listening(**options) as url:
        assert await codes(url) == {404}


@pytest.mark.smoke
@sockets
async def test_a_token_admits_from_anywhere_and_nothing_else_does(capsys: Output, tmp_path: Path) -> None:
    file = tmp_path / "token"
    async with listening(monitor=MonitorOptions(live_token=file)) as url:
        token = file.read_text().strip()
        assert file.stat().st_mode & 0o777 == 0o600
        assert await codes(url) == await codes(url, params={"token": f"{token}ü"}) == {401}
        assert await codes(url, headers={"Via": "proxy"}, params={"token": token}) == {200}
        assert await asyncio.to_thread(main, ["status", url]) == 2
        said = capsys.readouterr()
        assert "needs its token" in said.err and f"{url}/live?token=TOKEN" in said.out
        for arguments in ([url, "--live-token", str(file)], [f"{url}/live?token={token}"]):
            assert await asyncio.to_thread(main, ["status", *arguments, "--json"]) == 0
            assert orjson.loads(capsys.readouterr().out)["state"] == "starting"


@sockets
async def test_other_users_of_the_machine_read_nothing(capsys: Output, monkeypatch: pytest.MonkeyPatch) -> None:
    async with listening() as url:
        other = os.geteuid() + 1
        monkeypatch.setattr(routes, "tells_users", lambda: True)
        monkeypatch.setattr(os, "geteuid", lambda: other)  # the node's user from now on
        assert await codes(url, PATHS[1:]) == {403}
        assert await asyncio.to_thread(main, ["status", url]) == 2
        assert "--live-token" in capsys.readouterr().err
    port = await PagePort.open(Address("127.0.0.1", 0), Pages(routes=live_routes(None, list, token="secret")))
    with closing(port):
        assert await codes(port.address, ("/live/runs",)) == {401}
        assert await codes(port.address, ("/live/runs",), params={"token": "secret"}) == {200}


@sockets
async def test_stored_runs_need_a_token_where_the_system_does_not_tell_who_connects(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for module in (routes, simulated):
        monkeypatch.setattr(module, "tells_users", lambda: False)
    async with listening() as url:
        assert await codes(url, PATHS[:3]) == {200}
        assert await codes(url, PATHS[3:]) == {403}
    with simulated.LiveSimulation(Address("127.0.0.1", 0), Path("runs"), None, 0.0) as live:
        url, token = live.url.split("/live?token=")
        assert await codes(url, PATHS[3:]) == {401}
        assert await codes(url, ("/live/runs",), params={"token": token}) == {200}


@sockets
async def test_open_pages_are_limited_and_get_a_last_event() -> None:
    async with AsyncExitStack() as held:
        async with listening() as url:
            pages = [await held.enter_async_context(aiohttp.request("GET", f"{url}/live/events")) for _ in range(17)]
            assert [page.status for page in pages] == [200] * 16 + [503]
            reading = asyncio.create_task(pages[0].read())
        events = (await reading).split(b"data: ")
        assert [orjson.loads(events[at])["state"] for at in (1, -1)] == ["starting", "finished"]


@sockets
async def test_watch_goes_on_after_a_lost_connection_until_the_run_has_finished(capsys: Output) -> None:
    statuses, ended = [NodeStatus(time=2, state="finished"), NodeStatus(time=1, state="running")], asyncio.Event()
    ended.set()  # each connection ends after one event
    port = await PagePort.open(Address("127.0.0.1", 0), Pages(routes=live_routes(statuses.pop, list, ended=ended)))
    try:
        assert await asyncio.to_thread(main, ["status", port.address, "--watch", "--json"]) == 0
    finally:
        port.close()
    rows = map(orjson.loads, capsys.readouterr().out.splitlines())
    assert [row["state"] for row in rows] == ["running", "stopped", "finished"]


@pytest.mark.smoke
def test_a_folder_shows_names_as_text_and_no_old_status_as_new(capsys: Output) -> None:
    assert main(["status"]) == main(["status", "nothing"]) == 2
    assert "nothing is neither a run folder nor an address" in capsys.readouterr().err
    member = MemberStatus(seat=1, name="\x1b[2J\n[b]Kiel", link="relayed", carrier="Riga", since=60)
    going = [Phrase("It is going on")]
    status = NodeStatus(time=90, utc_offset_seconds=7200, state="running", sentence=going, members=[member])
    (file := Path("runs/a/status.json")).parent.mkdir(parents=True)
    file.write_bytes(msgspec.json.encode(status))
    assert main(["status"]) == 0
    text = capsys.readouterr().out
    assert "\x1b" not in text and "[b]Kiel" in text and "relayed by Riga  1970-01-01 02:01, 30 s" in text
    os.utime(file, (90, 90))
    assert main(["status"]) == 0
    assert capsys.readouterr().out.startswith("No news from this node since")
