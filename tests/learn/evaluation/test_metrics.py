"""Metrics by name, and by the path of a function."""

from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

from p2pfl.data.dataset import Dataset
from p2pfl.errors import ConfigError
from p2pfl.learn.evaluation.metrics import check_metrics, measure, own_metric
from p2pfl.learn.import_path import forget_loaded
from p2pfl.learn.specs import MetricsSpec

OUTPUTS, TARGETS = torch.tensor([[2.0, 0.0], [0.0, 1.0], [1.0, 0.0]]), torch.tensor([0, 1, 1])
TEXT = """
def f1(outputs, targets):
    said, true = outputs.argmax(dim=1) == 1, targets == 1
    return 2 * (said & true).sum() / (said.sum() + true.sum())

def divided(outputs, targets):
    return len(targets) / 0

def words(outputs, targets):
    return "good"
"""


@pytest.fixture
def file(tmp_path: Path) -> Iterator[str]:
    path = tmp_path / "mine.py"
    path.write_text(TEXT)
    yield str(path)
    forget_loaded()


def test_each_goes_by_its_name(file: str) -> None:
    assert measure([f"{file}:f1"], OUTPUTS, TARGETS) == {"f1": pytest.approx(2 / 3)}
    assert measure([], OUTPUTS, TARGETS) == {}


def test_what_fails_or_is_no_number_is_left_out_and_told_once(file: str, caplog: pytest.LogCaptureFixture) -> None:
    paths = [f"{file}:{name}" for name in ("divided", "f1", "words")]
    for _ in range(2):
        assert measure(paths, OUTPUTS, TARGETS) == {"f1": pytest.approx(2 / 3)}
    divided, words = (record.getMessage() for record in caplog.records)
    assert "mine.py:divided' failed: ZeroDivisionError" in divided
    assert "words' returns a str; it must return a number" in words


def test_a_file_is_run_once(file: str) -> None:
    assert own_metric(f"{file}:f1") is own_metric(f"{file}:f1")
    with pytest.raises(ConfigError, match=r"metrics\.own .* has no class or function 'f2'"):
        own_metric(f"{file}:f2")


def test_ranking_metrics_go_by_their_names() -> None:
    users = torch.tensor([1, 1, 2])
    assert measure(["hit_rate_1"], torch.tensor([2.0, 1.0, 0.0]), torch.tensor([0.0, 1.0, 1.0]), users) == {
        "hit_rate_1": 0.5
    }


def test_built_in_metrics_stand_beside_the_users_own(file: str) -> None:
    found = measure(["recall", f"{file}:f1", "auc"], OUTPUTS, TARGETS)
    assert found == {"recall": 0.5, "f1": pytest.approx(2 / 3), "auc": 1.0}


def test_what_is_not_defined_is_left_out_without_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    assert measure(["auc", "calibration"], OUTPUTS, 0 * TARGETS).keys() == {"calibration"}
    assert not caplog.records


ROWS = torch.arange(2)
DATA = {
    "classes": Dataset("c", torch.zeros(2, 1), ROWS, ("a", "b"), ROWS, ROWS),
    "numbers": Dataset("n", torch.zeros(2, 1), torch.zeros(2), (), ROWS, ROWS),
    "ratings": Dataset("r", torch.zeros(2, 2), torch.zeros(2), (), ROWS, ROWS, sizes=(1, 1)),
    "tokens": Dataset("t", torch.zeros(2, 1), torch.zeros(2, 1), (), ROWS, ROWS, vocabulary=9),
}


@pytest.mark.parametrize(
    ("kind", "fitting"),
    [
        ("classes", ("f1", "auc", "precision", "recall", "calibration")),
        ("numbers", ("rmse", "mae")),
        ("ratings", ("rmse", "mae", "ndcg_5", "hit_rate_1")),
        ("tokens", ()),
    ],
)
def test_a_metric_that_makes_no_sense_for_the_data_is_refused(kind: str, fitting: tuple[str, ...]) -> None:
    check_metrics(fitting, DATA[kind])
    others = {"f1", "auc", "calibration", "rmse", "ndcg_5"}.difference(fitting)
    for metric in others:
        with pytest.raises(ConfigError, match=rf"metrics\.own '{metric}' does not suit these data, .*{kind}"):
            check_metrics((*fitting, metric), DATA[kind])


def test_mistakes_in_a_course_file() -> None:
    with pytest.raises(ConfigError, match=r"metrics\.own 'rsme' is unknown; did you mean 'rmse'\? .*your own"):
        MetricsSpec(own=("rsme",))
    with pytest.raises(ConfigError, match=r"metrics\.own 'accuracy' is always measured; leave it out"):
        MetricsSpec(own=("accuracy",))
    with pytest.raises(ConfigError, match=r"metrics\.own has a second metric named 'f1'"):
        MetricsSpec(own=("f1", "./mine.py:f1"))
