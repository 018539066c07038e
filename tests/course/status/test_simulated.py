"""`p2pfl simulate --live`."""

from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import msgspec
import pytest

from p2pfl.cli.main import main
from p2pfl.course.config import to_mapping
from p2pfl.course.runs.run_folder import RunFolder
from p2pfl.course.simulation.run import simulate
from p2pfl.course.status.simulated import LiveSimulation
from p2pfl.course.status.stored import saved_status
from p2pfl.host.monitoring.status import NodeStatus
from p2pfl.link.address import Address
from tests.cli.test_simulate import run
from tests.matrix.table import prepared


@pytest.mark.slow
@pytest.mark.parametrize("name", ["fedavg", "dpsgd", "plexus"])
def test_the_page_follows_the_rounds(name: str, tmp_path: Path) -> None:
    setup, seen = prepared(name, rounds=4), []

    def look(done: object) -> None:
        with build_opener(ProxyHandler({})).open(f"{live.url}/status") as response:
            seen.append(msgspec.json.decode(response.read(), type=NodeStatus))

    with (
        LiveSimulation(Address("127.0.0.1", 0), tmp_path, None, 0.01) as live,
        RunFolder(tmp_path, to_mapping(setup.config)) as folder,
    ):
        simulate(setup, ended=look, made=live.watcher(setup, folder))
    assert seen[1].state == "running" and 1 <= seen[0].round < seen[-1].round
    assert (live.status.state, live.status.curve[-1].round) == ("finished", 4)


@pytest.mark.smoke
def test_watching_changes_no_result(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    unseen = run(tmp_path, "unseen", "--checkpoint-every", "1")
    seen = run(tmp_path, "seen", "--checkpoint-every", "1", "--live", "--live-round-seconds", "0")
    assert (seen["model_hash"], seen["trace"]) == (unseen["model_hash"], unseen["trace"])
    assert "live page http://127.0.0.1:" in capsys.readouterr().out
    assert (last := saved_status(tmp_path / "seen")) and [each.took_part for each in last.members] == [[(1, 2)]] * 2
    for name in ("seen", "unseen"):
        assert main(["status", name, "--runs", str(tmp_path), "--watch"]) == 0
        assert f"{last.curve[-1].value:.3f} after 2 rounds" in capsys.readouterr().out


def test_other_machines_need_a_token(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["simulate", "digits", "--live", "--live-listen", "0.0.0.0:0"]) == 2
    assert "add --live-token FILE" in capsys.readouterr().err
