"""A deadline around a mean does not count the simulated training before it, as on a host."""

import asyncio

import numpy as np
import pytest
import torch

import p2pfl

pytestmark = pytest.mark.slow
BY_WEIGHT = {"devices.examples_per_second": 1}


async def site(deadline, *, has_rounds=True):
    async with p2pfl.Group() as group:
        w = np.zeros(3, np.float32)
        if not has_rounds:
            async with asyncio.timeout(deadline):
                return (await group.average(w + group.index, weight=120))[0]
        async for round in group.rounds(w, 2):
            w += group.index + round.number
            async with asyncio.timeout(deadline):
                await round.average(weight=120)
        return w[0]


@pytest.mark.parametrize("settings", [BY_WEIGHT, {"train_seconds": 120}, {**BY_WEIGHT, "topology.family": "star"}])
def test_a_deadline_around_a_mean_leaves_out_the_training(settings):
    limited, free = (p2pfl.simulate(site, nodes=3, arguments=[each], settings=settings) for each in (60, None))
    assert limited.results == free.results == pytest.approx([3] * 3, abs=1e-3)
    assert limited.virtual_seconds == free.virtual_seconds > 240


def test_it_does_so_without_rounds():
    async def bare():
        return await site(60, has_rounds=False)

    assert p2pfl.simulate(bare, nodes=3, settings=BY_WEIGHT).results == pytest.approx([1] * 3, abs=1e-3)


def test_the_deadline_passes_if_another_site_is_late():
    async def waiting():
        clock = asyncio.get_running_loop().time
        async with p2pfl.Group() as group:
            async for round in group.rounds(np.zeros(3, np.float32), 1):
                began = clock()
                try:
                    async with asyncio.timeout(60):
                        await round.average(weight=500 if group.index else 120)
                except TimeoutError:
                    waited = clock() - began
        return waited if group.index == 0 else None

    assert p2pfl.simulate(waiting, nodes=3, settings=BY_WEIGHT).results[0] == pytest.approx(180)


@pytest.mark.parametrize("around", ["loop", "step"])
def test_a_deadline_around_the_training_counts_it(around):
    async def training():
        model = torch.nn.Linear(1, 1)
        async with p2pfl.Group() as group, asyncio.timeout(60 if around == "loop" else None):
            async for round in group.rounds(model, 1):
                async with asyncio.timeout(60 if around == "step" else None):
                    if around == "step":
                        torch.optim.SGD(model.parameters()).step()
                    await round.average()

    with pytest.raises(TimeoutError):
        p2pfl.simulate(training, nodes=3, train_seconds=120)


def test_a_deadline_that_is_set_just_before_a_round_counts_its_training():
    async def stepping():
        async with p2pfl.Group() as group:
            rounds = aiter(group.rounds(np.zeros(3, np.float32), 2))
            await (await anext(rounds)).average()
            async with asyncio.timeout(60):
                await (await anext(rounds)).average()

    with pytest.raises(TimeoutError):
        p2pfl.simulate(stepping, nodes=3, train_seconds=120)
