"""When torch scripts build their optimizers, and what those train beside the model."""

import random
from copy import deepcopy

import numpy as np
import torch
from torch import nn
from torch.optim import SGD, Adam, lr_scheduler, swa_utils
from torch.utils.data import DataLoader, TensorDataset

from tests.script.restarts.kit import STEPS, Recipe, arrays_of, network


def descend(optimizer, loss):
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


class _NewEachRound(Recipe):
    def train(self, number):
        self.optimizer = SGD(self.model.parameters(), 0.1, 0.5)
        super().train(number)
        del self.optimizer


class McMahan(_NewEachRound):
    """Its only state is that of the generator which shuffles."""

    def batches(self):
        return DataLoader(TensorDataset(self.x, self.y), batch_size=8, shuffle=True)


class Mixup(_NewEachRound):
    """It draws from numpy and from Python."""

    def loss(self, x, y):
        share = np.random.beta(1, 1)
        order = random.sample(range(len(x)), len(x))
        return super().loss(share * x + (1 - share) * x[order], share * y + (1 - share) * y[order])


class FedProx(_NewEachRound):
    has_state = False

    def train(self, number):
        self.anchors = [each.detach().clone() for each in self.model.parameters()]
        super().train(number)

    def loss(self, x, y):
        pairs = zip(self.model.parameters(), self.anchors, strict=True)
        return super().loss(x, y) + 0.1 * sum((each - anchor).square().sum() for each, anchor in pairs)


class SeededLoader(Recipe):
    """Dropout, and a loader with a generator of its own."""

    def build(self):
        return nn.Sequential(nn.Dropout(0.2), network())

    def prepare(self):
        self.optimizer = Adam(self.model.parameters(), 0.02)
        generator = torch.Generator().manual_seed(self.index)
        self.loader = DataLoader(TensorDataset(self.x, self.y), batch_size=8, shuffle=True, generator=generator)
        self.options = {"local": [generator]}

    def batches(self):
        return self.loader


class LazyOptimizer(Recipe):
    """It is built at its first use, as Lightning's configure_optimizers is."""

    optimizer = None

    def train(self, number):
        self.optimizer = self.optimizer or Adam(self.model.parameters(), 0.02)
        super().train(number)


class RebuiltOptimizer(Recipe):
    """ReLoRA begins with new moments in every third round."""

    def prepare(self):
        self.optimizer = Adam(self.model.parameters(), 0.02)

    def train(self, number):
        if number % 3 == 0:
            self.optimizer = Adam(self.model.parameters(), 0.02)
        super().train(number)


class CarriedMoments(Recipe):
    """A new optimizer in each round, which loads the state of the last one from a variable."""

    stop = "lost its moments"

    def prepare(self):
        self.carried = {}

    def train(self, number):
        self.optimizer = Adam(self.model.parameters(), 0.02)
        if self.carried:
            self.optimizer.load_state_dict(self.carried["optimizer"])
        super().train(number)
        self.carried["optimizer"] = self.optimizer.state_dict()
        del self.optimizer


class CarriedMomentsInLocal(CarriedMoments):
    stop = None

    def prepare(self):
        super().prepare()
        self.options = {"local": [self.carried]}


class GradualUnfreezing(Recipe):
    """It trains the head first, and adds the body to the optimizer later."""

    def prepare(self):
        self.optimizer = Adam(self.model[2].parameters(), 0.02)

    def train(self, number):
        if number >= 1 and len(self.optimizer.param_groups) == 1:
            self.optimizer.add_param_group({"params": self.model[0].parameters(), "lr": 0.005})
        self.model.zero_grad()
        super().train(number)


class MuonAndAdam(Recipe):
    """As in the speedruns of nanoGPT, matrices and vectors have an optimizer each."""

    def prepare(self):
        matrices = [each for each in self.model.parameters() if each.dim() == 2]
        vectors = [each for each in self.model.parameters() if each.dim() == 1]
        self.optimizers = [torch.optim.Muon(matrices, 0.02, ns_steps=0), Adam(vectors, 0.02)]
        self.schedulers = [lr_scheduler.ExponentialLR(each, 0.95) for each in self.optimizers]

    def step(self, x, y):
        self.model.zero_grad()
        self.loss(x, y).backward()
        for each in (*self.optimizers, *self.schedulers):
            each.step()


class Lbfgs(Recipe):
    def prepare(self):
        self.optimizer = torch.optim.LBFGS(self.model.parameters(), 0.1, max_iter=2, history_size=3)

    def train(self, number):
        def closure():
            self.optimizer.zero_grad()
            loss = self.loss(self.x, self.y)
            loss.backward()
            return loss

        self.optimizer.step(closure)


class _Lookahead(torch.optim.Optimizer):
    """A wrapper that shares the groups of its inner optimizer, and has slow weights as its own state."""

    def __init__(self, inner):
        super().__init__(inner.param_groups, {"count": 0})
        self.inner = inner

    @torch.no_grad()
    def step(self):
        self.inner.step()
        for group in self.param_groups:
            group["count"] += 1
            for each in group["params"] if group["count"] % 3 == 0 else ():
                slow = self.state[each].setdefault("slow", each.clone())
                each.copy_(slow.lerp_(each, 0.5))


class Lookahead(Recipe):
    def prepare(self):
        self.optimizer = _Lookahead(Adam(self.model.parameters(), 0.02))

    def train(self, number):
        for each, state in self.optimizer.state.items():  # or the slow weights would undo the mean
            state["slow"].copy_(each.detach())
        super().train(number)


class MixedPrecision(Recipe):
    """The scale begins too high, so the first steps are skipped."""

    def prepare(self):
        self.optimizer = SGD(self.model.parameters(), 0.1, 0.9)
        self.scaler = torch.amp.GradScaler("cpu", 2.0**10, growth_interval=5)

    def step(self, x, y):
        self.optimizer.zero_grad()
        self.scaler.scale(self.loss(x, y)).backward()
        if self.scaler.get_scale() > 2.0**8:  # in place of an overflow, which would depend on the processor
            self.model[0].weight.grad.fill_(torch.inf)
        self.scaler.step(self.optimizer)
        self.scaler.update()


class TrainedCopy(Recipe):
    """The optimizer trains a copy, which gets the global model at the top of each round."""

    def prepare(self):
        self.copy = deepcopy(self.model)
        self.optimizer = Adam(self.copy.parameters(), 0.02)

    def loss(self, x, y):
        return (self.copy(x) - y).square().mean()

    def train(self, number):
        self.copy.load_state_dict(self.model.state_dict())
        super().train(number)
        self.model.load_state_dict(self.copy.state_dict())


class MasterWeights(Recipe):
    """As in Megatron, the optimizer has its own weights of a higher precision."""

    def prepare(self):
        self.masters = [each.detach().double() for each in self.model.parameters()]
        self.optimizer = Adam(self.masters, 0.02)

    def train(self, number):
        pairs = list(zip(self.masters, self.model.parameters(), strict=True))
        for master, each in pairs:
            master.copy_(each.detach())
        for x, y in self.batches():
            self.model.zero_grad()
            self.loss(x, y).backward()
            for master, each in pairs:
                master.grad = each.grad.double()
            self.optimizer.step()
            for master, each in pairs:
                each.detach().copy_(master)


class FlowerClient(Recipe):
    """The model is a list of arrays, which a torch network gets and gives back."""

    is_tree = True

    def build(self):
        self.net = network()
        return list(arrays_of(self.net).values())

    def prepare(self):
        self.optimizer = SGD(self.net.parameters(), 0.1, 0.9)

    def loss(self, x, y):
        return (self.net(x) - y).square().mean()

    def train(self, number):
        self.net.load_state_dict(dict(zip(self.net.state_dict(), map(torch.tensor, self.model), strict=True)))
        super().train(number)
        self.model = list(arrays_of(self.net).values())

    def weights(self):
        return {str(at): each.copy() for at, each in enumerate(self.model)}

    def load(self, weights):
        self.model = list(weights.values())


class FedPer(Recipe):
    personalized = ("2.",)

    def prepare(self):
        self.optimizer = SGD(self.model.parameters(), 0.1, 0.9)
        self.options = {"local": [self.model[2]]}


class Ditto(Recipe):
    """Each site also trains a model of its own, which is drawn to the global one. Both have running statistics."""

    def build(self):
        return nn.Sequential(nn.BatchNorm1d(4, affine=False), network())

    def prepare(self):
        self.own = deepcopy(self.model)
        self.optimizer = SGD(self.model.parameters(), 0.1, 0.5)
        self.own_optimizer = SGD(self.own.parameters(), 0.1, 0.5)

    def train(self, number):
        anchors = [each.detach().clone() for each in self.model.parameters()]
        for x, y in self.batches():
            pairs = zip(self.own.parameters(), anchors, strict=True)
            pull = sum((each - anchor).square().sum() for each, anchor in pairs)
            descend(self.own_optimizer, (self.own(x) - y).square().mean() + 0.1 * pull)
        super().train(number)

    def result(self):
        return self.weights() | arrays_of(self.own, "own.")


class Dcgan(Recipe):
    """The generator is shared. Each site keeps its discriminator, whose spectral norm has buffers."""

    def prepare(self):
        self.critic = nn.Sequential(nn.Linear(2, 6), nn.Tanh(), nn.utils.spectral_norm(nn.Linear(6, 3)))
        self.optimizer = Adam(self.model.parameters(), 0.02, (0.5, 0.999))
        self.critic_optimizer = Adam(self.critic.parameters(), 0.02, (0.5, 0.999))

    def step(self, x, y):
        fake = self.model(torch.randn_like(x))
        softplus = nn.functional.softplus
        descend(self.critic_optimizer, (softplus(-self.critic(y)) + softplus(self.critic(fake.detach()))).mean())
        descend(self.optimizer, softplus(-self.critic(fake)).mean())

    def result(self):
        return self.weights() | arrays_of(self.critic, "critic.")


class SoftActorCritic(Recipe):
    """The temperature is a lone tensor with an optimizer of its own, and the target network is local."""

    def prepare(self):
        self.target = deepcopy(self.model).requires_grad_(False)
        self.log_alpha = torch.zeros(1, requires_grad=True)
        self.optimizer = Adam(self.model.parameters(), 0.02)
        self.alpha_optimizer = Adam([self.log_alpha], 0.05)
        self.options = {"local": [self.target]}

    def step(self, x, y):
        spread = self.model(x).square().mean()
        descend(self.optimizer, self.loss(x, y + 0.5 * self.target(x)) - 0.1 * self.log_alpha.exp().item() * spread)
        descend(self.alpha_optimizer, self.log_alpha.exp() * (spread.item() - 1))
        for slow, each in zip(self.target.parameters(), self.model.parameters(), strict=True):
            slow.lerp_(each.detach(), 0.1)


class UncertaintyWeights(Recipe):
    """One optimizer trains the model, and the weights of two losses."""

    def prepare(self):
        self.log_variances = nn.Parameter(torch.zeros(2))
        self.optimizer = Adam([*self.model.parameters(), self.log_variances], 0.03)

    def loss(self, x, y):
        errors = (self.model(x) - y).square().mean(0)
        return (errors * (-self.log_variances).exp() + self.log_variances).sum()

    def result(self):
        return self.weights() | {"log_variances": self.log_variances.detach().numpy()}


class WeightAveraging(Recipe):
    """From the second round on, another scheduler takes over, and the global models are averaged."""

    def prepare(self):
        self.optimizer = SGD(self.model.parameters(), 0.1, 0.9)
        self.scheduler = lr_scheduler.CosineAnnealingLR(self.optimizer, 4)
        self.late_scheduler = swa_utils.SWALR(self.optimizer, 0.02, anneal_epochs=3)
        self.average = swa_utils.AveragedModel(self.model)
        self.options = {"local": [self.average]}

    def after_mean(self, number):
        if number == 0:
            self.scheduler.step()
        else:
            self.average.update_parameters(self.model)
            self.late_scheduler.step()

    def result(self):
        return self.weights() | arrays_of(self.average, "average.")


class MovingAverage(Recipe):
    """As in diffusion models, an average follows each step. It is a part of the model."""

    def build(self):
        net = network()
        return nn.ModuleDict({"net": net, "ema": deepcopy(net).requires_grad_(False)})

    def prepare(self):
        self.optimizer = Adam(self.model.net.parameters(), 0.02)

    def step(self, x, y):
        descend(self.optimizer, (self.model.net(x + 0.1 * torch.randn_like(x)) - y).square().mean())
        for slow, each in zip(self.model.ema.parameters(), self.model.net.parameters(), strict=True):
            slow.lerp_(each.detach(), 1 / STEPS)
