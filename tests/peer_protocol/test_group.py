"""The calls of a group, among members that stay."""

import asyncio
import math
from fractions import Fraction

import numpy as np
import pytest

from p2pfl import ConfigError, Group, InvalidTree, PolicyError, UserError
from p2pfl.privacy.policy import Policy
from p2pfl.sim.loop import run_virtual
from p2pfl.sums.sliced import slicing
from tests.peer_protocol.members import Hosts, consenting, short_of_hosts

pytestmark = pytest.mark.slow


async def test_one_two_and_three_give_two():
    async def program(group, number):
        return await group.average(number + 1.0, weight=1), await group.sum(number + 1), group.step

    hosts = Hosts(3)
    assert await hosts.run(program) == [(2.0, 6, 2)] * 3
    assert hosts.troubles == []


@pytest.mark.parametrize("way", ["masked", "sliced", "plain"])
async def test_the_steps_are_those_of_federated_averaging(way, monkeypatch):
    monkeypatch.setattr(slicing, "SLICED_FROM", 1 if way == "sliced" else math.inf)
    weights = [10, 200, 35, 1000]
    last_places = 1 if way == "plain" else 2 * len(weights)  # each member rounds its share

    def trained(model, number, step):
        rng = np.random.default_rng([number, step])
        return {name: (array + 1e-3 * rng.normal(size=array.shape)).astype(np.float32) for name, array in model.items()}

    def first(number):
        rng = np.random.default_rng(number)
        return {"w": rng.normal(size=(300, 300)).astype(np.float32), "b": rng.normal(size=7).astype(np.float32)}

    async def program(group, number):
        models = [await group.start_from(first(number))]
        while group.step < 3:
            models.append(await group.average(trained(models[-1], number, group.step), weight=weights[number]))
        assert group.contributors == group.members and len(group.members) == 4
        assert np.array_equal(group.latest["w"], models[-1]["w"])
        return models

    hosts = Hosts(4, masked=way != "plain", accept="other_first_weights")
    models, *others = await hosts.run(program)
    assert len({b"".join(model["w"].tobytes() for model in each) for each in (models, *others)}) == 1
    assert any(np.array_equal(models[0]["w"], first(number)["w"]) for number in range(4))
    for step in range(3):
        for name, found in models[step + 1].items():
            given = [trained(models[step], number, step)[name].astype(np.float64) for number in range(4)]
            expected = np.average(given, axis=0, weights=weights)
            assert np.abs(found - expected).max() <= last_places * np.spacing(np.float32(np.abs(expected).max()))
    assert hosts.troubles == []


async def test_a_result_is_as_exact_as_a_double():
    values = [0.1, 1e-9, -12345.678]

    async def program(group, number):
        return await group.average(values[number], weight=number + 0.5)

    exact = sum(Fraction(value) * Fraction(number + 0.5) for number, value in enumerate(values)) / Fraction(4.5)
    errors = []  # in the units of "Precision" in docs/reference/groups.md; each member adds secret noise of that size
    for seed in range(5):
        (result,) = set(await Hosts(3, seed=seed).run(program))
        errors.append(float(abs(Fraction(result) - exact)) / np.spacing(max(map(abs, values))))
    assert np.mean(errors) <= np.sqrt(3)


def test_a_seed_decides_all_that_is_sent():
    def packets(seed):
        sent = []
        hosts = Hosts(3, seed=seed, watch=lambda _, packet: sent.append((packet.head, *map(bytes, packet.buffers))))
        run_virtual(hosts.run(lambda group, number: group.average(number / 7, weight=1)))
        return sent

    assert packets(1) == packets(1) != packets(2)


async def test_all_agree_on_the_members_and_the_leader():
    async def program(group, number):
        await group.sum(1)
        found = group.members, group.leader, group.is_leader
        await group.sum(1)
        return found

    hosts = Hosts(5)
    members, leaders, leads = zip(*await hosts.run(program), strict=True)
    assert set(members[0]) == {node.id for node in hosts.nodes.values()}
    assert len(set(members)) == len(set(leaders)) == sum(leads) == 1


@consenting
@pytest.mark.pairings
@pytest.mark.parametrize("odd", [0, 3])
@pytest.mark.parametrize(
    ("bad", "named"),
    [
        ({"head": {"w": np.ones(3)}}, r"head\.w is f64\[3\] here, and f64\[2\] at the others"),
        ({"head": {"v": np.ones(2)}}, r"head\.v is f64\[2\] here, and missing at the others"),
        ({"head": {"w": np.array([1, np.nan])}}, r"head\.w has NaN"),
        ({"head": {"w": "text"}}, r"head\.w is a str"),
    ],
)
async def test_a_bad_tree_fails_only_its_own_member(bad, named, odd):
    async def program(group, number):
        if number == odd:
            with pytest.raises(InvalidTree, match=named):
                await group.average(bad, weight=1)
            await asyncio.sleep(100)
            return None
        mean = await group.average({"head": {"w": np.full(2, 2.0)}}, weight=1)
        return mean["head"]["w"].tolist(), len(group.contributors), asyncio.get_running_loop().time() < began + 50

    began = asyncio.get_running_loop().time()
    assert await Hosts(4).run(program) == [None if number == odd else ([2.0, 2.0], 3, True) for number in range(4)]


@consenting
async def test_a_member_that_adds_while_the_others_average_is_told():
    async def program(group, number):
        return await (group.sum(1.0) if number == 2 else group.average(1.0, weight=1))

    outcomes = await Hosts(4).run(program)
    assert "calls sum, and the others call average" in str(outcomes.pop(2))
    assert outcomes == [1.0] * 3


async def test_a_cancelled_call_leaves_the_group_usable():
    async def program(group, number):
        await group.sum(0)
        if number == 0:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(5):
                    await group.sum(1000)
        else:
            await asyncio.sleep(10)
        return await group.sum(number + 1)

    assert await Hosts(3).run(program) == [6] * 3


async def test_a_call_can_run_beside_the_training():
    async def program(group, number):
        model = np.full(3, float(number))
        averaging = asyncio.create_task(group.average(model, weight=1))
        await asyncio.sleep(0)
        model += 100
        with pytest.raises(UserError, match="another call"):
            await group.average(model, weight=1)
        return (await averaging).tolist()

    assert await Hosts(3).run(program) == [[1.0] * 3] * 3


async def test_the_first_step_waits_for_a_listed_host_that_starts_late():
    async def program(group, number):
        return await group.sum(1)

    hosts = Hosts(5)
    for number in (4, 3, 2, 1):
        hosts.start(number, program)
    await asyncio.sleep(20)
    hosts.start(0, program)
    assert await hosts.outcomes() == [5] * 5


@short_of_hosts
async def test_a_majority_goes_on_without_a_listed_host():
    hosts = Hosts(5)
    for number in (1, 2, 4):
        hosts.start(number, lambda group, number: group.sum(1))
    assert await hosts.outcomes() == [3] * 3


async def test_two_members_need_a_plain_sum_and_must_name_it():
    refused = await Hosts(2).run(lambda group, number: group.sum(1))
    assert all(isinstance(each, ConfigError) and "masked=False" in str(each) for each in refused)
    assert (
        await Hosts(2, masked=False).run(lambda group, number: group.average(number * 1.0, number + 1)) == [2 / 3] * 2
    )


@short_of_hosts
@pytest.mark.smoke
async def test_a_member_without_masks_is_not_admitted_to_a_masked_group():
    async def program(group, number):
        await asyncio.sleep(50)
        return await group.sum(1)

    hosts = Hosts(4)
    for number in range(3):
        hosts.start(number, program)
    await asyncio.sleep(10)
    hosts.start(3, program, masked=False)
    *sums, refused = await hosts.outcomes()
    assert sums == [3] * 3
    assert isinstance(refused, ConfigError) and "masked is False" in str(refused)


@consenting
@pytest.mark.parametrize(("dominant", "weight"), [(0, 10**6), (1, 10**6), (1, 36)])
async def test_a_policy_keeps_a_dominant_member_out(dominant, weight):
    async def program(group, number):
        return await group.average(float(number == dominant), weight if number == dominant else 1)

    hosts = Hosts(5)
    for number in range(5):
        hosts.start(number, program, policy=Policy(require="secure-sum") if number == dominant else None)
    outcomes = await hosts.outcomes()
    assert isinstance(outcomes.pop(dominant), PolicyError)
    assert outcomes == [0.0] * 4


async def test_a_policy_lets_a_member_with_four_fifths_of_the_weight_beside_the_reader_add():
    async def program(group, number):
        return {await group.average(float(number == 0), 12 if number == 0 else 1) for _ in range(10)}

    assert await Hosts(5, policy=Policy(require="secure-sum")).run(program) == [{0.75}] * 5


async def test_a_member_stays_out_of_sums_that_are_too_small_for_its_policy():
    hosts = Hosts(4)
    for number in range(4):
        hosts.start(number, lambda group, n: group.sum(10**n), policy=Policy(min_cohort=5) if number == 2 else None)
    assert await hosts.outcomes() == [1011] * 4


@pytest.mark.parametrize("weight", [-1, math.nan, math.inf])
async def test_a_weight_must_not_be_negative(weight):
    (refused,) = await Hosts(1, masked=False).run(lambda group, number: group.average(1.0, weight))
    assert isinstance(refused, ConfigError) and str(refused).startswith("weight is")


@pytest.mark.smoke
async def test_a_group_is_called_within_its_context():
    with pytest.raises(UserError, match="has not been entered"):
        await Group(peers="host0").sum(1)
    hosts = Hosts(1, masked=False)
    assert await hosts.run(lambda group, number: group.sum(1)) == [1]
    with pytest.raises(UserError, match="has been left"):
        await hosts.groups[0].sum(1)
