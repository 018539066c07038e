"""Local training of one client: takes examples and a flat vector, and returns the trained vector."""

import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple

import torch
from torch import Tensor

from p2pfl.data.dataset import Batch, Shard
from p2pfl.errors import ComputeError, ConfigError, require
from p2pfl.learn.gradients import accumulates, gradients_of
from p2pfl.learn.memory import empty
from p2pfl.learn.model import Model
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.tasks.task import Task
from p2pfl.learn.training.accelerator import Accelerator
from p2pfl.learn.training.batches import Work, batches, repeated, step_rows
from p2pfl.learn.training.optimizers import climb, norm, optimizer_of, slots_of, take_step
from p2pfl.learn.training.private import Clipper, PrivateSteps, secret_number
from p2pfl.learn.training.progress import Checkpoints, TrainingProgress
from p2pfl.learn.training.transfers import copy_on, upload
from p2pfl.modules.internals import call_internal
from p2pfl.modules.mover import copy_into

if TYPE_CHECKING:
    from torch.optim import Optimizer

__all__ = [
    "NOT_PRIVATE", "Fetch", "Fit", "FitResult", "fit", "fit_plainly", "mean_loss", "require_company",
    "training_task",
]  # fmt: skip

_INSEPARABLE = "the loss of this task is not a mean over single examples"
NOT_PRIVATE = {"function": "", "sam_rho": 0, "repeat": 1, "accumulate": 1, "within_seconds": 0, "precision": "float32"}
"""The settings of [train] that DP-SGD does not have, with their defaults."""

Gradients = list[Tensor]
"""One for each weight. They are not written to: two may be the same tensor, as those of biases that are added up.

A step replaces them in the list one by one, and empties the list at its end. So it never holds them twice.
"""
Step = Callable[[Gradients, Collection[int]], None]  # updates the weights from a batch's gradients, except for some


class Stepper(NamedTuple):
    """An optimizer in the middle of a training."""

    step: Step
    memory: Callable[[], Tensor | None]
    """Returns the optimizer's current state, if it is wanted."""
    tensors: Mapping[str, Tensor] = {}
    """Those that change during the training, besides the weights."""
    optimizer: Optimizer | None = None


@dataclass(frozen=True, slots=True, eq=False)
class FitResult:
    """The result of local training."""

    params: Tensor  # (layout.numel,) float32
    num_examples: float  # of the client: its weight in an average
    loss: float  # mean over the examples, each under the weights of its step; NaN without examples
    steps: int
    memory: Tensor | None = None  # the optimizer's state, if it was asked for: see `Fit.memory`
    state: bytes = b""  # the client's `state` after a `train.function`, packed


Fetch = Callable[[], list[FitResult]]
"""Waits for trainings that a device was given, and returns their results."""


@dataclass(frozen=True, slots=True, eq=False)
class Fit:
    """The arguments of one client's local training. Equal arguments give equal bytes, on one thread."""

    params: Tensor  # (layout.numel,) float32; not written to
    model: Model
    shard: Shard
    spec: TrainSpec
    seed: int  # of the order of the examples, and of the module's random numbers
    round: int = 0  # determines the learning rate
    drift: Tensor | None = None  # as long as `params`, added to every gradient: the control variates of SCAFFOLD
    memory: Tensor | None = None
    """The optimizer's state from an earlier FitResult; empty at first. With None, no state is loaded or returned."""
    place: Tensor | None = None
    """Memory as long as `params` in which the result should be stored. A backend that is faster with other memory uses
    that. None: any memory."""
    checkpoints: Checkpoints | None = None  # None: never
    accelerator: Accelerator | None = None  # trains there; None: where the vectors are
    pieces: int = 1  # parts of each batch that are computed one after the other, because memory is short
    task: Task | None = None  # in place of the model's own
    private: PrivateSteps | None = None  # trains by DP-SGD. Batches and noise then do not follow from `seed`
    by_step_length: bool = False  # whether the algorithm calculates with the learning rate and the number of steps
    state: bytes = b""  # that `train.function` has kept for this client; see client_state.py
    may_stay: bool = False  # whether the trained model may stay on the accelerator; see `placement.staying_rows`

    @property
    def device(self) -> torch.device:
        """The device of the model. `params` and `memory` may be in host memory all the same."""
        return self.model.initial.device

    def room(self) -> Tensor:
        """Memory for the result, with arbitrary content."""
        if self.place is not None:
            return self.place
        return empty(len(self.params)) if self.params.is_cpu else torch.empty_like(self.params)

    def begin(self) -> Tensor:
        """A copy of `params` in the result's memory, to be trained."""
        return copy_into(self.room(), self.params)

    @property
    def start(self) -> Tensor:
        """The point that `spec.proximal` pulls towards at first.

        With `spec.follow`, it is part of the optimizer's state.
        """
        return self.memory if self.spec.follow and self.memory is not None and len(self.memory) else self.params

    def anchor(self) -> Tensor:
        """`start` for a training: a copy if `spec.follow` moves it, and on the model's device if a step reads it."""
        if self.spec.follow:
            return copy_on(self.start, self.device)
        return upload(self.start, self.device) if self.spec.proximal else self.start

    @property
    def is_corrected(self) -> bool:
        """Whether a term is added to each gradient. A missing gradient then counts as zero, so all weights step."""
        return self.drift is not None or self.spec.proximal > 0

    @property
    def lr(self) -> float:
        """The learning rate of this round."""
        return self.spec.rate(self.round)


def fit(
    params: Tensor,
    model: Model,
    shard: Shard,
    spec: TrainSpec,
    seed: int,
    round: int = 0,
    drift: Tensor | None = None,
) -> FitResult:
    """Train `params` on a client's examples. The arguments are those of `Fit`.

    A client without examples returns the parameters unchanged. Raises ConfigError if the vector or the optimizer's
    parameters do not fit.
    """
    return fit_plainly(Fit(params, model, shard, spec, seed, round, drift))


def fit_plainly(work: Fit) -> FitResult:
    """Train one client step by step. This is the reference for all faster backends.

    References: plain SGD as in McMahan et al., AISTATS 2017; `spec.proximal` as in Li et al., "Federated Optimization
    in Heterogeneous Networks", MLSys 2020, https://arxiv.org/abs/1812.06127; momentum and weight decay as in torch;
    `spec.sam_rho` in optimizers.py.
    """
    if work.private is not None:
        return _fit_privately(work, work.private)
    require_company(work)
    model, spec = work.model, work.spec
    task = training_task(work.task or model.task, spec)
    flat, start = work.begin(), work.anchor()
    with model.using(flat, training=True, seed=work.seed) as weights:
        slope = _Slope(
            model, weights, task, flat.device.type if spec.precision != "float32" else "",
            bool(model.graph.function) or accumulates(model.module), _takes_sparse(work),
        )  # fmt: skip
        stepper = _stepper(work, flat, start, weights)
        done = TrainingProgress(work, {"weights": flat, **stepper.tensors, **task.carried}, stepper.optimizer)
        for group in islice(repeated(_groups(work, task), spec.repeat), done.steps, None):
            gradients, found = slope.at(group)
            if spec.sam_rho > 0:
                kept = flat.clone()
                climb(weights, gradients, spec.sam_rho, adaptive=spec.sam_adaptive)
                gradients.clear()
                gradients, _ = slope.at(group)
                flat.copy_(kept)  # including the running statistics from before the climb
                del kept
            _descend(stepper, gradients, () if work.is_corrected else slope.idle, spec.clip)
            if spec.follow and (done.steps + 1) % spec.repeat == 0:
                start.lerp_(flat, spec.follow)
            done.add(found, [batch.weight for batch in group])
        memory = stepper.memory()
    return FitResult(flat, len(work.shard), mean_loss(done.losses, done.sizes), done.steps, memory)


def _fit_privately(work: Fit, private: PrivateSteps) -> FitResult:
    """Train by DP-SGD; see private.py. The optimizer gets only noisy gradients, and the result has no loss."""
    model, spec = work.model, work.spec
    for name, usual in NOT_PRIVATE.items():
        require(getattr(spec, name) == usual, f"train.{name} does not work with privacy.unit = 'example'; leave it out")
    flat, start = work.begin(), work.anchor()
    with model.using(flat, training=True, seed=secret_number(private.source(work.seed))) as weights:
        clipper = Clipper(model, weights, flat, training_task(work.task or model.task, spec), work.shard, private)
        clipper.at_once = math.ceil(min(clipper.at_once, 2 * spec.batch_size) / work.pieces)
        plan = Work.of(clipper.stated, spec)
        stepper = _stepper(work, flat, start, weights)
        done = TrainingProgress(work, {"private weights": flat, **stepper.tensors}, stepper.optimizer)
        for step in range(done.steps, plan.steps):
            gradients = list(clipper.noisy_mean(plan.size, private.source(work.seed, step)))
            _descend(stepper, gradients, (), spec.clip)
            if spec.follow:
                start.lerp_(flat, spec.follow)
            done.add((), ())
        memory = stepper.memory()
    return FitResult(flat, clipper.stated, math.nan, done.steps, memory)


def _takes_sparse(work: Fit) -> bool:
    """Whether the optimizer can use the sparse gradients of an embedding.

    Torch's cannot if it is fused, or with any dense term added.
    """
    spec = work.spec
    if spec.optimizer in ("SGD", "Adagrad"):
        added = spec.weight_decay or work.is_corrected
        return not (added or spec.optimizer_parameters.get("fused"))
    return spec.optimizer in ("sgd", "SparseAdam")


def training_task(task: Task, spec: TrainSpec) -> Task:
    """The task used in training. Raises ConfigError if the settings do not suit it."""
    if spec.accumulate > 1 and not task.separable:
        raise ConfigError(f"train.accumulate is set, but {_INSEPARABLE}; leave it out, and raise train.batch_size")
    return task.smoothed(spec.label_smoothing) if spec.label_smoothing else task


def mean_loss(losses: Sequence[Tensor], sizes: Sequence[float]) -> float:
    """Mean over all examples, of the mean losses of batches of these sizes; NaN if there were none."""
    if not sizes:
        return math.nan
    return (torch.stack(list(losses)).cpu().float() @ torch.tensor(sizes).float()).item() / sum(sizes)


def require_company(work: Fit) -> None:
    """Raise ComputeError for batches of one example if the model cannot train on them."""
    if work.model.least > 1 and Work.of(len(work.shard), work.spec).size == 1:
        what = "this client has a single example" if len(work.shard) == 1 else "train.batch_size is 1"
        raise ComputeError(f"{what}, but this model needs at least two in a batch, because of batch normalisation")


def _groups(work: Fit, task: Task) -> Iterator[list[Batch]]:
    """The batches of each step. A step never has batches of two passes."""
    left = _batches(work, task)
    plan = Work.of(len(work.shard), work.spec, work.model.least)
    done = 0
    while done < plan.steps:
        group = list(islice(left, min(work.spec.accumulate, plan.per_pass - done % plan.per_pass)))
        done += len(group)
        yield [piece for pieces in group for piece in pieces]


def _batches(work: Fit, task: Task) -> Iterator[list[Batch]]:
    """The pieces of each batch. Rows of plain tensors are gathered for several batches at once."""
    least = work.model.least
    if work.pieces == 1 and task.plain and work.shard.dataset.store is None:
        return ([Batch(x, y, len(y))] for x, y in batches(work.shard, work.spec, work.seed, least))
    if work.pieces > 1 and not task.separable:
        raise ComputeError(f"a batch does not fit into the device's memory, and {_INSEPARABLE}; lower train.batch_size")
    shard = work.shard.shifted()
    return (
        _weighted(task, [task.batch(shard, some, seed + at) for at, some in enumerate(rows.chunk(work.pieces))])
        for rows, seed in step_rows(shard, work.spec, work.seed, least)
    )


def _weighted(task: Task, pieces: list[Batch]) -> list[Batch]:
    """The pieces of a batch, with weights by which their mean loss is that of the batch."""
    if len(pieces) == 1:
        return pieces
    counts, examples = [float(task.counted(piece)) for piece in pieces], sum(piece.weight for piece in pieces)
    share = examples / (sum(counts) or 1)
    found = [replace(piece, weight=share * count) for piece, count in zip(pieces, counts, strict=True) if count]
    return found or [replace(pieces[0], weight=examples)]  # without any target, the whole batch has no loss either


@dataclass(frozen=True, slots=True, eq=False)
class _Slope:
    """Computes the gradient of the loss with respect to the weights in the module."""

    model: Model
    weights: list[Tensor]
    task: Task
    mixed: str  # the device on which torch.autocast computes; empty without mixed precision
    accumulates: bool  # whether torch has to store gradients in `grad` of the weights
    sparse: bool  # whether the step takes sparse gradients as they are
    idle: set[int] = field(default_factory=set)
    """The weights that the latest loss does not depend on. As in torch, only a corrected step changes them."""

    def at(self, group: Sequence[Batch]) -> tuple[Gradients, list[Tensor]]:
        """The gradient over all examples of some batches, and the mean loss of each batch."""
        self.idle.update(range(len(self.weights)))
        gradients, loss = self._of(group[0])
        if len(group) == 1:
            return gradients, [loss]
        total = sum(batch.weight for batch in group)
        _scale(gradients, group[0].weight / total)  # now each has memory of its own
        later = [self._add(gradients, batch, batch.weight / total) for batch in group[1:]]
        return gradients, [loss, *later]

    def _add(self, mean: Gradients, batch: Batch, share: float) -> Tensor:
        """Add a share of a batch's gradient to `mean`, and return its loss.

        On a device, a hook adds each dense gradient as soon as it is complete, so that they never all take memory. On
        the CPU, other threads would see the hooks, and choose their tier by them.
        """
        added: set[int] = set()

        def add_early(at: int, gradient: Tensor | None) -> Tensor | None:
            if gradient is None or gradient.is_sparse:
                return None
            mean[at].add_(gradient, alpha=share)
            added.add(at)
            return gradient.new_zeros(()).expand_as(gradient)

        loss = self._loss(batch)
        with ExitStack() as hooks:
            for at, weight in enumerate(self.weights):
                if weight.requires_grad and not weight.is_cpu and not self.accumulates:
                    hooks.enter_context(weight.register_hook(partial(add_early, at)))  # type: ignore[no-untyped-call]  # torch's
            gradients = self._gradients(loss)
        for at, gradient in enumerate(gradients):
            if at not in added:
                mean[at].add_(gradient, alpha=share)
        return loss.detach()

    def _of(self, batch: Batch) -> tuple[Gradients, Tensor]:
        loss = self._loss(batch)
        return self._gradients(loss), loss.detach()

    def _loss(self, batch: Batch) -> Tensor:
        with torch.autocast(self.mixed, torch.bfloat16) if self.mixed else nullcontext():
            return self.task.loss(self.task.outputs(self.model.module, batch), batch)

    def _gradients(self, loss: Tensor) -> Gradients:
        gradients = self._accumulated(loss) if self.accumulates else gradients_of(loss, self.weights)
        self.model.gather()
        self.idle.intersection_update(at for at, gradient in enumerate(gradients) if gradient is None)
        complete = (torch.zeros_like(w) if g is None else g for w, g in zip(self.weights, gradients, strict=True))
        return list(complete if self.sparse else (each.to_dense() for each in complete))

    def _accumulated(self, loss: Tensor) -> tuple[Tensor | None, ...]:
        """The gradients from `loss.backward()`: some hooks and custom functions work only with it."""
        for weight in self.weights:
            weight.grad = None
        loss.backward()  # type: ignore[no-untyped-call]  # torch's
        gradients = tuple(weight.grad for weight in self.weights)
        for weight in self.weights:
            weight.grad = None
        return gradients


def _descend(stepper: Stepper, gradients: Gradients, idle: Collection[int], clip: float) -> None:
    """Take a step, and free the gradients. `clip`: the bound of their norm; 0 for none."""
    if clip > 0:
        _scale(gradients, (clip / (norm(gradients) + 1e-6)).clamp(max=1.0))
    stepper.step(gradients, idle)
    gradients.clear()


def _scale(gradients: Gradients, factor: Tensor | float) -> None:
    for at, gradient in enumerate(gradients):
        gradients[at] = gradient * factor


def _stepper(work: Fit, flat: Tensor, start: Tensor, weights: list[Tensor]) -> Stepper:
    """The optimizer of `flat`, which is pulled towards `start`. `weights`: the module's parameters, views into it."""
    return _sgd(work, flat, start, weights) if work.spec.optimizer == "sgd" else _torch_optim(work, start, weights)


def _sgd(work: Fit, flat: Tensor, start: Tensor, weights: list[Tensor]) -> Stepper:
    """The formulas of sgd_step.py, with all terms but the gradient on the flat vector."""
    spec, lr, layout, memory = work.spec, work.lr, work.model.layout, work.memory
    size, pull = layout.trainable_numel, spec.weight_decay + spec.proximal
    vector, anchor, drift = flat[:size], start[:size], None if work.drift is None else work.drift[:size]
    weights = [weight.detach() for weight in weights]
    # The terms go into the velocity as they are. Without momentum, they go into the weights, times -lr.
    target, keep, scale = flat, 1.0 - lr * pull, -lr
    if spec.momentum:
        target = torch.zeros_like(flat) if memory is None or not len(memory) else copy_on(memory, flat.device)
        keep, scale = spec.momentum, 1.0
    total, targets = target[:size], layout.views(target)[: len(weights)] if spec.momentum else weights

    def step(gradients: Gradients, idle: Collection[int]) -> None:
        with _unmoved([each[at] for at in idle for each in ((weights, targets) if spec.momentum else (weights,))]):
            if keep != 1.0:
                total.mul_(keep)
            if spec.momentum and pull:
                total.add_(vector, alpha=pull)
            if spec.proximal:
                total.add_(anchor, alpha=-scale * spec.proximal)
            if drift is not None:
                total.add_(drift, alpha=scale)
            call_internal(torch, "_foreach_add_", targets, gradients, alpha=scale)
            if spec.momentum:
                vector.add_(total, alpha=-lr)

    if spec.momentum:
        return Stepper(step, lambda: None if memory is None else target, {"velocity": target})
    if spec.follow:
        return Stepper(step, lambda: None if memory is None else start, {"start": start})
    return Stepper(step, lambda: memory)


@contextmanager
def _unmoved(tensors: Sequence[Tensor]) -> Iterator[None]:
    """Undo the block's changes to some tensors."""
    kept = [tensor.clone() for tensor in tensors]
    yield
    for tensor, before in zip(tensors, kept, strict=True):
        tensor.copy_(before)


def _torch_optim(work: Fit, start: Tensor, weights: list[Tensor]) -> Stepper:
    spec, layout = work.spec, work.model.layout
    optimizer = optimizer_of(spec, weights, work.lr)
    slots = None
    if work.memory is not None:
        slots = slots_of(spec)
        slots.recall(work.memory, optimizer, weights, layout)
    starts = layout.views(start)[: len(weights)]
    drifts = None if work.drift is None else layout.views(work.drift)[: len(weights)]

    def step(gradients: Gradients, idle: Collection[int]) -> None:
        with torch.no_grad():
            for at, weight in enumerate(weights):
                if spec.proximal:
                    gradients[at] = gradients[at].add(weight - starts[at], alpha=spec.proximal)
                if drifts is not None:
                    gradients[at] = gradients[at] + drifts[at]
        take_step(optimizer, [None if at in idle else gradient for at, gradient in enumerate(gradients)])

    return Stepper(step, lambda: None if slots is None else slots.noted(optimizer, weights, layout), {}, optimizer)
