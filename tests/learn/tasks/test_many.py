"""Losses and metrics of evaluations, against torch and scikit-learn on all examples at once."""

from collections.abc import Callable
from typing import Any

import pytest
import torch
from sklearn import metrics
from torch import Tensor, nn
from torch.nn import functional

from p2pfl.data.dataset import Dataset
from p2pfl.data.specs import TASK_NAMES
from p2pfl.learn.evaluation.evaluate import evaluate
from p2pfl.learn.model import Model
from p2pfl.learn.model_building import trial_batches
from p2pfl.learn.tasks import Task
from p2pfl.learn.tasks.many import MasksTask, MultiLabelTask, SegmentationTask, TaggingTask
from p2pfl.learn.tasks.table import TASKS
from p2pfl.learn.tasks.usual import ClassificationTask

pytestmark = pytest.mark.slow
WEIGHTS = torch.tensor([0.1, 1.0, 5.0])


def figures(task: Task, logits: Tensor, y: Tensor, *own: str) -> dict[str, float]:
    """The metrics of a model that returns its inputs, from batches of three examples."""
    return figures_of(nn.PReLU(init=1.0), task, logits, y, *own)


def figures_of(module: nn.Module, task: Task, logits: Tensor, y: Tensor, *own: str) -> dict[str, float]:
    rows = torch.arange(len(y))
    dataset = Dataset("some", logits, y, (), rows, rows[:0])
    model = Model.for_task(module, task, trial_batches(task, dataset))
    return evaluate(model.initial, model, dataset.train, 3, own).figures


@pytest.fixture(autouse=True)
def seed() -> None:
    torch.manual_seed(0)


def test_each_name_has_a_task() -> None:
    assert set(TASK_NAMES) <= TASKS.keys()


@pytest.mark.parametrize(
    ("loss", "ignored"),
    [
        (nn.CrossEntropyLoss(WEIGHTS), -1),
        (nn.CrossEntropyLoss(WEIGHTS, ignore_index=1, label_smoothing=0.1), 1),
        (lambda outputs, y: functional.cross_entropy(outputs, y, WEIGHTS), -1),
        (lambda outputs, y: functional.nll_loss(outputs.log_softmax(1), y, ignore_index=0), 0),
    ],
)
def test_a_loss_is_weighted_as_torch_does(loss: Callable[[Tensor, Tensor], Tensor], ignored: int) -> None:
    logits, y = (
        torch.randn(14, 3),
        torch.tensor([2, 0, 1, 0, 0, 0, 1, 1, 1, 2, 2, 0, 1, 2]),
    )  # whole batches are ignored
    found, counts = figures(ClassificationTask(loss, 3), logits, y, "f1"), y != ignored
    said, true = logits.argmax(1)[counts], y[counts]
    expected = metrics.accuracy_score(true, said), metrics.f1_score(true, said, average="macro")
    assert (found["loss"], found["accuracy"], found["f1"]) == pytest.approx((loss(logits, y).item(), *expected))


@pytest.mark.smoke
@pytest.mark.parametrize(("classes", "average"), [(2, "binary"), (4, "macro")])
@pytest.mark.parametrize("ignored", [-1, 255])
def test_pixels(classes: int, average: str, ignored: int) -> None:
    logits, y = torch.randn(8, classes, 5, 6), torch.randint(classes, (8, 5, 6))
    y[torch.rand(y.shape) < 0.3] = ignored
    task = SegmentationTask(None if ignored < 0 else nn.CrossEntropyLoss(ignore_index=ignored), classes)
    true, said = y[y != ignored], logits.argmax(1)[y != ignored]
    expected = {
        "loss": functional.cross_entropy(logits, y, ignore_index=ignored).item(),
        "accuracy": metrics.accuracy_score(true, said),
        "dice": metrics.f1_score(true, said, average=average),
        "iou": metrics.jaccard_score(true, said, average=average),
        "recall": metrics.recall_score(true, said, average=average),
    }
    assert figures(task, logits, y, "recall") == pytest.approx(expected)


@pytest.mark.parametrize(("length", "axis"), [(5, -1), (5, 1), (3, -1)])
def test_tokens_have_their_classes_on_either_axis(length: int, axis: int) -> None:
    logits, y = torch.randn(8, length, 3), torch.randint(3, (8, length))
    y[::2, 2:] = -100
    flat, true = logits[y >= 0], y[y >= 0]
    expected = {
        "loss": functional.cross_entropy(flat, true).item(),
        "accuracy": metrics.accuracy_score(true, flat.argmax(1)),
        "f1": metrics.f1_score(true, flat.argmax(1), average="macro"),
    }
    assert figures(TaggingTask(classes=3), logits.movedim(-1, axis), y, "f1") == pytest.approx(expected)


def test_several_labels_for_a_row() -> None:
    y = torch.randint(2, (20, 3)).float()
    logits = torch.randn(20, 3) + y - 0.5
    expected = {
        "loss": functional.binary_cross_entropy_with_logits(logits, y).item(),
        "accuracy": 1 - metrics.hamming_loss(y, logits > 0),
        "subset_accuracy": metrics.accuracy_score(y, logits > 0),
        "f1": metrics.f1_score(y, logits > 0, average="macro"),
        "precision": metrics.precision_score(y, logits > 0, average="macro"),
        "auc": metrics.roc_auc_score(y, logits),
    }
    assert figures(MultiLabelTask(), logits, y, "precision", "auc") == pytest.approx(expected)


@pytest.mark.smoke
@pytest.mark.parametrize("shape", [(4, 5), (1, 4, 5), (2, 4, 5)])
def test_masks(shape: Any) -> None:
    logits, y = torch.randn(7, *shape), torch.randint(2, (7, *shape)).float()
    found = figures(MasksTask(), logits, y, "f1")
    masks = zip(*(each.view(7, -1, 20).transpose(0, 1).flatten(1) for each in (y, logits > 0)), strict=True)
    dice, iou = (
        torch.tensor([(metrics.f1_score(*each), metrics.jaccard_score(*each)) for each in masks]).mean(0).tolist()
    )
    assert (found["dice"], found["iou"], found["f1"]) == pytest.approx((dice, iou, dice))
