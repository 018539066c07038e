"""The gradients of DP-SGD: Poisson batches, clipping for each example or person, and Gaussian noise.

M. Abadi and others: "Deep Learning with Differential Privacy", CCS 2016, https://arxiv.org/abs/1607.00133. Beyond the
paper, the rows of one person can be drawn together; the gradient of their mean loss is then clipped. A gradient that is
not finite counts as zero.

There are three ways to the clipped sum, and a batch takes the first that is exact for it: one backward pass for all
(ghost.py), `torch.func`, or one pass for each unit. In the last two, the model never sees two units together.
"""

from __future__ import annotations

import hashlib
import logging
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

import torch
from torch import Tensor, nn

from p2pfl.data.dataset import Shard
from p2pfl.data.stores.linked import LinkedStore
from p2pfl.errors import ConfigError, require
from p2pfl.learn.gradients import gradients_of, hooked
from p2pfl.learn.model import Model
from p2pfl.learn.params import own_buffers
from p2pfl.learn.tasks.task import LOSSES, Task
from p2pfl.learn.training.accelerator import Cause
from p2pfl.learn.training.ghost import Formed, Shares, known_layers, shares_of
from p2pfl.privacy.noise import Keyed, Secret, Source, add_noise, uniform

__all__ = ["Clipper", "PrivateSteps", "check_private", "clipped_sum", "secret_number"]

_ROWS = 384  # in one pass: more would leave the processor's cache
_NUMBERS = 1 << 23  # of the gradients that torch.func forms at once
_TOLERANCE = 1e-4  # of an example's norm in a batch, relative to its norm alone
_FOR_EXAMPLES = "privacy.unit is 'example'"
_ROW_BY_ROW = frozenset({
    nn.Sequential, nn.Linear, nn.Conv1d, nn.Conv2d, nn.Embedding, nn.GroupNorm, nn.LayerNorm, nn.Identity, nn.Dropout,
    nn.ReLU, nn.Tanh, nn.Sigmoid, nn.GELU, nn.SiLU, nn.ELU, nn.LeakyReLU, nn.MaxPool2d, nn.AvgPool2d,
})  # fmt: skip


@dataclass(frozen=True, slots=True)
class PrivateSteps:
    """Makes a training DP-SGD; see `Fit.private`. A unit is an example, or a person with all their examples."""

    clip: float  # the largest norm of one unit's gradient
    multiplier: float  # the deviation of the noise, as a multiple of `clip`
    key: bytes | None = field(default=None, repr=False)
    """For tests only: 32 bytes from which batches and noise follow. None: nobody can predict or repeat them."""
    persons: tuple[int, ...] | None = field(default=None, repr=False)
    """The person of each example, in the order of the shard. None: each example is a unit."""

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
            not isinstance(layer, nn.modules.batchnorm._BatchNorm),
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
        persons = torch.arange(len(shard)) if steps.persons is None else torch.tensor(steps.persons, dtype=torch.int64)
        assert len(persons) == len(shard), "each example has a person"
        ordered, order = persons.sort(stable=True)
        self._rows = self._shard.indices[order]
        self._counts = torch.unique(ordered, return_counts=True)[1]
        self._firsts = self._counts.cumsum(0) - self._counts
        self.units = len(self._counts)
        self.at_once = _ROWS
        """The rows in one pass."""
        self._mapped = task.plain and shard.dataset.store is None and not hooked(model.module)
        self._layers = known_layers(model.module) if self._mapped else []
        with self._unchanged():
            if self._layers and not (_is_row_by_row(model.module) or self._is_independent()):
                self._layers = []

    @property
    def way(self) -> str:
        """The way that the next batch tries first: `ghost`, `func` or `single`."""
        return "ghost" if self._layers else "func" if self._mapped else "single"

    def noisy_mean(self, batch_size: int, source: Source) -> tuple[Tensor, ...]:
        """The gradient of one step, for each weight. Each unit is drawn with the probability batch_size / units."""
        drawn = (uniform(source, self.units) < batch_size / self.units).nonzero().flatten()
        total, steps = self.sum(drawn, source), self._steps
        add_noise(source, total, steps.clip * steps.multiplier)
        return tuple(self._model.layout.views(total.div_(batch_size))[: len(self._weights)])

    def sum(self, drawn: Tensor, source: Source) -> Tensor:
        """The sum of the clipped gradients of these units, as a vector."""
        total = torch.zeros_like(self._guarded[0])
        views = self._model.layout.views(total)
        with self._unchanged():
            for rows in self._blocks(drawn):
                for shares, norms in self._shares(rows, source):
                    factors = (self._steps.clip / (norms + 1e-6 * self._steps.clip)).clamp(max=1.0)
                    for at, share in shares.items():
                        share.add_to(views[at], factors)
        return total

    @contextmanager
    def _unchanged(self) -> Iterator[None]:
        """Raise ConfigError if the block changes weights or buffers."""
        before = [tensor.clone() for tensor in self._guarded]
        yield
        self._model.gather()
        now = self._guarded[:1] + (own_buffers(self._model.module) if len(before) > 1 else [])
        if len(now) != len(before) or not all(map(_is_same, now, before)):
            raise _writes()

    def _blocks(self, drawn: Tensor) -> Iterator[Tensor]:
        """The rows of the units, as matrices with one line for each. All units of a matrix have equally many."""
        if self.units == len(self._rows) and 0 < len(drawn) <= self.at_once:
            yield self._rows[drawn, None]
            return
        counts = self._counts[drawn]
        for count in torch.unique(counts).tolist():
            places = self._firsts[drawn[counts == count], None] + torch.arange(count)
            yield from self._rows[places].tensor_split(-(-len(places) // max(1, self.at_once // count)))

    def _shares(self, rows: Tensor, source: Source) -> Iterator[tuple[Shares, Tensor]]:
        """The gradients of some units, with their norms, in parts."""
        if self._layers and (shares := self._ghost(rows)) is not None and (norms := _norms(shares)).isfinite().all():
            yield shares, norms
            return
        for some in torch.split(rows, max(1, _NUMBERS // len(self._guarded[0]))):
            mapped = self._by_func(some) if self._mapped else None
            for found in [mapped] if mapped else (self._alone(unit, secret_number(source)) for unit in some):
                if found:
                    yield _finite(found)

    def _ghost(self, rows: Tensor) -> Shares | None:
        units, count = rows.shape
        x, y = self._shard.dataset.batch(rows.flatten())
        criterion = self._task.compared

        def loss_of() -> Tensor:
            outputs = self._model.module(x)
            if self._task.criterion in LOSSES.values() and (y.is_floating_point() or bool((y >= 0).all())):
                return criterion(outputs, y) * units
            losses: Tensor = torch.vmap(criterion)(*(torch.unflatten(each, 0, (units, count)) for each in (outputs, y)))
            return losses.sum()

        shares = None
        with self._unless_unable("from the inputs of layers"):
            shares = shares_of(self._layers, self._weights, loss_of, rows.numel(), units)
        if not shares:
            self._layers = []
        return shares or None

    def _by_func(self, rows: Tensor) -> dict[int, Tensor] | None:
        from torch.func import functional_call, grad  # noqa: PLC0415 - its first use takes a second

        def loss_of(weights: dict[str, Tensor], x: Tensor, y: Tensor) -> Tensor:
            return self._task.compared(functional_call(self._model.module, weights, (x,)), y)

        names = [entry.name for entry in self._model.layout.entries]
        weights = {name: weight.detach() for name, weight in zip(names, self._weights, strict=True)}
        x, y = (torch.unflatten(each, 0, rows.shape) for each in self._shard.dataset.batch(rows.flatten()))
        # torch warns of operations that it runs one by one
        with self._unless_unable("by torch.func"), warnings.catch_warnings(action="ignore"):
            found = torch.vmap(grad(loss_of), (None, 0, 0), randomness="different")(weights, x, y)
            return {at: found[name] for at, name in enumerate(names)}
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
            failed = f"DP-SGD cannot compute the examples' gradients {method} on {device}"
            level = logging.DEBUG if device.type == "cpu" else logging.WARNING
            cause.report(self._model.module, failed, "it uses a slower method", level)

    def _alone(self, rows: Tensor, seed: int) -> dict[int, Tensor]:
        batch = self._task.batch(self._shard, rows, seed)
        loss = self._task.loss(self._task.outputs(self._model.module, batch), batch)
        found = gradients_of(loss, self._weights) if loss.requires_grad else ()
        return {at: gradient.to_dense()[None] for at, gradient in enumerate(found) if gradient is not None}

    def _is_independent(self) -> bool:
        """Whether three examples have the same gradients in a batch as alone, for each weight."""
        if len(self._rows) < 3:
            return False
        rows = self._rows[[0, len(self._rows) // 2, -1], None]
        with _without_dropout(self._model.module):
            shares, singles = self._ghost(rows), [self._alone(row, 0) for row in rows]
        if shares is None or any(single.keys() != shares.keys() for single in singles):
            return False
        together = torch.stack([share.squares() for share in shares.values()]).sqrt()
        alone = torch.stack([torch.cat([Formed(each[at]).squares() for each in singles]) for at in shares]).sqrt()
        whole = alone.norm(dim=0)
        distinct = len(torch.unique(whole)) == len(whole)
        return distinct and bool(((together - alone).abs() < _TOLERANCE * (alone + 0.01 * whole)).all())


def _is_same(now: Tensor, before: Tensor) -> bool:
    return torch.equal(now, before) or (now.shape == before.shape and now.allclose(before, 0, 0, equal_nan=True))


def _is_row_by_row(module: nn.Module) -> bool:
    """Whether a module consists of torch's layers that treat each row by itself."""
    return all(
        (type(layer) in _ROW_BY_ROW or (type(layer) is nn.Flatten and layer.start_dim > 0))
        and not (layer._forward_hooks or layer._forward_pre_hooks or "forward" in vars(layer))
        for layer in module.modules()
    )


def _norms(shares: Shares) -> Tensor:
    return torch.stack([share.squares() for share in shares.values()]).sum(0).sqrt()


def _finite(gradients: dict[int, Tensor]) -> tuple[Shares, Tensor]:
    """The gradients and norms of those units whose norm is finite."""
    shares: Shares = {at: Formed(each) for at, each in gradients.items()}
    norms = _norms(shares)
    sound = norms.isfinite()
    if sound.all():
        return shares, norms
    return {at: Formed(each[sound]) for at, each in gradients.items() if sound.any()}, norms[sound]


@contextmanager
def _without_dropout(module: nn.Module) -> Iterator[None]:
    layers = [each for each in module.modules() if isinstance(each, nn.modules.dropout._DropoutNd) and each.training]
    for layer in layers:
        layer.eval()
    try:
        yield
    finally:
        for layer in layers:
            layer.train()
