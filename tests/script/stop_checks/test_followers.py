"""Frozen copies are shared, and frozen backbones are not, also after a restart."""

import asyncio
import copy

import pytest
from torch import nn

import p2pfl
from p2pfl.privacy.gate import Gate
from p2pfl.script.backend.models import shared_model
from p2pfl.script.stop_checks.watching import followers
from tests.peer_protocol.members import Hosts
from tests.script.course_backend.stars import star


def layers(count=3):
    return nn.Sequential(*(nn.Sequential(nn.Linear(4, 4), nn.LayerNorm(4)) for _ in range(count)))


def test_the_frozen_layers_of_a_backbone_are_no_followers():
    model = layers()
    model[:2].requires_grad_(False)
    assert shared_model(model).share_followers(None) == []


def test_a_copy_follows_only_in_the_layers_that_are_trained():
    model = layers()
    model[:2].requires_grad_(False)
    found = shared_model([model, copy.deepcopy(model).requires_grad_(False)]).share_followers(None)
    assert found == ["1.2.0.bias", "1.2.0.weight", "1.2.1.bias", "1.2.1.weight"]


async def script(group, number, offset, count):
    """It dies before round `count` of three. With an offset, it has loaded a checkpoint of the moving average."""
    model = nn.ModuleDict({"fast": nn.Linear(2, 1)})
    model["slow"] = copy.deepcopy(model.fast).requires_grad_(False)
    model.slow.bias += offset
    async for round in group.rounds(model, 3):
        if round.number == count:
            raise MemoryError
        model.fast.bias.data += 0.01 * (1 + number)
        model.slow.bias.data = (model.slow.bias + model.fast.bias).detach() / 2
        await round.average()
    return model.slow.bias.item()


@pytest.mark.slow
@pytest.mark.parametrize("was_shared", [True, False])
async def test_peers_resume_with_the_tensors_that_they_have_begun_with(was_shared, tmp_path, monkeypatch):
    hosts = Hosts(3, tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(nn.Linear, "reset_parameters", lambda layer: [each.data.fill_(1) for each in layer.parameters()])
        with monkeypatch.context() as former:
            if not was_shared:  # as before followers were shared
                former.setattr(followers, "frozen_followers", lambda *_: set())
                former.setattr(Gate, "stop", lambda *_: None)
            await hosts.run(lambda group, number: script(group, number, 0, 1))
        biases = await hosts.run(lambda group, number: script(group, number, 0.5 * was_shared, 3))
    assert len({float(each) for each in biases}) == (1 if was_shared else 3)


@pytest.mark.slow
def test_a_star_resumes_with_a_checkpoint_of_the_average_and_exports_it(tmp_path):
    async def site(group, number, *arguments):
        async with group:
            return await script(group, number, *arguments)

    async def run(*arguments):
        groups = enumerate(star(tmp_path, 2))
        done, _ = await asyncio.wait([asyncio.create_task(site(group, at, *arguments)) for at, group in groups])
        return [task.exception() or task.result() for task in done]

    assert [type(each) for each in asyncio.run(run(0, 1))] == [MemoryError] * 2
    biases = asyncio.run(run(0.5, 3))
    assert biases == [p2pfl.load_run(tmp_path / "state-0")["slow.bias"].item()] * 2
