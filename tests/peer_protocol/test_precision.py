"""The words of a tensor in a masked mean follow from its use."""

import asyncio

import numpy as np
import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.sums.trees.encoding import TreeEncoding
from tests.peer_protocol.members import Hosts

pytestmark = pytest.mark.slow
WEIGHTS = [100, 101, 102, 103]


def uneven(number, size=4096):
    """One entry is so large that a single word has no room for the others."""
    values = np.random.default_rng(number).uniform(1e-9, 2e-9, size).astype(np.float32)
    values[0] = 1000 + number
    return values


def exact_mean(size=4096):
    return np.average([uneven(number, size) for number in range(4)], axis=0, weights=WEIGHTS)


async def test_adapters_take_one_word_for_a_weight_and_keep_the_precision_of_a_large_tensor():
    shapes = [(8, 768), (768, 8)] * 24

    def changes(number):
        random = np.random.default_rng(number)
        return [random.standard_normal(shape, np.float32) / 10 ** (at % 6) for at, shape in enumerate(shapes)]

    async def program(group, number):
        model = [np.zeros(shape, np.float32) for shape in shapes]
        async for round in group.rounds(model, 1):
            await asyncio.sleep(1)
            before = group.node.statistics().bytes_sent
            model[:] = changes(number)
            await round.average(weight=WEIGHTS[number])
        await asyncio.sleep(1)
        return model, group.node.statistics().bytes_sent - before

    models, sent = zip(*await Hosts(4).run(program), strict=True)
    assert 48 < 8 * np.mean(sent) / sum(map(np.prod, shapes)) <= 52
    errors = np.array([
        np.abs(found - np.average(np.float64(own), axis=0, weights=WEIGHTS)).ravel() / (2**-22 * np.abs(own).max())
        for found, *own in zip(models[0], *map(changes, range(4)), strict=True)
    ])  # fmt: skip
    assert errors.mean() < 2 and errors.max() < 36  # in units, as the page says for four members


async def test_buffers_doubles_and_tensors_of_a_few_entries_stay_precise():
    async def program(group, number):
        model = nn.ParameterDict({"trained": torch.zeros(64), "few": torch.zeros(63)})
        model["wide"] = torch.zeros(4096, dtype=torch.float64)
        model.register_buffer("spread", torch.zeros(4096))
        async for round in group.rounds(model, 1):
            for tensor in model.state_dict().values():
                tensor.copy_(torch.from_numpy(uneven(number, len(tensor))))
            await round.average(weight=WEIGHTS[number])
        return model.state_dict()

    found = (await Hosts(4).run(program))[0]
    precise = {name for name, each in found.items() if np.allclose(each, exact_mean(len(each)), rtol=1e-5, atol=0)}
    assert precise == {"few", "wide", "spread"}


@pytest.mark.parametrize("is_in_round", [False, True])
async def test_a_bare_mean_of_a_short_tensor_stays_precise(is_in_round):
    async def program(group, number):
        async def later_mean():
            await group.average(np.zeros(4096, np.float32), weight=1, name="short")
            return await group.average(uneven(number), weight=WEIGHTS[number], name="short")

        if not is_in_round:
            return await later_mean()
        async for round in group.rounds({"w": np.zeros(64, np.float32)}, 2):
            mean = await later_mean()
            await round.average()
        return mean

    assert (await Hosts(4).run(program))[0] == pytest.approx(exact_mean(), rel=1e-5, abs=0)


async def test_only_tensors_of_a_few_entries_keep_the_wide_blur(monkeypatch):
    result = TreeEncoding.result
    seen = []

    def keep(encoding, total, base, ranges, *more):
        seen.append(np.array([ranges[leaf.range] for leaf in encoding.leaves]))
        return result(encoding, total, base, ranges, *more)

    async def program(group, number):
        random = np.random.default_rng(number)
        model = [np.zeros(size, np.float32) for size in [63] * 100 + [64] * 100]
        async for round in group.rounds(model, 1):
            for tensor in model:
                tensor += random.uniform(0.6, 0.7, len(tensor))
            await round.average()

    monkeypatch.setattr(TreeEncoding, "result", keep)
    await Hosts(3).run(program)
    few, trained = np.split(seen[-1], 2)
    assert few.max() > 100 * few.min()
    assert 1.2 * trained.min() < trained.max() < 2.1 * trained.min()


def table_of(site, dtype):
    """Unix times, in seconds and in milliseconds, beside a column with a variance of 0.04."""
    random = np.random.default_rng(site)
    times = 1.7e9 + random.uniform(0, 3e7, 100 + site)
    return np.column_stack([times, 1000 * times, random.normal(0.5, 0.2, len(times))]).astype(dtype)


@pytest.mark.parametrize(
    ("family", "unmasked"),
    [(None, False), (None, True), ("star", False), ("star", True), ("full", False), ("ring", True)],
)  # a ring has too few neighbours for masks
def test_statistics_keep_their_precision_beside_unix_times(family, unmasked):
    def moments_of(rows):
        """The last row has the mean of the products, whose last entry gives the variance."""
        return np.vstack([rows.mean(0), (rows[:, :, None] * rows[:, None]).mean(0)])

    def script():
        found = []
        with p2pfl.Group() as group:
            for round in group.rounds({"w": np.zeros(2, np.float32)}, 2):  # the second mean has a last result
                own = [moments_of(table_of(group.index, dtype)) * (1 + len(found)) for dtype in "fd"]
                found.append([*group.average(own, weight=100 + group.index), *group.sum(own)])
                round.average()
        return found

    settings = {"unmasked": unmasked} | ({"topology.family": family} if family else {})
    if family == "full":
        settings |= {"course.privacy": "secagg-hood", "may_be_left_out": True}
    found = p2pfl.simulate(script, nodes=4, settings=settings).results[0]
    for times, results in enumerate(found, 1):
        for at, (dtype, tolerance) in enumerate([("f", 1e-5), ("d", 1e-13)]):
            own = np.float64([moments_of(table_of(site, dtype)) for site in range(4)]) * times
            np.testing.assert_allclose(results[at], np.average(own, axis=0, weights=WEIGHTS), rtol=tolerance)
            np.testing.assert_allclose(results[2 + at], own.sum(0), rtol=tolerance)
    variance = found[0][0][-1, -1] - found[0][0][0, -1] ** 2
    assert variance == pytest.approx(np.vstack([table_of(site, "d") for site in range(4)])[:, -1].var(), rel=1e-4)
