"""`group.rounds`: its mathematics, the members that return, and its ends."""

import asyncio
import math
import subprocess
import sys
from contextlib import nullcontext, suppress
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pytest
import torch

from p2pfl import ConfigError, InvalidTree, TooFewMembers, UserError
from p2pfl.consensus.held_sums import FinishableSum
from p2pfl.consensus.objections import LeaderRefused
from p2pfl.errors import RoundsAbandoned
from p2pfl.node.events import Note
from p2pfl.peer_protocol.calls.commits import Commits
from p2pfl.peer_protocol.calls.grace import GRACE_SECONDS
from p2pfl.peer_protocol.calls.masked_steps import MaskedSteps
from p2pfl.peer_protocol.calls.misses import MeanMissed
from p2pfl.peer_protocol.calls.steps import StepLeader
from p2pfl.peer_protocol.status.notices import LoopLeftAlone, MeanLost
from p2pfl.sums.masked.leader import MaskedSum
from p2pfl.sums.sliced import slicing
from tests.peer_protocol.members import Hosts, consenting, once, until
from tests.sweeps import full

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_thread")]


def now():
    return asyncio.get_running_loop().time()


def kinds(hosts):
    return [type(event) for event in hosts.troubles]


class Counting:
    """Each round adds 1 to the model. Its number is summed before the mean, and the model is averaged after it."""

    def __init__(self, count, stop=None, size=2, momentum=0):
        self.count, self.stop, self.size, self.momentum = count, stop or {}, size, momentum
        self.log = []

    async def __call__(self, group, number):
        model = {"w": np.zeros(self.size)}
        async for each in group.rounds(model, self.count, momentum=self.momentum):
            await asyncio.sleep(2)
            self.log.append((number, each.number, "begun", await group.sum(each.number), group.counted))
            await asyncio.sleep(2)
            model["w"] += 1
            await each.average()
            self.log.append((number, each.number, "averaged", model["w"][0], each.counted))
            await asyncio.sleep(2)
            loss = await group.average(model["w"][0], weight=1)
            self.log.append((number, each.number, "evaluated", loss, group.counted))
            if each.number + 1 == self.stop.get(number):
                break
        return model["w"][0]

    async def reaches(self, round, point):
        await until(lambda: (round, point) in [entry[1:3] for entry in self.log])
        await asyncio.sleep(1)


def started(hosts, program):
    for number in range(len(hosts.addresses)):
        hosts.start(number, program)
    return program


# -- the mathematics ---------------------------------------------------------------------------------------------------


def network():
    torch.manual_seed(0)
    layers = [torch.nn.Linear(3, 4), torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 4)]
    layers[0].requires_grad_(False)
    layers[3].weight = layers[1].weight
    return torch.nn.Sequential(*layers)


def train(model, number, round):
    x = torch.randn(16, 3, generator=torch.Generator().manual_seed(10 * round + number)) + number
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer.zero_grad()
    (model(x) - x[:, :1]).square().mean().backward()
    optimizer.step()


def by_hand(momentum, rounds, weights):
    """DiLoCo with torch's own Nesterov momentum, which is FedAvg for a momentum of 0."""
    common = network()
    trained = [each for each in common.parameters() if each.requires_grad]
    outer = torch.optim.SGD(trained, lr=1, momentum=momentum, nesterov=momentum > 0)
    for round in range(rounds):
        states = []
        for number in range(len(weights)):
            (model := network()).load_state_dict(common.state_dict())
            train(model, number, round)
            states.append(model.state_dict())
        mean = {key: sum(w * s[key] for w, s in zip(weights, states, strict=True)) / sum(weights) for key in states[0]}
        for name, parameter in common.named_parameters():
            parameter.grad = parameter.detach() - mean[name]
        outer.step()
        for name, buffer in common.named_buffers():
            buffer.copy_(mean[name])
    return common.state_dict()


@pytest.mark.parametrize(
    ("momentum", "way"), [(0, "masked"), (0.7, "masked"), (0.7, "sliced"), (0.7, "plain"), (0, "plain")]
)
async def test_a_module_is_trained_as_by_fedavg_and_diloco(momentum, way, monkeypatch):
    monkeypatch.setattr(slicing, "SLICED_FROM", 1 if way == "sliced" else math.inf)
    weights = [1, 2, 5]

    async def program(group, number):
        model = network()
        tensors = list(model.parameters())
        async for each in group.rounds(model, 3, momentum=momentum):
            train(model, number, each.number)
            await each.average(weight=weights[number])
            assert each.counted and await group.sum(1) == 3
        assert all(old is new for old, new in zip(tensors, model.parameters(), strict=True))
        assert group.step == 6
        return model.state_dict()

    hosts = Hosts(3, masked=way != "plain")
    first, *others = await hosts.run(program)
    torch.testing.assert_close(first, by_hand(momentum, 3, weights))
    torch.testing.assert_close(others, [first] * 2, rtol=0, atol=0)
    assert hosts.troubles == []


@consenting
async def test_frozen_parameters_stay_at_home_and_are_compared():
    async def program(group, number):
        model = network()
        model[0].bias.add_(number == 0)
        async for each in group.rounds(model, 1):
            await each.average()
        return sorted(group.latest)

    refused, *shared = await Hosts(4).run(program)
    assert isinstance(refused, InvalidTree) and "frozen parameters differ" in str(refused)
    assert shared[0][:3] == ["1.bias", "1.weight", "2.bias"] and "3.weight" not in shared[0]


@pytest.mark.smoke
async def test_the_statistics_in_a_tree_get_no_momentum():
    async def program(group, number):
        rounds = group.rounds({"w": 0.0, "bn.running_var": 1.0, "batch_stats": {"var": 1.0}}, 1, momentum=0.5)
        async for each in rounds:
            each.state = {"w": 2.0, "bn.running_var": 0.25, "batch_stats": {"var": 0.25}}
            await each.average()
        return rounds.state

    assert await Hosts(1, masked=False).run(program) == [{"w": 3, "bn.running_var": 0.25, "batch_stats": {"var": 0.25}}]


async def test_a_tree_is_loaded_in_place_as_far_as_it_can_be():
    async def program(group, number):
        array, tensor = np.zeros(2), torch.zeros(2, requires_grad=True)
        tree = [array, (tensor, 0.0)]
        async for each in group.rounds(tree, 1):
            each.state = [array + number, (tensor + number, 1.0 * number)]
            await each.average()
            assert each.state is tree
        return array.tolist(), tensor.tolist(), tree[1][1]

    assert await Hosts(3).run(program) == [([1, 1], [1, 1], 1)] * 3


@pytest.mark.skipif(find_spec("jax") is None, reason="needs JAX")
def test_arrays_of_jax_are_trees():
    subprocess.run([sys.executable, "-m", "tests.script.loop.with_jax"], cwd=Path(__file__).parents[3], check=True)


@pytest.mark.slow
def test_registered_nodes_of_jax_are_trees(tmp_path):
    tests = Path(__file__).with_name("jax_nodes.py")
    subprocess.run([sys.executable, "-m", "pytest", tests, "--basetemp", tmp_path / "inner"], check=True)


async def test_a_wrong_velocity_is_refused(monkeypatch):
    async def faulty(self, *arguments):
        found = await outcome(self, *arguments)
        if self._node.seat == 0 and found.velocity is not None:
            found.velocity.view(np.float64)[:] = 777
        return found

    outcome = MaskedSteps._outcome
    monkeypatch.setattr(MaskedSteps, "_outcome", faulty)
    hosts = Hosts(4)
    assert await hosts.run(Counting(2, momentum=0.5)) == [1.5 + 1.75] * 4
    assert hosts.told(LeaderRefused)


@consenting
async def test_a_member_with_the_weight_0_adds_nothing_and_does_not_count():
    async def program(group, number):
        model, was_counted = {"w": 0.0}, False
        async for each in group.rounds(model, 5):  # with too few members, it may end before a member's first round
            model["w"] += 1 if number else math.nan
            await each.average(weight=number)
            was_counted |= each.counted
        return model["w"], was_counted

    hosts = Hosts(4)
    assert await hosts.run(program) == [(5, False), *[(5, True)] * 3]
    assert hosts.troubles == []
    hosts = Hosts(3)
    assert all(isinstance(each, RoundsAbandoned) and "0 of 5" in str(each) for each in await hosts.run(program))


# -- members that return -----------------------------------------------------------------------------------------------


@pytest.mark.pairings("3-victims0-averaged")
@pytest.mark.parametrize("point", ["begun", "averaged", "evaluated"])
@pytest.mark.parametrize(("count", "victims"), [(3, [2]), (4, [0]), (4, [0, 1]), (3, [0, 1, 2])])
async def test_members_restart_at_any_point_of_a_round(count, victims, point, tmp_path):
    """The momentum comes back too: each round adds 2 - 2^-(n + 1)."""
    hosts = Hosts(count, tmp_path)
    program = started(hosts, Counting(4, momentum=0.5))
    await program.reaches(1, point)
    for number in victims:
        await hosts.kill(number)
    for number in victims:
        hosts.start(number, program)
    assert await hosts.outcomes() == [1.5 + 1.75 + 1.875 + 1.9375] * count
    assert all(is_counted for _, round, _, _, is_counted in program.log if round == 3)
    assert {total / round for _, round, at, total, _ in program.log if at == "begun" and round} <= {3, 4}
    assert not hosts.troubles


async def test_after_a_restart_of_all_the_calls_before_the_mean_are_added_again(tmp_path):
    async def program(group, number):
        sums.append((await group.sum(value), await group.average(1.0 * value, weight=1)))
        async for each in group.rounds({"w": 0.0}, 1):
            sums.append(await group.sum(value))
            await asyncio.sleep(100)
            await each.average()

    hosts = Hosts(3, tmp_path)
    for value in (1, 10):
        sums = []
        started(hosts, program)
        await asyncio.sleep(50)
        assert sums == [(3 * value, value)] * 3 + [3 * value] * 3
        for number in range(3):
            await hosts.kill(number)


@consenting
async def test_a_member_that_falls_behind_gets_the_groups_results_and_is_told_so():
    async def program(group, number):
        model, seen = {"w": 0.0}, []
        async for each in group.rounds(model, 12):
            await asyncio.sleep(90 if (number, each.number) == (3, 3) else 5)
            model["w"] += 20 if (number, each.number) == (3, 3) else 1
            await each.average()
            seen.append((each.number, each.counted, await group.sum(1), group.counted))
        return model["w"], seen

    *_, (weight, seen) = await Hosts(4).run(program)
    assert weight == 12 and seen[3] == (3, False, 3, False) and seen[4][0] > 5 and seen[-1] == (11, True, 4, True)


@consenting
async def test_a_lost_mean_is_repeated_with_further_training(monkeypatch):
    async def kill_two(go_on):
        for number in ((hosts.leader + 1) % 5, (hosts.leader + 2) % 5):
            await hosts.kill(number)
        await go_on()

    hosts = Hosts(5)
    program = started(hosts, Counting(2))
    await program.reaches(1, "begun")
    once(monkeypatch, MaskedSum, "_reveal", kill_two)
    assert await hosts.outcomes() == [3] * 3
    assert hosts.told(MeanLost) == [MeanLost(1)] * 3
    assert [loss for _, round, at, loss, _ in program.log if (round, at) == (1, "evaluated")] == [2] * 3 + [3] * 3


@consenting
async def test_after_a_lost_mean_the_calls_are_made_anew_among_those_that_are_left(monkeypatch):
    async def kill_two(go_on):
        for number in ((hosts.leader + 1) % 5, (hosts.leader + 2) % 5):
            await hosts.kill(number)
        await go_on()

    async def program(group, number):
        model, seen = {"w": 0.0}, []
        async for each in group.rounds(model, 2):
            each.state["w"] += 1
            if len(seen) == 2 and group.is_leader:
                once(monkeypatch, MaskedSum, "_reveal", kill_two)
            await each.average()
            for _ in range(2):
                await group.sum(number + each.state["w"], name="score")
                seen.append((len(group.contributors), group.counted))
        return seen

    hosts = Hosts(5)
    for number in range(5):
        hosts.start(number, program)
    await until(lambda: len(hosts.tasks) == 3)
    assert await hosts.outcomes() == [[(5, True)] * 2 + [(3, True)] * 4] * 3


async def test_a_change_that_was_being_revealed_is_not_added_again_after_a_restart_of_all(tmp_path, monkeypatch):
    async def power_cut(go_on):
        revealed.set()
        await asyncio.Event().wait()

    revealed = asyncio.Event()
    hosts = Hosts(3, tmp_path)
    program = started(hosts, Counting(2))
    await program.reaches(1, "begun")
    once(monkeypatch, Commits, "propose", power_cut)
    await revealed.wait()
    for number in range(3):
        await hosts.kill(number)
    assert await hosts.run(program) == [3] * 3


@consenting
async def test_the_others_make_the_mean_if_only_one_has_revealed_before_a_restart_of_all(tmp_path, monkeypatch):
    async def reveal_own_shares(session, members):
        monkeypatch.setattr(FinishableSum, "_ask_to_reveal", real)
        await real(session, [session.node.id])
        revealed.set()
        await asyncio.Event().wait()

    real = FinishableSum._ask_to_reveal
    revealed = asyncio.Event()
    hosts = Hosts(4, tmp_path)
    program = started(hosts, Counting(2))
    await program.reaches(1, "begun")
    monkeypatch.setattr(FinishableSum, "_ask_to_reveal", reveal_own_shares)
    await revealed.wait()
    for number in range(4):
        await hosts.kill(number)
    assert await hosts.run(program) == [2] * 4
    assert hosts.troubles == [MeanMissed("the mean of round 2", "spent")]
    assert sum(is_counted for _, round, at, _, is_counted in program.log if (round, at) == (1, "averaged")) == 3


async def test_a_finished_run_says_where_the_model_is_if_the_tree_cannot_be_loaded(tmp_path):
    async def program(group, number):
        async for each in group.rounds((0.0,), 1):
            each.state = (1.0,)
            await each.average()

    hosts = Hosts(1, tmp_path, masked=False)
    for _ in range(2):
        await hosts.run(program)
    assert kinds(hosts) == [Note] and "rounds.state" in str(hosts.troubles[0])


@consenting
async def test_the_next_leader_finishes_the_mean_of_a_round(monkeypatch):
    async def die(go_on):
        await go_on()
        hosts.tasks.pop(hosts.leader).cancel()
        await asyncio.Event().wait()

    hosts = Hosts(4)
    program = started(hosts, Counting(2, momentum=0.5))
    await program.reaches(1, "begun")
    once(monkeypatch, FinishableSum, "_ask_to_reveal", die)
    assert await hosts.outcomes() == [1.5 + 1.75] * 3
    assert all(is_counted for *_, is_counted in program.log)


async def test_accepted_other_first_weights_are_replaced_without_a_warning(tmp_path):
    async def program(group, number):
        rounds = group.rounds({"w": 10.0 * count + number}, count)
        async for each in rounds:
            each.state["w"] += 1
            await each.average()
        return rounds.state["w"]

    hosts = Hosts(3, tmp_path, accept="other_first_weights")
    for count in (1, 2):
        assert await hosts.run(program) == [10 + count] * 3
    assert hosts.troubles == []


# -- ends --------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("way", ["break", "error"])
async def test_a_loop_that_is_left_gives_the_model_the_common_weights_at_once(way):
    async def program(group, number):
        model = {"w": 0.0}
        with suppress(KeyError):
            async for each in group.rounds(model, 9):
                model["w"] += number + 1
                if each.number == 2 and way == "error":
                    raise KeyError
                if each.number == 2:
                    break
                await each.average()
        found = model["w"]
        model["w"] = 100.0 + number  # a personal model, which leaving must not replace
        return found, await group.sum(1), model

    assert await Hosts(3).run(program) == [(4, 3, {"w": 100 + number}) for number in range(3)]


@pytest.mark.parametrize("early", [True, full(False)])
async def test_one_member_finishes_the_run_for_all(early, tmp_path):
    async def program(group, number):
        model = {"w": 0.0}
        async for each in group.rounds(model, count):
            model["w"] += 1
            if early and (number, each.number) == (1, 2):
                await group.finish()
            await each.average()
            await group.average(model["w"], weight=1)
            await asyncio.sleep(number == 1)
            if not early and (number, each.number) == (1, 2):
                await group.finish()
        return model["w"], await group.sum(1)

    hosts = Hosts(4, tmp_path)
    count = 5
    assert await hosts.run(program) == [(3, 4)] * 4 and kinds(hosts) == ([] if early else [Note] * 3)
    hosts.events.clear()
    assert await hosts.run(program) == [(3, 4)] * 4 and kinds(hosts) == [Note] * 4
    hosts.events.clear()
    assert await hosts.start(0, program) == (3, 4) and kinds(hosts) == [Note, Note]
    assert "3 of 5 rounds" in str(hosts.troubles[0])
    count = 6
    assert await hosts.run(program) == [(6, 4)] * 4


@pytest.mark.parametrize("stop", [None, dict.fromkeys(range(3), 2)], ids=["count", "break"])
async def test_a_finished_run_loads_its_model_and_a_larger_count_continues_it(stop, tmp_path):
    count = 2 if stop is None else 3
    hosts = Hosts(3, tmp_path)
    assert await hosts.run(Counting(count, stop)) == [2] * 3
    assert await hosts.run(again := Counting(count, stop)) == [2] * 3
    assert await hosts.start(1, again) == 2
    assert again.log == [] and kinds(hosts) == [Note] * 4
    assert f"count above {count}" in str(hosts.troubles[0])
    assert await hosts.run(Counting(4)) == [4] * 3


async def test_a_member_that_has_left_alone_can_come_back(tmp_path):
    hosts = Hosts(3, tmp_path)
    started(hosts, Counting(3, {2: 1}))
    assert await hosts.tasks[2] == 1
    hosts.start(2, Counting(3))
    assert await hosts.outcomes() == [3] * 3 and kinds(hosts) == [LoopLeftAlone, Note]


@pytest.mark.parametrize("leavers", [2, 3])
async def test_the_rounds_end_with_an_error_once_too_many_have_left(leavers):
    async def train(group, number, model):
        async for each in group.rounds(model, 9):
            model["w"] += 1
            with pytest.raises(RoundsAbandoned) if each.number == 2 else nullcontext():
                await each.average()
            with pytest.raises(TooFewMembers) if each.number == 2 else nullcontext():
                await group.sum(1)
            if number < leavers and each.number == 1:
                return

    async def program(group, number):
        model = {"w": 0.0}
        if number < leavers:
            return await train(group, number, model)
        with pytest.raises(RoundsAbandoned, match=r"2 of 9 rounds.*to resume"):  # although it has caught the first one
            await train(group, number, model)
        waited = now() - began
        with pytest.raises(TooFewMembers):
            await group.sum(1)
        return model["w"], GRACE_SECONDS <= waited < 1.5 * GRACE_SECONDS

    began = now()
    hosts = Hosts(4)
    assert (await hosts.run(program))[leavers:] == [(2, True)] * (4 - leavers)
    assert hosts.troubles == [LoopLeftAlone()] * leavers


@consenting
@pytest.mark.parametrize("early", [1, 2])
async def test_members_that_have_left_the_loop_meet_the_others_after_it(early):
    async def program(group, number):
        async for each in group.rounds({"w": 0.0}, 4):
            await asyncio.sleep(1)
            await each.average()
            if number < early and each.number == 1:
                break
        return await group.sum(1), group.step, now() - began < 20

    began = now()
    outcomes = await Hosts(4).run(program)
    if early == 1:
        assert outcomes == [(4, 5, True)] * 4
    else:  # no score of an unfinished model is pooled
        assert [*map(type, outcomes)] == [TooFewMembers] * 2 + [RoundsAbandoned] * 2


@pytest.mark.smoke
async def test_a_latecomer_trains_no_round_after_the_others_have_stopped():
    async def program(group, number):
        weight = await counting(group, number)
        await asyncio.sleep(100)
        return weight

    counting = Counting(9, {0: 2})
    hosts = Hosts(1, masked=False)
    hosts.start(0, program)
    await asyncio.sleep(50)
    hosts.start(1, program)
    assert await hosts.outcomes() == [2, 2] and kinds(hosts) == [Note]


async def test_a_new_member_is_told_that_the_run_is_under_way():
    hosts = Hosts(1, masked=False)
    program = started(hosts, Counting(4))
    await program.reaches(2, "begun")
    hosts.start(1, program)
    assert await hosts.outcomes() == [4, 4] and kinds(hosts) == [Note] and "round 3" in str(hosts.troubles[0])


async def test_two_loops_of_one_shape_follow_each_other(tmp_path):
    async def program(group, number):
        return await first(group, number), await second(group, number)

    first, second = Counting(1), Counting(3)
    hosts = Hosts(3, tmp_path)
    started(hosts, program)
    await second.reaches(1, "begun")
    await hosts.kill(1)
    hosts.start(1, program)
    assert await hosts.outcomes() == [(1, 3)] * 3


# -- mistakes ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("changed", "named"),
    [({"size": 3}, "w is f64[3] here, and f64[2] there"), ({"momentum": 0.5}, "momentum is 0.5 here, and 0 there")],
)
async def test_a_stored_run_of_another_model_is_an_error(changed, named, tmp_path):
    hosts = Hosts(1, tmp_path, masked=False)
    await hosts.run(Counting(1))
    (error,) = await hosts.run(Counting(2, **changed))
    assert isinstance(error, InvalidTree) and all(part in str(error) for part in (named, str(tmp_path), "run="))
    assert await hosts.start(0, Counting(1, **changed), run="second") > 0
    assert await hosts.run(Counting(2)) == [2]


@consenting
async def test_a_member_that_makes_another_call_in_a_round_is_told():
    async def program(group, number):
        async for each in group.rounds({"w": 0.0}, 1):
            total = await group.sum(1, name="loss" if number else "accuracy")
            await each.average()
        return total, each.counted

    hosts = Hosts(4)
    error, *others = await hosts.run(program)
    assert isinstance(error, InvalidTree) and "name='accuracy'" in str(error) and "name='loss'" in str(error)
    assert others == [(3, True)] * 3


@pytest.mark.smoke
async def test_a_round_has_exactly_one_mean_of_the_same_tensors():
    async def program(group, number):
        with pytest.raises(UserError, match=r"round 1 has ended without round\.average"):
            async for _ in group.rounds({"w": 0.0}, 2):
                pass
        async for each in group.rounds({"w": 0.0}, 1):
            await each.average()
            with pytest.raises(UserError, match="once in each round"):
                await each.average()
            with pytest.raises(UserError, match="another loop"):
                await anext(aiter(group.rounds({"w": 0.0}, 1)))
        with pytest.raises(InvalidTree, match=r"v is f64\[\] here, and missing at the start"):
            async for each in group.rounds({"w": 0.0}, 1):
                each.state = {"v": 0.0}
                await each.average()
        with pytest.raises(UserError, match="async for"):
            iter(group.rounds({"w": 0.0}, 1))

    assert await Hosts(1, masked=False).run(program) == [None]


@pytest.mark.parametrize(("count", "momentum", "field"), [(-1, 0, "count"), (2.5, 0, "count"), (1, 1, "momentum")])
async def test_bad_arguments_name_their_field(count, momentum, field):
    (error,) = await Hosts(1, masked=False).run(Counting(count, momentum=momentum))
    assert isinstance(error, ConfigError) and str(error).startswith(field)


async def test_a_latecomer_gets_no_round_beyond_its_own_count(monkeypatch):
    let_join = StepLeader._let_join

    async def after_two_rounds(*given, **options):
        return any(round == 2 for _, round, *_ in others.log) and await let_join(*given, **options)

    hosts = Hosts(3, masked=False)
    await (others := started(hosts, Counting(4))).reaches(1, "begun")
    monkeypatch.setattr(StepLeader, "_let_join", after_two_rounds)
    hosts.start(3, latecomer := Counting(2))
    assert await hosts.outcomes() == [4, 4, 4, 2] and not latecomer.log
