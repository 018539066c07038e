"""DP-SGD: clipped sums against Opacus and against single backward passes, the batches, and the noise."""

import copy
import math
import warnings
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pfl.compute.cohort import CohortCompute
from p2pfl.compute.inline import Inline
from p2pfl.compute.job import Compute, FitJob
from p2pfl.compute.processes import Processes
from p2pfl.compute.remote import orders_of
from p2pfl.compute.threads import Threads
from p2pfl.data.dataset import Dataset, Shard
from p2pfl.errors import ConfigError
from p2pfl.learn.model import Model
from p2pfl.learn.models.builtin import CharLSTM
from p2pfl.learn.models.resnet import resnet8
from p2pfl.learn.seeded import seeded
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.backends import fit_one
from p2pfl.learn.training.private import Clipper, PrivateSteps, clipped_sum, private_notes
from p2pfl.learn.training.progress import Checkpoints
from p2pfl.learn.training.train import NOT_PRIVATE, Fit, FitResult, fit_plainly
from p2pfl.privacy import pld

pytestmark = pytest.mark.slow
ROWS = 12


class Wired(nn.Module):
    """Two linear layers, connected by a function."""

    def __init__(self, wiring: Callable[[Any, Tensor], Tensor]) -> None:
        super().__init__()
        self.a, self.b, self.wiring = nn.Linear(4, 4), nn.Linear(4, 3), wiring

    def forward(self, x: Tensor) -> Tensor:
        return self.wiring(self, x)


def tied() -> nn.Module:
    first, second = nn.Linear(4, 4), nn.Linear(4, 4)
    second.weight = first.weight
    return nn.Sequential(first, nn.Tanh(), second, nn.Linear(4, 3))


def with_hook() -> nn.Module:
    layer = nn.Linear(4, 3)
    layer.weight.register_hook(lambda gradient: 3 * gradient)  # type: ignore[no-untyped-call]  # torch's
    return layer


def with_mixing_hook() -> nn.Module:
    layer = nn.Linear(4, 3)
    layer.register_forward_hook(lambda layer, given, output: output + given[0].mean())
    return nn.Sequential(layer)


class Reversing(nn.Sequential):
    """Reverses the gradient between two layers."""

    def __init__(self) -> None:
        super().__init__(nn.Linear(4, 4), nn.Linear(4, 3))

    def forward(self, x: Tensor) -> Tensor:
        if (hidden := self[0](x)).requires_grad:
            hidden.register_hook(torch.neg)
        return self[1](hidden)


def attention() -> nn.Module:
    return nn.Sequential(nn.TransformerEncoderLayer(4, 2, 6, 0.0, batch_first=True), *head(8))


def head(width: int) -> list[nn.Module]:
    return [nn.Flatten(), nn.Linear(width, 3)]


TOKENS = (5,)
USUAL: dict[str, tuple[Callable[[], nn.Module], tuple[int, ...]]] = {
    "mlp": (lambda: nn.Sequential(nn.Linear(4, 9), nn.ReLU(), *head(9)), (4,)),
    "sequence": (lambda: nn.Sequential(nn.Linear(20, 30), nn.LayerNorm(30), nn.Linear(30, 2), *head(6)), (3, 20)),
    "tokens": (lambda: nn.Sequential(nn.Embedding(3, 4), nn.Tanh(), *head(20)), TOKENS),
    "images": (
        lambda: nn.Sequential(
            nn.Conv2d(2, 8, (3, 2), (2, 1), (1, 0)), nn.GroupNorm(2, 8), nn.Tanh(), nn.Conv2d(8, 16, 3), *head(64)
        ),
        (2, 7, 5),
    ),
    "dilated": (lambda: nn.Sequential(nn.Conv1d(2, 3, 3, dilation=2, padding=1), *head(21)), (2, 9)),
}  # fmt: skip
ODD: dict[str, tuple[Callable[[], nn.Module], tuple[int, ...], str]] = {
    "own forward": (lambda: Wired(lambda m, x: m.b(x + m.a(x).tanh())), (4,), "ghost"),
    "in place": (lambda: Wired(lambda m, x: m.b(m.a(x).relu_()).sum(1)), (2, 4), "ghost"),
    "unused": (lambda: Wired(lambda m, x: m.b(x)), (4,), "ghost"),
    "padding": (lambda: nn.Sequential(nn.Embedding(3, 4, padding_idx=1), *head(20)), TOKENS, "ghost"),
    "tied": (tied, (4,), "func"),
    "twice": (lambda: Wired(lambda m, x: m.b(m.a(m.a(x)))), (4,), "func"),
    "outside": (lambda: Wired(lambda m, x: m.b(m.a(x) @ m.a.weight)), (4,), "func"),
    "only outside": (lambda: Wired(lambda m, x: (m.a(x), m.b(x @ m.a.weight))[1]), (4,), "func"),
    "time first": (lambda: Wired(lambda m, x: m.b(m.a(x.transpose(0, 1)).sum(0))), (3, 4), "ghost"),
    "mixed": (lambda: Wired(lambda m, x: m.b(m.a(x - 0.1 * x.mean(0)))), (4,), "ghost"),
    "by batch size": (lambda: Wired(lambda m, x: m.b(m.a(x / len(x)))), (4,), "ghost"),
    "grouped": (lambda: nn.Sequential(nn.Conv1d(2, 2, 3, groups=2), *head(6)), (2, 5), "func"),
    "branching": (lambda: Wired(lambda m, x: m.b(m.a(m.a(x)) if x.sum() > 0 else x)), (4,), "single"),
    "hook": (with_hook, (4,), "single"),
    "hook in forward": (Reversing, (4,), "single"),
    "mixing hook": (with_mixing_hook, (4,), "func"),
    "attention": (attention, (2, 4), ""),
    "residual": (lambda: resnet8((1, 8, 8), 3), (1, 8, 8), "ghost"),
    "recurrent": (lambda: CharLSTM(3, 2, (4,)), TOKENS, ""),
}


def made(
    make: Callable[[], nn.Module], shape: tuple[int, ...], rows: int = ROWS, loss: Any = functional.cross_entropy
) -> tuple[Model, Shard]:
    with seeded(1):
        x = torch.randint(3, (rows, *shape)) if shape is TOKENS else torch.randn(rows, *shape)
        y, module = torch.arange(rows) % 3, make()
    dataset = Dataset("made", x, y, ("a", "b", "c"), torch.arange(rows), torch.arange(0))
    return Model.of(module, loss, x[:3], y[:3]), dataset.train


def one_by_one(model: Model, shard: Shard, persons: list[int]) -> Tensor:
    """The gradient of each person, by a backward pass of its own."""
    found = torch.zeros(len(set(persons)), model.layout.numel)
    with model.using(model.initial.clone(), training=True) as weights:
        for row, person in zip(found, set(persons), strict=True):
            loss = model.loss_of(shard.batch(shard.indices[torch.tensor(persons) == person]))
            for view, each in zip(
                model.layout.views(row), torch.autograd.grad(loss, weights, materialize_grads=True), strict=True
            ):
                view.copy_(each)
    return found


@pytest.mark.parametrize("name", USUAL)
def test_clipped_sums_are_those_of_opacus(name: str) -> None:
    opacus = pytest.importorskip("opacus")
    model, shard = made(*USUAL[name])
    clip = float(one_by_one(model, shard, [*range(ROWS)]).norm(dim=1).median())
    module = copy.deepcopy(model.module).to(memory_format=torch.contiguous_format)
    optimizer = opacus.optimizers.DPOptimizer(
        torch.optim.SGD(module.parameters(), 1.0), noise_multiplier=0, max_grad_norm=clip, expected_batch_size=ROWS
    )
    with warnings.catch_warnings(action="ignore"):
        functional.cross_entropy(opacus.GradSampleModule(module)(shard.dataset.x), shard.dataset.y).backward()
    optimizer.clip_and_accumulate()
    ours = model.layout.views(clipped_sum(model.initial, model, shard, PrivateSteps(clip, 1.0)))
    for entry, found in zip(model.layout.entries, ours, strict=True):
        torch.testing.assert_close(found, module.get_parameter(entry.name).summed_grad, atol=1e-5, rtol=0)


@pytest.mark.parametrize("persons", [None, (7, 1, 7, 2, 2, 7, 3, 4, 4, 5, 9, 9)])
@pytest.mark.parametrize("name", [*USUAL, *ODD])
def test_each_unit_is_clipped_by_its_true_norm(name: str, persons: tuple[int, ...] | None) -> None:
    make, shape, way = ODD[name] if name in ODD else (*USUAL[name], "ghost")
    model, shard = made(make, shape)
    each = one_by_one(model, shard, [*(persons or range(ROWS))])
    clip, flat = float(each.norm(dim=1).median()), model.initial.clone()
    steps = PrivateSteps(clip, 1.0, persons=persons)
    with model.using(flat, training=True) as weights:
        clipper = Clipper(model, weights, flat, model.task, shard, steps)
        found = clipper.sum(torch.arange(clipper.units), steps.source())
    torch.testing.assert_close(found, (clip / each.norm(dim=1)).clamp(max=1) @ each, atol=1e-5, rtol=1e-5)
    assert way in (clipper.way, "")


def test_padded_targets_do_not_change_the_weight_of_other_examples() -> None:
    model, shard = made(*USUAL["mlp"])
    steps = PrivateSteps(100.0, 1.0)
    without = clipped_sum(model.initial, model, replace(shard, indices=shard.indices[1:]), steps)
    shard.dataset.y[0] = -100
    torch.testing.assert_close(clipped_sum(model.initial, model, shard, steps), without)


@pytest.mark.parametrize("name", ["mlp", "images", "own forward", "tied", "hook"])
@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_an_example_without_a_finite_gradient_counts_as_zero(value: float, name: str) -> None:
    model, shard = made(*{**USUAL, **ODD}[name][:2])
    steps = PrivateSteps(0.5, 1.0)
    without = clipped_sum(model.initial, model, replace(shard, indices=shard.indices[1:]), steps)
    shard.dataset.x[0] = value
    torch.testing.assert_close(clipped_sum(model.initial, model, shard, steps), without)
    assert not clipped_sum(model.initial, model, replace(shard, indices=shard.indices[:1]), steps).any()


def carrying(m: Any, x: Tensor) -> Tensor:
    before, m.last = getattr(m, "last", 0.0), x.detach().mean()
    return m.b(m.a(x + before))


def noting(m: Any, x: Tensor) -> Tensor:
    m.alarmed = getattr(m, "alarmed", False) or bool(x.max() > 20)
    return m.b(m.a(-x if m.alarmed else x))


def freezing(m: Any, x: Tensor) -> Tensor:
    if x.max() > 20:
        m.b.requires_grad_(False)
    return m.b(m.a(x))


def switching(m: Any, x: Tensor) -> Tensor:
    if x.max() > 20:
        m.eval()
    return m.b(m.a(x if m.training else -x))


class Adapting(nn.Module):
    """A loss that is scaled by the largest output so far."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("most", torch.ones(()))

    def forward(self, outputs: Tensor, y: Tensor) -> Tensor:
        self.most = torch.maximum(self.most, outputs.detach().abs().max())
        return functional.cross_entropy(outputs / self.most, y)


def in_a_row(m: Any, x: Tensor) -> Tensor:
    return m.b(m.a(x))


COUPLING: dict[str, tuple[Callable[[Any, Tensor], Tensor], Callable[[], Any]]] = {
    "branch": (lambda m, x: m.b(m.a(x / 255 if x.max() > 20 else x)), nn.CrossEntropyLoss),
    "where": (lambda m, x: m.b(m.a(torch.where(x.max() > 20, -x, x))), nn.CrossEntropyLoss),
    "full batch": (lambda m, x: m.b(m.a(x if len(x) < 40 else -x)), nn.CrossEntropyLoss),
    "attribute": (carrying, nn.CrossEntropyLoss),
    "flag": (noting, nn.CrossEntropyLoss),
    "frozen": (freezing, nn.CrossEntropyLoss),
    "mode": (switching, nn.CrossEntropyLoss),
    "loss of the batch": (in_a_row, lambda: lambda out, y: functional.cross_entropy(out / out.abs().max(), y)),
    "loss with a state": (in_a_row, Adapting),
    "class weights": (in_a_row, lambda: nn.CrossEntropyLoss(torch.tensor([50.0, 1.0, 0.0]))),
}


@pytest.mark.parametrize("at_once", [40, 5])
@pytest.mark.parametrize("name", COUPLING)
def test_one_example_changes_the_sum_by_its_own_clipped_gradient(name: str, at_once: int) -> None:
    wiring, loss = COUPLING[name]
    model, shard = made(lambda: Wired(wiring), (4,), 40, loss())
    shard.dataset.x[4] = 100.0
    steps, flat, rows = PrivateSteps(0.1, 1.0), model.initial.clone(), torch.arange(40)
    with model.using(flat, training=True) as weights:
        clipper = Clipper(model, weights, flat, model.task, shard, steps)
        clipper.at_once = at_once
        others, alone, together = (clipper.sum(some, steps.source()) for some in (rows[rows != 4], rows[4:5], rows))
    assert others.norm() > 0.100001 > alone.norm()
    torch.testing.assert_close(together, others + alone, atol=1e-5, rtol=0)


@pytest.mark.smoke
def test_an_augmentation_mixes_no_examples() -> None:
    model, shard = made(*USUAL["mlp"])
    steps, mixup = PrivateSteps(0.1, 1.0), model.task.augmented(lambda x, seed: (x + x.flip(0)) / 2)
    mixed, plain = (clipped_sum(model.initial, model, shard, steps, task) for task in (mixup, None))
    torch.testing.assert_close(mixed, plain)


def test_rounding_hides_no_norm_where_the_rows_of_a_person_cancel() -> None:
    for seed in range(20):
        with seeded(seed):
            x, module = 1e4 * torch.randn(1, 50) + 0.1 * torch.randn(2, 50), nn.Linear(50, 8, bias=False)
        y = torch.tensor([[1.0], [-1.0]]).expand(2, 8)
        model = Model.of(module, lambda outputs, signs: (outputs * signs).mean(), x, y)
        shard = Dataset("twins", x, y, (), torch.arange(2), torch.arange(0)).train
        assert clipped_sum(model.initial, model, shard, PrivateSteps(0.01, 1.0, persons=(0, 0))).norm() <= 0.01


@pytest.mark.parametrize(
    ("name", "cause"),
    [("mlp", ""), ("own forward", ""), ("tied", "twice"), ("branching", "control flow"), ("hook", "hook")],
)
def test_a_slower_way_is_noted_with_its_cause(name: str, cause: str) -> None:
    notes = private_notes(*made(*{**USUAL, **ODD}[name][:2]))
    assert [cause in note for note in notes] == [True] * bool(cause)


class Remembering(nn.Linear):
    """Keeps the mean of its inputs in a buffer that is not sent."""

    def __init__(self) -> None:
        super().__init__(4, 3)
        self.register_buffer("seen", torch.zeros(4), persistent=False)

    def forward(self, x: Tensor) -> Tensor:
        self.get_buffer("seen").add_(x.mean(0))
        return super().forward(x + self.get_buffer("seen"))


@pytest.mark.parametrize(
    ("make", "shape"),
    [
        (lambda: nn.Sequential(nn.BatchNorm1d(4, track_running_stats=False), *head(12)), (4, 3)),
        (lambda: nn.Sequential(nn.InstanceNorm1d(4, track_running_stats=True), *head(12)), (4, 3)),
        (lambda: nn.Sequential(nn.Embedding(3, 4, max_norm=0.1), *head(20)), TOKENS),
        (Remembering, (4,)),
    ],
)
def test_models_that_keep_what_they_see_are_refused(make: Callable[[], nn.Module], shape: tuple[int, ...]) -> None:
    model, shard = made(make, shape)
    with pytest.raises(ConfigError, match=r"privacy\.unit"):
        clipped_sum(model.initial, model, shard, PrivateSteps(1.0, 1.0))


@pytest.mark.parametrize("name", NOT_PRIVATE)
def test_other_kinds_of_steps_are_refused(name: str) -> None:
    model, shard = made(*USUAL["mlp"])
    changed: dict[str, Any] = {name: {"function": "a:b", "precision": "bfloat16"}.get(name, 2)}
    with pytest.raises(ConfigError, match=rf"train\.{name}"):
        fit_one(Fit(model.initial, model, shard, TrainSpec(**changed), 0, private=PrivateSteps(1.0, 1.0)))


def marked(rows: int, width: int) -> tuple[Model, Shard]:
    """A model in which example i has the gradient -10 at weight i, and 0 elsewhere."""
    x, y = 10 * torch.eye(rows, width), torch.zeros(rows)
    module = nn.Linear(width, 1, bias=False)
    nn.init.zeros_(module.weight)
    model = Model.of(module, lambda outputs, _: -outputs.mean(), x[:2], y[:2])
    return model, Dataset("marked", x, y, (), torch.arange(rows), torch.arange(0)).train


def key(number: int) -> bytes:
    return number.to_bytes(32)


def test_batches_are_poisson_and_the_divisor_is_the_expected_size() -> None:
    model, shard = marked(40, 40)
    work = Fit(model.initial, model, shard, TrainSpec(steps=1, batch_size=10, lr=10.0), 0)
    drawn = torch.stack([fit_one(replace(work, private=PrivateSteps(1.0, 0.0, key(n)))).params for n in range(200)])
    torch.testing.assert_close(drawn, drawn.round().clamp(0, 1))
    assert float(drawn.sum(1).mean()) == pytest.approx(10, abs=0.6)
    assert float(drawn.sum(1).var()) == pytest.approx(40 * 0.25 * 0.75, rel=0.3)


def test_the_rows_of_a_person_are_drawn_together() -> None:
    model, shard = marked(40, 40)
    steps = PrivateSteps(1.0, 0.0, key(0), tuple(row % 20 for row in range(40)))
    found = fit_one(Fit(model.initial, model, shard, TrainSpec(epochs=2, batch_size=5), 0, private=steps))
    assert torch.equal(found.params[:20], found.params[20:])
    assert len(found.params.unique()) > 2
    assert (found.steps, found.num_examples) == (8, 20)


def test_each_step_has_new_noise_even_without_examples() -> None:
    model, shard = marked(50, 20_000)  # a third of the batches are empty
    spec = TrainSpec(steps=25, batch_size=1, lr=1.0)
    found = fit_one(Fit(model.initial, model, shard, spec, 0, private=PrivateSteps(0.5, 3.0, key(0))))
    assert float(found.params[50:].std()) == pytest.approx(0.5 * 3.0 * math.sqrt(25), rel=0.02)
    assert math.isnan(found.loss)


@pytest.mark.smoke
@pytest.mark.parametrize("multiplier", [0.0, 1.0])
def test_batches_and_noise_do_not_follow_from_the_seed(multiplier: float) -> None:
    model, shard = marked(200, 200)
    spec = TrainSpec(steps=1, batch_size=200 if multiplier else 100)
    work = Fit(model.initial, model, shard, spec, 0, private=PrivateSteps(1.0, multiplier))
    assert not torch.equal(fit_one(work).params, fit_one(work).params)


def test_dropout_does_not_follow_from_the_seed() -> None:
    model, shard = made(lambda: nn.Sequential(nn.Linear(4, 30), nn.Dropout(), *head(30)), (4,))
    work = Fit(model.initial, model, shard, TrainSpec(steps=1), 0, private=PrivateSteps(1.0, 0.0))
    assert not torch.equal(fit_one(work).params, fit_one(work).params)


def found_epsilon(multiplier: float, delta: float, trials: int = 20_000) -> float:
    """A lower bound on the epsilon of a training, from how well a threshold finds a planted example.

    Each example moves a weight of its own, and is drawn independently, so each is one trial. As many weights without
    an example stand for trainings without it. The bound allows for chance by three standard errors.
    """
    model, shard = marked(500, 1000)
    work = Fit(model.initial, model, shard, TrainSpec(steps=2, batch_size=250, lr=250.0), 0)
    steps = (PrivateSteps(1.0, multiplier, key(trial)) for trial in range(trials // 500))
    moved = torch.stack([fit_one(replace(work, private=each)).params for each in steps])
    bounds = [0.0]
    for threshold in (1.0, 1.5, 2.0):
        hits, false = ((part > threshold * multiplier * math.sqrt(2)).sum().item() for part in moved.split(500, 1))
        surely, at_most = hits - 3 * math.sqrt(hits) - delta * trials, false + 3 * math.sqrt(false) + 3
        bounds += [math.log(surely / at_most)] if surely > 0 else []
    return max(bounds)


def test_a_planted_example_is_found_no_more_often_than_epsilon_allows() -> None:
    delta = 0.01  # few trials cannot show the rare events that a smaller one is about
    multiplier = pld.noise_multiplier(1.0, delta, 0.5, 2)
    assert 0.3 < found_epsilon(multiplier, delta) <= 1.0 < found_epsilon(multiplier / 2, delta)


@pytest.mark.parametrize("make", [Inline, CohortCompute, Threads, pytest.param(Processes, marks=pytest.mark.sockets)])
async def test_every_compute_takes_the_private_steps(make: Callable[[], Compute]) -> None:
    model, shard = made(*USUAL["mlp"])
    steps = PrivateSteps(0.1, 1.0, key(0), tuple(row // 2 for row in range(ROWS)))
    jobs = [FitJob(model.initial, model, shard, TrainSpec(batch_size=2), seed, private=steps) for seed in (0, 1)]
    compute = make()
    try:
        results = await compute.run_all(jobs)
    finally:
        await compute.close()
    for job, found in zip(jobs, results, strict=True):
        assert isinstance(found, FitResult)
        assert torch.equal(found.params, fit_plainly(job).params)
        assert (math.isnan(found.loss), found.steps) == (True, 3)


def test_workers_on_other_hosts_and_devices_get_the_private_steps() -> None:
    model, shard = made(*USUAL["mlp"])
    job = FitJob(model.initial, model, shard, TrainSpec(), 0, private=PrivateSteps(0.1, 1.0, key(0)))
    orders, vectors = orders_of([job], lambda thing, _: int(thing is model))
    (sent,) = orders.jobs([shard.dataset, model], vectors)
    assert torch.equal(sent().params, job().params)


def test_a_training_continues_from_its_checkpoint_with_the_remaining_steps(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    model, shard = made(*USUAL["mlp"])
    spec = TrainSpec(steps=6, batch_size=4, momentum=0.9)
    work = Fit(model.initial, model, shard, spec, 0, private=PrivateSteps(1.0, 1.0, key(0)))
    whole, step, taken = fit_one(work), Clipper.noisy_mean, []

    def mortal(*given: Any) -> tuple[Tensor, ...]:
        taken.append(0)
        if len(taken) == 5:
            raise InterruptedError
        return step(*given)

    monkeypatch.setattr(Clipper, "noisy_mean", mortal)
    work = replace(work, checkpoints=Checkpoints(str(tmp_path), 0.0))
    with pytest.raises(InterruptedError):
        fit_one(work)
    assert torch.equal(fit_one(work).params, whole.params)
    assert len(taken) == 7
