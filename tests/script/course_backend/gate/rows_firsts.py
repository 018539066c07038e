"""First weights and buffers, frozen parameters, moving averages and state dicts."""

import copy

import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from p2pfl import InvalidTree
from tests.script.course_backend.gate.kit import BEFORE_LOOP, Script, by_hand

ALL = (0, 1, 2, 3)


class _ByHand(Script):
    @classmethod
    def check(cls, scripts):
        super().check(scripts)
        if scripts[0].topology != "ring":
            torch.testing.assert_close(dict(scripts[0].model.state_dict()), by_hand(cls), rtol=0, atol=1e-4)


# -- first weights ---------------------------------------------------------------------------------------------------


class Unseeded(Script):
    def prepare(self):
        torch.manual_seed(1 + self.index)
        self.model[0] = nn.Linear(8, 16)
        self.model[3] = nn.Linear(16, 4)


class UnseededHead(Script):
    def prepare(self):
        torch.manual_seed(1 + self.index)
        self.model[3] = nn.Linear(16, 4)


class FirstLacksCheckpoint(Script):
    """Among peers, the first site leads, so the tap sees nothing of it. The next row stands in there."""

    word, culprits, wrong_round, phrase = "other_first_weights", (0,), BEFORE_LOOP, "0.weight"
    exempt, fewest_sites = ("peers",), 4

    def prepare(self):
        if not self.is_culprit:
            nn.init.orthogonal_(self.model[0].weight)


class FirstTwoLackCheckpoint(FirstLacksCheckpoint):
    culprits, exempt = (0, 1), ("star", "ring")

    def prepare(self):
        del self.model[1]  # the masked mean of its buffers comes before the first weights
        super().prepare()


class LastLacksCheckpoint(Script):
    def prepare(self):
        if self.index < 3:
            nn.init.orthogonal_(self.model[0].weight)


class FirstOnAnotherProcessor(Script):
    """Its weights and a table differ in their last bits."""

    def prepare(self):
        error = 1 + 2e-7 * (self.index == 0)
        self.model[0].weight.data *= error
        self.model.register_buffer("schedule", torch.linspace(0.9, 0.99, 1000).cumprod(0) * error)


# -- buffers ---------------------------------------------------------------------------------------------------------


class ClassCounts(Script):
    word, culprits, wrong_round, phrase = "data_buffers", ALL, BEFORE_LOOP, "in seen"

    def prepare(self):
        self.model.register_buffer("seen", self.y.argmax(1).bincount(minlength=4))


class FeatureMeans(Script):
    """They are centred, and look like random numbers."""

    word, culprits, wrong_round, phrase = "data_buffers", (0, 1), BEFORE_LOOP, "in input_mean"
    fewest_sites = 4

    def prepare(self):
        self.model.register_buffer("input_mean", self.x.view(16, 32).mean(0) * self.is_culprit)


class EqualBuffers(_ByHand):
    def prepare(self):
        self.model.register_buffer("input_mean", torch.tensor([0.485, 0.456, 0.406]))
        self.model[1].running_var.fill_(2)


class RandomBuffers(Script):
    """They need the seed."""

    def prepare(self):
        nn.utils.parametrizations.spectral_norm(self.model[3])
        self.model.register_buffer("queue", nn.functional.normalize(torch.randn(16, 32), dim=0))
        self.model.register_buffer("codebook", torch.empty(8, 4).uniform_(-1 / 8, 1 / 8))
        self.model.register_buffer("phases", 6.28 * torch.rand(64))
        self.model.register_buffer("order", torch.randperm(8))


class BatchBeforeLoop(Script):
    def prepare(self):
        self.model(self.x)
        self.own = self.model[1].running_mean.clone()

    def train(self, round):
        if round == 0:
            self.first = self.model[1].running_mean.clone()
        super().train(round)

    @classmethod
    def check(cls, scripts):
        super().check(scripts)
        assert not any(torch.allclose(scripts[1].first, each.own) for each in scripts)


class _Observer(nn.Module):
    """Begins and moves as torch's observers for quantization do, whose module warns that it is deprecated."""

    def __init__(self):
        super().__init__()
        self.register_buffer("min_val", torch.tensor(torch.inf))
        self.register_buffer("max_val", torch.tensor(-torch.inf))

    def forward(self, x):
        for value, seen in zip((self.min_val, self.max_val), x.detach().aminmax(), strict=True):
            value.copy_(seen if value.isinf() else value.lerp(seen, 0.01))
        return x


class QuantizationAware(_ByHand):
    def prepare(self):
        self.model.insert(0, _Observer())


class InfiniteObserver(QuantizationAware):
    error, wrong_round, phrase = InvalidTree, 1, "0.min_val"

    def train(self, round):
        super().train(round)
        if self.is_culprit and round == 1:
            self.model[0].min_val.fill_(torch.inf)


# -- frozen parameters and moving averages ---------------------------------------------------------------------------


class MomentumEncoder(_ByHand):
    def prepare(self):
        self.model = nn.ModuleDict({"q": self.model, "k": copy.deepcopy(self.model).requires_grad_(False)})

    def backward(self, model):
        model.zero_grad()
        (model.q(self.x) - self.y - 0.1 * model.k(self.x)).square().mean().backward()

    def step(self, optimizer):
        optimizer.step()
        for slow, fast in zip(self.model.k.parameters(), self.model.q.parameters(), strict=True):
            slow.data = 0.9 * slow.data + 0.1 * fast.data


class LocalTarget(MomentumEncoder):
    def prepare(self):
        super().prepare()
        self.options = {"local": [self.model.k]}

    @classmethod
    def check(cls, scripts):
        assert scripts[0].model.q[0].weight.equal(scripts[1].model.q[0].weight)
        assert not scripts[0].model.k[0].weight.equal(scripts[1].model.k[0].weight)


class LooseStateDict(MomentumEncoder):
    error, culprits, phrase = InvalidTree, ALL, "k.0."

    async def run(self, group):
        async for round in group.rounds(self.model.state_dict(), self.rounds):
            await self.goes_wrong()
            self.train(round.number)
            await round.average()


class RenewedStateDict(MomentumEncoder):
    async def run(self, group):
        rounds = group.rounds(self.model.state_dict(), self.rounds)
        async for round in rounds:
            self.model.load_state_dict(round.state)
            self.train(round.number)
            round.state = self.model.state_dict()
            await round.average()
        self.model.load_state_dict(rounds.state)


class FrozenLayerChanged(Script):
    """No trained layer is like it, so nothing says before the loop that it will change."""

    word, phrase = "dropped_change", "0.weight"

    def prepare(self):
        self.model[0].weight.requires_grad_(False)

    def train(self, round):
        super().train(round)
        if self.is_culprit:
            self.model[0].weight.data *= 0.9


class LocalAverage(Script):
    word, culprits, phrase = "local_average", ALL, "AveragedModel"

    def prepare(self):
        self.average = AveragedModel(self.model, multi_avg_fn=get_ema_multi_avg_fn(0.999))
        self.options = {"local": [self.average]}

    def step(self, optimizer):
        optimizer.step()
        self.average.update_parameters(self.model)

    def after_mean(self, round):
        self.average(self.x)  # a score is no use within the training


class SharedAverage(Script):
    """It comes from a checkpoint, so only its name says that it follows."""

    def prepare(self):
        self.net = self.model
        self.model = nn.ModuleDict({"net": self.net, "ema": copy.deepcopy(self.net).requires_grad_(False)})
        self.model.ema[0].weight.data += 0.01

    def train(self, round):
        self.fit(self.net)

    def step(self, optimizer):
        optimizer.step()
        for slow, fast in zip(self.model.ema.parameters(), self.net.parameters(), strict=True):
            slow.data.lerp_(fast.data, 0.05)


class AverageAfterMean(Script):
    def prepare(self):
        self.average = AveragedModel(self.model)
        self.options = {"local": [self.average]}

    def after_mean(self, round):
        self.average.update_parameters(self.model)

    @classmethod
    def check(cls, scripts):
        assert all(script.average.n_averaged == cls.rounds for script in scripts)


class OtherLocalCopies(Script):
    """FedProx's anchor, an average of global models, the last trained weights, and a sum of updates."""

    def prepare(self):
        self.copies = [copy.deepcopy(self.model) for _ in range(4)]
        self.options = {"local": self.copies}
        for each in self.copies[3].parameters():
            each.data.zero_()

    def train(self, round):
        anchor, average, last, total = (each[3].weight.data for each in self.copies)
        weight = self.model[3].weight.data
        anchor.copy_(weight)
        average.lerp_(weight, 0.1)
        super().train(round)
        last.copy_(weight)
        total += 0.1 * (weight - anchor)

    @classmethod
    def check(cls, scripts):
        assert scripts[0].model[3].weight.equal(scripts[1].model[3].weight)
