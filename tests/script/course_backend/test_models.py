"""The sites of a star must agree on their models, and only some buffers leave with the first weights."""

import asyncio

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.errors import ConfigError, PolicyError
from tests.script.course_backend.stars import star
from tests.script.course_backend.test_courses import STAR, run

pytestmark = pytest.mark.slow
PLAIN_STAR = {**STAR, "unmasked": True}


def training(model_of, **options):
    def function():
        with p2pfl.Group(**options) as group:
            model = model_of(group.index)
            for round in group.rounds(model, 2):
                model[0].bias.data += 1
                round.average(20)
        return model

    return function


def network(outputs=2, frozen=None, largest=None):
    model = nn.Sequential(nn.Linear(4, outputs))
    if frozen is not None:
        model[0].weight.requires_grad_(False).fill_(frozen)
    if largest is not None:
        model.register_buffer("largest", torch.full((2,), largest))
    return model


@pytest.mark.parametrize(
    ("first", "other", "said"),
    [
        (network, lambda: network(3), r"has 0.bias \(2,\), yours has 0.bias \(3,\)"),
        (network, lambda: network().append(nn.Linear(2, 2)), r"1.weight \(2, 2\).*which the course does not train"),
        (lambda: network().append(nn.Linear(2, 2)), network, r"1.weight \(2, 2\).*which your model lacks"),
        (lambda: network(frozen=1), lambda: network(frozen=2), "frozen parameters differ.*0.weight"),
    ],
    ids=["wider", "longer", "shorter", "frozen"],
)
def test_another_model_is_refused(first, other, said):
    with pytest.raises(ConfigError, match=said):
        run(training(lambda index: other() if index else first()), PLAIN_STAR, 2)


@pytest.mark.parametrize("values", [(5.0, 6.0), (0.0, 6.0)], ids=["the sender", "the receiver"])
def test_a_site_with_a_buffer_of_its_own_stops_and_the_mended_run_begins(values, tmp_path):
    async def site(group, value):
        model = network(largest=value)
        async with group:
            async for round in group.rounds(model, 2):
                model[0].bias.data += 0.01
                await round.average()
        return model.largest.tolist()

    async def both():
        groups = star(tmp_path, 2)
        tasks = [asyncio.create_task(site(*each)) for each in zip(groups, values, strict=True)]
        [stopped], [waiting] = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        assert stopped is tasks[not values[0]] and stopped.exception().rules == ("data_buffers",)
        waiting.cancel()
        await asyncio.wait([waiting])
        mended = [asyncio.create_task(site(group, values[1] * bool(values[0]))) for group in star(tmp_path, 2)]
        return [await task for task in mended]

    assert asyncio.run(both()) == [[values[1] * bool(values[0])] * 2] * 2


def test_a_policy_that_requires_masks_lets_only_equal_buffers_leave():
    def drawn(seed):
        model = network()
        model.register_buffer("queue", torch.randn(64, generator=torch.Generator().manual_seed(seed)))
        return model

    strict = p2pfl.Policy(require="secure-sum", accept="data_buffers")
    settings = {**STAR, "course.server_trains": True}
    with pytest.raises(PolicyError, match="differ in queue"):
        run(training(drawn, policy=strict), settings)
    models = run(training(lambda _: drawn(0), policy=strict), settings).results
    assert all(model.queue.equal(drawn(0).queue) for model in models)
