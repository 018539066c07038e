"""The status of real processes, through `p2pfl status`, the routes and the shipped alerts."""

import asyncio
import re
import signal
from collections.abc import Callable
from pathlib import Path

import aiohttp
import msgspec
import pytest
from prometheus_client.parser import text_string_to_metric_families

from p2pfl.cli.main import main
from p2pfl.course.status.sent import read_sent
from p2pfl.course.status.stored import saved_status
from p2pfl.host.monitoring.status import NodeStatus
from p2pfl.journal.json_lines import rows_of
from p2pfl.link.address import parse_address
from tests.end_to_end.process import node

pytestmark = pytest.mark.slow

EXAMPLES = Path(__file__).parents[3] / "examples"
COURSE = (
    "--course", str(EXAMPLES / "digits.toml"), "--topology.n", "3", "--course.rounds", "100000", "--train.epochs", "1",
    "--course.rejoin-seconds", "600", "--listen", ":0", "--name", "hub",
)  # fmt: skip
OF_THE_MACHINE = ("p2pfl_event_loop_lag_seconds", "p2pfl_disk_free_bytes")


async def status_when(url: str, reached: Callable[[NodeStatus], bool]) -> NodeStatus:
    async with asyncio.timeout(120), aiohttp.request("GET", f"{url}/live/events") as response:
        async for line in response.content:
            if line.strip() and reached(status := msgspec.json.decode(line[6:], type=NodeStatus)):
                return status
    raise AssertionError("the events ended")


async def alarming(url: str) -> set[str]:
    """The metrics of alerts that are above 0, so that the alert would fire sooner or later."""
    async with aiohttp.request("GET", f"{url}/metrics") as response:
        families = text_string_to_metric_families(await response.text())
    raised = {sample.name for family in families for sample in family.samples if sample.value > 0}
    assert {"p2pfl_round", "p2pfl_round_duration_seconds_count", "p2pfl_round_end_timestamp_seconds"} <= raised
    watched = re.findall(r"p2pfl_\w+", (EXAMPLES / "deploy" / "alerts.yml").read_text(encoding="utf-8"))
    return raised.intersection([*watched, "p2pfl_waiting_seconds"]).difference(OF_THE_MACHINE)


@pytest.mark.sockets(patient=True)
async def test_hub_and_client_show_a_run_and_its_trouble(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async with node(tmp_path / "hub", *COURSE) as hub:
        address = await hub.address()
        url = f"http://{parse_address(address).label}"
        first = await status_when(url, lambda status: status.view == "server")
        assert first.sentence[0].text == "Waiting for 2 of 2 nodes" and address in first.command
        async with (
            node(tmp_path / "a", "--peers", address, "--name", "Kiel", "--metrics-listen", ":0") as kiel,
            node(tmp_path / "b", "--peers", address, "--name", "Tartu") as tartu,
        ):
            own = (await kiel.row("node"))["metrics"]
            await hub.row("round", round=3)
            tartu.send_signal(signal.SIGKILL)
            waiting = await status_when(url, lambda status: status.state == "waiting")
            assert [phrase.text for phrase in waiting.sentence if phrase.urgent] == ["Tartu"]
            assert await asyncio.to_thread(main, ["status", address]) == 0
            text = capsys.readouterr().out
            for said in (r"x Tartu is gone, since", r"Kiel +\w{10} +direct", r"accuracy +0\.\d", r"memory +\d", "ago"):
                assert re.search(said, text), text
            assert "p2pfl_members_missing" in await alarming(url)
            assert not await alarming(own)
            hub.interrupt()
            assert await hub.end() == 0
            alone = await status_when(own, lambda status: status.state == "waiting")
            assert (alone.round, alone.troubles[0].title) == (waiting.round, "hub is gone")
            assert await alarming(own) == {"p2pfl_members_missing", "p2pfl_waits_for_site"}
    updates = [item for item in read_sent(tmp_path / "a/runs/run") if item.what == "model update"]
    assert (updates[0].round, updates[0].to) == (waiting.round, ["hub"])
    folder = tmp_path / "hub/runs/run"
    assert (last := saved_status(folder)) is not None and last.state == "stopped"
    assert re.search(r"\n\d{4}-\d\d-\d\dT\S+ Tartu \(\w{10}\) is gone", (folder / "log.txt").read_text())
    assert all(first.time < row["time"] < last.time for row in rows_of((folder / "metrics.jsonl").read_bytes()))
