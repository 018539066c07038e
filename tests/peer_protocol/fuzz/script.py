"""The script that each member runs, with the checks that it can make on a result at once."""

import asyncio
import itertools
import math
from contextlib import asynccontextmanager, suppress

import numpy as np

import p2pfl
from tests.peer_protocol.fuzz.model import as_lists, marks_of, new_model, train
from tests.peer_protocol.fuzz.record import Call, Fault, now


class Orders:
    """What a trial tells its running scripts."""

    def __init__(self):
        self.leaving = set()
        self.impatient = set()  # they may cancel their next call
        self.last_mean = math.inf
        self.tokens = itertools.count(1)

    @property
    def is_ending(self):
        return self.last_mean < math.inf


class Script:
    def __init__(self, trial, group, member):
        self.plan = trial.plan
        self.rng = trial.rng
        self.record = trial.record
        self.orders = trial.orders
        self.identities = trial.hosts.identities
        self.group = group
        self.member = member
        self.process = self.record.processes_of(member)[-1]
        self.round = 0
        self.unnamed = 0  # calls in this round
        self.worked = 0  # seconds since the last call
        self.travelling = None  # with overlap, the call for the mean of the round before

    async def run(self):
        self.process.entered = now()
        first = 1e6 if self.record.calls else 0.0  # the first weights of a later process must never count
        try:
            return as_lists(await (self.in_rounds if self.plan.has_rounds else self.with_bare_calls)(first))
        finally:
            self.process.left = now()
            self.record.changed.set()

    # -- the two loops -----------------------------------------------------------------------------------------------

    async def in_rounds(self, first):
        plan = self.plan
        model = new_model(plan, first)
        async for each in self.group.rounds(model, 10**6, momentum=plan.momentum, bits=plan.bits, overlap=plan.overlap):
            await self.begin_round(each.number)
            await (self.end_overlapped_round if plan.overlap else self.end_round)(each, model)
            if self.member in self.orders.leaving:
                break
            if self.orders.is_ending and self.member == 0:
                await self.group.finish()
        return model

    async def end_round(self, round, model):
        call = self.note_call("mean", *self.train(model))
        async with self.perhaps_cancelled():
            await round.average(self.weight)
            call.counted = round.counted
        if round.counted:
            self.note_model(self.round + 1, model)
            self.record.note_counted(self.member, self.round)
        await self.evaluate()

    async def end_overlapped_round(self, round, model):
        """The group gets this round's mean as its last call."""
        token, marks = self.train(model)
        async with self.perhaps_cancelled():
            await round.average(self.weight)
        if round.counted:
            self.travelling.counted = True
            self.record.note_counted(self.member, self.round - 1)
        await self.evaluate()
        self.travelling = self.note_call("mean", token, marks)

    async def with_bare_calls(self, first):
        model = await self.group.start_from({**new_model(self.plan, first), "means": first})
        while self.member not in self.orders.leaving and round(model["means"]) < self.orders.last_mean:
            means = round(model["means"])
            assert abs(model["means"] - means) < 1e-9 and means < 1e5, "a stale value"
            self.note_model(means, model)
            await self.begin_round(means)
            trained = {name: np.copy(leaf) for name, leaf in model.items()} | {"means": means + 1.0}
            call = self.note_call("mean", *self.train(trained))
            with suppress(p2pfl.SumLost):
                async with self.perhaps_cancelled():
                    model = await self.group.average(trained, weight=self.weight, bits=self.plan.bits)
                    self.note_result(call, as_lists(model))
            if call.counted:
                self.record.note_counted(self.member, means)
            self.round = round(model["means"]) - 1  # the periodic calls follow the group's count
            await self.evaluate()
        return model

    # -- the parts of a round ----------------------------------------------------------------------------------------

    @property
    def weight(self):
        return self.plan.weight(self.member, self.round)

    async def begin_round(self, number):
        self.round = number
        self.unnamed = 0
        self.process.rounds.append((now(), number))
        await self.work(self.plan.training_seconds(self.member, number))
        for metric in self.plan.metrics_of(number, before_mean=True):
            await self.pool(metric)

    def train(self, model):
        token = next(self.orders.tokens)
        train(model, self.member, token)
        return token, marks_of(model)

    async def evaluate(self):
        if seconds := self.plan.long_evaluation_seconds(self.member, self.round):
            await self.work(seconds)
        for metric in self.plan.metrics_of(self.round, before_mean=False):
            await self.work(self.plan.trainings[self.member] / 10)
            await self.pool(metric)

    async def work(self, seconds):
        if self.plan.is_erratic and seconds <= 1:
            seconds = self.rng.choice([0.01, 0.1, 0.7])
        else:
            seconds -= self.rng.uniform(0, 0.05) * min(seconds, self.plan.seconds)
        await asyncio.sleep(seconds)
        self.worked += seconds

    @asynccontextmanager
    async def perhaps_cancelled(self):
        is_impatient = self.member in self.orders.impatient
        self.orders.impatient.discard(self.member)
        try:
            async with asyncio.timeout(self.rng.choice([0.001, 0.05, 0.2, 0.7]) if is_impatient else None):
                yield
        except TimeoutError:
            self.record.faults.append(Fault("cancel", self.member, now(), now()))

    # -- metrics -----------------------------------------------------------------------------------------------------

    async def pool(self, metric):
        self.unnamed += not metric.name
        call = self.note_call(metric.name or f"unnamed {self.unnamed}", next(self.orders.tokens))
        value = np.zeros((3, self.plan.count), np.int64)
        value[:, self.member] = call.token, 1 + metric.place, 1 + self.round * self.plan.has_rounds
        with suppress(p2pfl.SumLost):
            async with self.perhaps_cancelled():
                total = await self.summed(metric, value)
                if not self.group.contributors:
                    assert not total.any() and not self.group.counted
                    return
                self.note_result(call, total.tolist())
                self.check_total(metric, call, total)

    async def summed(self, metric, value):
        """A metric without a name is known by its key."""
        if metric.name and not self.plan.has_keys:
            return await self.group.sum(value, name=metric.name)
        key = f"metric {metric.place}"
        return (await self.group.sum({key: value}, name=metric.name))[key]

    def check_total(self, metric, call, total):
        tokens, places, rounds = total
        inside = np.flatnonzero(tokens)
        assert set(places[inside]) == {1 + metric.place}, "calls are mixed"
        assert len(set(rounds[inside])) == 1, "rounds are mixed"
        assert not self.plan.has_rounds or rounds[inside[0]] == 1 + self.round, "a result of another round"
        assert self.group.counted == (tokens[self.member] == call.token)
        assert set(self.group.contributors) <= {self.identities[member].peer_id for member in inside}

    # -- the record --------------------------------------------------------------------------------------------------

    def note_call(self, kind, token, marks=None):
        call = Call(self.process, kind, self.round, token, now(), min(self.worked, self.seconds_since_mean()), marks)
        self.worked = 0
        self.record.calls.append(call)
        return call

    def seconds_since_mean(self):
        """With overlap, the time for a call begins when the mean of the round before has arrived."""
        if self.travelling is None or self.travelling.round != self.round - 1:
            return math.inf
        means = self.record.means
        return max(0, now() - self.process.learnt_of(means[self.round - 1])) if len(means) >= self.round else 0

    def note_result(self, call, result):
        call.counted = self.group.counted
        assert self.record.results.setdefault(self.group.step, result) == result, "two results of one step"

    def note_model(self, rounds, model):
        assert self.record.models.setdefault(rounds, as_lists(model)) == as_lists(model), "two models of one round"
