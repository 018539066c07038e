"""Passes the inputs of a batch to a module, by the names of the parameters of its `forward`."""

import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import lru_cache
from importlib import import_module
from typing import Any, NamedTuple

from torch import Tensor, nn

from p2pfl.data.dataset import Batch
from p2pfl.data.stores.fields import MASK
from p2pfl.errors import ConfigError, needs_package
from p2pfl.learn.tasks.autocast import AutocastForward
from p2pfl.modules.names import bare
from p2pfl.system.declarations import signature_of

__all__ = ["WatchedFields", "call", "parameters_of", "refuse_unused"]

_OWN_MASKS = (nn.Transformer, nn.TransformerEncoderLayer, nn.TransformerDecoder, nn.TransformerDecoderLayer)


class WatchedFields(dict[str, Any]):
    """The fields of a batch. It notes which of them nobody has looked at."""

    def __init__(self, fields: Mapping[str, Any]) -> None:
        super().__init__(fields)
        self.unread = list(fields)

    def __getitem__(self, name: str) -> Any:
        self.unread = [each for each in self.unread if each != name]
        return super().__getitem__(name)

    def get(self, name: str, default: Any = None) -> Any:
        return self[name] if name in self else default

    def __getattribute__(self, name: str) -> Any:
        if name in ("items", "values", "keys", "pop", "copy"):
            self.unread = []
        return super().__getattribute__(name)

    def __iter__(self) -> Iterator[str]:
        self.unread = []
        return super().__iter__()


class _Parameters(NamedTuple):
    names: tuple[str, ...]
    takes_more: bool  # whether there is *args
    takes_any: bool  # whether there is **kwargs


@lru_cache(maxsize=64)
def _signature(function: Callable[..., Any], bound: bool) -> _Parameters:
    found = list(signature_of(function).parameters.values())[bound:]
    kinds = {each.kind for each in found}
    names = tuple(each.name for each in found if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD))
    return _Parameters(names, inspect.Parameter.VAR_POSITIONAL in kinds, inspect.Parameter.VAR_KEYWORD in kinds)


def parameters_of(module: nn.Module) -> _Parameters:
    """The parameters of the bare module's `forward`."""
    forward = bare(module).forward
    if isinstance(forward, AutocastForward):
        forward = forward.__wrapped__
    return _signature(getattr(forward, "__func__", forward), inspect.ismethod(forward))


def call(module: nn.Module, batch: Batch) -> Any:
    """The outputs of a module for a batch. Raises ConfigError for a field that the module does not take.

    A tensor, and the members of a tuple, are passed in order. Named fields are passed by name. A `forward` with a
    single parameter, which is not named like a field, gets all of them: as a tuple, a dict, or a `Data` of PyG.
    """
    inputs = batch.inputs
    if isinstance(inputs, Tensor) or not isinstance(inputs, tuple | list | Mapping):
        return module(inputs)
    inner = bare(module)
    taken = parameters_of(inner)
    if isinstance(inner, _OWN_MASKS) and batch.optional:
        raise ConfigError(
            f"the examples have uneven lengths, and the masks of {type(inner).__name__} mean something else than "
            "those of padding; put it into a module of yours that passes ~NAME_mask as its key_padding_mask"
        )
    single = len(taken.names) == 1 and not taken.takes_more and not taken.takes_any
    if not isinstance(inputs, Mapping):
        return module(inputs) if single and len(inputs) > 1 else module(*inputs)
    if "0" in inputs:
        return _in_order(module, inputs, taken, single=single)
    if single and batch.graph and taken.names != ("x",):
        return module(_as_data(inputs))
    if single and taken.names[0] not in inputs:
        alone = len(inputs) - len(batch.optional) == 1 and ("x" in inputs or isinstance(inner, nn.Sequential))
        return module(next(value for name, value in inputs.items() if name not in batch.optional) if alone else inputs)
    given = {
        name: value
        for name, value in inputs.items()
        if name in taken.names or (taken.takes_any and name not in batch.optional)
    }
    refuse_unused(module, [name for name in inputs if name not in given and name not in batch.optional])
    return module(**given)


def _in_order(module: nn.Module, inputs: Mapping[str, Any], taken: _Parameters, *, single: bool) -> Any:
    """Pass the members of a tuple. The mask of each goes to the parameter that is named after its own."""
    members = [value for name, value in inputs.items() if name.isdecimal()]
    if single and len(members) > 1:
        return module(tuple(members))
    names = [name for name in taken.names if not (name.endswith(MASK) and name.removesuffix(MASK) in taken.names)]
    masks = {name + MASK: inputs.get(f"{place}{MASK}") for place, name in enumerate(names)}
    masks = {name: mask for name, mask in masks.items() if mask is not None and name in taken.names}
    if masks and len(members) <= len(names):
        return module(**dict(zip(names, members, strict=False)), **masks)
    if not taken.takes_more:
        refuse_unused(module, map(str, range(len(taken.names), len(members))))
    return module(*members)


def refuse_unused(module: nn.Module, fields: Iterable[str]) -> None:
    """Raise ConfigError if there are fields, which the module does not take."""
    if unused := list(fields):
        forward = f"{type(bare(module)).__name__}.forward({', '.join(parameters_of(module).names)})"
        raise ConfigError(
            f"the examples have the field {', '.join(map(repr, unused))}, which {forward} does not use; use it in the "
            "model, or list it in data.drop"
        )


def _as_data(inputs: Mapping[str, Any]) -> Any:
    with needs_package("a model that takes a graph as one object", "torch_geometric>=2.5"):
        return import_module("torch_geometric.data").Data(**inputs)
