"""Built-in metrics against scikit-learn and torchmetrics, on random cases with ties and missing classes."""

import math
import warnings

import numpy as np
import pytest
import torch
from torch import Tensor

from p2pfl.errors import ConfigError
from p2pfl.learn.evaluation.metrics import builtin

pytestmark = pytest.mark.slow
sklearn = pytest.importorskip("sklearn.metrics")
CASES = range(40)


def drawn(seed: int, classes: int) -> tuple[Tensor, Tensor]:
    """Logits with many ties, and targets in which some classes are rare or missing."""
    rng = np.random.default_rng(seed)
    shares = rng.dirichlet(np.full(classes, 0.4))
    rows = int(rng.integers(2, 60))
    targets = rng.choice(classes, rows, p=shares)
    logits = rng.normal(size=(rows, classes)) + 1.5 * rng.random() * np.eye(classes)[targets]
    return torch.tensor(np.round(logits, 1), dtype=torch.float32), torch.from_numpy(targets)


@pytest.mark.parametrize("metric", ["f1", "precision", "recall"])
@pytest.mark.parametrize("seed", CASES)
def test_hits(metric: str, seed: int) -> None:
    measure = getattr(sklearn, f"{metric}_score")
    logits, y = drawn(seed, 5)
    assert builtin(metric, logits, y) == pytest.approx(
        measure(y, logits.argmax(1), average="macro", zero_division=0), abs=1e-9
    )
    logits, y = drawn(seed, 2)
    said = logits.argmax(1)
    expected = measure(y, said, zero_division=0) if (y + said).any() else math.nan
    assert builtin(metric, logits, y) == pytest.approx(expected, nan_ok=True)


@pytest.mark.parametrize("seed", CASES)
def test_area_under_the_curve(seed: int) -> None:
    logits, y = drawn(seed, 4)
    there = [each for each in range(4) if 0 < (y == each).sum() < len(y)]
    shares = logits.double().softmax(1)
    expected = [sklearn.roc_auc_score(y == each, shares[:, each]) for each in there]
    assert builtin("auc", logits, y) == pytest.approx(np.mean(expected) if there else math.nan, nan_ok=True)
    if len(there) == 4:
        assert builtin("auc", logits, y) == pytest.approx(sklearn.roc_auc_score(y, shares, multi_class="ovr"))
    logits, y = drawn(seed, 2)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # of one class only
        expected = sklearn.roc_auc_score(y, logits.double()[:, 1] - logits.double()[:, 0])
    assert builtin("auc", logits, y) == pytest.approx(expected, nan_ok=True)


@pytest.mark.parametrize("seed", CASES)
def test_calibration(seed: int) -> None:
    reference = pytest.importorskip("torchmetrics.functional.classification")
    logits, y = drawn(seed, 5)
    expected = reference.multiclass_calibration_error(logits.double().softmax(1), y, num_classes=5, n_bins=15)
    assert builtin("calibration", logits, y) == pytest.approx(expected.item(), abs=1e-6)


@pytest.mark.parametrize("metric", ["auc", "calibration", "f1", "precision", "recall"])
@pytest.mark.parametrize("form", [(-1,), (-1, 1)])
def test_one_column_is_the_logit_of_the_second_class(metric: str, form: tuple[int, ...]) -> None:
    logits, y = drawn(5, 2)
    single = (logits.double()[:, 1] - logits.double()[:, 0]).reshape(form)
    assert builtin(metric, single, y) == pytest.approx(builtin(metric, logits, y))


@pytest.mark.parametrize("shape", [(9,), (9, 1), (9, 3)])
def test_errors_of_numbers(shape: tuple[int, ...]) -> None:
    outputs, y = torch.randn(shape), torch.randn(shape)
    assert builtin("rmse", outputs, y) == pytest.approx(math.sqrt(sklearn.mean_squared_error(y, outputs)))
    assert builtin("mae", outputs, y) == pytest.approx(sklearn.mean_absolute_error(y, outputs))
    assert builtin("mae", outputs.reshape(-1, 1), y) == builtin("mae", outputs, y)


@pytest.mark.smoke
def test_what_is_not_defined_is_no_number() -> None:
    nobody = torch.zeros(4, dtype=torch.int64)
    surely = torch.tensor([[1.0, 0.0]]).expand(4, 2)
    assert all(math.isnan(builtin(metric, surely, nobody)) for metric in ("auc", "f1", "precision", "recall"))
    assert math.isnan(builtin("f1", surely[:0], nobody[:0]))
    assert math.isnan(builtin("f1", surely * math.inf, nobody))


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("metric", "outputs", "reason"),
    [
        ("f1", (torch.zeros(4, 2), None), r"'f1' needs one output for each class; this model's outputs are a tuple"),
        ("auc", torch.zeros(4), r"one output for each class; this model's outputs are a Tensor \(4"),
        ("f1", torch.zeros(4, 2), r"one output for each class"),
        ("rmse", torch.zeros(4, 2), r"'rmse' needs one number for each target; this .* Tensor \(4, 2"),
    ],
)
def test_outputs_of_another_kind(metric: str, outputs: object, reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        builtin(metric, outputs, torch.tensor([0, 1, 2, 0]))
