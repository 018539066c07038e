"""Every algorithm that corrects gradients gives the model of a hand-written loop, on awkward models and optimizers."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.optim import SGD, Optimizer

import p2pfl
from p2pfl.data.dataset import Dataset
from p2pfl.errors import P2pflError
from p2pfl.learn.model import Model
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.backends import fit_all
from p2pfl.learn.training.train import Fit

pytestmark = pytest.mark.slow
SITES, ROUNDS, EPOCHS, RATE, PULL, ROWS = 3, 3, 2, 0.2, 0.5, 4
X = torch.randn(SITES * ROWS, 3, generator=torch.Generator().manual_seed(0))
X[:, 0] = torch.arange(SITES).repeat_interleave(ROWS)  # each site has one batch, which names it
Y = torch.tensor([0, 0, 0, 1, 1, 1, 2, 1, 2, 0, 2, 2])
BATCHES = list(zip(X.split(ROWS), Y.split(ROWS), strict=True))


def by_site(x, n):
    return [(x[:, 0] == site).nonzero()[0] for site in range(n)]


class Plain(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(3, 3) for _ in range(SITES + 1))
        size = len(flat(self))
        vector_to_parameters(torch.randn(size, generator=torch.Generator().manual_seed(1)) / 2, self.parameters())

    def forward(self, x):
        for layer in self.layers[:-1]:
            x = layer(x).tanh()
        return self.layers[-1](x)


class Heads(Plain):
    def forward(self, x):
        return self.layers[int(x[0, 0])](self.layers[-1](x).tanh())


class Tied(Plain):
    def __init__(self):
        super().__init__()
        self.layers[1].weight = self.layers[0].weight


class Closures(Plain):
    """Reaches one layer only through a lambda, and one only through a hook."""

    def __init__(self):
        super().__init__()
        first, second = self.layers[:2]
        self.begin = lambda x: first(x).tanh()
        self.layers[-1].register_forward_hook(lambda layer, inputs, outputs: second(outputs))

    def forward(self, x):
        return self.layers[-1](self.begin(x))


class Sam(Optimizer):
    def __init__(self, weights):
        super().__init__(weights, {})
        self.base_optimizer = SGD(self.param_groups, lr=RATE)

    def step(self, closure):
        weights = self.param_groups[0]["params"]
        kept = [weight.detach().clone() for weight in weights]
        for weight in weights:
            weight.data.add_(weight.grad, alpha=0.1)
        closure()
        for weight, before in zip(weights, kept, strict=True):
            weight.data.copy_(before)
        self.base_optimizer.step()


class Lookahead(Optimizer):
    def __init__(self, weights):
        self._fast = [SGD(weights, lr=RATE)]  # some wrappers hold several
        super().__init__(self._fast[0].param_groups, {})
        self._slow = [weight.detach().clone() for weight in self.param_groups[0]["params"]]

    def step(self):
        self._fast[0].step()
        for weight, slow in zip(self.param_groups[0]["params"], self._slow, strict=True):
            weight.data.copy_(slow.lerp_(weight.data, 0.5))


class Subclass(SGD):
    def __init__(self, weights):
        SGD([torch.zeros(1)])  # torch hooks the step of a class when it first builds one
        super().__init__(weights, lr=RATE)

    def step(self):
        super().step()


PLAIN_SGD = partial(SGD, lr=RATE)


@dataclass(frozen=True)
class Row:
    model: Callable = Plain
    optimizer: Callable = PLAIN_SGD
    overflows: Callable | None = None  # by site and round: whether a GradScaler skips all steps
    has_batch: Callable = lambda site, round: True


ROW = {
    "unused layers": Row(Heads),
    "closures": Row(Closures),
    "tied weights": Row(Tied),
    "sam": Row(optimizer=Sam),
    "lookahead": Row(optimizer=Lookahead),
    "subclass": Row(optimizer=Subclass),
    "skipped steps": Row(overflows=lambda site, round: site == round),
    "skipped fused steps": Row(
        optimizer=partial(SGD, lr=RATE, fused=True), overflows=lambda site, round: site == round
    ),
    "no batch": Row(has_batch=lambda site, round: site != 1),
}
SETTINGS = {
    "fedprox": {"course.mu": PULL},
    "feddyn": {"course.alpha": PULL},
    "scaffold": {},
    "fednova": {},
    "led": {},
    "qgm": {"course.momentum": 0.5},
}
GOSSIP = ("led", "qgm")


def flat(module):
    return parameters_to_vector(module.parameters()).detach()


def loop(row, module, x, y, round):
    """The user's training, which knows of no correction."""
    site, optimizer = int(x[0, 0]), row.optimizer(module.parameters())
    scaler = torch.amp.GradScaler("cpu", enabled=row.overflows is not None)
    factor = torch.inf if row.overflows and row.overflows(site, round) else 1.0

    def backward():
        optimizer.zero_grad()
        scaler.scale(cross_entropy(module(x), y) * factor).backward()

    for _ in range(EPOCHS * row.has_batch(site, round)):
        backward()
        scaler.step(optimizer, *[backward] * isinstance(optimizer, Sam))
        scaler.update()


def local(row, site, round, start, drift=0.0, pull=0.0):
    """The weights and the number of steps after a corrected training, without any optimizer."""
    if not row.has_batch(site, round) or (row.overflows and row.overflows(site, round)):
        return start, 0
    module, (x, y) = row.model(), BATCHES[site]

    def gradient(at):
        vector_to_parameters(at, module.parameters())
        found = torch.autograd.grad(cross_entropy(module(x), y), [*module.parameters()], materialize_grads=True)
        return parameters_to_vector(found)

    weights, rate = start, RATE / 2 if row.optimizer is Lookahead else RATE
    for _ in range(EPOCHS):
        at = weights + 0.1 * gradient(weights) if row.optimizer is Sam else weights
        weights = weights - rate * (gradient(at) + drift + pull * (weights - start))
    return weights, EPOCHS


def star_by_hand(row, algorithm):
    common = flat(row.model())
    own = torch.zeros(SITES, len(common))
    pull = PULL if algorithm in ("fedprox", "feddyn") else 0.0
    for round in range(ROUNDS):
        drifts = own.mean(0) - own if algorithm == "scaffold" else -own
        ends, steps = zip(*(local(row, site, round, common, drifts[site], pull) for site in range(SITES)), strict=True)
        moved, steps = torch.stack(ends) - common, torch.tensor(steps).float().unsqueeze(1)
        change = moved.mean(0)
        if algorithm == "scaffold":
            own = torch.where(steps > 0, -drifts - moved / (steps * RATE), own)
        elif algorithm == "feddyn":
            own = own - PULL * moved
            change = change - own.mean(0) / PULL
        elif algorithm == "fednova":
            change = steps.mean() * (moved / steps.clamp(min=1)).mean(0)
        common = common + change
    return common


def gossip_by_hand(row, algorithm):
    """The mean of all models on a ring of three, on which each node hears all."""
    models = flat(row.model()).repeat(SITES, 1)
    own, owed = torch.zeros_like(models), torch.zeros_like(models)
    for round in range(ROUNDS):
        drifts = -own if algorithm == "led" else 0.5 * own
        ends, steps = zip(*(local(row, site, round, models[site], drifts[site]) for site in range(SITES)), strict=True)
        ends, way = torch.stack(ends), RATE * torch.tensor(steps).unsqueeze(1)
        if algorithm == "led":
            mixed = (ends + owed + (ends + owed).mean(0)) / 2
            own, owed = torch.where(way > 0, own + (mixed - ends) / way, own), (mixed - ends) * (way == 0)
        else:
            mixed = ends.mean(0).repeat(SITES, 1)
            own = torch.where(way > 0, (own + (models - mixed) / way) / 2, own)
        models = mixed
    return models.mean(0)


def course(row, algorithm, train):
    topology = {"topology.family": "ring", "topology.n": SITES} if algorithm in GOSSIP else {"topology.n": SITES + 1}
    settings = {**topology, **SETTINGS[algorithm], "partition.scheme": f"{__name__}:by_site", **train}
    outcome = p2pfl.simulate(model=row.model, data=(X, Y, X, Y), algorithm=algorithm, rounds=ROUNDS, settings=settings)
    return flat(outcome.module())


def function(row, algorithm, train=loop):
    def fit(module, x, y, round):
        train(row, module, x, y, round)

    return course(row, algorithm, {"train.function": fit})


def built_in(row, algorithm):
    return course(row, algorithm, {"train.lr": RATE, "train.epochs": EPOCHS, "train.batch_size": ROWS})


def script(row, algorithm, train=loop):
    def main():
        module = row.model()
        with p2pfl.Group() as group:
            for round in group.rounds(module, ROUNDS):
                train(row, module, *BATCHES[group.index], round.number)
                round.average(ROWS)
        return flat(module)

    settings = {"topology.family": "star", "course.name": algorithm, "unmasked": True, **SETTINGS[algorithm]}
    return p2pfl.simulate(main, nodes=SITES, train_seconds=10, settings=settings).results[0]


def cells():
    for name, row in ROW.items():
        for algorithm in SETTINGS:
            yield pytest.param(row, algorithm, function, id=f"{name}-{algorithm}-function")
            if algorithm not in GOSSIP:
                marks = [pytest.mark.full] * (algorithm != "scaffold")  # each starts three processes
                yield pytest.param(row, algorithm, script, id=f"{name}-{algorithm}-script", marks=marks)
            if replace(row, model=Plain) == Row():  # built-in training has its own loop, which always steps
                yield pytest.param(row, algorithm, built_in, id=f"{name}-{algorithm}-built-in")


@pytest.mark.parametrize(("row", "algorithm", "column"), list(cells()))
def test_the_model_is_that_of_a_hand_written_loop(row, algorithm, column):
    by_hand = gossip_by_hand if algorithm in GOSSIP else star_by_hand
    torch.testing.assert_close(column(row, algorithm), by_hand(row, algorithm), atol=1e-5, rtol=1e-5)


@pytest.mark.parametrize("column", [function, script])
def test_a_change_past_the_hook_is_refused(column):
    def by_itself(row, module, x, y, round):
        module.layers[-1].bias.data.add_(0.01)

    with pytest.raises(P2pflError, match=r"torch\.optim"):
        column(Row(), "fedprox", by_itself)


class Spare(nn.Module):
    """Its layers are large enough for the tier `fused`."""

    def __init__(self):
        super().__init__()
        self.spare, self.first, self.last = nn.Linear(256, 128), nn.Linear(3, 256), nn.Linear(256, 128)

    def forward(self, x):
        return self.last(self.first(x))


@pytest.mark.parametrize(
    "settings",
    [*({"tier": tier} for tier in ("plain", "fused", "cohort", "functional")), {"optimizer": "SGD"}],
    ids=str,
)
def test_every_tier_corrects_an_unused_layer(settings):
    torch.manual_seed(0)
    model = Model.of(Spare(), cross_entropy, X, Y)
    data = Dataset("rows", X, Y, ("a", "b", "c"), torch.arange(len(Y)), torch.arange(0))
    spec = TrainSpec(lr=0.01, epochs=2, batch_size=len(Y), proximal=PULL, **settings)
    work = Fit(model.initial, model, data.train, spec, seed=0, drift=torch.ones_like(model.initial))
    expected = Spare()
    expected.load_state_dict(model.module.state_dict())
    start = flat(expected)
    for _ in range(2):
        weights = parameters_to_vector(expected.parameters())
        loss = cross_entropy(expected(X), Y) + weights.sum() + PULL / 2 * (weights - start).square().sum()
        gradient = parameters_to_vector(torch.autograd.grad(loss, [*expected.parameters()]))
        vector_to_parameters(weights.detach() - 0.01 * gradient, expected.parameters())
    for found in fit_all([work, work]):
        torch.testing.assert_close(found.params, flat(expected))
