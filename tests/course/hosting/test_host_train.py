"""Hosts train with settings of their own, as far as the course and their policy allow."""

import asyncio

import pytest
import torch

import p2pfl
from p2pfl.course.config import load_config
from p2pfl.course.hosting.options import LocalData, host_command
from p2pfl.course.run_files import host_trains
from p2pfl.errors import ConfigError, PolicyError
from tests.course.hosting.kit import Sites, course, played, take_seat

pytestmark = pytest.mark.slow
ALLOWS = {"hosts_may_set": ["batch_size", "lr", "steps"], "rounds": 2}
OWN = {1: {"batch_size": 8, "lr": 0.03}, 2: {}, 3: {"steps": 2}}


@pytest.mark.parametrize("name", ["fedavg", "dpsgd"])
async def test_a_simulation_of_the_hubs_folder_repeats_the_run(tmp_path, name) -> None:
    config = course(course=ALLOWS | {"name": name})
    models = await played(Sites(tmp_path, config), {seat: LocalData(train=own) for seat, own in OWN.items()})
    (folder,) = (path.parent for path in (tmp_path / "hub").glob("*/course.json"))
    stored = load_config(folder)
    assert {seat: node.train for seat, node in stored.nodes.items()} == {"1": OWN[1], "3": OWN[3]}
    again, usual = [await asyncio.to_thread(p2pfl.simulate, each) for each in (stored, config)]
    for seat, model in models.items():
        assert torch.equal(again.own.get(seat, again.params), model)
        assert not torch.equal(usual.own.get(seat, usual.params), model)


async def test_a_setting_that_the_course_does_not_list_is_refused_by_host_and_hub(tmp_path) -> None:
    sites = Sites(tmp_path, course(course=ALLOWS))
    async with sites.node("hub") as hub, sites.node("site") as node:
        text = (await sites.enrol(hub)).courier.course
        with pytest.raises(ConfigError, match=r"--train\.epochs.*course\.hosts_may_set"):
            await sites.enrol(node, LocalData(train={"epochs": 2}))
        for own, field in (({"epochs": 2}, "epochs"), ({"steps": 0.5}, "steps"), ({"batch_size": 0}, "batch_size")):
            with pytest.raises(ConfigError, match=field):
                await take_seat(node, text, own)
    assert not list(tmp_path.glob("*/*/hosts.json"))


@pytest.mark.smoke
async def test_the_policy_judges_the_settings_that_the_site_trains_with(tmp_path) -> None:
    sites = Sites(tmp_path, course(course=ALLOWS, train={"steps": 1, "batch_size": 16}))
    async with sites.node("hub") as hub, sites.node("a") as a, sites.node("b") as b:
        await sites.enrol(hub)
        with pytest.raises(PolicyError) as refusal:
            await sites.enrol(a, LocalData(train={"batch_size": 4}), min_rows=10)
        assert refusal.value.rules == ("min_rows",)
        with pytest.raises(PolicyError):
            await sites.enrol(a, min_rows=20)
        enrolled = await sites.enrol(b, LocalData(train={"steps": 2}), min_rows=20)
        assert enrolled.setup.trains[enrolled.kept.mark.seat].steps == 2


async def test_a_secure_sum_of_sites_that_may_train_differently_needs_consent(tmp_path) -> None:
    sites = Sites(tmp_path, course(course=ALLOWS | {"privacy": "secagg"}))
    async with sites.node("hub") as hub, sites.node("site") as node:
        await sites.enrol(hub)
        with pytest.raises(PolicyError) as refusal:
            await sites.enrol(node)
        assert refusal.value.rules == ("unequal_sums",)
        await sites.enrol(node, unequal_sums=True)


async def test_a_restart_keeps_the_settings_and_a_fresh_start_replaces_them(tmp_path) -> None:
    sites, own = Sites(tmp_path, course(course=ALLOWS)), LocalData(train={"lr": 0.5})
    async with sites.node("hub") as hub:
        folder = (await sites.enrol(hub)).kept.folder.path
        for _ in range(2):
            async with sites.node("site") as node:
                assert (await sites.enrol(node, own)).setup.trains[1].lr == 0.5
        assert host_trains(folder) == {1: {"lr": 0.5}}
        async with sites.node("site") as node:
            with pytest.raises(ConfigError, match=r"--train\.lr 0\.5"):
                await sites.enrol(node)
            await sites.enrol(node, fresh=True)
        assert host_trains(folder) == {}


async def test_a_site_confirms_its_settings_once(tmp_path) -> None:
    sites = Sites(tmp_path, course(course=ALLOWS))
    async with sites.node("hub") as hub, sites.node("a") as a, sites.node("b") as b:
        await sites.enrol(hub)
        await sites.enrol(a, LocalData(train={"batch_size": 8}))
        await sites.enrol(b)
    (line,) = (line for line in sites.lines["a"] if "--train." in line)
    assert "--train.batch-size 8" in line
    assert not [line for line in sites.lines["b"] if "trains with" in line]


@pytest.mark.smoke
def test_the_command_line_has_the_options(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    _, _, data = host_command(["--peers", "127.0.0.1:1", "--train.batch-size", "8", "--train.lr", "1"])
    assert data.train == {"batch_size": 8, "lr": 1.0}
    for name, value in (("lr", "inf"), ("epochs", "0")):
        with pytest.raises(ConfigError, match=rf"train\.{name}"):
            host_command(["--peers", "127.0.0.1:1", f"--train.{name}", value])


@pytest.mark.parametrize(
    "tables",
    [
        {"course": {"hosts_may_set": ["function"]}},
        {"topology": {"open": True}},
        {"nodes": {"1": {"train": {"lr": 1.0}}}},
        {"privacy": {"mode": "ldp", "unit": "example", "epsilon": 3.0}},
    ],
)
def test_courses_that_cannot_leave_settings_to_hosts(tables) -> None:
    with pytest.raises(ConfigError, match=r"course\.hosts_may_set"):
        course(**{"course": ALLOWS} | tables)
