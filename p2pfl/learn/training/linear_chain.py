"""Detects modules that are a chain of linear layers and activations, by passing a symbol through their forward.

Each operation on the symbol is recorded, however the module is written or nested. An operation that a chain cannot have
ends the search, and is given as the reason. torch.fx could do the same. But it replaces methods of nn.Module while it
traces, which would disturb other threads.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache, partial
from itertools import chain
from typing import Any, Never
from weakref import ref

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from p2pfl.learn.module_state import ModuleState
from p2pfl.learn.params import Layout
from p2pfl.learn.seeded import seeded
from p2pfl.learn.training.batched_activations import Activation, elu, gelu, leaky_relu, relu, sigmoid, silu, tanh

__all__ = ["Dense", "LinearChain", "chain_of"]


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


@dataclass(frozen=True, slots=True)
class LinearChain:
    """A module as a list of layers that are applied to a batch of flat examples."""

    layers: tuple[Dense | Activation, ...]
    flattens: bool  # whether examples may have any shape; if false, they must be vectors
    layout: Layout  # of the entries that the layers refer to

    inputs: int = field(init=False)  # numbers in an example
    outputs: int = field(init=False)  # numbers in the output for an example
    widths: int = field(init=False)  # numbers in an example and in all linear layers' outputs for it

    def __post_init__(self) -> None:
        dense = [layer for layer in self.layers if isinstance(layer, Dense)]
        object.__setattr__(self, "inputs", dense[0].inputs)
        object.__setattr__(self, "outputs", dense[-1].outputs)
        object.__setattr__(self, "widths", dense[0].inputs + sum(layer.outputs for layer in dense))


def chain_of(module: nn.Module) -> LinearChain | str:
    """The chain that `module` is equal to in training, or the reason why it is none. Found once for each module."""
    return _found(ref(module))


@lru_cache(maxsize=256)
def _found(module: ref[nn.Module]) -> LinearChain | str:
    original = module()
    assert original is not None, "the caller keeps it alive"
    try:
        # A copy of the structure over the same tensors, because another thread may be evaluating the original.
        shared: dict[int, Any] = {id(tensor): tensor for tensor in chain(original.parameters(), original.buffers())}
        traced = copy.deepcopy(original, shared).train()
        layout = Layout.of(traced)
        trace = _Trace(layout, {id(tensor): at for at, tensor in enumerate(layout.tensors(traced))}, [])
        before = _held(traced)
        with seeded(0), ModuleState(traced).kept(0), torch.enable_grad():
            with _OnlySymbols():
                end = traced(_Symbol(trace, 0))
            if not all(map(_unchanged, before, _held(traced))):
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
    tried = copy.deepcopy(module, drawn).train()
    tensors = found.layout.tensors(tried)
    x = values = torch.randn(3, found.inputs, generator=generator)
    with torch.no_grad():
        for layer in found.layers:
            if isinstance(layer, Dense):
                bias = None if layer.bias is None else tensors[layer.bias]
                values = functional.linear(values, tensors[layer.weight], bias)
            else:
                values = layer.forward(values)
        return torch.allclose(tried(x.clone()), values, rtol=1e-3, atol=1e-4)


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
    layers: list[Dense | Activation]
    flattens: bool = False
    flat_to: int | None = None  # the size of a flat example that the forward has written down

    def chain(self, end: object) -> LinearChain:
        if not isinstance(end, _Symbol) or end.at != len(self.layers):
            raise _NoChain("its forward does not return the last layer's output")
        dense = [layer for layer in self.layers if isinstance(layer, Dense)]
        if not dense:
            raise _NoChain("it has no linear layer")
        used = [at for layer in dense for at in layer.entries]
        if len(set(used)) < len(used):
            raise _NoChain("a linear layer is called twice, or shares its weight")
        if any(layer.inputs == 1 for layer in dense):  # the bits of torch's products then depend on the batch
            raise _NoChain("a linear layer has a single input")
        if self.flat_to not in (None, dense[-1].outputs):
            raise _NoChain(f"its forward cuts outputs into pieces of {self.flat_to}")
        return LinearChain(tuple(self.layers), self.flattens, self.layout)

    def entry(self, tensor: Tensor) -> int:
        try:
            return self.entries[id(tensor)]
        except KeyError:
            raise _NoChain("a linear layer has a frozen or computed weight") from None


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
            return _Shape()
        if name in _METHODS:
            _check_mode()
            return partial(_METHODS[name], self)
        raise _NoChain(f"its forward uses .{name}")

    def then(self, layer: Dense | Activation) -> _Symbol:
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
    """Stands for a batch's shape. A forward may only read the number of examples from it."""

    def __getitem__(self, dim: object) -> _Rows:
        if dim != 0:
            raise _NoChain("its forward looks at an example's shape")
        return _Rows()


def _name_of(func: Callable[..., Any]) -> str:
    """The name of a function of torch, or of the attribute that it reads."""
    name = getattr(func, "__name__", str(func))
    return getattr(getattr(func, "__self__", None), "__name__", name) if name == "__get__" else name


def _linear(x: _Symbol, weight: Tensor, bias: Tensor | None = None) -> _Symbol:
    trace = x.trace
    outputs, inputs = weight.shape
    if trace.flat_to not in (None, inputs):
        raise _NoChain(f"its forward cuts examples into pieces of {trace.flat_to}")
    trace.flat_to = None
    return x.then(Dense(trace.entry(weight), None if bias is None else trace.entry(bias), inputs, outputs))


def _flatten(x: _Symbol, start_dim: int = 0, end_dim: int = -1) -> _Symbol:
    if (start_dim, end_dim) != (1, -1):
        raise _NoChain(f"its forward flattens from dimension {start_dim} to {end_dim}")
    x.trace.flattens = True
    return x


def _reshape(x: _Symbol, *shape: Any) -> _Symbol:
    rows, size = shape[0] if len(shape) == 1 else shape
    if isinstance(rows, _Rows) and not isinstance(size, _Rows):
        x.trace.flat_to = None if size == -1 else size
    elif isinstance(rows, int) and rows == -1 and isinstance(size, int):
        x.trace.flat_to = size
    else:
        raise _NoChain(f"its forward reshapes to {shape}")
    x.trace.flattens = True
    return x


def _size(x: _Symbol, dim: int | None = None) -> _Rows | _Shape:
    return _Shape() if dim is None else _Shape()[dim]


def _dropout(x: _Symbol, p: float = 0.5, training: bool = True, inplace: bool = False) -> _Symbol:
    if p > 0 and training:
        raise _NoChain(f"it has dropout of {p}")
    return x


def _relu(x: _Symbol, inplace: bool = False) -> _Symbol:
    return x.then(relu())


def _tanh(x: _Symbol) -> _Symbol:
    return x.then(tanh())


def _sigmoid(x: _Symbol) -> _Symbol:
    return x.then(sigmoid())


def _silu(x: _Symbol, inplace: bool = False) -> _Symbol:
    return x.then(silu())


def _gelu(x: _Symbol, approximate: str = "none") -> _Symbol:
    if approximate != "none":
        raise _NoChain(f"its forward uses gelu with approximate={approximate!r}")
    return x.then(gelu())


def _elu(x: _Symbol, alpha: float = 1.0, inplace: bool = False) -> _Symbol:
    return x.then(elu(alpha))


def _leaky_relu(x: _Symbol, negative_slope: float = 0.01, inplace: bool = False) -> _Symbol:
    return x.then(leaky_relu(negative_slope))


_METHODS: Mapping[str, Callable[..., Any]] = {
    "flatten": _flatten,
    "view": _reshape,
    "reshape": _reshape,
    "size": _size,
    "contiguous": lambda x: x,
    "relu": _relu,
    "tanh": _tanh,
    "sigmoid": _sigmoid,
}
_FUNCTIONS: Mapping[Any, Callable[..., _Symbol]] = {
    functional.linear: _linear,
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
    functional.silu: _silu,
    functional.gelu: _gelu,
    functional.elu: _elu,
    functional.leaky_relu: _leaky_relu,
}
_HARMLESS = (
    *("device", "dim", "dtype", "is_floating_point", "is_leaf", "layout", "ndim", "numel", "requires_grad", "shape"),
    "size",
)
"""Attributes and functions that do not depend on the values of a tensor."""
