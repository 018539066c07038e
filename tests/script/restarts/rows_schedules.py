"""The ways in which torch scripts change their rates."""

import math

import torch
from torch.optim import SGD, Adam, AdamW, RMSprop, lr_scheduler

from tests.script.restarts.kit import ROUNDS, STEPS, TOTAL_STEPS, Recipe

REWOUND = "is back at"


def set_rate(optimizer, rate):
    for group in optimizer.param_groups:
        group["lr"] = rate


def warm_cosine(step):
    if step < 3:
        return (step + 1) / 4
    return 0.1 + 0.45 * (1 + math.cos(math.pi * (step - 3) / TOTAL_STEPS))


class ConstantRate(Recipe):
    def prepare(self):
        self.optimizer = Adam(self.model.parameters(), 0.02)


class _EachStep(Recipe):
    def step(self, x, y):
        super().step(x, y)
        self.scheduler.step()


class _EachRound(Recipe):
    def after_mean(self, number):
        self.scheduler.step()


class NanoGpt(Recipe):
    """Two groups, clipping, and a rate from the script's own counter."""

    stop = REWOUND

    def prepare(self):
        matrices = [each for each in self.model.parameters() if each.dim() > 1]
        others = [each for each in self.model.parameters() if each.dim() == 1]
        self.optimizer = AdamW([{"params": matrices, "weight_decay": 0.1}, {"params": others}], 0.03, (0.9, 0.95))
        self.count = 0

    def step(self, x, y):
        set_rate(self.optimizer, 0.03 * warm_cosine(self.count))
        self.loss(x, y).backward()
        torch.nn.utils.clip_grad_norm_(self.model.parameters(), 1)
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.count += 1


class NanoGptByRound(NanoGpt):
    stop = None

    def train(self, number):
        self.count = number * STEPS
        super().train(number)


class RateAfterStep(Recipe):
    """It sets the rate where a scheduler would step, so its first step after a restart still has the restored one."""

    stop = REWOUND

    def prepare(self):
        self.optimizer = AdamW(self.model.parameters(), 0.005)
        self.count = 0

    def step(self, x, y):
        super().step(x, y)
        self.count += 1
        set_rate(self.optimizer, 0.03 * warm_cosine(self.count))


class RateAfterStepByRound(RateAfterStep):
    stop = None

    def train(self, number):
        self.count = number * STEPS
        super().train(number)


class MnistExample(Recipe):
    """Torch's own example: Adadelta, and a decay at the end of each epoch, which here is before the mean."""

    def prepare(self):
        self.optimizer = torch.optim.Adadelta(self.model.parameters(), 5)
        self.scheduler = lr_scheduler.StepLR(self.optimizer, 1, 0.7)

    def train(self, number):
        super().train(number)
        self.scheduler.step()


class TorchvisionClassification(_EachRound):
    def prepare(self):
        self.optimizer = SGD(self.model.parameters(), 0.1, 0.9, weight_decay=1e-4)
        warm_up = lr_scheduler.LinearLR(self.optimizer, 0.1, total_iters=3)
        decay = lr_scheduler.CosineAnnealingLR(self.optimizer, 2)
        self.scheduler = lr_scheduler.SequentialLR(self.optimizer, [warm_up, decay], [3])


class TorchvisionDetection(_EachRound):
    """A second scheduler warms up within the first epoch, and is dropped."""

    def prepare(self):
        self.optimizer = SGD(self.model.parameters(), 0.1, 0.9)
        self.scheduler = lr_scheduler.MultiStepLR(self.optimizer, [2, 4], 0.3)

    def train(self, number):
        warm_up = lr_scheduler.LinearLR(self.optimizer, 0.01, total_iters=STEPS - 1) if number == 0 else None
        for x, y in self.batches():
            self.step(x, y)
            if warm_up is not None:
                warm_up.step()


class Yolo(_EachRound):
    """Within its warm-up, it overrides the scheduler's rate and the momentum."""

    def prepare(self):
        self.optimizer = SGD(self.model.parameters(), 0.1, 0.9, nesterov=True)
        self.scheduler = lr_scheduler.LambdaLR(self.optimizer, lambda epoch: 1 - epoch / ROUNDS)

    def train(self, number):
        for count, (x, y) in enumerate(self.batches(), number * STEPS):
            if (share := count / (3 * STEPS)) < 1:
                for group in self.optimizer.param_groups:
                    group["lr"] = share * group["initial_lr"] * (1 - number / ROUNDS)
                    group["momentum"] = 0.8 + 0.1 * share
            self.step(x, y)


class _TimmScheduler:
    """It is no LRScheduler, has no count of its own, and writes `initial_lr`."""

    def __init__(self, optimizer):
        self.optimizer = optimizer
        for group in optimizer.param_groups:
            group.setdefault("initial_lr", group["lr"])
        self.step_update(0)

    def step_update(self, count):
        for group in self.optimizer.param_groups:
            group["lr"] = group["initial_lr"] * warm_cosine(count)


class Timm(Recipe):
    """It sets the next rate after each step, from a count that begins at the epoch."""

    def prepare(self):
        self.optimizer = AdamW(self.model.parameters(), 0.03)
        self.scheduler = _TimmScheduler(self.optimizer)

    def train(self, number):
        for count, (x, y) in enumerate(self.batches(), number * STEPS + 1):
            self.step(x, y)
            self.scheduler.step_update(count)


class AnnotatedTransformer(Recipe):
    """A wrapper counts the steps, and sets the rate before each."""

    stop = REWOUND

    def prepare(self):
        self.optimizer = Adam(self.model.parameters(), 0, (0.9, 0.98))
        self.progress = {"steps": 0}

    def step(self, x, y):
        self.progress["steps"] += 1
        set_rate(self.optimizer, 0.05 * min(self.progress["steps"] ** -0.5, self.progress["steps"] / 8))
        super().step(x, y)


class AnnotatedTransformerWithCounter(AnnotatedTransformer):
    stop = None

    def prepare(self):
        super().prepare()
        self.options = {"local": [self.progress]}


class HuggingFaceLinear(_EachStep):
    """The run begins with the rate 0."""

    def prepare(self):
        self.optimizer = AdamW(self.model.parameters(), 0.03)
        self.scheduler = lr_scheduler.LambdaLR(self.optimizer, lambda step: min(step / 3, 1 - step / TOTAL_STEPS))


class OneCycle(_EachStep):
    def prepare(self):
        self.optimizer = AdamW(self.model.parameters())
        self.scheduler = lr_scheduler.OneCycleLR(self.optimizer, 0.05, TOTAL_STEPS)


class Cyclic(_EachStep):
    """The killed round is the first that begins with the first rate again."""

    def prepare(self):
        self.optimizer = SGD(self.model.parameters(), 0.01, 0.9)
        self.scheduler = lr_scheduler.CyclicLR(self.optimizer, 0.01, 0.1, step_size_up=STEPS)


class WarmRestarts(_EachRound):
    """Likewise."""

    def prepare(self):
        self.optimizer = SGD(self.model.parameters(), 0.1, 0.9)
        self.scheduler = lr_scheduler.CosineAnnealingWarmRestarts(self.optimizer, 2)


class WarmRestartsByFraction(Recipe):
    """Torch's manual passes the epoch and the share of its batches."""

    def prepare(self):
        self.optimizer = SGD(self.model.parameters(), 0.1, 0.9)
        self.scheduler = lr_scheduler.CosineAnnealingWarmRestarts(self.optimizer, 1, T_mult=2)

    def train(self, number):
        for count, (x, y) in enumerate(self.batches()):
            self.step(x, y)
            self.scheduler.step(number + count / STEPS)


class CycleByHand(Recipe):
    """Snapshot ensembles: each round is one cycle, so a counter that begins anew does no harm."""

    def prepare(self):
        self.optimizer = SGD(self.model.parameters(), 0.1, 0.9)
        self.count = 0

    def step(self, x, y):
        set_rate(self.optimizer, 0.05 * (1 + math.cos(math.pi * (self.count % STEPS) / STEPS)))
        super().step(x, y)
        self.count += 1


class Plateau(Recipe):
    def prepare(self):
        self.optimizer = RMSprop(self.model.parameters(), 0.01)
        self.scheduler = lr_scheduler.ReduceLROnPlateau(self.optimizer, factor=0.5, patience=1, threshold=0.9)

    def after_mean(self, number):
        self.scheduler.step(self.loss(self.x, self.y).item())


class ImagenetExample(Recipe):
    """A decay in steps, computed from the epoch."""

    def prepare(self):
        self.optimizer = SGD(self.model.parameters(), 0.1, 0.9)

    def train(self, number):
        set_rate(self.optimizer, 0.1 * 0.3 ** (number // 2))
        super().train(number)


class DecayInPlace(Recipe):
    def prepare(self):
        self.optimizer = SGD(self.model.parameters(), 0.2)

    def after_mean(self, number):
        self.optimizer.param_groups[0]["lr"] *= 0.7


class DecayOfVariable(Recipe):
    """The usual code of FedAvg: a new SGD in each round, with a rate that the script decays."""

    stop = REWOUND

    def prepare(self):
        self.rate = 0.2

    def train(self, number):
        self.optimizer = SGD(self.model.parameters(), self.rate, 0.5)
        super().train(number)

    def after_mean(self, number):
        self.rate *= 0.7


class DecayByRound(DecayOfVariable):
    stop = None
    has_state = False

    def train(self, number):
        self.rate = 0.2 * 0.7**number
        super().train(number)


class TensorRate(Recipe):
    """For torch.compile and CUDA graphs, the script keeps the rate in a tensor, and writes into that."""

    def prepare(self):
        self.rate = torch.tensor(0.03)
        self.optimizer = Adam(self.model.parameters(), self.rate)

    def after_mean(self, number):
        self.rate.mul_(0.7)


class TensorRateWithScheduler(_EachStep):
    def prepare(self):
        self.optimizer = Adam(self.model.parameters(), torch.tensor(0.03))
        self.scheduler = lr_scheduler.ExponentialLR(self.optimizer, 0.9)


class SchedulerForEachRound(_EachStep):
    """A kept optimizer, which gets a new cycle in each round, as from repeated calls of fit_one_cycle."""

    def prepare(self):
        self.optimizer = Adam(self.model.parameters())

    def train(self, number):
        self.scheduler = lr_scheduler.OneCycleLR(self.optimizer, 0.05, STEPS + 1)
        super().train(number)
        del self.scheduler
