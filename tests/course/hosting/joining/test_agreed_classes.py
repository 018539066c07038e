"""Hosts with images agree on their classes before round 1, and send nothing else for it."""

from contextlib import AsyncExitStack
from dataclasses import replace

import numpy as np
import pytest
import torch
from safetensors.torch import save_file

from p2pfl.course.build import prepare
from p2pfl.course.hosting.options import LocalData
from p2pfl.errors import ConfigError, PolicyError
from p2pfl.wire.reveals import Reveals
from tests.course.hosting.joining.test_pooled_statistics import TRAINS, enrol
from tests.course.hosting.kit import Sites, course, image_folder
from tests.course.test_agreed_classes import pasted

pytestmark = pytest.mark.slow
CLASSES = {0: ("dog", "emu"), 1: ("cat",), 2: ("ant", "dog"), 3: ("cat", "fox's")}


def images(folder, seats, **tables):
    """A course on folders of images, and the folder of each seat."""
    files = {seat: image_folder(folder / str(seat), CLASSES[seat]) for seat in seats}
    data = {"label": "label", "image_size": [4, 4]} | tables.pop("data", {})
    return course(f"{folder}/{{seat}}", data=data, **tables), files


async def enrolled(sites, **sources):
    async with AsyncExitStack() as stack:
        return await enrol(stack, sites, **sources)


@pytest.mark.parametrize(
    ("settings", "seats"),
    [
        (TRAINS, (0, 1, 2)),
        ({"course": {"privacy": "secagg", "evaluate": "none"}}, (1, 2, 3)),
        ({"course": {"name": "dpsgd"}, "topology": {"n": 3}}, (0, 1, 2)),
    ],
)
async def test_hosts_get_the_classes_of_the_simulation_without_a_sum(tmp_path, settings, seats):
    config, files = images(tmp_path, seats, **settings)
    sources = {f"site{seat}": (files[seat], {"seat": seat}) for seat in seats if seat}
    hosts = await enrolled(sites := Sites(tmp_path, config), hub="", **sources)
    simulated = prepare(config)
    for name, host in hosts.items():
        seat, dataset = host.kept.mark.seat, host.setup.dataset
        assert list(dataset.classes) == sorted({each for at in seats for each in CLASSES[at]})
        assert torch.equal(host.setup.model.initial, simulated.model.initial)
        assert seat not in seats or torch.equal(dataset.y, simulated.shards[seat].dataset.y)
        assert not sites.told[name] & {Reveals.MASKED_SUMS, Reveals.PLAIN_SUMS}


async def test_a_restart_keeps_the_classes_and_a_latecomer_is_told_how_to_add_one(tmp_path):
    config, files = images(tmp_path, range(4), course={"min_clients": 2})
    sites = Sites(tmp_path, config)
    await enrolled(sites, hub="", a=files[1], b=files[2])
    async with AsyncExitStack() as stack:
        again = await enrol(stack, sites, hub="", a=files[1])
        assert {host.setup.dataset.classes for host in again.values()} == {("ant", "cat", "dog", "emu")}
        with pytest.raises(ConfigError, match="fox") as caught:
            await sites.enrol(await stack.enter_async_context(sites.node("late")), files[3])
    sites.config = replace(config, data=replace(config.data, labels=tuple(pasted(caught.value)["labels"])))
    hosts = await enrolled(sites, hub="", a=files[1], late=files[3])
    assert {host.setup.dataset.classes for host in hosts.values()} == {("ant", "cat", "dog", "emu", "fox's")}


async def test_a_hub_without_data_orders_numbers_in_arrays_as_numbers(tmp_path):
    for seat, classes in ((1, [2, 3]), (2, [10, 11])):
        np.savez(tmp_path / f"{seat}.npz", x=np.random.default_rng(seat).random((40, 1, 4, 4)), y=classes * 20)
    config = course(f"{tmp_path}/{{seat}}.npz", course={"evaluate": "clients"}, topology={"n": 3})
    sources = {f"site{seat}": (f"{tmp_path}/{seat}.npz", {"seat": seat}) for seat in (1, 2)}
    hosts = await enrolled(Sites(tmp_path, config, min_rows=8), hub="", **sources)
    assert {host.setup.dataset.classes for host in hosts.values()} == {("2", "3", "10", "11")}


@pytest.mark.smoke
async def test_a_rare_class_stays_at_its_site(tmp_path):
    config, files = images(tmp_path, (0, 2), topology={"n": 2})
    image_folder(tmp_path / "2", ["leprosy"], images=2)
    sites = Sites(tmp_path, config)
    async with sites.node("hub") as hub, sites.node("a") as a:
        founding = await sites.found(hub)
        with pytest.raises(ConfigError, match=r"data\.labels") as caught:
            await sites.enrol(a, files[2])
        assert "leprosy" not in str((await founding).courier.course)
    assert pasted(caught.value) == {"labels": ["ant", "dog", "emu", "leprosy"]}


async def test_under_noise_the_hub_is_advised_all_its_classes_also_those_that_may_leave(tmp_path):
    names = [f"it's {letter}" for letter in "abcdefghijk"]
    settings = {"course": {"server_trains": True, "weights": "equal"}, "privacy": {"mode": "ldp", "epsilon": 1.0}}
    config = course(image_folder(tmp_path / "images", names, 2), data={"image_size": [4, 4]}, **settings)
    sites = Sites(tmp_path, config)
    async with sites.node("hub") as hub:
        with pytest.raises(PolicyError, match=r"data\.labels") as caught:
            await sites.enrol(hub, values=("diagnosis=it's c",))
    assert pasted(caught.value) == {"labels": names}


async def test_existing_weights_have_outputs_for_classes_that_a_site_lacks(tmp_path):
    config, files = images(tmp_path, range(3), **TRAINS)
    start = str(tmp_path / "start.safetensors")
    save_file(prepare(config).model.module.state_dict(), start)
    sites = Sites(tmp_path, replace(config, model=replace(config.model, start=start)))
    hosts = await enrolled(sites, hub="", a=LocalData(files[1], start=start), b=LocalData(files[2], start=start))
    assert {host.setup.model.width for host in hosts.values()} == {4}


@pytest.mark.parametrize("model", ["mlp", "gcn"])
async def test_graphs_are_prepared_once(tmp_path, model):
    for seat in range(3):
        draw = np.random.default_rng(seat)
        x, edges = draw.normal(500, 100, (40, 3)), draw.integers(0, 40, (2, 80))
        np.savez(tmp_path / f"{seat}.npz", x=x, y=np.arange(40) % (2 + seat), edge_index=edges)
    config = course(f"{tmp_path}/{{seat}}.npz", model={"name": model}, data={"label": "label"}, **TRAINS)
    sources = {f"site{seat}": (f"{tmp_path}/{seat}.npz", {"seat": seat}) for seat in (1, 2)}
    simulated = prepare(config)
    for host in (await enrolled(Sites(tmp_path, config), hub="", **sources)).values():
        mine, expected = (each.shards[host.kept.mark.seat] for each in (host.setup, simulated))
        assert len(mine.dataset.classes) == 4 and mine.dataset.scaling == simulated.dataset.scaling is not None
        torch.testing.assert_close(*(each.batch(each.indices).inputs for each in (mine, expected)))
