"""Quiet rounds and bad batches, as one contract among peers and on a star."""

import asyncio
import math
from collections import Counter, defaultdict
from contextlib import asynccontextmanager, suppress
from itertools import pairwise
from types import SimpleNamespace
from unittest.mock import Mock

import aiohttp
import numpy as np
import pytest
import torch

import p2pfl
from p2pfl.errors import ConfigError, InvalidTree, PolicyError, TooFewMembers
from p2pfl.host.monitoring.health import HealthChanged
from p2pfl.peer_protocol.status.notices import RoundAveraged
from p2pfl.privacy.record_guard import NoisyTraining
from p2pfl.script.loop.skips import UpdateSkipped
from p2pfl.script.loop.stay import ProcessEntry
from tests.peer_protocol.members import Hosts, until
from tests.peer_protocol.sites import now
from tests.script.course_backend.embedded import free_addresses, places, whole_run

pytestmark = pytest.mark.slow
both = pytest.mark.parametrize("topology", ["peers", "star"])
ROUNDS = 3


@asynccontextmanager
async def sites(topology, count=4, folder=None, **options):
    """The hosts of a run. A star's server runs during the block."""
    options.setdefault("may_be_left_out", True)
    if topology == "peers":
        yield Hosts(count, folder, **options)
        return
    hosts = Hosts(count, folder, topology="star", sites=count, peers=[f"host{count}"], **options)
    async with hosts.node(count) as node:
        group = p2pfl.Group(node, topology="star", sites=count, folder=folder and folder / "server")
        serving = asyncio.create_task(group.serve())
        try:
            yield hosts
        finally:
            serving.cancel()
            await asyncio.wait([serving])


def succeeded(outcomes):
    for each in outcomes:
        if isinstance(each, BaseException):
            raise each
    return outcomes


# -- quiet rounds ------------------------------------------------------------------------------------------------------


class Quiet:
    """In round r, site i adds 1 to the entry [r, i], and pools i. Some have no rows in their first tries of round 1."""

    def __init__(self, quiet, tries, count=None):
        self.quiet = quiet
        self.tries = tries
        self.count = count
        self.seen = defaultdict(list)  # by site
        self.history = {}

    async def __call__(self, group, number):
        rounds = group.rounds(np.zeros((ROUNDS, 4), np.float32), self.count)
        async for round in rounds:
            if round.number == ROUNDS:  # `finish` has come too late for this site
                await round.average(0)
                continue
            tries = sum(each.number == 1 for each in self.seen[number])
            rows = 0 if number in self.quiet and round.number == 1 and tries < self.tries else 1
            began = now()
            round.state[round.number, number] += 1
            await round.average(rows)
            loss = await group.average(float(number), rows, name="loss")
            facts = {"number": round.number, "skipped": round.skipped, "counted": round.counted}
            self.seen[number].append(SimpleNamespace(**facts, began=began, loss=loss))
            if round.number == ROUNDS - 1 and self.count is None:
                await group.finish()
        self.history[number] = group.history
        return rounds.state

    def rounds_of(self, number):
        return [(each.number, each.skipped, each.counted) for each in self.seen[number]]


@both
async def test_the_others_average_without_one_quiet_site(topology):
    script = Quiet({3}, 1)
    async with sites(topology) as hosts:
        models = succeeded(await hosts.run(script))
    assert np.allclose(models, [[1 / 4] * 4, [1 / 3] * 3 + [0], [1 / 4] * 4], atol=1e-5)
    assert script.rounds_of(3) == [(0, False, True), (1, True, False), (2, False, True)]
    assert not hosts.troubles


@both
@pytest.mark.parametrize(
    ("count", "tries", "quiet"),
    [(None, 8, {2, 3}), (ROUNDS, 3, {2, 3}), (None, 3, {0, 1, 2, 3})],
)
async def test_a_round_that_needs_a_quiet_site_is_given_to_it_again(topology, count, tries, quiet):
    script = Quiet(quiet, tries, count)
    async with sites(topology) as hosts:
        models = succeeded(await hosts.run(script))
    counted = {number for number in range(4) if (1, False, True) in script.rounds_of(number)}
    assert len(counted) >= 3
    assert np.allclose(
        models, [[1 / 4] * 4, [(at in counted) / len(counted) for at in range(4)], [1 / 4] * 4], atol=1e-5
    )
    for number in set(range(4)) - quiet:
        assert script.rounds_of(number) == [(round, False, True) for round in range(ROUNDS)]
    first = min(quiet & counted)
    repeats = script.seen[first][1:-1]
    assert script.rounds_of(first)[1:-1] == [(1, True, False)] * tries + [(1, False, True)]
    pauses = [later.began - each.began for each, later in pairwise(repeats)]
    assert pauses == pytest.approx([1, 2, 4, 8, 16, 30, 30, 30][:tries], abs=0.9)
    assert all(math.isnan(each.loss) for each in repeats[:-1])
    assert repeats[-1].loss == pytest.approx(np.mean([*counted]))
    history = Counter((each["name"], each["round"]) for each in script.history[first] if each["round"] <= ROUNDS)
    assert history == Counter((name, round + 1) for name in ("round.average", "loss") for round in range(ROUNDS))
    assert sum(event.round == 2 for event in hosts.told(RoundAveraged)) in (len(counted), 4)
    assert not [event for event in hosts.told(HealthChanged) if event.problem]
    assert not hosts.troubles or count


@both
@pytest.mark.parametrize(
    ("options", "quiet", "seconds", "cure"),
    [
        ({}, {2, 3}, 60, "weight"),
        ({"patience": 200}, {2, 3}, 200, "weight"),
        ({"may_be_left_out": False}, {3}, 60, "may_be_left_out"),
    ],
)
async def test_a_loop_with_a_count_gives_a_quiet_round_up(topology, options, quiet, seconds, cure):
    script = Quiet(quiet, math.inf, ROUNDS)
    async with sites(topology, **options) as hosts:
        tasks = [hosts.start(number, script) for number in range(4)]
        await asyncio.wait([tasks[3]], timeout=1000)
        assert now() - script.seen[3][1].began == pytest.approx(seconds, abs=10)
        outcomes = await hosts.outcomes(1000)
    assert all(isinstance(each, TooFewMembers) for each in outcomes), outcomes
    assert cure in str(outcomes[3])


@both
@pytest.mark.parametrize("when", ["before", "after"])
async def test_finish_ends_a_loop_whose_sites_are_all_quiet(topology, when):
    async def program(group, number):
        rounds = group.rounds(np.zeros(2, np.float32))
        async for round in rounds:
            is_last = (number, round.number) == (0, 1)
            round.state += 1
            if is_last and when == "before":
                await group.finish()
            await round.average(round.number == 0)
            if is_last and when == "after":
                await group.finish()
        return rounds.state

    async with sites(topology, 3) as hosts:
        assert np.allclose(succeeded(await hosts.run(program)), 1)


class Scheduled:
    """Site 0 is quiet in round 1 until `is_quiet` is cleared. Each round halves the rate."""

    def __init__(self, count, is_named=False):
        self.count = count
        self.is_named = is_named
        self.is_quiet = True
        self.rate = 1.0
        self.rates = []  # of site 0, each with its round

    async def __call__(self, group, number):
        model = torch.nn.Linear(1, 1, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), self.rate, momentum=0.5)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
        async for round in group.rounds(model, self.count, local=[optimizer] * self.is_named):
            is_quiet = self.is_quiet and (number, round.number) == (0, 1)
            if number == 0:
                self.rates.append((round.number, optimizer.param_groups[0]["lr"]))
            if not is_quiet:
                model.weight.grad = torch.full((1, 1), 0.01)
                optimizer.step()
            await round.average(not is_quiet)
            scheduler.step()
            if round.number == ROUNDS - 1 and self.count is None:
                await group.finish()


@both
@pytest.mark.parametrize("count", [None, ROUNDS])
@pytest.mark.parametrize("way", ["no folder", "folder", "restart"])
async def test_a_schedule_steps_once_for_a_round_that_is_given_again(topology, count, way, tmp_path):
    script = Scheduled(count)
    async with sites(topology, 3, None if way == "no folder" else tmp_path) as hosts:
        for number in range(3):
            hosts.start(number, script)
        await until(lambda: len(script.rates) == 4)
        if way == "restart":
            await hosts.kill(0)
            hosts.start(0, script)
            await until(lambda: len(script.rates) == 6)
        script.is_quiet = False
        succeeded(await hosts.outcomes())
    assert {each for each in script.rates if each[0] < ROUNDS} == {(0, 1), (1, 0.5), (2, 0.25)}
    assert not [each for each in hosts.troubles if "local state" in str(each)]


@both
@pytest.mark.parametrize("is_named", [False, True], ids=["found", "named"])
@pytest.mark.parametrize("stop", ["kill", "break"])
async def test_a_site_is_deployed_anew_with_another_rate(topology, is_named, stop, tmp_path, monkeypatch):
    arguments = ["--rate", "1"]
    monkeypatch.setattr("p2pfl.script.loop.starts.own_arguments", lambda: list(arguments))
    script = Scheduled(None, is_named)

    async def stopped(group, number):
        running = asyncio.timeout(20)
        try:
            async with running:
                await script(group, number)
        except TimeoutError:  # the `with` of the group then ends without an error
            return

    async with sites(topology, 3, tmp_path) as hosts:
        for number in range(3):
            hosts.start(number, stopped if (stop, number) == ("break", 0) else script)
        await until(lambda: len(script.rates) == 3)
        await (hosts.kill(0) if stop == "kill" else hosts.tasks[0])
        arguments[1] = "8"
        script.rate = 8.0
        script.is_quiet = False
        script.rates.clear()
        hosts.start(0, script)
        succeeded(await hosts.outcomes())
    assert list(dict.fromkeys(script.rates))[:2] == [(1, 4), (2, 2)]  # The round of the restart may be tried twice.


# -- bad batches -------------------------------------------------------------------------------------------------------


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.body = torch.nn.Sequential(torch.nn.Linear(8, 8, bias=False), torch.nn.BatchNorm1d(8))
        self.head = torch.nn.Linear(8, 1)
        self.register_buffer("centre", torch.zeros(8), persistent=False)

    def forward(self, x):
        self.centre.mul_(0.9).add_(0.1 * x.mean(0))
        return self.head(self.body(x - self.centre))


class Batches:
    """Site 0 gets a bad batch before some of its trainings. It then trains on the batch that the control has."""

    def __init__(self, bad=(), factor=math.nan, rounds=2, count=None, is_lazy=False):
        self.bad = bad  # the numbers of trainings
        self.factor = factor
        self.rounds = rounds
        self.count = count
        self.is_lazy = is_lazy
        self.skipped = []

    async def __call__(self, group, number):
        torch.manual_seed(0)
        model = Net()
        optimizer = None if self.is_lazy else torch.optim.Adam(model.parameters(), 0.01)
        state = {"cursor": 0, "mean": np.zeros(1)}
        async for round in group.rounds(model, self.count, local=[model.head, state]):
            optimizer = optimizer or torch.optim.Adam(model.parameters(), 0.01)
            x = torch.randn(8, 8, generator=torch.Generator().manual_seed(10 * round.number + number))
            if number == 0 and state["cursor"] in self.bad:
                x *= self.factor
            state["cursor"] += 1
            if round.number < self.rounds:
                state["mean"] += float(x.mean())
                optimizer.zero_grad()
                (model(x) - x[:, :1]).square().mean().backward()
                optimizer.step()
            await round.average(round.number < self.rounds)
            if number == 0:
                self.skipped.append(round.skipped)
            if round.number == self.rounds - 1 and round.counted:
                result = [*model.parameters(), model.centre, model.body[1].running_var, torch.tensor(state["mean"])]
                result = torch.cat([each.detach().flatten() for each in result])
                await group.finish()
        return result


@both
@pytest.mark.parametrize(
    ("options", "has_folder"),
    [
        ({"bad": [0]}, False),
        ({"bad": [0], "is_lazy": True}, True),
        ({"bad": [1, 2]}, True),
        ({"bad": [1], "factor": math.inf}, False),
        ({"bad": [4], "factor": 1e4, "rounds": 5}, False),
    ],
    ids=str,
)
async def test_a_bad_batch_leaves_no_trace(topology, options, has_folder, tmp_path):
    async with sites(topology, 3) as hosts:
        control = succeeded(await hosts.run(Batches(**options | {"bad": ()})))
    script = Batches(**options)
    async with sites(topology, 3, tmp_path if has_folder else None) as hosts:
        results = succeeded(await hosts.run(script))
    assert torch.allclose(torch.stack(results), torch.stack(control), atol=1e-3)
    assert script.skipped[: script.rounds + len(script.bad)].count(True) == len(script.bad)
    assert [type(each) for each in hosts.troubles] == [UpdateSkipped]


@both
async def test_a_finite_accident_in_the_first_round_is_held_back(topology):
    script = Batches([0], 1e4)
    async with sites(topology, 3) as hosts:
        results = succeeded(await hosts.run(script))
    assert script.skipped[:3] == [True, False, False]
    assert torch.stack(results).abs().max() < 5


async def test_a_model_that_begins_near_zero_loses_only_one_training():
    async def program(group, number):
        rounds = group.rounds(np.full(100, 1e-6, np.float32))
        async for round in rounds:
            round.state += 1
            await round.average()
            if round.number == 1:
                await group.finish()
        return rounds.state

    hosts = Hosts(3, may_be_left_out=True)
    assert np.allclose(succeeded(await hosts.run(program)), 2, atol=1e-3)
    assert not hosts.troubles


async def test_a_loop_with_a_count_still_raises_for_a_bad_batch():
    hosts = Hosts(4, may_be_left_out=True)
    tasks = [hosts.start(number, Batches([0], count=2)) for number in range(4)]
    with pytest.raises(InvalidTree):
        await tasks[0]
    await hosts.outcomes()


@both
@pytest.mark.parametrize("value", [math.nan, -math.inf])
async def test_values_that_are_not_finite_get_the_weight_0(topology, value):
    async def program(group, number):
        own = value if number == 3 else float(number)
        rounds = group.rounds(np.zeros(2, np.float32))
        async for round in rounds:
            round.state += own
            await round.average()
            if round.number == 0:
                pooled = [
                    await group.average(own, weight=1),
                    await group.sum(own, name="sum"),
                    group.counted,
                    round.skipped,
                ]
                await group.finish()
        return [*rounds.state, *pooled]

    async with sites(topology) as hosts:
        outcomes = succeeded(await hosts.run(program))
    assert np.allclose(outcomes, [[1, 1, 1, 3, number < 3, number == 3] for number in range(4)], atol=1e-4)


@both
@pytest.mark.parametrize(
    ("rows", "options"), [(5, {"policy": p2pfl.Policy(min_rows=10)}), (10**5, {})], ids=["min_rows", "unequal_sums"]
)
async def test_a_weight_that_would_show_a_site_is_skipped(topology, rows, options):
    async def program(group, number):
        weight = rows if number == 3 else 10
        rounds = group.rounds(np.zeros(2, np.float32))
        async for round in rounds:
            round.state += number
            await round.average(weight)
            if round.number == 0:
                pooled[number] = await group.average(float(number), weight)
                skipped[number] = round.skipped
            if number == 0:
                await group.finish()
        return rounds.state

    pooled, skipped = {}, {}
    async with sites(topology, **options) as hosts:
        assert np.allclose(succeeded(await hosts.run(program)), 1, atol=1e-4)
    assert [pooled[number] for number in range(3)] == pytest.approx([1] * 3, abs=1e-4)
    assert skipped == {number: number == 3 for number in range(4)}


async def test_a_state_that_is_not_finite_is_never_saved(tmp_path):
    async def program(group, number):
        state = {"moment": np.ones(1), "best": math.inf, "rounds": 0}
        async for round in group.rounds(np.zeros(2, np.float32), local=state):
            round.state += 1
            await round.average()
            state["rounds"] += 1
            state["moment"] *= 2 if round.number == 0 else math.inf
            if round.number == 2:
                break
        return state

    async def restarted(group, number):
        state = {}
        async for _ in group.rounds(np.zeros(2, np.float32), local=state):
            break
        return state

    hosts = Hosts(3, tmp_path)
    for script in program, restarted:
        assert await hosts.run(script) == [{"moment": 2, "best": math.inf, "rounds": 3}] * 3


# -- health ------------------------------------------------------------------------------------------------------------


@pytest.mark.sockets
@both
async def test_health_fails_after_three_bad_updates_and_after_an_error(topology):
    [address] = free_addresses(1)
    steps = [math.nan, math.nan, None, 1, math.nan, None, math.nan, math.nan, None, 1]
    codes = []
    consent = {"may_be_left_out": True}
    options = [consent | {"metrics_listen": address}, consent, consent, consent, {}]

    async def ask():
        async with aiohttp.ClientSession() as client, client.get(f"http://{address}/healthz") as answer:
            codes.append(answer.status)

    async def train(group, is_watched):
        async for round in group.rounds(np.zeros(2, np.float32)):
            if round.number == len(steps) and is_watched:
                raise KeyError
            step = steps[round.number] if is_watched else 1
            round.state += step or 0
            await round.average(step is not None)
            if is_watched:
                await ask()
            elif round.number == len(steps) - 1:
                return

    async def program(group):
        is_watched = group.node.id == where.nodes[0].id
        with suppress(KeyError):
            await asyncio.create_task(train(group, is_watched))
        if is_watched:
            await ask()
            raise PolicyError("the test is over")
        await asyncio.Future()

    async with places("mounted") as where:
        with pytest.raises(ExceptionGroup) as raised:
            await whole_run(where, topology, program, options.__getitem__)
    assert raised.group_contains(PolicyError)
    assert codes == [200] * 7 + [503, 503, 200, 503]


@pytest.mark.slow
@pytest.mark.parametrize(("then", "is_failing"), [("nothing", True), ("finish", False), ("loop", False)])
async def test_break_is_healthy_until_its_task_ends(then, is_failing):
    def problems():
        return [event.problem for event in hosts.told(HealthChanged) if event.problem]

    async def work(group):
        async for round in group.rounds(np.zeros(2, np.float32)):
            await round.average()
            break
        await asyncio.sleep(60)  # an evaluation
        assert not problems()
        if then == "finish":
            await group.finish()
        if then == "loop":
            async for round in group.rounds(np.zeros(2, np.float32), 1):
                await round.average()

    async def program(group, number):
        await asyncio.create_task(work(group))
        await asyncio.sleep(1)
        assert bool(problems()) == is_failing

    hosts = Hosts(1, masked=False)
    succeeded(await hosts.run(program))


async def test_health_fails_while_a_site_keeps_withdrawing_an_update_that_the_others_need():
    weights = [10**5] * 4 + [1]

    async def program(group, number):
        async for round in group.rounds(np.zeros(2, np.float32)):
            round.state += 1
            await round.average(weights.pop(0) if number == 0 and weights else 1)
            if round.counted:
                await group.finish()

    hosts = Hosts(3, may_be_left_out=True)
    succeeded(await hosts.run(program))
    assert [bool(event.problem) for event in hosts.told(HealthChanged)] == [False] * 3 + [True, False]


# -- the loop itself ---------------------------------------------------------------------------------------------------


async def test_an_endless_loop_has_no_length_and_refuses_what_needs_an_end():
    async def program(group, number):
        rounds = group.rounds(0.0)
        with pytest.raises(TypeError):
            len(rounds)
        assert rounds
        for options, field in (({"overlap": True}, "overlap"), ({"noise": Mock(NoisyTraining, **noise)}, "noise")):
            with pytest.raises(ConfigError, match=f"{field}.*count"):
                group.rounds(0.0, **options)

    noise = {"budget": Mock(), "rows": 1, "steps": 0}
    succeeded(await Hosts(1, masked=False).run(program))
    with pytest.raises(ConfigError, match=r"job.*count"):
        ProcessEntry.check_endless(Mock(_options=Mock(job=object())))


@pytest.mark.parametrize("topology", ["ring", "hierarchy"])
async def test_other_topologies_refuse_an_endless_loop_at_once(topology):
    hosts = Hosts(4, masked=False, topology=topology, wait=False)
    options = {"peers": ["host9"], "sites": 8} if topology == "hierarchy" else {}
    async with hosts.node(0) as node, p2pfl.Group(node, **hosts.options_of(0, options)) as group:
        with pytest.raises(ConfigError, match="only among peers and on a star"):
            group.rounds(0.0)


@pytest.mark.parametrize("count", [1, 10**9])
async def test_peers_continue_a_run_without_its_count(count, tmp_path, monkeypatch):
    async def program(group, number):
        rounds = group.rounds(np.zeros(2, np.float32), counts[-1])
        async for round in rounds:
            round.state += 1
            await round.average()
            if counts[-1] != 1:
                await group.finish()
        return rounds.state[0]

    counts = []
    monkeypatch.setattr("p2pfl.script.loop.starts.own_arguments", lambda: ["--rounds", str(counts[-1])])
    hosts = Hosts(3, tmp_path)
    for each, expected in (count, 1), (None, 2):
        counts.append(each)
        assert await hosts.run(program) == [expected] * 3
