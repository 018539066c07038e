"""Trainings that were cut off, and continue from their checkpoint with the same bytes as without it."""

import logging
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pfl.data.dataset import Dataset, Shard
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec
from p2pfl.errors import JournalError
from p2pfl.journal.disk import Folder
from p2pfl.learn.model import Model
from p2pfl.learn.model_building import build_model
from p2pfl.learn.specs import ModelSpec, TrainSpec
from p2pfl.learn.training import progress
from p2pfl.learn.training.backends import fit_one, tier_of
from p2pfl.learn.training.progress import Checkpoints
from p2pfl.learn.training.train import Fit, FitResult

pytestmark = pytest.mark.slow
OPTIMIZERS = (
    "ASGD", "Adadelta", "Adafactor", "Adagrad", "Adam", "AdamW", "Adamax", "NAdam", "RAdam", "RMSprop", "Rprop", "SGD",
)  # fmt: skip


class Killed(BaseException):
    """Takes the place of a SIGKILL: nobody catches it."""


@pytest.fixture(scope="module")
def digits() -> Dataset:
    return load_dataset(DataSpec(), seed=0)


@pytest.fixture(scope="module")
def mlp(digits: Dataset) -> Model:
    return build_model(ModelSpec(hidden=(16,)), digits, 1)


class Noisy(nn.Module):
    """Draws random numbers, and has running statistics and a buffer that counts."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(
            nn.Flatten(), nn.Linear(64, 16), nn.BatchNorm1d(16, momentum=None), nn.Dropout(0.3), nn.Linear(16, 10)
        )

    def forward(self, x: Tensor) -> Tensor:
        return self.layers(x)


class Forgetful(Noisy):
    """Counts its calls in an attribute."""

    calls = 0

    def forward(self, x: Tensor) -> Tensor:
        self.calls += 1
        return super().forward(x) / self.calls


def bound(module: nn.Module, digits: Dataset) -> Model:
    return Model.of(module, functional.cross_entropy, *digits.batch(digits.train_indices[:8]))


def work(model: Model, digits: Dataset, folder: Path | None = None, **train: object) -> Fit:
    """With a checkpoint after each step, if there is a folder."""
    spec = TrainSpec(**{"epochs": 3, "batch_size": 10, "lr": 0.01, **train})
    kept = None if folder is None else Checkpoints(str(folder), 0.0)
    return Fit(model.initial, model, Shard(digits, digits.train_indices[100:147]), spec, 7, 2, checkpoints=kept)


def killed_after(saves: int, job: Fit, monkeypatch: pytest.MonkeyPatch) -> int:
    """Train until so many checkpoints are written; the size of the last one."""
    store, sizes = Folder.store, []

    def counted(self: Folder, name: str, *content: bytes | memoryview) -> None:
        store(self, name, *content)
        sizes.append(sum(map(len, content)))
        if len(sizes) == saves:
            raise Killed

    with monkeypatch.context() as patched, pytest.raises(Killed):
        patched.setattr(Folder, "store", counted)
        fit_one(job)
    return sizes[-1]


def assert_same(found: FitResult, expected: FitResult) -> None:
    assert torch.equal(found.params, expected.params)
    assert (found.loss, found.steps, found.num_examples) == (expected.loss, expected.steps, expected.num_examples)
    assert (found.memory is None) == (expected.memory is None)
    assert found.memory is None or torch.equal(found.memory, expected.memory)


def check(model: Model, digits: Dataset, folder: Path, monkeypatch: pytest.MonkeyPatch, **train: object) -> None:
    expected = fit_one(work(model, digits, **train))
    job = work(model, digits, folder, **train)
    killed_after(4, job, monkeypatch)
    steps = []
    with monkeypatch.context() as patched:
        patched.setattr(Folder, "store", lambda self, name, *content: steps.append(name))
        assert_same(fit_one(job), expected)
    assert 0 < len(steps) <= expected.steps - 6  # the first five steps were not repeated


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_each_optimizer_continues(
    name: str, mlp: Model, digits: Dataset, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    parameters = {"momentum": 0.9} if name == "SGD" else {}
    check(mlp, digits, tmp_path, monkeypatch, optimizer=name, optimizer_parameters=parameters)


@pytest.mark.parametrize(
    "train",
    [
        {},
        {"momentum": 0.9, "weight_decay": 0.1},
        {"proximal": 0.1, "follow": 0.1, "repeat": 2},
        {"clip": 1.0, "accumulate": 2, "epochs": 5},
        {"sam_rho": 0.1},
    ],
)
@pytest.mark.parametrize("tier", ["cohort", "fused", "plain"])
def test_each_tier_continues(
    tier: str, train: dict[str, object], digits: Dataset, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    model = build_model(ModelSpec(hidden=(600,)), digits, 1)
    if tier != "plain" and not train.keys().isdisjoint({"clip", "sam_rho"}):
        pytest.skip("only the plain tier has these settings")
    spec = TrainSpec(tier=tier, **train)
    assert tier_of(model, spec).name == tier
    check(model, digits, tmp_path, monkeypatch, tier=tier, **train)


def test_random_numbers_and_buffers_continue(digits: Dataset, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    check(bound(Noisy(), digits), digits, tmp_path, monkeypatch, momentum=0.5)


def test_a_state_in_attributes_is_not_lost_silently(
    digits: Dataset, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    model = bound(Forgetful(), digits)
    assert_same(fit_one(work(model, digits, tmp_path)), fit_one(work(model, digits)))
    (record,) = caplog.records
    assert "Forgetful keeps a state in its attributes; register it as a buffer" in record.getMessage()
    assert [*tmp_path.iterdir()] == []


@pytest.mark.parametrize(
    "change",
    [
        lambda job: {"params": job.params + 1},
        lambda job: {"spec": replace(job.spec, lr=0.02)},
        lambda job: {"drift": torch.ones_like(job.params)},
        lambda job: {"shard": Shard(job.shard.dataset, job.shard.indices + 1)},
    ],
)
def test_another_training_starts_at_its_beginning(
    change, mlp: Model, digits: Dataset, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = work(mlp, digits, tmp_path)
    killed_after(4, job, monkeypatch)
    other = replace(job, **change(job))
    assert_same(fit_one(other), fit_one(replace(other, checkpoints=None)))


@pytest.mark.smoke
def test_a_damaged_checkpoint_or_a_full_disk_costs_only_time(
    mlp: Model, digits: Dataset, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    job = work(mlp, digits, tmp_path)
    killed_after(4, job, monkeypatch)
    (path,) = tmp_path.iterdir()
    path.write_bytes(path.read_bytes()[:-1])

    def full(self: Folder, name: str, *content: bytes | memoryview) -> None:
        raise JournalError("no space left")

    monkeypatch.setattr(Folder, "store", full)
    assert_same(fit_one(job), fit_one(replace(job, checkpoints=None)))
    first, second, *_ = (record.getMessage() for record in caplog.records if record.levelno == logging.WARNING)
    assert "begins again, because its checkpoint is damaged" in first
    assert "would begin again after a crash: no space left" in second


@pytest.mark.parametrize(
    ("kind", "count", "older"), [("cuda", 12, False), ("cuda", 12, True), ("xpu", 2, False), ("mps", 1, False)]
)
def test_the_generators_of_accelerators_continue(
    kind: str, count: int, older: bool, digits: Dataset, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    generators = [torch.Generator() for _ in range(count)]

    class Drawing(Noisy):
        """Draws another amount of numbers on each device."""

        def forward(self, x: Tensor) -> Tensor:
            drawn = [torch.rand(at + 1, generator=each) for at, each in enumerate(generators)]
            return super().forward(x * torch.cat(drawn).mean())

    def seed(seed: int) -> None:
        for each in generators:
            each.manual_seed(seed)

    model, backend = bound(Drawing(), digits), torch.get_device_module(kind)
    functions = {
        "get_rng_state": lambda device: generators[device.index].get_state(),
        "set_rng_state": lambda state, device: generators[device.index].set_state(state),
    }
    if kind == "mps":
        functions |= {"_default_mps_generator": generators[0], "manual_seed": seed}
    else:
        functions |= {"is_initialized": lambda: True, "device_count": lambda: count, "manual_seed_all": seed}
    for name, function in functions.items():
        monkeypatch.setattr(backend, name, function)
    if older:
        monkeypatch.setattr(
            progress, "device_generators", lambda: {str(at): each.get_state() for at, each in enumerate(generators)}
        )
    before = [each.get_state() for each in generators]
    check(model, digits, tmp_path, monkeypatch)
    assert all(torch.equal(each.get_state(), state) for each, state in zip(generators, before, strict=True))
