"""Counts the floating-point operations of training, once for each model, by torch's own formulas.

As with `torch.utils.flop_counter.FlopCounterMode`, matrix products, convolutions and attention count, with one
operation for each multiplication and each addition. Elementwise operations do not count. Unlike that class, this module
does not load torch's compiler, which takes seconds, and it also counts oneDNN's LSTM.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch.utils.flop_counter import flop_registry

from p2pfl.data.dataset import Dataset
from p2pfl.data.stores.fields import Fields, Uneven
from p2pfl.data.tokens import PADDING
from p2pfl.learn.model import Model
from p2pfl.modules.internals import internal
from p2pfl.modules.uncompiled import UncompiledMode

__all__ = ["longest_flops", "sketched_flops", "training_flops"]

aten = torch.ops.aten
_PRODUCTS = {aten.mm, aten.addmm, aten.bmm, aten.baddbmm}  # their last two operands are the factors
_SKIPPED = 10**7  # operations from which a sketch leaves out a product


def training_flops(model: Model, dataset: Dataset, batch_size: int) -> float:
    """The operations for one example, forward and backward once, as its share of a batch of `batch_size`, at least two.

    The result does not depend on the training backend. Raises the same errors as the model and its loss.
    """
    return _counted(model, dataset, dataset.train_indices[: max(2, batch_size)], _Counter())


def sketched_flops(model: Model, dataset: Dataset) -> float:
    """The same for a batch of two, without computing its large matrix products, which takes little time."""
    return _counted(model, dataset, dataset.train_indices[:2], _Counter(sketch=True))


def longest_flops(model: Model, datasets: Sequence[Dataset], *, backward: bool) -> float:
    """A sketch for the longest example of some data sets, because a batch is padded to its longest.

    If examples have no lengths, it is that of the first data set's first training rows. Without `backward`, only the
    forward pass counts, which keeps no activations in memory.
    """
    dataset, rows, most = datasets[0], datasets[0].train_indices[:2], 0
    for each in datasets:
        if len(lengths := _lengths(each)) and (longest := int(lengths.max())) > most:
            dataset, rows, most = each, lengths.argmax().repeat(model.least), longest
    return _counted(model, dataset, rows, _Counter(sketch=True), backward=backward)


def _lengths(dataset: Dataset) -> torch.Tensor:
    """The number of tokens or places in each row; empty if no row is padded."""
    x, store = dataset.x, dataset.store
    if isinstance(store, Fields):
        uneven = [field.lengths(x) for field in store.tensors.values() if isinstance(field, Uneven)]
        return torch.stack(uneven).sum(0) if uneven else torch.empty(0)
    has_tokens = store is None and x.dim() == 2 and x.dtype == torch.int32
    return x.ne(PADDING).sum(1) if has_tokens else torch.empty(0)


def _counted(model: Model, dataset: Dataset, rows: torch.Tensor, counter: _Counter, *, backward: bool = True) -> float:
    batch = model.task.batch(dataset.train, rows, 0)
    with model.using(model.initial.clone(), training=True) as weights, counter:
        if backward:
            torch.autograd.grad(model.loss_of(batch), weights, allow_unused=True)
        else:
            with torch.no_grad():
                model.loss_of(batch)
    return float(counter.total) / batch.weight


class _Counter(UncompiledMode):
    """Adds up the operations that run while it is active."""

    def __init__(self, *, sketch: bool = False) -> None:
        super().__init__()
        self.total = 0
        self._sketch = sketch

    def __torch_dispatch__(
        self, func: Any, types: Sequence[type], args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        named = dict(kwargs or {})
        packet = internal(func, "_overloadpacket")
        if self._sketch and packet in _PRODUCTS and func is packet.default and _is_large(*args[-2:]):
            out = args[-2].new_ones(*args[-2].shape[:-1], args[-1].shape[-1])  # not zeros, by which a model may divide
        else:
            out = func(*args, **named)
        if packet in flop_registry:
            self.total += flop_registry[packet](*args, **named, out_val=out)
        elif packet is torch.ops.aten.mkldnn_rnn_layer:
            self.total += _lstm(args)
        elif packet is torch.ops.aten.mkldnn_rnn_layer_backward:
            self.total += 2 * _lstm(args)
        return out


def _is_large(left: torch.Tensor, right: torch.Tensor) -> bool:
    return 2 * left.numel() * right.shape[-1] >= _SKIPPED


def _lstm(args: Sequence[Any]) -> int:
    """The operations of one pass: at each step, the input and the previous state are multiplied by their weights."""
    x, of_input, of_state = args[:3]  # x: (steps, sequences, features)
    return int(2 * x.shape[0] * x.shape[1] * (of_input.numel() + of_state.numel()))
