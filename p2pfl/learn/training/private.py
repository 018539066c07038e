"""The gradients of DP-SGD: Poisson batches, clipping for each example or person, and Gaussian noise.

M. Abadi and others: "Deep Learning with Differential Privacy", CCS 2016, https://arxiv.org/abs/1607.00133. Beyond the
paper, the rows of one person can be drawn together; the gradient of their mean loss is then clipped. A gradient that is
not finite counts as zero.

There are three ways to the clipped sum, and a batch takes the first that is exact for it: one backward pass for all
(ghost.py), `torch.func`, or one pass for each unit. In none does code of the user see two units together, and what a
model, a loss or a task keeps in its attributes is reset after each pass.

Class weights still count. torch divides a weighted loss by the weights in its batch, so the weight of a single example
would cancel. Here the divisor is the harmonic mean of the class weights. It depends on no example, and equals the mean
weight of the examples if the weights balance the classes. Clipping to one bound would cancel the weights again. So only
the heaviest class gets the whole bound, and each other class its share.
"""

import hashlib
import logging
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from p2pfl.data.dataset import Shard
from p2pfl.data.stores.linked import LinkedStore
from p2pfl.errors import ConfigError, require
from p2pfl.learn.gradients import gradients_of, hooked
from p2pfl.learn.model import Model
from p2pfl.learn.module_state import ModuleState
from p2pfl.learn.noise.clipping import add_noise
from p2pfl.learn.params import own_buffers
from p2pfl.learn.tasks.task import LOSSES, Task, WrappedTask
from p2pfl.learn.tensor_kinds import is_same
from p2pfl.learn.training.accelerator import Cause
from p2pfl.learn.training.ghost import (
    Formed,
    Shares,
    is_row_by_row,
    known_layers,
    only,
    shares_of,
    unit_by_unit,
    zeroed,
)
from p2pfl.learn.training.transfers import upload
from p2pfl.modules.internals import internal
from p2pfl.modules.names import bare
from p2pfl.modules.paths import tensor_paths
from p2pfl.privacy.noise import Keyed, Secret, Source, uniform

__all__ = ["Clipper", "PrivateSteps", "check_private", "clipped_sum", "private_notes", "secret_number"]

_ROWS = 384  # in one pass: more would leave the processor's cache
_NUMBERS = 1 << 23  # of the gradients that torch.func forms at once
_FOR_EXAMPLES = "privacy.unit is 'example'"
_Found = tuple[Shares, Tensor]  # the gradients of some units, and each unit's share of the clipping bound


@dataclass(frozen=True, slots=True)
class PrivateSteps:
    """Makes a training DP-SGD; see `Fit.private`. A unit is an example, or a person with all their examples."""

    clip: float  # the largest norm of one unit's gradient
    multiplier: float  # the deviation of the noise, as a multiple of `clip`
    key: bytes | None = field(default=None, repr=False)
    """For tests only: 32 bytes from which batches and noise follow. None: nobody can predict or repeat them."""
    persons: tuple[int, ...] | None = field(default=None, repr=False)
    """The person of each example, in the order of the shard. None: each example is a unit."""
    stated: int = 0
    """The number of examples from which the steps, the sampling rate and the divisor follow. 0: that of the units."""

    def source(self, *purpose: object) -> Source:
        """The random bytes for one purpose."""
        if self.key is None:
            return Secret()
        return Keyed(hashlib.blake2b(repr(purpose).encode(), key=self.key, digest_size=32).digest())


def secret_number(source: Source) -> int:
    """A seed for dropout and augmentation. With a known one, an example would shift the draws of all others."""
    return int.from_bytes(source.draw(8), "little") >> 3


def check_private(model: Model, shard: Shard | None, task: Task) -> None:
    """Raise ConfigError if the gradient of one example depends on others, or if the model keeps what it sees."""
    for name, layer in model.module.named_modules():
        require(
            not isinstance(layer, internal(nn.modules.batchnorm, "_BatchNorm")),
            f"{_FOR_EXAMPLES}, but the layer {name!r} of the model normalises by the whole batch; replace batch "
            "normalisation by group or layer normalisation",
        )
    if kept := [entry.name for entry in model.layout.entries[model.layout.trainable :]]:
        raise ConfigError(
            f"{_FOR_EXAMPLES}, but the model has running statistics, such as {kept[0]!r}, which would be sent without "
            "noise; remove them, or register constant buffers with persistent=False"
        )
    if model.writes:
        raise _writes()
    linked = shard is not None and isinstance(shard.dataset.store, LinkedStore)
    require(
        task.separable and model.least == 1 and not linked,
        f"{_FOR_EXAMPLES}, but with this model and data.task, the loss of one example depends on others; set "
        "privacy.unit to 'node'",
    )


def _writes() -> ConfigError:
    return ConfigError(
        f"{_FOR_EXAMPLES}, but the model's forward changes its weights or buffers, which no noise would hide; remove "
        "that from the model, such as max_norm of an embedding"
    )


def clipped_sum(params: Tensor, model: Model, shard: Shard, steps: PrivateSteps, task: Task | None = None) -> Tensor:
    """The sum of the clipped gradients of all units of a shard, without noise: (layout.numel,) float32.

    Raises ConfigError like `check_private`.
    """
    source, flat = steps.source("sum"), params.clone()
    with model.using(flat, training=True, seed=secret_number(source)) as weights:
        clipper = Clipper(model, weights, flat, task or model.task, shard, steps)
        return clipper.sum(torch.arange(clipper.units), source)


def private_notes(model: Model, shard: Shard) -> list[str]:
    """Notes if DP-SGD takes a slower way, or shorter steps, with the reason. It tries the model on two examples."""
    steps, flat = PrivateSteps(1.0, 0.0), model.initial.clone()
    with model.using(flat, training=True, seed=0) as weights:
        clipper = Clipper(model, weights, flat, model.task, replace(shard, indices=shard.indices[:2]), steps)
        clipper.sum(torch.arange(clipper.units), steps.source())
    slower = "forms the gradient of each example" if clipper.way == "func" else "takes one pass for each example"
    notes = [f"DP-SGD {slower}, which is slower, because {clipper.why}"] if clipper.why else []
    if (shorter := shard.stated / shard.units) > 1.5:
        why = "it divides by all rows of the file, so that the number of persons and of complete rows stays secret"
        notes.append(f"the steps of DP-SGD are {shorter:.2g} times shorter than train.lr suggests: {why}")
    return notes


class Clipper:
    """Computes the gradients of DP-SGD for one shard, while the model is in use with `flat`."""

    def __init__(
        self, model: Model, weights: Sequence[Tensor], flat: Tensor, task: Task, shard: Shard, steps: PrivateSteps
    ) -> None:
        """Raises ConfigError like `check_private`."""
        check_private(model, shard, task)
        self._model, self._weights, self._task, self._steps = model, weights, task, steps
        self._shard = shard.shifted()
        self._guarded = [flat, *own_buffers(model.module)]
        self._changes: list[Tensor] = []  # whether a pass has changed one of these on a device; not read yet
        persons = torch.arange(len(shard)) if steps.persons is None else torch.tensor(steps.persons, dtype=torch.int64)
        assert len(persons) == len(shard), "each example has a person"
        ordered, order = persons.sort(stable=True)
        self._rows = self._shard.indices[order]
        self._counts = torch.unique(ordered, return_counts=True)[1]
        self._firsts = self._counts.cumsum(0) - self._counts
        self.units = len(self._counts)
        self.stated = steps.stated or self.units
        self.at_once = _ROWS
        """The rows in one pass."""
        module = model.module
        self.why = _why_alone(model, task, shard)
        """The reason why the fastest way is not taken; empty if it is."""
        self._mapped = not self.why
        self._layers = known_layers(module) if self._mapped else []
        if not self._layers:
            self.why = self.why or "the model has weights outside plain linear, convolution, embedding and norm layers"
        self._known = is_row_by_row(module)
        self._state: ModuleState | None = None  # None: only known code runs, which changes nothing
        if not (self._known and self._layers and task.criterion in LOSSES.values()):
            self._state = ModuleState(module, task.criterion, *_own_tasks(task))

    @property
    def way(self) -> str:
        """The way that the next batch tries first: `ghost`, `func` or `single`."""
        return "ghost" if self._layers else "func" if self._mapped else "single"

    def noisy_mean(self, batch_size: int, source: Source) -> tuple[Tensor, ...]:
        """The gradient of one step, for each weight. Each unit is drawn with the probability batch_size / stated."""
        drawn = torch.from_numpy(uniform(source, self.units) < batch_size / self.stated).nonzero().flatten()
        total, steps = self.sum(drawn, source), self._steps
        add_noise(source, total, steps.clip * steps.multiplier)
        return tuple(self._model.layout.views(total.div_(batch_size))[: len(self._weights)])

    def sum(self, drawn: Tensor, source: Source) -> Tensor:
        """The sum of the clipped gradients of these units, as a vector."""
        total = torch.zeros_like(self._guarded[0])
        views = self._model.layout.views(total)
        for rows in self._blocks(drawn):
            for shares, bounds in self._shares(rows, source):
                self._add(views, shares, bounds)
        changes, self._changes = self._changes, []
        if changes and torch.stack(changes).any():
            raise _writes()
        return total

    def _add(self, views: Sequence[Tensor], shares: Shares, bounds: Tensor) -> None:
        """Add the clipped gradients of those units whose norm is finite."""
        clip, norms = self._steps.clip, torch.stack([share.squares() for share in shares.values()]).sum(0).sqrt()
        factors, sound = (clip / (norms + 1e-6 * clip) * bounds).clamp(max=1.0), norms.isfinite()
        if not sound.is_cpu:  # asking whether all are sound would wait for the device
            factors = factors.where(sound, 0.0)
            for at, share in shares.items():
                zeroed(share, sound).add_to(views[at], factors)
            return
        if not sound.all():
            shares, factors = only(shares, sound) if sound.any() else {}, factors[sound]
        for at, share in shares.items():
            share.add_to(views[at], factors)

    @contextmanager
    def _forgotten(self) -> Iterator[None]:
        """Let no later pass see what this one has left.

        Raises ConfigError if it changes weights or buffers. On a device, `sum` raises it after the last pass.
        """
        if self._state is None:
            yield
            return
        module = self._model.module
        before = [tensor.clone() for tensor in self._guarded]
        modes = [(layer, layer.training) for layer in module.modules()]
        free = [weight.requires_grad for weight in self._weights]
        with warnings.catch_warnings(action="ignore"):  # vmap warns of operations that it runs one by one
            yield
        self._model.gather()
        now = self._guarded[:1] + (own_buffers(module) if len(before) > 1 else [])
        if len(now) != len(before):
            raise _writes()
        for tensor, was in zip(now, before, strict=True):
            self._compare(tensor, was)
        self._state.restore()
        for weight, was_free in zip(self._weights, free, strict=True):
            weight.requires_grad = was_free
        for layer, training in modes:
            vars(layer)["training"] = training

    def _compare(self, tensor: Tensor, was: Tensor) -> None:
        """Raise ConfigError if a tensor has changed. The elements on a device are compared without waiting for it."""
        is_alike = (tensor.shape, tensor.dtype, tensor.device) == (was.shape, was.dtype, was.device)
        if is_alike and not tensor.is_cpu:
            self._changes.append(((tensor != was) & ~(tensor.isnan() & was.isnan())).any())
        elif not is_alike or not is_same(tensor, was):
            raise _writes()

    @cached_property
    def _padded(self) -> Tensor:
        """The rows with a target that counts as padding, in host memory."""
        y = self._shard.dataset.y
        targets = y.index_select(0, upload(self._rows, y.device)).reshape(len(self._rows), -1)
        return self._rows[(targets < 0).any(1).cpu()]

    def _is_padded(self, rows: Tensor, y: Tensor) -> bool:
        """Whether one of the targets `y` of these rows is padding. No batch waits for a device to tell."""
        if y.is_floating_point():
            return False
        return bool((y < 0).any() if y.is_cpu else torch.isin(rows, self._padded).any())

    def _blocks(self, drawn: Tensor) -> Iterator[Tensor]:
        """The rows of the units, as matrices with one line for each. All units of a matrix have equally many."""
        if self.units == len(self._rows) and 0 < len(drawn) <= self.at_once:
            yield self._rows[drawn, None]
            return
        counts = self._counts[drawn]
        for count in torch.unique(counts).tolist():
            places = self._firsts[drawn[counts == count], None] + torch.arange(count)
            yield from self._rows[places].tensor_split(-(-len(places) // max(1, self.at_once // count)))

    def _shares(self, rows: Tensor, source: Source) -> Iterator[_Found]:
        """The gradients of some units, in parts."""
        if self._layers and (found := self._ghost(rows)):
            yield found
            return
        for some in torch.split(rows, max(1, _NUMBERS // len(self._guarded[0]))):
            mapped = self._by_func(some) if self._mapped else None
            parts = [mapped] if mapped else (self._alone(unit, secret_number(source)) for unit in some)
            yield from (part for part in parts if part[0])

    def _ghost(self, rows: Tensor) -> _Found | None:
        x, y = self._shard.dataset.batch(rows.flatten())
        module, units, criterion = self._model.module, len(rows), self._task.compared
        bounds = x.new_ones((), dtype=torch.float32)

        def apart(joined: Tensor) -> Tensor:
            return torch.unflatten(joined, 0, rows.shape)

        def loss_of() -> Tensor:
            nonlocal bounds
            outputs = apart(module(x)) if self._known else unit_by_unit(module, self._layers, apart(x))
            usual = self._task.criterion in LOSSES.values() and outputs.shape[:2] == rows.shape
            if usual and not self._is_padded(rows, y):
                return criterion(outputs.flatten(0, 1), y) * units
            losses, bounds = torch.vmap(partial(weighted_loss, criterion), randomness="different")(outputs, apart(y))
            return losses.sum()

        shares = None
        with self._forgotten(), self._unless_unable("from the inputs of layers"):
            shares = shares_of(self._layers, self._weights, loss_of, units)
            self.why = "" if shares else "a weight is used twice or outside its layer, or its inputs are overwritten"
        if not shares:
            self._layers = []
        return (shares, bounds) if shares else None

    def _by_func(self, rows: Tensor) -> _Found | None:
        from torch.func import functional_call, grad  # noqa: PLC0415 - its first use takes a second

        module = bare(self._model.module)  # torch.func refuses DataParallel

        def loss_of(weights: dict[str, Tensor], x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
            return weighted_loss(self._task.compared, functional_call(module, weights, (x,)), y)

        paths = tensor_paths(module)
        names = [paths[entry.name] for entry in self._model.layout.entries]
        weights = {name: weight.detach() for name, weight in zip(names, self._weights, strict=True)}
        x, y = (torch.unflatten(each, 0, rows.shape) for each in self._shard.dataset.batch(rows.flatten()))
        with self._forgotten(), self._unless_unable("by torch.func"):
            found, bounds = torch.vmap(grad(loss_of, has_aux=True), (None, 0, 0), randomness="different")(weights, x, y)
            return {at: Formed(found[name]) for at, name in enumerate(names)}, bounds
        self._mapped = False
        return None

    @contextmanager
    def _unless_unable(self, method: str) -> Iterator[None]:
        """Leave the block if a faster way cannot run the model. A fault of the model is raised again by the slowest.

        On the CPU that is usual for some layers. On an accelerator, the device may have failed, so it is a warning.
        """
        try:
            yield
        except Exception as error:
            cause, device = Cause.of(error), self._weights[0].device
            if cause.is_memory:
                raise
            self.why = f"the model or its loss cannot take many examples apart ({cause.text.partition('. ')[0]})"
            failed = f"DP-SGD cannot compute the examples' gradients {method} on {device}"
            level = logging.DEBUG if device.type == "cpu" else logging.WARNING
            cause.report(self._model.module, failed, "it uses a slower method", level)

    def _alone(self, rows: Tensor, seed: int) -> _Found:
        with self._forgotten():
            batch = self._task.batch(replace(self._shard, indices=rows), rows, seed)
            loss, bound = weighted_loss(self._task.loss, self._task.outputs(self._model.module, batch), batch)
            found = gradients_of(loss, self._weights) if loss.requires_grad else ()
        return {at: Formed(each.to_dense()[None]) for at, each in enumerate(found) if each is not None}, bound


def _why_alone(model: Model, task: Task, shard: Shard) -> str:
    """The reason why each unit needs a pass of its own; empty if none is known before a pass."""
    if not task.plain or shard.dataset.store is not None:
        return "the task, data.augment or the data's own code could mix the examples of a batch"
    forwards = (getattr(layer.forward, "__code__", None) for layer in model.module.modules())
    if model.graph.function or any("register_hook" in code.co_names for code in forwards if code):
        return "the model computes gradients in its own way"  # vmap would skip a hook behind `if x.requires_grad`
    return hooked(model.module)


def _own_tasks(task: Task) -> Iterator[object]:
    """The objects of the user in a task."""
    while isinstance(task, WrappedTask):
        yield getattr(task, "own", None)
        task = task.inner


def weighted_loss(loss_of: Callable[..., Tensor], *given: Any) -> tuple[Tensor, Tensor]:
    """The loss of one unit, and its share of the clipping bound, in [0, 1]."""
    with _ClassWeights() as seen:
        loss = loss_of(*given)
    return loss, torch.stack(seen.shares).amax().nan_to_num(1.0).clamp(0, 1) if seen.shares else loss.new_ones(())


class _ClassWeights(TorchFunctionMode):
    """Finds `weight` and `pos_weight` in torch's losses, however the user's code calls them."""

    def __init__(self) -> None:
        self.shares: list[Tensor] = []

    def __torch_function__(
        self, func: Callable[..., Any], types: object, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        named = kwargs or {}  # these functions pass on all but their first two arguments by name
        if func is functional.binary_cross_entropy_with_logits and named["pos_weight"] is not None:
            positive, targets = named["pos_weight"].detach(), args[1].detach()
            self.shares.append((1 + (positive - 1) * targets).amax() / positive.amax().clamp(min=1))
        if func not in (functional.cross_entropy, functional.nll_loss) or named["weight"] is None:
            return func(*args, **named)
        weights, targets = named["weight"].detach().nan_to_num(posinf=0.0), args[1].detach()
        if targets.is_floating_point():  # torch divides by the number of examples
            self.shares.append((targets.movedim(min(1, targets.dim() - 1), -1) @ weights).amax() / weights.amax())
            return func(*args, **named)
        counted = targets != named["ignore_index"]
        self.shares.append((weights[targets * counted] * counted).amax() / weights.amax())
        if named["reduction"] != "mean":
            return func(*args, **named)
        harmonic = (weights > 0).sum() / weights.reciprocal().nan_to_num(posinf=0.0).sum()
        return func(*args, **{**named, "reduction": "sum"}) / (harmonic * counted.sum().clamp(min=1))
