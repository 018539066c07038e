"""Detects modules that are a chain of layers, by passing a symbol through their forward.

A chain has linear layers and activations. Small convolutions and pooling may come before its first linear layer.
Only such a chain may read the shape of an example, or use log_softmax.

Each operation on the symbol is recorded, however the module is written or nested. An operation that a chain cannot have
ends the search, and is given as the reason. torch.fx could do the same. But it replaces methods of nn.Module while it
traces, which would disturb other threads.
"""

import copy
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import lru_cache, partial
from itertools import chain
from typing import Any, Never
from weakref import ref

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from p2pfl.learn.model_lock import ModelLock
from p2pfl.learn.module_copies import copy_of
from p2pfl.learn.module_state import ModuleState
from p2pfl.learn.params import Layout
from p2pfl.learn.seeded import seeded
from p2pfl.learn.training import batched_activations as activations
from p2pfl.learn.training.batched_activations import Activation
from p2pfl.learn.training.batched_images import (
    Convolution,
    Flattening,
    ImagePooling,
    Pair,
    Patches,
    Scratch,
    Shape,
    Unflattening,
    Window,
)

__all__ = ["Dense", "LinearChain", "chain_of"]

_MAX_PRODUCTS = 750_000  # multiplications in the convolutions of one example; with more, torch's own are as fast
_READS_SHAPE = "its forward looks at an example's shape, which torch.flatten(x, 1) would not need"


@dataclass(frozen=True, slots=True)
class Dense:
    """A linear layer, with the places of its weight (outputs, inputs) and its bias in the layout's entries."""

    weight: int
    bias: int | None
    inputs: int
    outputs: int

    @property
    def entries(self) -> tuple[int, ...]:
        """The places of its weight, and of its bias if it has one."""
        return (self.weight,) if self.bias is None else (self.weight, self.bias)


Layer = Dense | Activation | Convolution | Patches | ImagePooling | Flattening | Unflattening


@dataclass(frozen=True, slots=True)
class LinearChain:
    """A module as a list of layers that are applied to a batch of flat examples."""

    layers: tuple[Layer, ...]
    flattens: bool  # whether examples may have any shape; if false, they must be vectors
    layout: Layout  # of the entries that the layers refer to
    example: tuple[int, ...] = ()  # the shape that examples must have if layers work on images; otherwise empty

    weighted: tuple[Dense | Convolution, ...] = field(init=False)  # the layers that have parameters
    inputs: int = field(init=False)  # numbers in an example
    outputs: int = field(init=False)  # numbers in the output for an example
    widths: int = field(init=False)  # numbers in an example and in its outputs of all layers but activations

    def __post_init__(self) -> None:
        dense = [layer for layer in self.layers if isinstance(layer, Dense)]
        images = [math.prod(layer.shape) for layer in self.layers if not isinstance(layer, Dense | Activation)]
        weighted = tuple(layer for layer in self.layers if isinstance(layer, Dense | Convolution))
        object.__setattr__(self, "weighted", weighted)
        object.__setattr__(self, "inputs", images[0] if images else dense[0].inputs)
        object.__setattr__(self, "outputs", dense[-1].outputs)
        object.__setattr__(self, "widths", self.inputs + sum(images) + sum(layer.outputs for layer in dense))


def chain_of(module: nn.Module, example: tuple[int, ...] = (), lock: ModelLock | None = None) -> LinearChain | str:
    """The chain that `module` is equal to in training, or the reason why it is none. Found once for each module.

    `example`: the shape of one input. Only convolutions and pooling need it. `lock`: that of the module's `Model`.
    A thread that trains may have attached hooks to the module, so the first call waits for it.
    """
    return _found(ref(module), example, lock)


@lru_cache(maxsize=256)
def _found(module: ref[nn.Module], example: tuple[int, ...], lock: ModelLock | None) -> LinearChain | str:
    original = module()
    assert original is not None, "the caller keeps it alive"
    with seeded(0), lock or nullcontext():
        return _traced(original, example)


def _traced(original: nn.Module, example: tuple[int, ...]) -> LinearChain | str:
    try:
        # A copy of the structure over the same tensors, so that the original stays as it is.
        shared: dict[int, Any] = {id(tensor): tensor for tensor in chain(original.parameters(), original.buffers())}
        traced = copy_of(original, shared).train()
        layout = Layout.of(traced)
        entries = {id(tensor): at for at, tensor in enumerate(layout.tensors(traced))}
        trace = _Trace(layout, entries, [], example, example)
        before = _held(traced)
        with ModuleState(traced).kept(0), torch.enable_grad():
            with _OnlySymbols():
                end = traced(_Symbol(trace, 0))
            if not all(map(_unchanged, before, _held(traced), strict=True)):
                raise _NoChain("its forward changes what the module holds")
            found = trace.chain(end)
            if not _agrees(found, original):
                raise _NoChain("its forward treats tensors differently from the symbol that traced it")
        return found
    except _NoChain as reason:
        return str(reason)
    except Exception as error:  # noqa: BLE001 - a forward may raise anything when its input is not a tensor
        return f"its forward cannot be followed ({type(error).__name__}: {str(error).partition(chr(10))[0]})"


def _agrees(found: LinearChain, module: nn.Module) -> bool:
    """Whether the chain and the module give the same outputs, on random weights and examples.

    This detects a forward that tells symbols from tensors by `type(x)`.
    """
    generator = torch.Generator().manual_seed(0)
    drawn: dict[int, Any] = {
        id(weight): nn.Parameter(torch.randn(weight.shape, generator=generator) / max(1, weight[:1].numel()) ** 0.5)
        for weight in module.parameters()
    }
    # Weights behind a closure stay the original's, so such a module disagrees, and is left to torch's own training.
    tried = copy_of(module, drawn, closures=False).train()
    tensors = found.layout.tensors(tried)
    x = torch.randn(3, *(found.example or (found.inputs,)), generator=generator)
    values, scratch = x.reshape(1, 3, -1).clone(), Scratch()  # a cohort of one client
    with torch.no_grad():
        for layer in found.layers:
            if isinstance(layer, Dense):
                bias = None if layer.bias is None else tensors[layer.bias]
                values = functional.linear(values, tensors[layer.weight], bias)
            elif isinstance(layer, Convolution):
                bias = None if layer.bias is None else tensors[layer.bias][None]
                values = layer.forward(values, tensors[layer.weight][None], bias, scratch)
            elif isinstance(layer, Activation):
                values = layer.forward(values)
            else:
                values, _ = layer.forward(values, scratch)
        return torch.allclose(tried(x), values[0], rtol=1e-3, atol=1e-4)


class _NoChain(BaseException):
    """The reason why a module is not a chain. A forward that catches Exception does not catch this."""


class _OnlySymbols(TorchFunctionMode):
    """Rejects every operation on other values than the batch: it might change weights, or use them in another way."""

    def __torch_function__(
        self, func: Callable[..., Any], types: object, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        symbolic = any(type(value) is _Symbol for value in (*args, *(kwargs or {}).values()))
        if not symbolic and _name_of(func) not in _HARMLESS:
            raise _NoChain(f"its forward uses {_name_of(func)} on something other than the batch")
        return func(*args, **(kwargs or {}))


def _held(module: nn.Module) -> list[dict[str, Any]]:
    """The attributes of each layer, with lists and dicts copied: all that a forward could keep for the next batch."""
    return [
        {name: copy.copy(value) if isinstance(value, (list, dict)) else value for name, value in vars(layer).items()}
        for layer in module.modules()
    ]


def _unchanged(before: object, after: object) -> bool:
    """Whether two attributes are the same object, or are lists or dicts of the same objects."""
    if isinstance(before, dict) and isinstance(after, dict):
        return before.keys() == after.keys() and all(_unchanged(before[key], after[key]) for key in before)
    if isinstance(before, list) and isinstance(after, list):
        return len(before) == len(after) and all(a is b for a, b in zip(before, after, strict=True))
    return before is after


_OPERATORS = (
    *("bool", "int", "float", "complex", "index", "len", "iter", "contains", "hash", "repr", "str", "format"),
    *("eq", "ne", "lt", "le", "gt", "ge", "neg", "pos", "abs", "invert", "round", "getitem", "setitem"),
    *(f"{side}{name}" for side in ("", "r", "i") for name in (
        "add", "sub", "mul", "matmul", "truediv", "floordiv", "mod", "pow", "and", "or", "xor", "lshift", "rshift",
    )),
)  # fmt: skip


class _Opaque:
    """Makes every operator that a subclass does not define end the search."""

    def __init_subclass__(cls, what: str) -> None:
        """`what` names the thing that the class stands for, for error messages."""

        def refusing(name: str) -> Callable[..., Never]:
            def refusal(*args: object) -> Never:
                raise _NoChain(f"its forward uses {name} of {what}")

            return refusal

        for name in (f"__{operator}__" for operator in _OPERATORS):
            if name not in vars(cls):
                setattr(cls, name, refusing(name))


class _Rows(_Opaque, what="the batch's size"):
    """Stands for the number of examples in a batch. A forward may only pass it on."""


@dataclass(slots=True)
class _Trace:
    layout: Layout
    entries: Mapping[int, int]  # from a tensor's id to its place in the layout
    layers: list[Layer]
    example: tuple[int, ...]  # the shape of an input
    shape: tuple[int, ...]  # of an example at the end of `layers`; empty once it is flat
    in_images: bool = False  # whether `layers` end between an Unflattening and a Flattening
    flattens: bool = False
    flat_to: int | None = None  # the size of a flat example that the forward has written down
    needs_images: str = ""  # the reason why this is no chain, unless it has convolutions or pooling

    def chain(self, end: object) -> LinearChain:
        if not isinstance(end, _Symbol) or end.at != len(self.layers):
            raise _NoChain("its forward does not return the last layer's output")
        dense = [layer for layer in self.layers if isinstance(layer, Dense)]
        if not dense:
            raise _NoChain("it has no linear layer")
        images = any(isinstance(layer, Unflattening) for layer in self.layers)
        if self.needs_images and not images:
            raise _NoChain(self.needs_images)
        found = LinearChain(tuple(self.layers), self.flattens, self.layout, self.example if images else ())
        used = [at for layer in found.weighted for at in layer.entries]
        if len(set(used)) < len(used):
            raise _NoChain("a layer is called twice, or shares its weight")
        if any(layer.inputs == 1 for layer in dense):  # the bits of torch's products then depend on the batch
            raise _NoChain("a linear layer has a single input")
        if self.flat_to not in (None, dense[-1].outputs):
            raise _NoChain(f"its forward cuts outputs into pieces of {self.flat_to}")
        if sum(layer.products for layer in found.weighted if isinstance(layer, Convolution)) > _MAX_PRODUCTS:
            raise _NoChain("its convolutions are large")
        return found

    def entry(self, tensor: Tensor) -> int:
        try:
            return self.entries[id(tensor)]
        except KeyError:
            raise _NoChain("a layer has a frozen or computed weight") from None


class _Symbol(_Opaque, what="a value"):
    """Stands for a batch on its way through the layers."""

    def __init__(self, trace: _Trace, at: int) -> None:
        self.trace = trace
        self.at = at  # number of layers that the batch has passed

    @classmethod
    def __torch_function__(
        cls, func: Callable[..., Any], types: object, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> _Symbol:
        _check_mode()
        operation = _FUNCTIONS.get(func)
        if operation is None or not args or not isinstance(args[0], _Symbol):
            raise _NoChain(f"its forward uses {getattr(func, '__name__', func)}")
        return operation(*args, **(kwargs or {}))

    @property  # type: ignore[misc]  # `isinstance` reads it, and must not take this object for a tensor
    def __class__(self) -> Never:  # type: ignore[override]  # no caller goes on
        raise _NoChain("its forward asks for the type of a value")

    def __getattr__(self, name: str) -> Any:
        if name == "shape":
            return _Shape(self)
        if name in _METHODS:
            _check_mode()
            return partial(_METHODS[name], self)
        raise _NoChain(f"its forward uses .{name}")

    def then(self, layer: Layer) -> _Symbol:
        if self.at != len(self.trace.layers):
            raise _NoChain("its forward uses a value twice")
        self.trace.layers.append(layer)
        return _Symbol(self.trace, self.at + 1)


def _check_mode() -> None:
    """Reject operations without gradients or not in float32. Custom autograd functions run without gradients, too."""
    if not torch.is_grad_enabled():
        raise _NoChain("its forward turns gradients off")
    if torch.is_autocast_enabled("cpu"):
        raise _NoChain("its forward sets a precision")


class _Shape(_Opaque, what="the batch's shape"):
    """Stands for a batch's shape. The number of examples is a symbol, and the sizes of an example are numbers."""

    def __init__(self, x: _Symbol) -> None:
        self._trace = x.trace
        self._sizes = x.trace.shape if x.at == len(x.trace.layers) else ()  # empty: not known

    def __getitem__(self, dim: int | slice) -> Any:
        if dim == 0:
            return _Rows()
        found = tuple(self)[dim]
        is_size = isinstance(found, tuple) and not any(isinstance(size, _Rows) for size in found)
        return torch.Size(found) if is_size else found

    def __iter__(self) -> Iterator[Any]:
        return iter((_Rows(), *self._read()))

    def __len__(self) -> int:
        return 1 + len(self._read())

    def _read(self) -> tuple[int, ...]:
        if not self._sizes:
            raise _NoChain(_READS_SHAPE)
        self._trace.needs_images = _READS_SHAPE
        return self._sizes


def _name_of(func: Callable[..., Any]) -> str:
    """The name of a function of torch, or of the attribute that it reads."""
    name = getattr(func, "__name__", str(func))
    return getattr(getattr(func, "__self__", None), "__name__", name) if name == "__get__" else name


def _linear(x: _Symbol, weight: Tensor, bias: Tensor | None = None) -> _Symbol:
    trace = x.trace
    outputs, inputs = weight.shape
    if trace.in_images:
        raise _NoChain("a linear layer gets images that are not flattened")
    if trace.flat_to not in (None, inputs):
        raise _NoChain(f"its forward cuts examples into pieces of {trace.flat_to}")
    trace.flat_to, trace.shape = None, ()
    return x.then(Dense(trace.entry(weight), None if bias is None else trace.entry(bias), inputs, outputs))


def _flatten(x: _Symbol, start_dim: int = 0, end_dim: int = -1) -> _Symbol:
    if (start_dim, end_dim) != (1, -1):
        raise _NoChain(f"its forward flattens from dimension {start_dim} to {end_dim}")
    return _flattened(x)


def _reshape(x: _Symbol, *shape: Any) -> _Symbol:
    trace, (rows, *sizes) = x.trace, shape[0] if len(shape) == 1 else shape
    if any(isinstance(size, np.integer) for size in sizes):  # from numpy.prod
        sizes = [int(size) for size in sizes]
        trace.needs_images = trace.needs_images or "its forward reshapes by numpy's integers, and not by Python's"
    by_rows = (isinstance(rows, _Rows) or rows == -1) and all(isinstance(size, int) for size in sizes)
    if by_rows and len(sizes) == 1:
        trace.flat_to = None if sizes[0] == -1 else sizes[0]
        if trace.in_images and trace.flat_to not in (None, math.prod(trace.shape)):
            raise _NoChain(f"its forward cuts examples into pieces of {trace.flat_to}")
        return _flattened(x)
    if by_rows and len(sizes) == 3 and not trace.layers and math.prod(sizes) == math.prod(trace.example):
        trace.shape, trace.flat_to = tuple(sizes), None
        return _as_images(x)[0]
    raise _NoChain("its forward reshapes the batch in another way than by flattening its examples")


def _flattened(x: _Symbol) -> _Symbol:
    trace = x.trace
    if trace.in_images:
        x, shape = _as_images(x)
        x = x.then(Flattening(shape))
    trace.flattens, trace.in_images, trace.shape = True, False, ()
    return x


def _as_images(x: _Symbol) -> tuple[_Symbol, Shape]:
    """The batch as the layers for images take it, and the shape of one."""
    trace = x.trace
    if len(trace.shape) != 3:
        raise _NoChain("its forward convolves or pools something other than a batch of images")
    channels, height, width = trace.shape
    if not trace.in_images:
        x, trace.in_images = x.then(Unflattening((channels, height, width))), True
    return x, (channels, height, width)


def _pair(given: int | Sequence[int]) -> Pair:
    return (given, given) if isinstance(given, int) else (given[0], given[-1])


def _conv2d(
    x: _Symbol,
    weight: Tensor,
    bias: Tensor | None = None,
    stride: int | Pair = 1,
    padding: int | Pair | str = 0,
    dilation: int | Pair = 1,
    groups: int = 1,
) -> _Symbol:
    (x, (_, height, width)), trace = _as_images(x), x.trace
    filters, inputs = weight.shape[0], math.prod(weight.shape[1:])
    size, spread = _pair(weight.shape[2:]), _pair(dilation)
    if groups != 1:
        raise _NoChain(f"a convolution has {groups} groups")
    if 1 in (filters, inputs):  # the bits of torch's products then depend on the batch
        raise _NoChain("a convolution has a single filter, or filters of a single number")
    if isinstance(padding, str):
        down, across = (spread[at] * (size[at] - 1) if padding == "same" else 0 for at in (0, 1))
        if down % 2 or across % 2:
            raise _NoChain("a convolution pads one side more than the other")
        padding = down // 2, across // 2
    window = Window(size, _pair(stride), _pair(padding), spread)
    places = window.places(height, width)
    trace.shape = shape = filters, *places
    product = Convolution(trace.entry(weight), None if bias is None else trace.entry(bias), inputs, shape)
    return x.then(Patches(window, (inputs, *places))).then(product)


def _max_pool2d(
    x: _Symbol,
    kernel_size: int | Pair,
    stride: int | Pair | None = None,
    padding: int | Pair = 0,
    dilation: int | Pair = 1,
    ceil_mode: bool = False,
    return_indices: bool = False,
) -> _Symbol:
    if ceil_mode or return_indices:
        raise _NoChain("its forward pools with ceil_mode or return_indices")
    x = _pooled(x, Window(_pair(kernel_size), _pair(stride or kernel_size), _pair(padding), _pair(dilation)))
    before, pooling = x.trace.layers[-2:]
    if isinstance(before, Activation) and before.name == "relu":  # the same bits, and the ReLU gets fewer numbers
        x.trace.layers[-2:] = pooling, before
    return x


def _avg_pool2d(
    x: _Symbol,
    kernel_size: int | Pair,
    stride: int | Pair | None = None,
    padding: int | Pair = 0,
    ceil_mode: bool = False,
    count_include_pad: bool = True,
    divisor_override: int | None = None,
) -> _Symbol:
    if ceil_mode or divisor_override is not None:
        raise _NoChain("its forward pools with ceil_mode or divisor_override")
    window = Window(_pair(kernel_size), _pair(stride or kernel_size), _pair(padding))
    return _pooled(x, window, mean=True, counts_padding=count_include_pad)


def _pooled(x: _Symbol, window: Window, **kind: bool) -> _Symbol:
    x, (channels, height, width) = _as_images(x)
    x.trace.shape = shape = channels, *window.places(height, width)
    return x.then(ImagePooling(window, shape, **kind))


def _size(x: _Symbol, dim: int | None = None) -> Any:
    return _Shape(x) if dim is None else _Shape(x)[dim]


def _dropout(x: _Symbol, p: float = 0.5, training: bool = True, inplace: bool = False) -> _Symbol:
    if p > 0 and training:
        raise _NoChain(f"it has dropout of {p}")
    return x


def _activated(make: Callable[..., Activation], x: _Symbol, *, inplace: bool = False, **parameters: float) -> _Symbol:
    """Add an activation. `make` has the parameters of torch's function, except for `inplace`."""
    return x.then(make(**parameters))


def _gelu(x: _Symbol, approximate: str = "none") -> _Symbol:
    if approximate != "none":
        raise _NoChain(f"its forward uses gelu with approximate={approximate!r}")
    return x.then(activations.gelu())


def _log_softmax(x: _Symbol, dim: int | None = None, dtype: object = None, _stacklevel: int = 0) -> _Symbol:
    after_linear = any(isinstance(layer, Dense) for layer in x.trace.layers)
    if not after_linear or dim not in (None, 1, -1) or dtype is not None:
        raise _NoChain("its forward uses log_softmax in another way than over the outputs of a linear layer")
    x.trace.needs_images = "its forward uses log_softmax, which the loss cross_entropy does not need"
    return x.then(activations.log_softmax())


_relu = partial(_activated, activations.relu)
_tanh = partial(_activated, activations.tanh)
_sigmoid = partial(_activated, activations.sigmoid)
_METHODS: Mapping[str, Callable[..., Any]] = {
    "flatten": _flatten,
    "view": _reshape,
    "reshape": _reshape,
    "size": _size,
    "contiguous": lambda x: x,
    "relu": _relu,
    "tanh": _tanh,
    "sigmoid": _sigmoid,
    "log_softmax": _log_softmax,
}
_FUNCTIONS: Mapping[Any, Callable[..., _Symbol]] = {
    functional.linear: _linear,
    functional.conv2d: _conv2d,
    functional.max_pool2d: _max_pool2d,
    torch.max_pool2d: _max_pool2d,
    functional.avg_pool2d: _avg_pool2d,
    torch.flatten: _flatten,
    torch.reshape: _reshape,
    functional.dropout: _dropout,
    torch.relu: _relu,
    torch.relu_: _relu,
    functional.relu: _relu,
    torch.tanh: _tanh,
    functional.tanh: _tanh,
    torch.sigmoid: _sigmoid,
    functional.sigmoid: _sigmoid,
    functional.silu: partial(_activated, activations.silu),
    functional.gelu: _gelu,
    functional.elu: partial(_activated, activations.elu),
    functional.leaky_relu: partial(_activated, activations.leaky_relu),
    torch.log_softmax: _log_softmax,
    functional.log_softmax: _log_softmax,
}
_HARMLESS = (
    *("device", "dim", "dtype", "is_floating_point", "is_leaf", "layout", "ndim", "numel", "requires_grad", "shape"),
    "size",
)
"""Attributes and functions that do not depend on the values of a tensor."""
