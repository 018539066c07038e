"""A script that is restarted or continued has its optimizers and schedules, without `local=`."""

import argparse
import asyncio
import gc
import itertools

import pytest
import torch
from torch import nn
from torch.optim import SGD, Adam, lr_scheduler

from p2pfl import ConfigError
from p2pfl.errors import PolicyError
from p2pfl.script.local.objects import LocalObjects
from p2pfl.script.local.state import LocalStateBehind
from tests.peer_protocol.members import Hosts, until

pytestmark = pytest.mark.slow


class Plain:
    """One site's script. It notes the rate of each step."""

    def __init__(self, number=0, count=6, rate=0.1, schedule=lambda optimizer, count: None):
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 1))
        self.inputs = torch.randn(8, 3, generator=torch.Generator().manual_seed(number))
        self.count, self.rate, self.rates, self.local = count, rate, [], []
        self.shared = self.model
        self.build()
        self.scheduler = schedule(self.optimizer, count)

    def build(self):
        self.optimizer = Adam(self.model.parameters(), self.rate)

    def loss(self):
        self.model.zero_grad()
        return (self.model(self.inputs) - self.inputs.sum(1, keepdim=True)).square().mean()

    def train(self, round):
        for _ in range(2):
            self.loss().backward()
            self.optimizer.step()
        self.rates.append(self.optimizer.param_groups[0]["lr"])

    def after_mean(self):
        if isinstance(self.scheduler, lr_scheduler.ReduceLROnPlateau):
            self.scheduler.step(1.0)
        elif self.scheduler is not None:
            self.scheduler.step()

    async def run(self, group, _):
        async for round in group.rounds(self.shared, self.count, local=self.local):
            self.train(round.number)
            await round.average()
            self.after_mean()
        return self.model.state_dict()

    def by_hand(self):
        for round in range(self.count):
            self.train(round)
            self.after_mean()
        return self


async def outcome(folder, script, **options):
    hosts = Hosts(1, folder, masked=False, **options)
    (result,) = await hosts.run(script.run)
    script.said = [str(each) for each in hosts.troubles if "local" in str(each) or "state" in str(each)]
    return result


async def continued(folder, first, second):
    for script in (first, second):
        result = await outcome(folder, script)
        assert isinstance(result, dict), result
    return second


class WithArguments(lr_scheduler.LRScheduler):
    def __init__(self, optimizer, count):
        self.arguments = argparse.Namespace(decay=0.5)
        super().__init__(optimizer)

    def get_lr(self):
        return [rate * self.arguments.decay**self.last_epoch for rate in self.base_lrs]


def parts(optimizer):
    return [lr_scheduler.LinearLR(optimizer, 0.1, total_iters=2), lr_scheduler.ExponentialLR(optimizer, 0.5)]


SCHEDULES = {
    "none": lambda optimizer, count: None,
    "step": lambda optimizer, count: lr_scheduler.StepLR(optimizer, 2),
    "lambda": lambda optimizer, count: lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step)),
    "plateau": lambda optimizer, count: lr_scheduler.ReduceLROnPlateau(optimizer, patience=1),
    "sequential": lambda optimizer, count: lr_scheduler.SequentialLR(optimizer, parts(optimizer), [2]),
    "chained": lambda optimizer, count: lr_scheduler.ChainedScheduler(parts(optimizer)),
    "cyclic": lambda optimizer, count: lr_scheduler.OneCycleLR(optimizer, optimizer.defaults["lr"], 9),
    "with arguments": WithArguments,
}


@pytest.mark.parametrize("name", SCHEDULES)
async def test_a_continued_script_equals_the_uninterrupted_one(tmp_path, name):
    schedule = SCHEDULES[name]
    script = await continued(tmp_path, Plain(count=3, schedule=schedule), Plain(schedule=schedule))
    wanted = Plain(schedule=schedule).by_hand()
    assert script.rates == wanted.rates[3:] and not script.said
    torch.testing.assert_close(script.model.state_dict(), wanted.model.state_dict())


@pytest.mark.parametrize("name", SCHEDULES)
@pytest.mark.parametrize("is_named", [False, True])
async def test_a_rate_that_the_script_has_changed_takes_effect(tmp_path, name, is_named):
    def script(count, rate):
        made = Plain(count=count, rate=rate, schedule=SCHEDULES[name])
        made.local = {"optimizer": made.optimizer, "scheduler": made.scheduler} if is_named else []
        return made

    second = await continued(tmp_path, script(3, 0.1), script(5, 0.03))
    third = await continued(tmp_path, script(5, 0.03), script(7, 0.03))
    assert second.rates + third.rates == pytest.approx(script(7, 0.03).by_hand().rates[3:])
    assert all(state["step"] == 14 for state in third.optimizer.state.values()) and not second.said


@pytest.mark.parametrize(
    "schedule",
    [
        lr_scheduler.CosineAnnealingLR,
        lambda optimizer, count: lr_scheduler.OneCycleLR(optimizer, 0.1, count + 1),
        lambda optimizer, count: lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / count),
    ],
)
async def test_a_schedule_over_the_count_follows_a_higher_count(tmp_path, schedule):
    script = await continued(tmp_path, Plain(count=3, schedule=schedule), Plain(schedule=schedule))
    assert script.rates == pytest.approx(Plain(schedule=schedule).by_hand().rates[3:])


class TwoOptimizers(Plain):
    def build(self):
        self.optimizer, self.other = (Adam(self.model[at].parameters(), self.rate) for at in (0, 2))

    def train(self, round):
        super().train(round)
        self.other.step()


class OfStateDict(Plain):
    def build(self):
        super().build()
        self.shared = self.model.state_dict()


class Scaled(Plain):
    def build(self):
        super().build()
        self.scaler = torch.amp.GradScaler("cpu", growth_interval=1)

    def train(self, round):
        self.scaler.scale(self.loss()).backward()
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.rates.append(self.scaler.get_scale())


class BuiltAnew(Plain):
    def train(self, round):
        self.build()
        self.scheduler = lr_scheduler.ExponentialLR(self.optimizer, 0.5)
        super().train(round)


class BuiltAfterEachMean(Plain):
    def after_mean(self):
        self.optimizer.cycle = self.optimizer
        self.build()


class Replaced(Plain):
    """It begins with new moments in its second round, and a variable still has the first optimizer."""

    def train(self, round):
        if round == 1:
            self.first = self.optimizer
            self.build()
        super().train(round)


class BuiltOnDemand(Plain):
    """As a trainer, it keeps its optimizer, and begins a schedule in each round."""

    def build(self):
        self.optimizer = None

    def train(self, round):
        self.optimizer = self.optimizer or Adam(self.model.parameters(), self.rate)
        self.scheduler = lr_scheduler.LambdaLR(self.optimizer, lambda step: 1 - step)
        super().train(round)


class AddingGroups(Plain):
    def build(self):
        self.optimizer = Adam(self.model[2].parameters(), self.rate)

    def train(self, round):
        if round >= 1 and len(self.optimizer.param_groups) == 1:
            self.optimizer.add_param_group({"params": self.model[0].parameters()})
        super().train(round)


class CatchingUp(Plain):
    """It expects a new scheduler after a restart."""

    done = 0

    def train(self, round):
        for _ in range(round - self.done):
            self.scheduler.step()
        self.done = round + 1
        super().train(round)


class SharingGroups(Plain):
    """As in SAM, an outer optimizer has the parameter groups of the one that steps."""

    class Outer(torch.optim.Optimizer):
        def step(self):
            self.inner.step()

    def build(self):
        self.optimizer = self.Outer(self.model.parameters(), {"lr": self.rate})
        self.optimizer.inner = SGD(self.optimizer.param_groups, momentum=0.5)


@pytest.mark.filterwarnings("ignore:.*lr_scheduler.step:UserWarning")
@pytest.mark.parametrize(
    ("kind", "name"),
    [
        *((kind, "step") for kind in (TwoOptimizers, OfStateDict, CatchingUp, SharingGroups)),
        *((kind, "none") for kind in (Scaled, BuiltAnew, BuiltAfterEachMean, Replaced, BuiltOnDemand, AddingGroups)),
    ],
)
async def test_other_ways_to_hold_an_optimizer_go_on_as_they_were(tmp_path, kind, name):
    await outcome(tmp_path, kind(count=3, schedule=SCHEDULES[name]))
    gc.collect()  # a real restart has a process of its own
    script = kind(schedule=SCHEDULES[name])
    trained = await outcome(tmp_path, script)
    wanted = kind(schedule=SCHEDULES[name]).by_hand()
    torch.testing.assert_close(trained, wanted.model.state_dict())
    assert script.rates == wanted.rates[3:] and not script.said


async def test_sites_in_one_process_that_are_killed_get_their_own_optimizers_back(tmp_path):
    def program(hanging):
        async def run(group, number):
            script = Plain(number, schedule=SCHEDULES["step"])
            async for round in group.rounds(script.model, 6):
                script.train(round.number)
                await round.average()
                if round.number == 3 and hanging is not None:
                    hanging.add(number)
                    await asyncio.Future()
                script.after_mean()
            return script.model.state_dict()

        return run

    hosts, hanging = Hosts(3, tmp_path / "killed"), set()
    for number in range(3):
        hosts.start(number, program(hanging))
    await until(lambda: len(hanging) == 3)
    for number in range(3):
        await hosts.kill(number)
    torch.testing.assert_close(await hosts.run(program(None)), await Hosts(3, tmp_path / "whole").run(program(None)))
    assert not hosts.told(LocalStateBehind)


@pytest.mark.parametrize("is_older", [False, True])
@pytest.mark.parametrize("order", [(True, False), (False, True)])
async def test_a_script_may_add_or_drop_its_optimizer_in_local(tmp_path, monkeypatch, order, is_older):
    first, second = (Plain(count=count, schedule=SCHEDULES["step"]) for count in (3, 6))
    for script, is_named in zip((first, second), order, strict=True):
        script.own = {"count": script.count}
        script.local = [script.optimizer, script.own, script.scheduler] if is_named else [script.own]
    with monkeypatch.context() as older:
        if is_older and order[0]:  # it has saved only what the script names
            older.setattr(LocalObjects, "find", lambda *_: None)
        await outcome(tmp_path, first)
    trained = await outcome(tmp_path, second)
    torch.testing.assert_close(trained, Plain(schedule=SCHEDULES["step"]).by_hand().model.state_dict())
    assert second.own == {"count": 3}


async def test_a_rate_that_cannot_take_effect_is_refused(tmp_path, monkeypatch):
    first, second = Plain(count=3), Plain(rate=0.5)
    first.local, second.local = [first.optimizer], [second.optimizer]
    with monkeypatch.context() as older:
        older.setattr(LocalObjects, "find", lambda *_: None)
        await outcome(tmp_path, first)
    error = await outcome(tmp_path, second)
    assert isinstance(error, ConfigError) and "lr of Adam" in str(error) and not second.rates


async def test_another_kind_of_optimizer_begins_anew_with_a_note(tmp_path):
    second = Plain()
    second.optimizer = SGD(second.model.parameters(), 0.01)
    await continued(tmp_path, Plain(count=3), second)
    assert second.rates == [0.01] * 3 and "Adam" in str(*second.said)


class Unsavable(Plain):
    def build(self):
        super().build()
        self.optimizer.param_groups[0]["ticks"] = itertools.count()


class Twins(Plain):
    def build(self):
        self.optimizer, self.other = (Adam(self.model.parameters(), self.rate) for _ in range(2))


class LateSchedule(Plain):
    def train(self, round):
        self.scheduler = self.scheduler or lr_scheduler.StepLR(self.optimizer, 2)
        super().train(round)


@pytest.mark.parametrize(("kind", "trainings"), [(Unsavable, 0), (Twins, 1), (LateSchedule, 2)])
async def test_what_a_restart_would_lose_stops_the_site_until_it_is_mended(tmp_path, kind, trainings):
    script = kind()
    error = await outcome(tmp_path, script)
    assert isinstance(error, PolicyError) and error.rules == ("unsaved_state",) and len(script.rates) == trainings
    mended = Plain()
    assert isinstance(await outcome(tmp_path, mended), dict) and len(mended.rates) == 7 - max(trainings, 1)
    assert isinstance(await outcome(None, kind()), dict)


async def test_optimizers_that_look_alike_are_told_apart_by_their_places_in_local(tmp_path):
    first, second = Twins(count=3), Twins()
    for script in (first, second):
        script.local = [script.other, script.optimizer]
    await continued(tmp_path, first, second)
    torch.testing.assert_close(second.model.state_dict(), Plain().by_hand().model.state_dict())


async def test_a_site_whose_state_lags_does_not_draw_its_random_numbers_again(tmp_path):
    await outcome(tmp_path, Plain(count=3))
    drawn = torch.rand(1)  # as by a round whose save is lost
    for is_repeated in (True, False):
        if not is_repeated:
            max((tmp_path / "0").glob("local-state-*")).unlink()
        script = Plain(count=3)
        torch.manual_seed(1)
        await outcome(tmp_path, script)
        assert torch.equal(torch.rand(1), drawn) == is_repeated
