"""`bits=` of `Group.rounds` and `Group.average`."""

import asyncio

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl import ConfigError, InvalidTree, run_virtual
from tests.peer_protocol.members import Hosts, consenting
from tests.sweeps import full

pytestmark = pytest.mark.slow
SIZE = 400_000


def change_of(number, size=SIZE):
    return np.random.default_rng(number).standard_normal(size, np.float32) / 100


def error_of(found, exact):
    return np.linalg.norm(found - exact) / np.linalg.norm(exact)


@pytest.mark.parametrize(("bits", "most_sent", "most_error"), [full(16, 24.5, 0.002), (8, 12.5, 0.12), (4, 6.5, 1.3)])
def test_four_members_send_one_and_a_half_times_the_bits(bits, most_sent, most_error):
    size = 3_000_000
    hosts = Hosts(4)

    async def program(group, number):
        model = np.zeros(size, np.float32)
        async for round in group.rounds(model, 1, bits=bits):
            await asyncio.sleep(1)
            before = group.node.statistics().bytes_sent
            model += change_of(number, size)
            await round.average(weight=1 + number)
        await asyncio.sleep(1)
        return model, group.node.statistics().bytes_sent - before

    models, sent = zip(*run_virtual(hosts.run(program)), strict=True)
    exact = np.average([change_of(number, size) for number in range(4)], axis=0, weights=[1, 2, 3, 4])
    assert 1.5 * bits < 8 * np.mean(sent) / size <= most_sent
    assert len({model.tobytes() for model in models}) == 1
    assert error_of(models[0], exact) < most_error
    assert models[0] @ exact / (exact @ exact) == pytest.approx(1, abs=0.03)
    assert not hosts.troubles


def test_a_first_mean_is_wide_and_later_ones_are_narrow():
    async def program(group, number):
        first = await group.average(change_of(number), weight=1, bits=8)
        return first, await group.average(first + change_of(10 + number), weight=1, bits=8) - first

    first, second = run_virtual(Hosts(3).run(program))[0]
    assert error_of(first, np.mean([change_of(number) for number in range(3)], axis=0)) < 1e-6
    assert 0.01 < error_of(second, np.mean([change_of(10 + number) for number in range(3)], axis=0)) < 0.12


def test_buffers_and_small_tensors_stay_wide():
    def trained(number):
        torch.manual_seed(number)
        model = nn.Sequential(nn.Linear(64, 64), nn.BatchNorm1d(64))
        model.register_buffer("covariance", torch.rand(64, 64))
        model(torch.randn(8, 64))
        return model

    async def program(group, number):
        model = trained(9)
        async for round in group.rounds(model, 1, bits=4):
            model.load_state_dict(trained(number).state_dict())
            await round.average()
        return model.state_dict()

    found = run_virtual(Hosts(3).run(program))[0]
    states = [trained(number).state_dict() for number in range(3)]
    means = {name: sum(state[name] for state in states) / 3 for name in found}
    assert [name for name in found if not torch.allclose(found[name].float(), means[name], atol=1e-5)] == ["0.weight"]


@pytest.mark.smoke
def test_running_statistics_of_a_tree_stay_wide():
    async def program(group, number):
        start = {"batch_stats": {"var": np.ones((64, 64), np.float32)}}
        await group.start_from(start)
        return await group.average(
            {"batch_stats": {"var": change_of(number, 4096).reshape(64, 64) ** 2}}, weight=1, bits=4
        )

    found = run_virtual(Hosts(3).run(program))[0]["batch_stats"]["var"]
    assert found.ravel() == pytest.approx(np.mean([change_of(n, 4096) ** 2 for n in range(3)], axis=0), abs=1e-6)


@pytest.mark.parametrize("bits", [3, 12, 64, 8.0, "8", None, True])
def test_other_bits_are_refused(bits):
    async def program(group, number):
        with pytest.raises(ConfigError, match=r"bits is .*32, 16"):
            group.rounds(np.zeros(3), 1, bits=bits)
        with pytest.raises(ConfigError, match=r"bits is .*32, 16"):
            await group.average(1.0, weight=1, bits=bits)
        return await group.sum(1)

    assert run_virtual(Hosts(3).run(program)) == [3, 3, 3]


def test_narrow_words_need_masks():
    async def program(group, number):
        group.rounds(np.zeros(3), 1, bits=8)

    (error,) = run_virtual(Hosts(1, masked=False).run(program))
    assert isinstance(error, ConfigError)
    assert "masked=False" in str(error)


def test_too_few_bits_are_refused_with_the_least_that_works():
    """The first three hosts list only each other, so only the sum shows them how many they are."""
    hosts = Hosts(9)

    async def program(group, number):
        model = await group.start_from(np.zeros((64, 64), np.float32))
        await asyncio.sleep(20)
        with pytest.raises(ConfigError, match=r"bits is 4.* 9 sites.* at least 5"):
            await group.average(model + 1, weight=1, bits=4)
        await asyncio.sleep(20)
        return (await group.average(model + 1, weight=1, bits=5)).mean()

    async def run():
        for number in range(9):
            hosts.start(number, program, peers=hosts.addresses[:3])
        return await hosts.outcomes()

    assert run_virtual(run()) == pytest.approx([1] * 9, abs=0.1)


@pytest.mark.smoke
def test_listed_hosts_that_are_too_many_are_refused_before_the_first_round():
    async def program(group, number):
        group.rounds(np.zeros(3), 1, bits=4)

    hosts = Hosts(9, wait=False)

    async def run():
        hosts.start(0, program)
        return await hosts.outcomes()

    (error,) = run_virtual(run())
    assert isinstance(error, ConfigError)
    assert "at least 5" in str(error)


@consenting
@pytest.mark.smoke
@pytest.mark.parametrize("has_rounds", [False, True])
def test_a_member_with_other_bits_is_told_so_and_the_others_go_on(has_rounds):
    async def program(group, number):
        bits = 16 if number == 3 else 8
        model = np.zeros((64, 64), np.float32)
        if not has_rounds:
            return (await group.average(await group.start_from(model) + 1, weight=1, bits=bits)).mean()
        async for round in group.rounds(model, 1, bits=bits):
            model += 1
            await round.average()
        return model.mean()

    *means, error = run_virtual(Hosts(4).run(program))
    assert means == pytest.approx([1] * 3, abs=0.02)
    assert isinstance(error, InvalidTree)
    assert "bits is 16 here, and 8 at the others" in str(error)


def test_a_run_goes_on_with_other_bits(tmp_path):
    hosts = Hosts(3, tmp_path)

    def program_with(count, bits):
        async def program(group, number):
            model = np.zeros((64, 64), np.float32)
            async for round in group.rounds(model, count, bits=bits):
                model += 1
                await round.average()
            return model.mean()

        return program

    assert run_virtual(hosts.run(program_with(2, 8))) == pytest.approx([2] * 3, abs=0.02)
    assert run_virtual(hosts.run(program_with(3, 32))) == pytest.approx([3] * 3, abs=0.02)
