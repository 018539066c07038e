"""A site whose privacy budget ends before a course, or in the middle of it."""

import asyncio
import logging
from pathlib import Path

import pytest

from p2pfl.course.hosting.options import host_command
from p2pfl.course.hosting.trainer_node import TrainerNode
from p2pfl.errors import PolicyError
from p2pfl.privacy.host_ledgers import HostLedgers
from p2pfl.privacy.spent import Spent
from tests.course.hosting.kit import Sites, course, patients
from tests.course.hosting.test_dry_run import page
from tests.course.runs.test_statistics import places, until

pytestmark = pytest.mark.slow
NOISE = {"mode": "ldp", "unit": "example", "epsilon": 3.0}
PUBLIC = {"ranges": {"age": [20, 90], "pressure": [100, 190]}, "labels": ["ill", "well"]}


def spend(ledgers: Path) -> None:
    with HostLedgers(ledgers).of_data(1, unit="example") as ledger:
        ledger.charge("earlier", 0, Spent(4.0), 0.0, 1e-5)


@pytest.mark.parametrize("of_table", [True, False])
async def test_a_site_without_a_round_left_refuses_and_keeps_no_seat(of_table: bool, tmp_path: Path) -> None:
    table = patients(tmp_path / "p.csv") if of_table else ""
    config = course(table or "digits", topology={"n": 2}, privacy=NOISE, data=PUBLIC if of_table else {})
    sites = Sites(tmp_path, config)
    spend(tmp_path / "a" / "ledgers")
    async with sites.node("hub") as hub, sites.node("a") as a, sites.node("b") as b:
        await sites.found(hub)
        assert not (await page(sites, a, table, example_epsilon_max=5.0))[1]
        with pytest.raises(PolicyError, match="--example-epsilon-max") as caught:
            await sites.enrol(a, table, example_epsilon_max=5.0)
        assert caught.value.rules == ("example_epsilon_max",)
        assert [path.name for path in (tmp_path / "a").iterdir() if path.is_dir()] == ["ledgers"]
        assert (await sites.enrol(b, table, example_epsilon_max=5.0)).kept.mark.seat == 1


@pytest.mark.smoke
async def test_a_site_without_a_round_left_resumes_its_run(tmp_path: Path) -> None:
    table = patients(tmp_path / "p.csv")
    sites = Sites(tmp_path, course(table, topology={"n": 2}, privacy=NOISE, data=PUBLIC))
    async with sites.node("hub") as hub:
        await sites.found(hub)
        async with sites.node("a") as a:
            begun = (await sites.enrol(a, table, example_epsilon_max=5.0)).kept.folder.path
        spend(tmp_path / "a" / "ledgers")
        async with sites.node("a") as a:
            assert (await sites.enrol(a, table, example_epsilon_max=5.0)).kept.folder.path == begun


@pytest.mark.sockets
async def test_a_site_that_runs_out_says_so_once_and_counts_its_rounds(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    file = tmp_path / "course.toml"
    file.write_text(
        'course = { name = "fedavg", rounds = 6, server_trains = true }\ntopology = { n = 2 }\n'
        'model = { name = "logistic" }\ntrain = { steps = 1, batch_size = 2000 }\n'
        'privacy = { mode = "ldp", unit = "example", epsilon = 3.0 }\n'
    )

    def host(name: str, *options: str) -> TrainerNode:
        ledgers = ("--privacy-ledgers", str(tmp_path / name / "ledgers"))
        return TrainerNode(*host_command([*options, *places(tmp_path / name), *ledgers, "--compute", "inline"]))

    hub = host("hub", "--course", str(file), "--listen", "127.0.0.1:0")
    async with asyncio.timeout(120), asyncio.TaskGroup() as group:
        group.create_task(hub.run())
        await until(lambda: hub.node.seat is not None)
        await host("a", "--peers", hub.node.addresses[0], "--example-epsilon-max", "1.8", "--verbose").run()
    out = capsys.readouterr().out
    assert (out.count("stops training"), out.count("trained in"), out.count("training for round 6")) == (1, 1, 0)
    assert "trained in 2 of 6 rounds" in out
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]
