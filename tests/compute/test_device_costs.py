"""A training takes as much of a device's memory as a plain loop, and DP-SGD seldom waits for the device."""

from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from p2pfl.compute.job import EvaluateJob, FitJob
from p2pfl.errors import ConfigError
from p2pfl.learn.model import Model
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.accelerator import Accelerator
from p2pfl.learn.training.private import PrivateSteps
from tests.compute.test_accelerated import images
from tests.learn.pretend_device import BACKEND, DEVICE, peak_memory

pytestmark = pytest.mark.slow
DATA = images()
ADAMW: dict[str, Any] = {"optimizer": "AdamW"}
PRIVATE = PrivateSteps(1.0, 1.0, bytes(32))
LOOPS = {"adamw": torch.optim.AdamW, "momentum": partial(torch.optim.SGD, momentum=0.9), "sgd": torch.optim.SGD}


def layers(width: int = 184, depth: int = 8) -> nn.Sequential:
    hidden = [layer for _ in range(depth) for layer in (nn.Linear(width, width), nn.Tanh())]
    return nn.Sequential(nn.Flatten(), nn.Linear(64, width), nn.Tanh(), *hidden, nn.Linear(width, 3))


def bound(module: nn.Module) -> Model:
    return Model.of(module, nn.functional.cross_entropy, *DATA.batch(torch.arange(4)))


@cache
def deep() -> Model:
    return bound(layers())


@cache
def peak_of_loop(optimizer: str) -> int:
    x, y = DATA.batch(torch.arange(4))
    with peak_memory() as peak:
        module = layers().to(DEVICE)
        steps = LOOPS[optimizer](module.parameters())
        for _ in range(2):
            steps.zero_grad()
            nn.functional.cross_entropy(module(x.to(DEVICE)), y.to(DEVICE)).backward()
            steps.step()
    return peak.bytes


# The plain loop, the further vectors that the method needs in any loop, [train], and the arguments of the job.
TRAININGS: dict[str, tuple[str, int, dict[str, Any], tuple[str, ...]]] = {
    "adamw": ("adamw", 0, ADAMW, ()),
    "adamw that goes on, clips and accumulates": ("adamw", 0, ADAMW | {"clip": 1.0, "accumulate": 2}, ("memory",)),
    "adamw with a pull and a drift": ("adamw", 2, ADAMW | {"proximal": 0.1}, ("drift",)),
    "sam": ("sgd", 1, {"sam_rho": 0.1, "sam_adaptive": True}, ()),
    "dp-sgd": ("sgd", 0, {}, ("private",)),
    "momentum that goes on": ("momentum", 0, {"momentum": 0.9}, ("memory",)),
    "fedprox": ("sgd", 1, {"proximal": 0.1, "tier": "plain"}, ()),
    "scaffold": ("sgd", 1, {"tier": "plain"}, ("drift",)),
    "fused": ("sgd", 0, {"tier": "fused"}, ()),
    "a cohort of one": ("sgd", 0, {"tier": "cohort"}, ()),
}


@pytest.mark.parametrize("case", TRAININGS)
def test_a_course_peaks_within_half_a_model_of_a_plain_loop(case: str) -> None:
    loop, vectors, train, names = TRAININGS[case]
    model, accelerator = deep(), Accelerator(DEVICE)
    offered = {"memory": torch.empty(0), "drift": torch.zeros_like(model.initial), "private": PRIVATE}
    spec = TrainSpec(batch_size=4, steps=2 * train.get("accumulate", 1), **train)
    job = FitJob(model.initial, model, DATA.train, spec, 0, accelerator=accelerator)
    job = replace(job, **{name: offered[name] for name in names})
    with peak_memory() as peak:
        for round in range(2):
            found = replace(job, round=round)()
            EvaluateJob(found.params, model, DATA.test, accelerator=accelerator)()
            job = replace(job, params=found.params, memory=found.memory)
    assert model.initial.nbytes < peak.bytes <= peak_of_loop(loop) + (vectors + 0.5) * model.initial.nbytes


def test_an_evaluation_holds_the_weights_once() -> None:
    model = deep()
    with peak_memory() as peak:
        EvaluateJob(model.initial, model, DATA.test, accelerator=Accelerator(DEVICE))()
    assert peak.bytes <= 1.5 * model.initial.nbytes


def the_first_weights(model: Model) -> tuple[Tensor, int, float]:
    return model.initial, 1, 0.0


@pytest.mark.smoke
def test_a_function_finds_the_first_weights_after_other_jobs() -> None:
    model, accelerator = bound(layers(4, 0)), Accelerator(DEVICE)
    job = FitJob(model.initial + 1, model, DATA.train, TrainSpec(steps=1), 0, accelerator=accelerator)
    job()
    own = replace(job, spec=TrainSpec(function=f"{__name__}:the_first_weights"))
    assert torch.equal(own().params, model.initial)


class Scaled(nn.Module):
    """Has a weight outside of the known layers, and a buffer."""

    def __init__(self) -> None:
        super().__init__()
        self.inner, self.scale = layers(384, 1), nn.Parameter(torch.ones(3))
        self.register_buffer("shift", torch.ones(3), persistent=False)

    def forward(self, x: Tensor) -> Tensor:
        return self.inner(x) * self.scale + self.shift


def hooked() -> nn.Module:
    module = layers(384, 1)
    module[1].weight.register_hook(lambda gradient: gradient)
    return module


WAYS: dict[str, Callable[[], nn.Module]] = {"ghost": partial(layers, 384, 1), "func": Scaled, "single": hooked}


@pytest.mark.parametrize("way", WAYS)
def test_a_step_of_dp_sgd_waits_at_most_three_times_and_equals_that_of_the_cpu(way: str) -> None:
    data = replace(DATA, x=DATA.x.clone())
    data.x[3] = torch.nan  # its gradient counts as zero
    model, accelerator, waits = bound(WAYS[way]()), Accelerator(DEVICE), []
    for steps in 1, 1, 2:  # the first training copies the model
        job = FitJob(model.initial, model, data.train, TrainSpec(batch_size=24, steps=steps), 0, private=PRIVATE)
        before = BACKEND.waits
        found = replace(job, accelerator=accelerator)()
        waits.append(BACKEND.waits - before)
    assert waits[2] - waits[1] <= 3 < len(model.layout.entries)
    torch.testing.assert_close(found.params, job().params)


class Remembering(Scaled):
    """Writes to its buffer, but only on a device, so the trial of the model does not see it."""

    def forward(self, x: Tensor) -> Tensor:
        if not x.is_cpu:
            self.shift.add_(1)
        return super().forward(x)


def test_dp_sgd_refuses_a_forward_that_writes_on_the_device() -> None:
    model, spec = bound(Remembering()), TrainSpec(batch_size=24, steps=1)
    with pytest.raises(ConfigError, match="changes its weights or buffers"):
        FitJob(model.initial, model, DATA.train, spec, 0, private=PRIVATE, accelerator=Accelerator(DEVICE))()
