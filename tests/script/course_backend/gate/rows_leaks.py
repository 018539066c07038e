"""Scripts whose masked sums or noise could show a site: pooled ratios, a large weight, and Opacus."""

import warnings
from fractions import Fraction

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import p2pfl
from tests.script.course_backend.gate.kit import Script

COUNTS = [(88, 127), (170, 199), (51, 83), (139, 151)]


class PooledAccuracy(Script):
    async def run(self, group):
        self.pooled = []
        correct, rows = COUNTS[self.index]
        async for round in group.rounds(self.model, self.rounds):
            self.train(round.number)
            await round.average()
            ratio = correct / rows
            numbers = await group.average({"accuracy": ratio, "rate": 0.1 / 3, "common": 200 / 297}, weight=1)
            weighted = await group.average(ratio, weight=rows, name="weighted")
            self.pooled.append({**numbers, "weighted": weighted, "sum": await group.sum(ratio)})

    @classmethod
    def check(cls, scripts):
        exact = float(sum(Fraction(*each) for each in COUNTS))
        expected = {"accuracy": exact / 4, "rate": 0.1 / 3, "common": 200 / 297, "weighted": 448 / 560, "sum": exact}
        assert scripts[0].pooled == [pytest.approx(expected, rel=1e-12)] * cls.rounds


class EmbeddingTable(Script):
    def prepare(self):
        self.model = nn.Embedding(200, 4)
        self.x = torch.randint(8, (64,), generator=self.draw) + 8 * self.index


class _Heavy(Script):
    rows, fewest_sites = 0, 4

    def prepare(self):
        self.weight = self.rows if self.is_culprit else 50


class SiteWith87Percent(_Heavy):
    rows = 1000


class SiteWith94Percent(_Heavy):
    rows = 2350


class SiteWith98Percent(_Heavy):
    """A ring has no masks, which could fail to hide it."""

    rows, word, phrase, exempt = 7350, "unequal_sums", "% of the weight", ("ring",)


class UnmaskedSiteWith98Percent(_Heavy):
    """Peers and a star have masks."""

    rows, exempt = 7350, ("peers", "star")


class PooledWith98Percent(Script):
    """A ring has no masks."""

    word, exempt, fewest_sites = "unequal_sums", ("ring",), 4

    async def run(self, group):
        await self.goes_wrong()
        await group.average({"loss": 1.0 + self.index}, weight=7350 if self.is_culprit else 50)
        await super().run(group)


class _Opacus(Script):
    rounds, noise_multiplier = 2, 1.0

    def generator(self):
        return None

    def prepare(self):
        opacus = pytest.importorskip("opacus")
        self.bare = nn.Linear(8, 4)
        with warnings.catch_warnings(action="ignore"):  # of its generator
            self.model, self.optimizer, self.loader = opacus.PrivacyEngine().make_private(
                module=self.bare,
                optimizer=torch.optim.SGD(self.bare.parameters(), 0.1),
                data_loader=DataLoader(TensorDataset(self.x, self.y), 32),
                noise_multiplier=self.noise_multiplier,
                max_grad_norm=1.0,
                noise_generator=self.generator(),
            )

    def train(self, round):
        for x, y in self.loader:
            self.optimizer.zero_grad()
            with warnings.catch_warnings(action="ignore"):  # torch warns of Opacus' hooks
                (self.model(x) - y).square().mean().backward()
            self.optimizer.step()


class SeededOpacus(_Opacus):
    word, phrase, culprits = "seeded_noise", "RecordNoise", (0, 1, 2, 3)


class OpacusWithOwnGenerator(_Opacus):
    """The script's seed is only for the first weights."""

    def generator(self):
        return torch.Generator().manual_seed(2**62 + self.index)


class OpacusThatOnlyClips(_Opacus):
    noise_multiplier = 0.0


class _RecordNoise(_Opacus):
    def prepare(self):
        super().prepare()
        self.options = {"noise": p2pfl.RecordNoise(self.optimizer, self.loader, epsilon=50)}


class RecordNoiseWithAMetric(_RecordNoise):
    """The number may come from public rows."""

    async def run(self, group):
        await super().run(group)
        await group.average({"loss": 1.0}, weight=1)


class StepBesideRecordNoise(_RecordNoise):
    word, phrase, wrong_round = "no_epsilon", "outside of the step", 1

    def train(self, round):
        super().train(round)
        if self.is_culprit and round == self.wrong_round:
            self.bare.bias.data += 0.1 * self.y.mean(0)
