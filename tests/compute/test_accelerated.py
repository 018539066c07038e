"""Training on a pretend device gives the results of the CPU, and no tensor is on the wrong side."""

import gc
import logging
import warnings
import weakref
from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from p2pfl.compute.accelerated import Accelerated
from p2pfl.compute.cohort import CohortCompute
from p2pfl.compute.inline import Inline
from p2pfl.compute.job import Compute, EvaluateJob, FitJob
from p2pfl.compute.threads import Threads
from p2pfl.data.dataset import Dataset, Shard
from p2pfl.data.tokens import PADDING
from p2pfl.errors import ComputeError
from p2pfl.learn.model import Model
from p2pfl.learn.model_building import build_model
from p2pfl.learn.specs import ModelSpec, TrainSpec
from p2pfl.learn.tasks.flat_losses import FlatLosses
from p2pfl.learn.training import backends
from p2pfl.learn.training.accelerator import Accelerator
from p2pfl.learn.training.backends import tier_of
from p2pfl.learn.training.train import FitResult
from tests.compute.kit import check_compute
from tests.learn.pretend_device import BACKEND, DEVICE

pytestmark = pytest.mark.slow
COMPUTES = {"inline": Inline, "cohort": CohortCompute, "threads": Threads}


def on_device(compute: Compute) -> Compute:
    return Accelerated(compute, Accelerator(DEVICE))


@check_compute
@pytest.mark.parametrize("make", COMPUTES.values(), ids=COMPUTES)
async def test_conformance(check: Any, make: Any) -> None:
    await check(lambda: on_device(make()))


class Transformer(nn.Module):
    """Predicts the next of 11 tokens."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(11, 8)
        self.layer = nn.TransformerEncoderLayer(8, 2, 16, dropout=0.1, batch_first=True)
        self.register_buffer("mask", torch.full((6, 6), -torch.inf).triu(1), persistent=False)
        self.out = nn.Linear(8, 11)

    def forward(self, x: Tensor) -> Tensor:
        return self.out(self.layer(self.embedding(x), self.mask)).transpose(1, 2)


class Normalised(nn.Sequential):
    """Has running statistics, a counter, and a frozen layer."""

    def __init__(self) -> None:
        super().__init__(
            nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.ReLU(), nn.Flatten(), nn.Linear(144, 8), nn.Linear(8, 3)
        )
        self[5].requires_grad_(False)


def images(rows: int = 30) -> Dataset:
    x = torch.randn(rows, 1, 8, 8, generator=torch.Generator().manual_seed(0))
    return Dataset(
        "images", x, torch.arange(rows) % 3, ("a", "b", "c"), torch.arange(rows - 6), torch.arange(rows - 6, rows)
    )


def texts(rows: int = 20) -> Dataset:
    tokens = torch.randint(11, (rows, 7), generator=torch.Generator().manual_seed(0))
    x, y = tokens[:, :-1], tokens[:, 1:].clone()
    return Dataset("texts", x, y, (), torch.arange(16), torch.arange(16, 20), vocabulary=11)


def model(name: str) -> tuple[Model, Dataset]:
    torch.manual_seed(1)
    if name == "transformer":
        dataset = texts()
        return Model.of(Transformer(), nn.functional.cross_entropy, *dataset.batch(torch.arange(4))), dataset
    dataset = images()
    if name == "normalised":
        return Model.of(Normalised(), nn.functional.cross_entropy, *dataset.batch(torch.arange(4))), dataset
    return build_model(ModelSpec(name, hidden=(600,) if name == "mlp" else ()), dataset, 0), dataset


CASES: dict[str, tuple[str, dict[str, Any]]] = {
    "cohort": ("mlp", {}),
    "cohort with a pull": ("mlp", {"proximal": 0.1, "follow": 0.5}),
    "fused": ("mlp", {"tier": "fused"}),
    "plain": ("mlp", {"tier": "plain", "clip": 0.5, "accumulate": 2}),
    "functional": ("mlp", {"tier": "functional"}),
    "momentum": ("mlp", {"tier": "plain", "momentum": 0.9}),
    "adam": ("mlp", {"optimizer": "Adam", "lr": 0.01}),
    "sam": ("mlp", {"sam_rho": 0.1}),
    "cnn": ("cnn", {}),
    "normalised": ("normalised", {}),
    "transformer": ("transformer", {}),
    "functional in bfloat16": ("mlp", {"tier": "functional", "precision": "bfloat16"}),
    "functional cnn": ("cnn", {"tier": "functional"}),
    "bfloat16": ("mlp", {"precision": "bfloat16"}),
}


@pytest.mark.parametrize("case", CASES)
async def test_the_result_is_that_of_the_cpu(case: str, monkeypatch: pytest.MonkeyPatch) -> None:
    name, train = CASES[case]
    made, dataset = model(name)
    if dataset.vocabulary:  # the CPU must round as a device does, which flattens this loss
        monkeypatch.setattr("p2pfl.learn.tasks.task.flat_losses", lambda targets: FlatLosses())
    spec = TrainSpec(batch_size=5, epochs=2, **train)
    if tier_of(made, spec).name in ("cohort", "functional"):
        monkeypatch.setattr(backends, "fit_plainly", None)  # it would hide that clients cannot train together
    parts = [Shard(dataset, rows) for rows in dataset.train_indices.chunk(2)]
    memory = torch.empty(0) if "momentum" in train or "optimizer" in train or "follow" in train else None
    jobs = [FitJob(made.initial, made, part, spec, seed, memory=memory) for seed, part in enumerate(parts)]
    here, there = CohortCompute(), on_device(CohortCompute())
    for _ in range(2):  # the second round goes on from the first
        before = BACKEND.operations
        expected, found = await here.run_all(jobs), await there.run_all(jobs)
        assert BACKEND.operations > before + 10, "it was computed elsewhere"
        for mine, other in zip(expected, found, strict=True):
            _compare(mine, other)
        jobs = [replace(job, params=one.params, memory=one.memory) for job, one in zip(jobs, expected, strict=True)]
    evaluation = EvaluateJob(jobs[0].params, made, dataset.test, () if dataset.vocabulary else ("f1",))
    assert await there.run(evaluation) == await here.run(evaluation)


def _compare(mine: FitResult | Exception, other: FitResult | Exception) -> None:
    for result in (mine, other):
        if isinstance(result, Exception):
            raise result
    assert isinstance(mine, FitResult) and isinstance(other, FitResult)
    assert (mine.steps, mine.num_examples, mine.loss) == (other.steps, other.num_examples, other.loss)
    assert other.params.device.type == "cpu" and torch.equal(other.params, mine.params)
    assert (mine.memory is None) == (other.memory is None)
    assert mine.memory is None or (other.memory is not None and torch.equal(other.memory, mine.memory))


class Greedy(nn.Module):
    """Needs too much memory on the device for more than `most` examples at once."""

    def __init__(self, inner: nn.Module, most: int) -> None:
        super().__init__()
        self.inner, self.most = inner, most

    def forward(self, x: Tensor) -> Tensor:
        if x.device == DEVICE and len(x) > self.most:
            raise torch.OutOfMemoryError("out of memory")
        return self.inner(x)


def greedy(name: str, most: int) -> tuple[Model, Dataset]:
    made, dataset = model(name)
    for layer in made.module.modules():
        if isinstance(layer, nn.Dropout):
            layer.p = 0.0  # draws other numbers for other batches
    batch = dataset.batch(torch.arange(4))
    return Model.of(Greedy(made.copy().module, most), nn.functional.cross_entropy, *batch), dataset


@pytest.mark.parametrize("name", ["mlp", "transformer"])
async def test_a_batch_that_does_not_fit_is_divided(name: str, caplog: pytest.LogCaptureFixture) -> None:
    made, dataset = greedy(name, 2)
    if dataset.vocabulary:
        dataset.y[:3, 2:] = PADDING  # so that the parts of a batch weigh differently
        dataset.y[3] = PADDING
    job, compute = (
        FitJob(made.initial, made, dataset.train, TrainSpec(batch_size=8, accumulate=2), 0),
        on_device(Inline()),
    )
    expected, score = job(), EvaluateJob(made.initial, made, dataset.test)
    with caplog.at_level(logging.WARNING):
        found = [await compute.run(job) for _ in range(2)]
    for each in found:
        torch.testing.assert_close(each.params, expected.params, rtol=1e-4, atol=1e-6)
        assert each.loss == pytest.approx(expected.loss, rel=1e-5) and each.steps == expected.steps
    assert [record.getMessage() for record in caplog.records] == [
        "pretend:0 has too little memory for batches of 8: each is divided, and the gradients are added up, which "
        "gives the same result up to rounding; a lower train.batch_size avoids this"
    ]
    for _ in range(2):
        assert (await compute.run(score)).figures == pytest.approx(score().figures, rel=1e-5)


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("mlp", "even a single example needs more; choose a smaller model, or --compute.device cpu"),
        ("normalised", "batches cannot be divided because of batch normalisation; lower train.batch_size"),
    ],
)
async def test_memory_that_never_suffices(name: str, advice: str) -> None:
    made, dataset = greedy(name, 0)
    compute = on_device(Inline())
    with pytest.raises(ComputeError, match=f"the memory of pretend:0 is full: {advice}"):
        await compute.run(FitJob(made.initial, made, dataset.train, TrainSpec(batch_size=8), 0))
    with pytest.raises(ComputeError, match="the memory of pretend:0 is full: a single example needs more"):
        await compute.run(EvaluateJob(made.initial, made, dataset.test))


async def test_examples_that_do_not_fit_stay_in_host_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    made, dataset = model("mlp")
    job = FitJob(made.initial, made, dataset.train, TrainSpec(), 0)
    monkeypatch.setattr(BACKEND, "mem_get_info", lambda device: (dataset.x.nbytes, 10**9), raising=False)
    accelerator = Accelerator(DEVICE)
    assert accelerator.shard(dataset.train).dataset.x is dataset.x
    for tier in "cohort", "plain":
        mine = replace(job, spec=replace(job.spec, tier=tier))
        _compare(mine(), await Accelerated(Inline(), accelerator).run(mine))


async def test_models_and_examples_are_copied_once_and_freed_with_the_original() -> None:
    accelerator = Accelerator(DEVICE)
    made, dataset = model("normalised")
    twin, shard = accelerator.model(made), accelerator.shard(dataset.train)
    assert accelerator.model(made) is twin and accelerator.shard(dataset.test).dataset is shard.dataset
    assert all(tensor.device == DEVICE for tensor in (*twin.module.parameters(), *twin.module.buffers()))
    ghosts = weakref.ref(twin.module), weakref.ref(shard.dataset.x)
    del made, dataset, twin, shard
    gc.collect()
    assert [ghost() for ghost in ghosts] == [None, None]


@pytest.mark.smoke
async def test_small_models_stay_on_the_cpu() -> None:
    made, dataset = model("mlp")
    compute = Accelerated(Inline(), Accelerator(DEVICE), least=made.layout.numel + 1)
    before = BACKEND.operations
    await compute.run(FitJob(made.initial, made, dataset.train, TrainSpec(), 0))
    assert BACKEND.operations == before and not compute.usages
    assert (
        repr(compute) == f"<Inline on pretend:0 (Pretend 1), models below {made.layout.numel + 1:,} weights on the CPU>"
    )


def clients(made: Model, dataset: Dataset, count: int, **train: Any) -> list[FitJob]:
    spec = TrainSpec(batch_size=5, **train)
    return [FitJob(made.initial, made, dataset.train, spec, seed) for seed in range(count)]


@pytest.mark.parametrize(
    ("make", "count", "tier", "there"),
    [
        (CohortCompute, 20, "auto", True),
        (CohortCompute, 19, "auto", False),
        (CohortCompute, 20, "plain", False),
        (Inline, 20, "auto", False),
    ],
)
async def test_small_models_go_there_if_many_train_together(make: Any, count: int, tier: str, there: bool) -> None:
    made, dataset = model("mlp")
    compute = Accelerated(make(), Accelerator(DEVICE), least=2 * made.layout.numel)
    await compute.run_all(clients(made, dataset, count, tier=tier))
    assert bool(compute.usages) == there


async def test_frozen_weights_make_a_model_large() -> None:
    made, dataset = model("normalised")
    compute = Accelerated(Inline(), Accelerator(DEVICE), least=made.layout.numel + 1)
    await compute.run_all(clients(made, dataset, 1))
    assert compute.usages


async def waits_for(compute: Compute, jobs: list[Any]) -> int:
    before = BACKEND.waits
    assert not [found for found in await compute.run_all(jobs) if isinstance(found, Exception)]
    return BACKEND.waits - before


@pytest.mark.parametrize("case", CASES)
async def test_no_step_waits_for_the_device(case: str) -> None:
    name, train = CASES[case]
    made, dataset = model(name)
    compute = on_device(CohortCompute())
    first, short, long = [await waits_for(compute, clients(made, dataset, 1, steps=n, **train)) for n in (1, 1, 7)]
    assert first > short == long  # the first one copies the model


async def test_no_batch_of_an_evaluation_waits_for_the_device() -> None:
    (made, _), dataset, compute = model("mlp"), images(2000), on_device(Inline())
    shards = dataset.test, dataset.test, dataset.train
    _, short, long = [await waits_for(compute, [EvaluateJob(made.initial, made, shard)]) for shard in shards]
    assert 0 < short == long


@pytest.mark.parametrize("tier", ["cohort", "functional"])
@pytest.mark.parametrize("known", [True, False], ids=["estimated", "found out"])
async def test_cohorts_fit_into_memory_and_come_back_while_the_next_trains(
    tier: str, known: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    made, dataset = model("mlp")
    jobs = clients(made, dataset, 9, tier=tier)
    monkeypatch.setattr(backends, "fit_plainly", None)
    monkeypatch.setattr(BACKEND, "events", [])
    if known:
        monkeypatch.setattr(BACKEND, "total", 50 * made.initial.nbytes)
    else:
        monkeypatch.setattr(BACKEND, "fraction", 4.5 * made.initial.nbytes / BACKEND.total)
    for job, found in zip(jobs, await on_device(CohortCompute()).run_all(jobs), strict=True):
        torch.testing.assert_close(found.params, job().params)
    assert BACKEND.events == ["given", "given", "fetched", "given", "fetched", "fetched"]


def test_torch_func_computes_in_mixed_precision() -> None:
    made, dataset = model("mlp")
    together, plain, exact = (
        clients(made, dataset, 1, steps=1, tier=tier, precision=precision)[0]().params - made.initial
        for tier, precision in (("functional", "bfloat16"), ("plain", "bfloat16"), ("functional", "float32"))
    )
    assert (together - plain).norm() < 0.1 * plain.norm()
    assert (together - exact).norm() > 1e-3 * plain.norm()


def test_the_model_of_a_round_is_copied_once() -> None:
    accelerator, vector = Accelerator(DEVICE), torch.zeros(3)
    assert accelerator.params(vector, 0) is accelerator.params(vector, 0)
    assert accelerator.params(vector.add_(1), 0).sum().item() == 3


class Scattered(nn.Module):
    """Has a frozen base in bfloat16, and a tensor that is not registered."""

    def __init__(self) -> None:
        super().__init__()
        self.base = nn.Linear(64, 8, dtype=torch.bfloat16).requires_grad_(False)
        self.scales = torch.arange(8.0)
        self.head = nn.Linear(8, 3)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.base(x.flatten(1).bfloat16()) * self.scales)


@pytest.mark.smoke
async def test_all_tensors_of_a_model_and_its_loss_go_there() -> None:
    dataset, loss = images(), nn.CrossEntropyLoss(torch.tensor([1.0, 2.0, 3.0]))
    (job,) = clients(Model.of(Scattered(), loss, *dataset.batch(torch.arange(4))), dataset, 1)
    _compare(job(), await on_device(Inline()).run(job))


class LikeCudnn(nn.RNN):
    """Warns of weights that it has to copy, and computes in float16 under any autocast, as cuDNN's layers do."""

    def forward(self, x: Tensor, state: Tensor) -> tuple[Tensor, Tensor]:
        if not x.is_cpu:
            warnings.warn("RNN module weights are not part of single contiguous chunk of memory.", stacklevel=1)
        outputs, state = super().forward(x, state)
        return outputs.half() if torch.is_autocast_enabled(x.device.type) else outputs, state


class Recurrent(nn.Module):
    """The gradients of its recurrent layer are too small for float16."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.rnn = nn.Linear(8, 4), LikeCudnn(4, 3)

    def forward(self, x: Tensor) -> Tensor:
        rows = self.first(x[:, 0]).transpose(0, 1)
        return self.rnn(rows, state=rows.new_zeros(1, len(x), 3))[0][-1].float() * 1e-8


@pytest.mark.smoke
@pytest.mark.parametrize("precision", ["float32", "bfloat16"])
def test_a_recurrent_layer_trains_without_float16_and_without_futile_advice(precision: str) -> None:
    torch.manual_seed(0)
    dataset = images()
    bound = Model.of(Recurrent(), nn.functional.cross_entropy, *dataset.batch(torch.arange(4)))
    work = FitJob(bound.initial, bound, dataset.train, TrainSpec(steps=1, lr=1e8), 0)
    here = backends.fit_one(work).params - bound.initial
    with warnings.catch_warnings(action="error"):
        work = replace(work, spec=replace(work.spec, precision=precision), accelerator=Accelerator(DEVICE))
        there = backends.fit_one(work).params - bound.initial
    assert (there - here).norm() < 0.05 * here.norm()
