"""No loss on a device takes the kernel for (examples, classes, places), which overflows on real ones."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pfl.compute.accelerated import Accelerated
from p2pfl.compute.inline import Inline
from p2pfl.compute.job import EvaluateJob, FitJob
from p2pfl.data.dataset import Batch, Dataset
from p2pfl.data.tokens import PADDING
from p2pfl.learn.model_building import build_model
from p2pfl.learn.specs import ModelSpec, TrainSpec
from p2pfl.learn.tasks.many import SegmentationTask, TaggingTask
from p2pfl.learn.tasks.own import OwnTask
from p2pfl.learn.tasks.task import Task
from p2pfl.learn.tasks.texts import SpansTask
from p2pfl.learn.tasks.usual import LanguageTask
from p2pfl.learn.training.accelerator import Accelerator
from p2pfl.learn.training.batches import batches
from tests.learn import pretend_device
from tests.learn.pretend_device import DEVICE


@pytest.fixture
def kernels(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """The kernels of `nll_loss` that the device runs in forward passes."""
    found, compute = set(), pretend_device._compute

    def noting(func: Any, *given: Any) -> Any:
        found.update(name for name in ("nll_loss_forward", "nll_loss2d_forward") if name in str(func))
        return compute(func, *given)

    monkeypatch.setattr(pretend_device, "_compute", noting)
    return found


def by_place(outputs: Tensor, targets: Tensor) -> Tensor:
    """A user's loss that relies on the shapes."""
    return functional.nll_loss(outputs.log_softmax(1), targets, reduction="none")[:, 1:].mean()


class Mine:
    def loss(self, outputs: Tensor, batch: Batch) -> Tensor:
        return by_place(outputs, batch.targets)


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("make", "outputs", "targets"),
    [
        (LanguageTask, (3, 5, 4), (3, 4)),
        (lambda: LanguageTask().smoothed(0.1), (3, 5, 4), (3, 4)),
        (partial(LanguageTask, by_place), (3, 5, 4), (3, 4)),
        (partial(LanguageTask, nn.CrossEntropyLoss(ignore_index=PADDING)), (3, 5, 4), (3, 4)),
        (lambda: OwnTask("mine", Mine(), LanguageTask()), (3, 5, 4), (3, 4)),
        (TaggingTask, (3, 4, 5), (3, 4)),
        (SegmentationTask, (3, 5, 4, 2), (3, 4, 2)),
        (SpansTask, (3, 5, 2), (3, 2)),
    ],
)
def test_a_device_gives_the_loss_and_gradient_of_the_cpu(
    make: Callable[[], Task], outputs: tuple[int, ...], targets: tuple[int, ...], kernels: set[str]
) -> None:
    generator = torch.Generator().manual_seed(0)
    logits, y = torch.randn(outputs, generator=generator), torch.randint(5, targets, generator=generator)
    y[0, -1] = PADDING
    found = []
    for device in ("cpu", DEVICE):
        leaf = logits.to(device).detach().requires_grad_()
        loss = make().loss(leaf, Batch(None, y.to(device), len(y)))
        found.append([loss.cpu(), torch.autograd.grad(loss, leaf)[0].cpu()])
    torch.testing.assert_close(*found)
    assert kernels == {"nll_loss_forward"}


def test_the_cpu_keeps_the_bits_of_earlier_releases() -> None:
    generator = torch.Generator().manual_seed(0)
    logits, y = torch.randn(8, 64, 65, generator=generator).requires_grad_(), torch.randint(65, (8, 64))
    losses = LanguageTask().loss(logits.mT, Batch(None, y, 8)), functional.cross_entropy(logits.mT, y)
    assert torch.equal(*(torch.autograd.grad(loss, logits)[0] for loss in losses))


def own_training(params: Tensor, model: Any, shard: Any, spec: TrainSpec, seed: int) -> tuple[Tensor, int, float]:
    with model.using(params, training=True, seed=seed):
        x, y = next(iter(batches(shard, spec, seed)))
        return params, len(shard), model.loss(model.module(x), y).item()


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"tier": "functional"}, {"function": f"{__name__}:own_training"}], ids=str)
async def test_trainings_and_evaluations_flatten(settings: Any, kernels: set[str]) -> None:
    rows, every = torch.arange(20).view(4, 5) % 7, torch.arange(4)
    texts = Dataset("texts", rows[:, :-1], rows[:, 1:], (), every, every, vocabulary=7)
    model = build_model(ModelSpec("transformer", parameters={"layers": 1, "heads": 1, "width": 4}), texts, 0)
    computes = Inline(), Accelerated(Inline(), Accelerator(DEVICE))
    for job in (
        FitJob(model.initial, model, texts.train, TrainSpec(steps=2, **settings), 0),
        EvaluateJob(model.initial, model, texts.test),
    ):
        here, there = [(await each.run(job)).loss for each in computes]
        assert there == pytest.approx(here, rel=1e-4)
    assert kernels == {"nll_loss_forward"}
