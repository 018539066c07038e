"""Pooled calls that differ among the sites, and the ends of loops."""

import pytest

from p2pfl.errors import InvalidTree, P2pflError
from tests.script.course_backend.gate.kit import Script

LOSS, ACCURACY = 2.0, 0.9


class _Pooling(Script):
    """Pools after each mean. A culprit goes wrong just before that."""

    rounds = 2

    def train(self, round):
        self.fit(self.model, 1)  # these rows are about their calls

    async def run(self, group):
        self.pooled = []
        async for round in group.rounds(self.model, self.rounds):
            self.train(round.number)
            await round.average()
            await self.goes_wrong()
            self.pooled.append(await self.pool(group, LOSS, ACCURACY))

    @classmethod
    def check(cls, scripts):
        super().check(scripts)
        assert all(script.pooled == [pytest.approx((LOSS, ACCURACY))] * cls.rounds for script in scripts)


class SwappedCalls(_Pooling):
    error, phrase = InvalidTree, "accuracy"

    async def pool(self, group, loss, accuracy):
        metrics = [("loss", loss), ("accuracy", accuracy)]
        for name, value in reversed(metrics) if self.is_culprit else metrics:
            await group.average(value, weight=1, name=name)


class SwappedAtTheFirstSite(SwappedCalls):
    culprits = (0,)


class SwappedKeys(SwappedCalls):
    async def pool(self, group, loss, accuracy):
        metrics = [{"loss": loss}, {"accuracy": accuracy}]
        for each in reversed(metrics) if self.is_culprit else metrics:
            await group.average(each, weight=1)


class SwappedBeforeTheLoop(SwappedCalls):
    async def run(self, group):
        await self.goes_wrong()
        await self.pool(group, LOSS, ACCURACY)


class ExtraNamedCall(_Pooling):
    error, phrase = InvalidTree, "accuracy"

    async def pool(self, group, loss, accuracy):
        if self.is_culprit:
            await group.average(accuracy, weight=1, name="accuracy")
        await group.average(loss, weight=1)


class ExtraCallLast(_Pooling):
    """The others are in their next round by then, and the kind of the error depends on the topology."""

    error, phrase = P2pflError, "same calls"

    async def pool(self, group, loss, accuracy):
        if self.is_culprit:
            await group.average(accuracy, weight=1)


class ADictInAnotherOrder(_Pooling):
    async def pool(self, group, loss, accuracy):
        own = {"accuracy": accuracy, "loss": loss} if self.index % 2 else {"loss": loss, "accuracy": accuracy}
        pooled = await group.average(own, weight=1)
        return pooled["loss"], pooled["accuracy"]


class CallsThatRepeatAName(_Pooling):
    async def pool(self, group, loss, accuracy):
        return tuple([await group.average(each, weight=1, name="metric") for each in (loss, accuracy)])


class AnUnnamedMeanAndSum(_Pooling):
    async def pool(self, group, loss, accuracy):
        return await group.average(loss, weight=1), await group.sum(accuracy / self.sites)


class AllBreakInOneRound(Script):
    async def run(self, group):
        async for round in group.rounds(self.model, 5):
            self.train(round.number)
            await round.average()
            if await group.average(round.number, weight=1) == 1:
                break
        self.last = round.number

    @classmethod
    def check(cls, scripts):
        assert {script.last for script in scripts} == {1}


class OneSiteCallsFinish(Script):
    async def run(self, group):
        async for round in group.rounds(self.model, 5):
            self.train(round.number)
            await round.average()
            await group.average(LOSS, weight=1)
            if (self.index, round.number) == (1, 1):
                await group.finish()
