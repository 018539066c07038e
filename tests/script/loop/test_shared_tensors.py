"""A loop sends only what learns, says what that is, and watches variances."""

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl import InvalidTree, load_run
from p2pfl.modules import kinds
from p2pfl.peer_protocol.status.notices import ModelShared
from p2pfl.script.backend import models
from tests.modules.quantized import adapted
from tests.peer_protocol.members import Hosts, consenting
from tests.sweeps import full

pytestmark = pytest.mark.slow


def tuning(build, rounds=1):
    async def program(group, number):
        model = build(number)
        async for each in group.rounds(model, rounds):
            model.adapter.detach().add_(number + 1)
            await each.average()
        return sorted(group.latest), model.adapter.mean().item()

    return program


@consenting
@pytest.mark.smoke
async def test_the_scales_of_a_quantized_layer_are_compared_and_not_sent():
    *found, odd = await Hosts(4).run(tuning(lambda number: adapted(scale=2 + (number == 3))))
    assert found == [(["adapter"], 2)] * 3
    assert isinstance(odd, InvalidTree)
    assert "frozen" in str(odd)


async def test_a_stored_loop_with_other_tensors_is_refused_and_a_new_run_goes_on_from_its_model(tmp_path, monkeypatch):
    hosts = Hosts(3, tmp_path)
    with monkeypatch.context() as former:
        former.setattr(kinds, "_of_quantized_layers", lambda state: {})
        await hosts.run(tuning(lambda _: adapted()))
    for error in await hosts.run(tuning(lambda _: adapted(), 2)):
        assert isinstance(error, InvalidTree) and "p2pfl.load_run" in str(error)

    def loaded(number):
        model = adapted()
        model.load_state_dict(load_run(tmp_path / str(number)), strict=False)
        return model

    assert await Hosts(3).run(tuning(loaded)) == [(["adapter"], 4)] * 3


async def test_a_stored_loop_with_other_statistics_is_refused(tmp_path, monkeypatch):
    hosts = Hosts(3, tmp_path, accept="negative_variance")  # the stored loop does not spare it
    with monkeypatch.context() as former:
        former.setattr(models, "named_statistics", lambda _: ())
        await hosts.run(shrinking("moving_variance", momentum=0.9))
    for error in await hosts.run(shrinking("moving_variance", momentum=0.9)):
        assert isinstance(error, InvalidTree) and "buffers" in str(error) and "p2pfl.load_run" in str(error)


@pytest.mark.parametrize("options", [{}, full({"bits": 8}), {"bits": 8, "overlap": True}])
async def test_one_line_gives_the_bytes_of_an_update(options):
    """Among three members, each sends two thirds of its update, and its third of the total twice."""

    async def program(group, number):
        model = nn.Sequential(nn.Linear(1500, 1000), nn.BatchNorm1d(4, affine=False))
        model[0].bias.requires_grad_(False).zero_()
        sent = []
        async for each in group.rounds(model, 4, **options):
            model[0].weight.detach().add_(0.01)
            await each.average()
            sent.append(group.node.statistics().bytes_sent)
        return sent[2] - sent[1]

    hosts = Hosts(3)
    sent = await hosts.run(program)
    (line,) = set(hosts.told(ModelShared))
    assert len(hosts.told(ModelShared)) == 3
    assert (line.parameters, line.buffers, line.frozen_tensors) == (1_500_000, 9, 1)
    assert np.mean(sent) == pytest.approx(line.update_bytes * 4 / 3, rel=0.05)


def shrinking(name, shape=(4,), target=1e-4, **options):
    async def program(group, number):
        spread = np.ones(shape, "f")
        async for each in group.rounds({"w": np.zeros(2), name: spread}, 3, **options):
            each.state["w"] += 1
            spread += 0.999 * (target - spread)
            await each.average()
        return spread.min()

    return program


RISKS = [{"momentum": 0.9}, {"bits": 4, "shape": (64, 64)}]


@pytest.mark.parametrize("options", RISKS)
async def test_a_variance_that_becomes_negative_is_named_once(options):
    hosts = Hosts(3)
    await hosts.run(shrinking("spread", **options))
    assert [str(each)[:39] for each in hosts.troubles] == ["note: the mean has made spread negative"] * 3


@pytest.mark.parametrize("options", RISKS)
async def test_a_tensor_that_is_named_as_a_variance_stops_the_sites_unless_it_is_a_logarithm(options):
    errors = await Hosts(3).run(shrinking("obs_var", **options))
    assert [each.rules for each in errors] == [("negative_variance",)] * 3
    assert max(await Hosts(3).run(shrinking("log_var", **options))) < 1


@pytest.mark.pairings
@pytest.mark.parametrize("options", RISKS)
@pytest.mark.parametrize("name", ["running_var", "norm/moving_variance"])
async def test_a_named_variance_is_only_averaged(options, name):
    hosts = Hosts(3)
    assert await hosts.run(shrinking(name, **options)) == pytest.approx([1e-4] * 3, rel=1e-3)
    assert hosts.troubles == []


@pytest.mark.parametrize(("name", "target"), [("norm.weight", 1e-4), ("scale", -1)])
async def test_a_weight_may_become_negative(name, target):
    hosts = Hosts(3)
    await hosts.run(shrinking(name, target=target, momentum=0.9))
    assert hosts.troubles == []


async def test_the_statistics_of_keras_are_averaged_and_its_seeds_stay():
    async def program(group, number):
        model = nn.ParameterDict({"dense/kernel": torch.zeros(2)})
        model["norm/moving_variance"] = variance = nn.Parameter(torch.ones(1), requires_grad=False)
        model["seeds/seed_generator_state"] = seed = nn.Parameter(torch.tensor(number), requires_grad=False)
        async for each in group.rounds(model, 1, momentum=0.9):
            variance.fill_(number + 2)
            await each.average()
        return variance.item(), seed.item()

    assert await Hosts(3).run(program) == [(3, 0), (3, 1), (3, 2)]


async def test_a_bias_that_only_one_member_raises_is_no_variance():
    async def program(group, number):
        async for each in group.rounds({"b": np.zeros(16)}, 2, momentum=0.5):
            each.state["b"] += -1 if number else 1
            await each.average()

    hosts = Hosts(3)
    assert await hosts.run(program) == [None] * 3
    assert hosts.troubles == []


async def test_a_bare_mean_with_fewer_bits_names_a_negative_variance_too():
    async def program(group, number):
        for value in (1, 1e-4, 1e-4):
            await group.average({"spread": np.full((64, 64), value, "f")}, weight=1, bits=4)

    hosts = Hosts(3)
    await hosts.run(program)
    assert [str(each)[:39] for each in hosts.troubles] == ["note: the mean has made spread negative"] * 3
