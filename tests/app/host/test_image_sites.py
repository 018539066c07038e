"""Hosts with folders of images share one scale, and count and protect persons."""

from __future__ import annotations

from contextlib import AsyncExitStack

import pytest
import torch

from p2pfl.app.course.build import prepare
from p2pfl.errors import PolicyError
from tests.app.host.joining.test_pooled_statistics import enrol
from tests.app.host.kit import Sites, course
from tests.data.arrays.image_kit import scans, write


@pytest.mark.slow
@pytest.mark.parametrize("seats", [(0, 1, 2), (1, 2)])
async def test_hosts_scale_scans_alike(tmp_path, seats):
    files = {seat: scans(tmp_path / str(seat), 15, seed=seat) for seat in seats}
    tables = {"course": {"evaluate": "clients"}, "topology": {"n": 3}}
    config = course(f"{tmp_path}/{{seat}}", data={"label": "label", "image_size": [8, 8]}, **tables)
    sources = {f"site{seat}": (files[seat], {"seat": seat}) for seat in (1, 2)}
    async with AsyncExitStack() as stack:
        hosts = await enrol(stack, Sites(tmp_path, config), hub="", **sources)
    (scaling,) = {host.setup.dataset.scaling for host in hosts.values()}
    assert len(scaling.means) == 64
    assert torch.equal(hosts["site2"].setup.dataset.x, prepare(config).shards[2].dataset.x)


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
