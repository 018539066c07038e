"""Trains many clients at once, for chains of layers: batched products, and manual gradients.

A client's result has the same bits whether it trains alone or with a hundred others. So a host that trains only for
itself gets the same result as a simulation of all hosts. Four things ensure this. A batched product computes each of
its matrices separately. Sums run within a client. Activations, convolutions and losses are written for it
(batched_activations.py, batched_images.py). The padding of a client's batches does not depend on other clients.
"""

import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache, lru_cache, partial

import torch
from torch import Tensor

from p2pfl.data.dataset import Dataset
from p2pfl.learn.memory import empty
from p2pfl.learn.params import Layout
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.batched_activations import Activation
from p2pfl.learn.training.batched_images import Back, Convolution, Scratch
from p2pfl.learn.training.batched_loss import Objective, Targets, objective_of
from p2pfl.learn.training.batches import GATHER, Work, orders
from p2pfl.learn.training.linear_chain import Dense, LinearChain
from p2pfl.learn.training.placement import fit_cohort_there, staying_rows
from p2pfl.learn.training.progress import TrainingProgress
from p2pfl.learn.training.sgd_step import Part, Split, StepCoefficients, parts_of
from p2pfl.learn.training.train import Fetch, Fit, FitResult
from p2pfl.learn.training.transfers import upload
from p2pfl.modules.internals import call_internal
from p2pfl.modules.mover import to_host

__all__ = ["cohort_parts", "cohort_results", "stacked", "suits", "together", "width_of"]

_CACHE_BYTES = 8 * 2**20  # a cohort stays in the cache from step to step; also the most memory that a result holds
_IMAGES_BYTES = 32 * 2**20  # for a cohort with images: its steps have more calls, and these cost more than the cache
_APART_BYTES = 128 * 2**10  # vectors above this size are not split up
_MAX_CLIENTS = 100  # more clients at once are not faster on a CPU
_MANY_ROWS = 10  # from this many rows in a batch, W x' is faster than x W' for large W
_PIECE = 256  # rows of a large weight that are multiplied at once, so that torch's copies of them stay in the cache
_ALIGNED = 16  # float32 in a cache line: aligned matrices multiply faster, and with the same bits


def suits(chain: LinearChain, dataset: Dataset) -> bool:
    """Whether the examples of a data set can go through the chain in batches."""
    shape = dataset.input_shape
    vectors = len(shape) == 1 or (chain.flattens and len(shape) > 0)
    fitting = tuple(shape) == chain.example if chain.example else vectors
    if not fitting or math.prod(shape) != chain.inputs or dataset.x.dtype != torch.float32:
        return False
    # Classes below zero mark examples to ignore. Only the plain tier's loss can do that.
    return dataset.y.is_floating_point() or dataset.y.numel() == 0 or int(dataset.y.min()) >= 0


def width_of(examples: int, spec: TrainSpec) -> int:
    """The number of rows that a client's batches are padded to. It depends on this client only, and is at least 2.

    >>> width_of(7, TrainSpec(batch_size=5)), width_of(7, TrainSpec(batch_size=50)), width_of(1, TrainSpec())
    (5, 8, 2)
    """
    if examples >= spec.batch_size:
        return max(2, spec.batch_size)
    return max(2, 1 << (examples - 1).bit_length())


def together(chain: LinearChain, fits: Sequence[Fit]) -> list[FitResult]:
    """Train clients with the same model, learning rate and width.

    Each has at least one example. All or none has a drift. Their specs differ only in the amount of work.
    """
    spec = fits[0].spec
    width = width_of(len(fits[0].shard), spec)
    works = [Work.of(len(fit.shard), fit.spec) for fit in fits]
    # By steps, so that clients that still train come first; by size, so that clients of equal size are planned
    # together.
    ranked = sorted(range(len(fits)), key=lambda at: (-works[at].steps, len(fits[at].shard)))
    ordered = [fits[at] for at in ranked]
    if (accelerator := fits[0].accelerator) is not None:
        begin = partial(_train, chain, width=width)
        found = fit_cohort_there(begin, ordered, accelerator, 3 * width * chain.widths)
    else:
        times = math.ceil(len(fits) / _clients_at_once(chain, fits[0], width))
        equal = math.ceil(len(fits) / times)  # groups of equal size: each costs mostly its start
        found = [each for at in range(0, len(fits), equal) for each in _train(chain, ordered[at : at + equal], width)()]
    results = dict(zip(ranked, found, strict=True))
    return [results[at] for at in range(len(fits))]


def _clients_at_once(chain: LinearChain, fit: Fit, width: int) -> int:
    numbers = fit.model.layout.numel * (2 if fit.spec.momentum else 1) + width * chain.widths
    return max(1, min(_MAX_CLIENTS, (_IMAGES_BYTES if chain.example else _CACHE_BYTES) // (4 * numbers)))


def _train(chain: LinearChain, fits: Sequence[Fit], width: int) -> Fetch:
    layout, loss, spec = fits[0].model.layout, fits[0].model.loss, fits[0].spec
    plan, store = _Plan.of(fits, width), _MemoryLayout.of(chain, layout)
    origins: Sequence[Tensor] = ()
    device = fits[0].device
    is_alone = _clients_at_once(chain, fits[0], width) == len(fits) == 1
    if is_alone and not store.apart and fits[0].params.device == device:
        weights = fits[0].room().unsqueeze(0)
        origins = store.read(fits[0].params.unsqueeze(0))
    else:
        weights = stacked([fit.params for fit in fits], device) if len(fits) > 1 else fits[0].begin().unsqueeze(0)
    starts = stacked([fit.start for fit in fits], device) if spec.proximal else None
    parts = cohort_parts(store.read, fits, weights, starts)
    losses = weights.new_zeros(len(fits), width)
    done = _progress(fits, parts, losses)
    cohort = _Cohort(chain, store, parts, StepCoefficients.of(fits[0]), () if done.steps else origins)
    objective = objective_of(loss, fits[0].shard.dataset.y, chain.outputs)
    training, clients, running = cohort, len(fits), losses
    for x, targets in itertools.islice(plan.batches(), done.steps, None):
        if x.shape[0] < clients:
            clients = x.shape[0]
            training, running = cohort.first(clients), losses[:clients]
        for _ in range(spec.repeat):
            running.add_(training.step(x, targets, objective))
        if spec.follow:
            training.follow(spec.follow)
        done.add((), ())
    store.write([part.weight for part in parts], weights)
    if starts is not None and spec.follow:
        store.write([part.start for part in parts if part.start is not None], starts)
    totals, examples = losses.sum(1), plan.counts.sum(0) * spec.repeat
    steps = [each * spec.repeat for each in plan.steps]
    return cohort_results(fits, weights, starts, lambda: (totals.cpu().double() / examples).tolist(), steps)


def cohort_results(
    fits: Sequence[Fit], weights: Tensor, starts: Tensor | None, losses: Callable[[], list[float]], steps: Sequence[int]
) -> Fetch:
    """The way to the results. `starts`: the points that the weights were pulled towards, if there are any."""
    numel = fits[0].model.layout.numel
    rows = staying_rows(fits, weights) or partial(_host_rows, weights, numel)

    def fetch() -> list[FitResult]:
        memories = _host_rows(starts, numel) if starts is not None and fits[0].spec.follow else [None] * len(fits)
        return [
            FitResult(row, len(fit.shard), loss, count, None if fit.memory is None else memory)
            for row, fit, loss, count, memory in zip(rows(), fits, losses(), steps, memories, strict=True)
        ]

    return fetch


def _host_rows(matrix: Tensor, length: int) -> list[Tensor]:
    """The first `length` numbers of each row, in host memory. Rows share at most `_CACHE_BYTES` with each other.

    So a result that is kept, such as a client's personal model, does not keep the memory of its whole group.
    """
    pieces = torch.split(matrix, max(1, _CACHE_BYTES // (4 * matrix.shape[1])))
    hosted = pieces if matrix.is_cpu and len(pieces) == 1 else to_host(pieces)
    return [row for piece in hosted for row in piece[:, :length].unbind(0)]


def _progress(fits: Sequence[Fit], parts: Sequence[Part], losses: Tensor) -> TrainingProgress:
    """The progress of a client that trains alone, as on a host. Cohorts have no checkpoints."""
    tensors = {"losses by row": losses}
    for at, part in enumerate(parts):
        changing = {"weight": part.weight, "velocity": part.velocity, "start": part.start}
        tensors |= {f"{name}/{at}": tensor for name, tensor in changing.items() if tensor is not None}
    return TrainingProgress(fits[0] if len(fits) == 1 else replace(fits[0], checkpoints=None), tensors)


def stacked(vectors: Sequence[Tensor], device: torch.device) -> Tensor:
    """Vectors as the rows of a new matrix on a device. Rows may be longer than the vectors."""
    length = len(vectors[0])
    shape = len(vectors), -(-length // _ALIGNED) * _ALIGNED
    matrix = empty(*shape) if device.type == "cpu" else torch.empty(shape, device=device)
    if all(vector is vectors[0] for vector in vectors):
        matrix[:, :length].copy_(vectors[0])
    else:
        call_internal(torch, "_foreach_copy_", list(matrix[:, :length].unbind(0)), list(vectors))
    return matrix


@dataclass(frozen=True, slots=True)
class _MemoryLayout:
    """The memory layout of the clients' parameters during training.

    Small vectors are split into one tensor for each parameter, because torch multiplies all clients' matrices in one
    call only if these are contiguous. The first layer's weights are also transposed: its forward pass is then faster,
    and it needs no gradient of its inputs. Large vectors stay whole: two copies would cost more than they gain.
    """

    layout: Layout
    apart: bool
    turned: int | None  # the entry that is stored as (clients, inputs, outputs)

    @classmethod
    def of(cls, chain: LinearChain, layout: Layout) -> _MemoryLayout:
        """Chosen by the model, not by the number of clients."""
        apart = 4 * layout.numel <= _APART_BYTES
        first = chain.weighted[0]
        turned = first.weight if apart and isinstance(first, Dense) and first.outputs > 1 else None
        return cls(layout, apart, turned)

    def read(self, matrix: Tensor) -> list[Tensor]:
        """The parameters in the rows of a matrix."""
        views = self._views(matrix)
        return [view.contiguous() for view in views] if self.apart else views

    def write(self, parameters: Sequence[Tensor], matrix: Tensor) -> None:
        """Write parameters that `read` returned back into the rows."""
        if self.apart:
            call_internal(torch, "_foreach_copy_", self._views(matrix), list(parameters))

    def _views(self, matrix: Tensor) -> list[Tensor]:
        rows = self.layout.rows(matrix)
        return [view.transpose(1, 2) if at == self.turned else view for at, view in enumerate(rows)]


def cohort_parts(split: Split, fits: Sequence[Fit], weights: Tensor, starts: Tensor | None) -> list[Part]:
    """One part for each parameter of the clients whose vectors are the rows of `weights`."""
    velocities = torch.zeros_like(weights) if fits[0].spec.momentum else None
    drifts = [fit.drift for fit in fits if fit.drift is not None]
    if len(drifts) == 1 and not weights.is_cpu:  # a device has little memory, and no step writes to a drift
        return parts_of(split, weights, velocities, starts, drifts[0].contiguous().unsqueeze(0))
    return parts_of(split, weights, velocities, starts, stacked(drifts, weights.device) if drifts else None)


@cache
def _scratch() -> Scratch:
    return Scratch()


class _Cohort:
    """The weights of clients that take their steps together."""

    def __init__(
        self,
        chain: LinearChain,
        store: _MemoryLayout,
        parts: Sequence[Part],
        descent: StepCoefficients,
        origins: Sequence[Tensor] = (),
    ) -> None:
        """`origins`: the initial weights, if `parts` do not hold them yet.

        Large ones are copied at their first update, so that they pass through the cache only once.
        """
        self._chain = chain
        self._store = store
        self._parts = parts
        self._descent = descent
        self._first_trained = next(
            at
            for at, layer in enumerate(chain.layers)
            if isinstance(layer, Dense | Convolution) and any(map(self._trains, layer.entries))
        )
        factors = {layer.weight for layer in chain.layers if isinstance(layer, Dense) and self._trains(layer.weight)}
        used = {entry for layer in chain.weighted for entry in layer.entries}
        unused = (part for at, part in enumerate(parts) if at not in used and self._trains(at))
        self._unused = [part for part in unused if part.start is not None or part.drift is not None]
        self._origins = {at: origin for at, origin in enumerate(origins) if at in factors}  # to be copied later
        for at, origin in enumerate(origins):
            if at not in factors:
                parts[at].weight.copy_(origin)

    def first(self, clients: int) -> _Cohort:
        """The first `clients` clients: the others have finished their steps."""
        return _Cohort(self._chain, self._store, [part.first(clients) for part in self._parts], self._descent)

    def step(self, x: Tensor, targets: Targets, objective: Objective) -> Tensor:
        """One step on a batch (clients, rows, inputs). Returns the losses, by example."""
        scratch = _scratch()
        scratch.release()
        values = [x]
        backs: dict[int, Back] = {}
        needed = True  # whether the newest value is used again, so that an activation must not overwrite it
        for at, layer in enumerate(self._chain.layers):
            if isinstance(layer, Dense):
                x = self._dense(layer, x)
            elif isinstance(layer, Activation):
                x = layer.forward(x.clone() if needed else x)
            elif isinstance(layer, Convolution):
                bias = None if layer.bias is None else self._parts[layer.bias].weight
                x = layer.forward(x, self._parts[layer.weight].weight, bias, scratch)
            else:
                x, backs[at] = layer.forward(x, scratch)
            needed = isinstance(layer, Activation)
            values.append(x)
        losses, d = objective(values[-1], targets)
        for at in range(len(self._chain.layers) - 1, self._first_trained - 1, -1):
            layer = self._chain.layers[at]
            if isinstance(layer, Dense):
                d = self._back(layer, values[at], d, onward=at > self._first_trained)
            elif isinstance(layer, Activation):
                d = layer.backward(d, values[at], values[at + 1])
            elif isinstance(layer, Convolution):
                d = self._back_filters(layer, values[at], d, onward=at > self._first_trained)
            else:
                d = backs[at](d)
        for part in self._unused:  # see `Fit.is_corrected`
            self._descent.by_gradient(part, torch.zeros_like(part.weight))
        return losses

    def follow(self, way: float) -> None:
        """Move the point that the weights are pulled towards by this fraction of the way to the weights."""
        for part in self._parts:
            assert part.start is not None, "`follow` needs a pull"
            part.start.lerp_(part.weight, way)

    def _weight(self, layer: Dense) -> Tensor:
        return self._origins.get(layer.weight, self._parts[layer.weight].weight)

    def _trains(self, entry: int) -> bool:
        return entry < self._store.layout.trainable

    def _back(self, layer: Dense, x: Tensor, d: Tensor, *, onward: bool) -> Tensor:
        """Update a layer from the gradient `d` of its outputs. Returns the gradient of its inputs `x` if `onward`.

        A large weight is processed in pieces of a few rows, each of which goes through all operations at once.
        """
        whole, part, origin = self._weight(layer), self._parts[layer.weight], self._origins.pop(layer.weight, None)
        if self._store.apart or layer.outputs <= _PIECE:
            below = torch.bmm(d, whole) if onward else d
            if origin is not None:
                part.weight.copy_(origin)
            self._by_product(layer, part, x, d)
        else:
            below = x.new_zeros(x.shape) if onward else d
            for rows in _pieces(layer.outputs):
                if onward:
                    below.baddbmm_(d[:, :, rows], whole[:, rows])
                if origin is not None:
                    part.weight[:, rows].copy_(origin[:, rows])
                self._by_product(layer, part.rows(rows), x, d[:, :, rows])
        if layer.bias is not None and self._trains(layer.bias):
            self._descent.by_gradient(self._parts[layer.bias], d.sum(1))
        return below

    def _back_filters(self, layer: Convolution, patches: Tensor, d: Tensor, *, onward: bool) -> Tensor:
        """Update a convolution, as `_back` updates a linear layer."""
        part = self._parts[layer.weight]
        gradient = layer.weight_gradient(d, patches) if self._trains(layer.weight) else None
        below = layer.backward(d, patches, part.weight) if onward else d
        if gradient is not None:
            self._descent.by_gradient(part, gradient.view(part.weight.shape))
        if layer.bias is not None and self._trains(layer.bias):
            self._descent.by_gradient(self._parts[layer.bias], d.flatten(2).sum(2))
        return below

    def _by_product(self, layer: Dense, part: Part, x: Tensor, d: Tensor) -> None:
        if not self._trains(layer.weight):
            return
        if layer.weight == self._store.turned:
            self._descent.by_product(part, x.transpose(1, 2), d)
        else:
            # With one output, a plain transpose has strides that let torch choose its method by the number of clients.
            left = d.transpose(1, 2) if layer.outputs > 1 else d.reshape(len(d), 1, -1)
            self._descent.by_product(part, left, x)

    def _dense(self, layer: Dense, x: Tensor) -> Tensor:
        """x W' + b.

        A single output is computed as W x', because otherwise its bits would depend on the other clients.
        """
        weight = self._weight(layer)
        if layer.weight == self._store.turned:
            product = torch.bmm(x, weight)
        elif layer.outputs == 1 or (not self._store.apart and x.shape[1] >= _MANY_ROWS):
            columns = x.transpose(1, 2)
            pieces = [torch.bmm(weight[:, rows], columns) for rows in _pieces(layer.outputs)]
            product = torch.cat(pieces, 1).transpose(1, 2)
        else:
            product = torch.bmm(x, weight.transpose(1, 2))
        return product if layer.bias is None else product.add_(self._parts[layer.bias].weight.unsqueeze(1))


def _pieces(rows: int) -> list[slice]:
    """Slices of a weight's rows, equal and at most `_PIECE` long, so that none is a single row: see `_by_product`.

    >>> _pieces(300)
    [slice(0, 150, None), slice(150, 300, None)]
    """
    count = -(-rows // _PIECE)
    ends = [rows * at // count for at in range(count + 1)]
    return [slice(*pair) for pair in itertools.pairwise(ends)]


@dataclass(frozen=True, slots=True)
class _Plan:
    """The examples that each client trains on in each step."""

    x: Tensor
    y: Tensor
    rows: Tensor  # (steps, clients, width) of x and y; padding repeats the last example of its batch
    counts: Tensor  # (steps, clients): examples in the batch
    steps: list[int]  # of each client, in descending order

    @classmethod
    def of(cls, fits: Sequence[Fit], width: int) -> _Plan:
        """The plan for clients that are sorted by their number of steps."""
        x, y, indices = _examples(fits)
        works = [Work.of(len(fit.shard), fit.spec) for fit in fits]
        rows = torch.zeros(works[0].steps, len(fits), width, dtype=torch.int64)
        counts = torch.zeros(works[0].steps, len(fits), dtype=torch.int64)
        generator = torch.Generator()
        begin = 0
        for (size, work), equal in itertools.groupby(
            zip(fits, works, strict=True), lambda one: (len(one[0].shard), one[1])
        ):
            clients = [fit for fit, _ in equal]
            end = begin + len(clients)
            drawn = [torch.cat(orders(size, work.passes, generator.manual_seed(fit.seed))) for fit in clients]
            places, batch = _places(size, work, width)
            picked = torch.stack(drawn).index_select(1, places.flatten())
            chosen = torch.stack(indices[begin:end]).gather(1, picked)
            rows[: work.steps, begin:end] = chosen.view(-1, *places.shape).transpose(0, 1)
            counts[: work.steps, begin:end] = batch.unsqueeze(1)
            begin = end
        return cls(x, y, rows, counts, [work.steps for work in works])

    def batches(self) -> Iterator[tuple[Tensor, Targets]]:
        """For every step, the batches of the clients that take it: inputs (clients, width, inputs), and targets."""
        width, device = self.rows.shape[2], self.y.device
        present = (torch.arange(width) < self.counts.unsqueeze(2)).float()
        share, counts, all_rows = present / self.counts.clamp(min=1).unsqueeze(2), self.counts, self.rows
        if not self.y.is_cpu:
            present, share, all_rows = upload(present, device), upload(share, device), upload(all_rows, device)
        active = self.counts.count_nonzero(1).tolist()
        for first in range(0, len(active), several := max(1, GATHER // (width * len(self.steps)))):
            some, clients = slice(first, first + several), active[first]
            rows = all_rows[some, :clients]
            if self.x.device == device:
                x = self.x.index_select(0, rows.reshape(-1))
            else:  # the inputs are too large for the device
                x = upload(self.x.index_select(0, self.rows[some, :clients].reshape(-1)), device)
            x, y = x.reshape(*rows.shape, -1), self.y.index_select(0, rows.reshape(-1))
            y = y.view(*rows.shape, *y.shape[1:])
            y = y if y.is_floating_point() else y.long()
            whole = (x, y, present[some, :clients], share[some, :clients], counts[some, :clients])
            for at, tensors in enumerate(zip(*(tensor.unbind(0) for tensor in whole), strict=True), first):
                inputs, *rest = tensors if active[at] == clients else (tensor[: active[at]] for tensor in tensors)
                yield inputs, Targets(*rest)


@lru_cache(maxsize=16)
def _places(examples: int, work: Work, width: int) -> tuple[Tensor, Tensor]:
    """Positions of each batch's rows (steps, width) in the joined passes, and each batch's size."""
    step = torch.arange(work.steps)
    begin = step % work.per_pass * work.size
    counts = (examples - begin).clamp(max=work.size)
    row = torch.minimum(torch.arange(width), counts.unsqueeze(1) - 1)
    return (step // work.per_pass * examples + begin).unsqueeze(1) + row, counts


def _examples(fits: Sequence[Fit]) -> tuple[Tensor, Tensor, list[Tensor]]:
    """Inputs, targets, and the rows that each client holds. Nothing is copied if all clients share one data set."""
    dataset = fits[0].shard.dataset
    if all(fit.shard.dataset is dataset and fit.shard.shift is None for fit in fits):
        return dataset.x, dataset.y, [fit.shard.indices for fit in fits]
    shards = [fit.shard.shifted() for fit in fits]
    parts = [shard.dataset.batch(shard.indices) for shard in shards]
    ends = list(itertools.accumulate(len(shard) for shard in shards))
    rows = [torch.arange(end - len(shard), end) for shard, end in zip(shards, ends, strict=True)]
    return torch.cat([x for x, _ in parts]), torch.cat([y for _, y in parts]), rows
