"""Hosts with folders of images share one scale, and count and protect persons."""

import shutil
from contextlib import AsyncExitStack

import pytest
import torch

from p2pfl.course.build import prepare
from p2pfl.errors import CourseError, PolicyError
from p2pfl.wire.reveals import Reveals
from tests.course.hosting.joining.test_pooled_statistics import enrol
from tests.course.hosting.kit import Sites, course
from tests.data.arrays.image_kit import scans, write

pytestmark = pytest.mark.slow
PLAIN = {"course": {"evaluate": "clients"}, "topology": {"n": 3}}
MASKED = {"course": {"privacy": "secagg", "evaluate": "none"}}
NAMES = ["clear", "lesion"]


def scans_course(folder, tables, **data):
    return course(f"{folder}/{{seat}}", data={"label": "label", "image_size": [8, 8], **data}, **tables)


async def enrolled(folder, config, seats):
    """The hosts, and what the site in seat 2 has revealed of its statistics."""
    sources = {f"site{seat}": (str(folder / str(seat)), {"seat": seat}) for seat in seats if seat}
    async with AsyncExitStack() as stack:
        hosts = await enrol(stack, sites := Sites(folder, config, min_rows=3), hub="", **sources)
    return hosts, sites.told["site2"] & {Reveals.MASKED_SUMS, Reveals.PLAIN_SUMS}


@pytest.mark.parametrize(
    ("tables", "seats", "sums"),
    [
        (PLAIN, (0, 1, 2), Reveals.PLAIN_SUMS),
        (PLAIN, (1, 2), Reveals.PLAIN_SUMS),
        (MASKED, (1, 2, 3), Reveals.MASKED_SUMS),
    ],
)
async def test_hosts_scale_scans_alike(tmp_path, tables, seats, sums):
    for seat in seats:
        scans(tmp_path / str(seat), 15, seed=seat)
    shutil.rmtree(tmp_path / "1" / "clear")
    hosts, told = await enrolled(tmp_path, config := scans_course(tmp_path, tables), seats)
    (scaling,) = {host.setup.dataset.scaling for host in hosts.values()}
    assert (len(scaling.means), told) == (64, {sums})
    assert hosts["site1"].setup.dataset.classes == tuple(NAMES)
    assert torch.equal(hosts["site2"].setup.dataset.x, prepare(config).shards[2].dataset.x)


@pytest.mark.parametrize("labels", [[], NAMES])
@pytest.mark.parametrize(("shallow", "sums"), [(1, set()), (2, {Reveals.MASKED_SUMS})])
async def test_the_depth_of_the_first_site_decides_whether_all_add(tmp_path, labels, shallow, sums):
    for seat in {1, 2, 3} - {shallow}:
        scans(tmp_path / str(seat), 15, seed=seat)
    write(tmp_path / str(shallow), [f"{name}/{number}.png" for name in NAMES for number in range(15)])
    hosts, told = await enrolled(tmp_path, config := scans_course(tmp_path, MASKED, labels=labels), (1, 2, 3))
    assert {host.setup.dataset.scaling for host in hosts.values()} == {prepare(config).dataset.scaling}
    assert told == sums


@pytest.mark.smoke
async def test_a_hub_gets_no_sums_of_pixels_unless_its_course_needs_them(tmp_path, monkeypatch):
    for seat in (1, 2):
        scans(tmp_path / str(seat), 15, seed=seat)
    monkeypatch.setattr("p2pfl.course.hosting.site_data.image_scale", lambda config, dataset: "pixel")
    with pytest.raises(ExceptionGroup) as raised:
        await enrolled(tmp_path, scans_course(tmp_path, PLAIN | {"model": {"name": "cnn"}}), (1, 2))
    assert raised.group_contains(CourseError, match="does not pool such data")


@pytest.mark.parametrize(
    ("person", "policy", "breach"),
    [("{id}_*", {"min_rows": 20}, "min_rows"), ("{id} *", {"person": "{id}_*"}, "person")],
)
async def test_a_policy_counts_the_persons_of_images(tmp_path, person, policy, breach):
    names = [f"{label}/p{who}_{at} x.png" for label in ("ill", "well") for who in range(15) for at in range(2)]
    data = {"label": "label", "labels": ["ill", "well"], "image_size": [4, 4], "person": person}
    sites = Sites(tmp_path, course(write(tmp_path / "images", names), data=data, course={"server_trains": True}))
    async with sites.node("hub") as hub:
        with pytest.raises(PolicyError, match=breach):
            await sites.enrol(hub, **policy)
