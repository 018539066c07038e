"""Restores the state that a module holds besides its vector: counters, caches, running averages, hidden states.

One module trains many clients, in many processes. State that one batch leaves for the next must not reach the next
client, or a result would depend on the clients that trained before. The module's own random generators are seeded for
each use, like the default ones.
"""

import random
import sys
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from operator import is_
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from p2pfl.learn.seeded import seed_words
from p2pfl.modules.internals import internal
from p2pfl.modules.uncompiled import UncompiledMode

__all__ = ["ModuleState", "Writes", "computed", "memory_of"]


class ModuleState:
    """The state of a module's layers at the time when this object is made."""

    def __init__(self, module: nn.Module, *others: object) -> None:
        """`others`: further objects whose attributes belong to the state, such as a loss."""
        self._restore: list[Callable[[], None]] = []
        self._generators: list[_Generator] = []
        self._seen: dict[int, object] = {}  # by identity; keeps the objects alive, so that their ids stay unique
        files = {type(layer).__module__ for layer in module.modules()}
        self._files = {file for file in files if file.partition(".")[0] != "torch"}
        for tensor in (*module.parameters(), *module.buffers()):
            self._seen[id(tensor)] = tensor  # the model restores these itself
        self._note(module)
        for other in others:
            self._note(getattr(other, "__dict__", None))
        for value in [value for file in self._files for value in vars(sys.modules.get(file, object)).values()]:
            if isinstance(value, tuple(_GENERATORS)):
                self._note(value)

    @property
    def draws(self) -> bool:
        """Whether the module, or the file that defines it, has random generators of its own."""
        return bool(self._generators)

    @property
    def has_own_code(self) -> bool:
        """Whether a layer is defined elsewhere than in torch and p2pfl."""
        return any(file.partition(".")[0] != "p2pfl" for file in self._files)

    @contextmanager
    def kept(self, seed: int) -> Iterator[None]:
        """Seed the module's own generators for the block, and restore all state at its end."""
        before = [(generator, generator.state()) for generator in self._generators]
        for generator in self._generators:
            generator.seed(seed)
        try:
            yield
        finally:
            for generator, state in before:
                generator.resume(state)
            self.restore()

    def restore(self) -> None:
        """Restore all state but that of random generators."""
        for put_back in self._restore:
            put_back()

    def _note(self, value: object) -> None:
        if isinstance(value, (int, float, str, bytes, type(None))) or id(value) in self._seen:
            return
        self._seen[id(value)] = value
        inner: Iterable[object] = ()
        match value:
            case nn.Module():
                inner = self._note_names(vars(value), but={"training"})
            case dict():
                inner = self._note_names(value)
            case list() | deque():
                inner = [*value]
                self._restore.append(partial(_put_items, value, inner))
            case tuple():
                inner = value
            case _ if type(value).__module__ in self._files and hasattr(value, "__dict__") and not callable(value):
                inner = self._note_names(vars(value))
            case _:
                self._note_single(value)
        for each in inner:
            self._note(each)

    def _note_single(self, value: object) -> None:
        """Record an object that contains no other objects to record."""
        match value:
            case set():
                self._restore.append(partial(_put_members, value, value.copy()))
            case Tensor() if value.layout is torch.strided:
                self._restore.append(partial(_put_numbers, value, value.detach().clone()))
            case np.ndarray() if value.flags.writeable:
                self._restore.append(partial(np.copyto, value, value.copy()))
            case _ if found := next((kind for kind in _GENERATORS if isinstance(value, kind)), None):
                self._generators.append(_GENERATORS[found](value))

    def _note_names(self, names: dict[Any, Any], but: Collection[str] = ()) -> Iterable[object]:
        kept = {name: value for name, value in names.items() if name not in but}
        self._restore.append(partial(_put_names, names, kept, but))
        return kept.values()


class Writes(UncompiledMode):
    """Detects whether a block writes to the memory of some tensors, even if it writes the same values."""

    def __init__(self, *tensors: Tensor, keep: bool = False) -> None:
        """`keep`: copy each tensor before the first write, for `undo`."""
        super().__init__()
        self._unwritten: dict[int, list[Tensor]] = {}
        for tensor in tensors:
            self._unwritten.setdefault(memory_of(tensor), []).append(tensor)
        self._unwritten.pop(0, None)
        self._written: set[int] = set()
        self._keep = keep
        self._kept: list[tuple[Tensor, Tensor]] = []

    def wrote(self, tensor: Tensor) -> bool:
        """Whether the block has written to the memory of this tensor."""
        return memory_of(tensor) in self._written

    def undo(self) -> None:
        """Give the tensors their values from before the block."""
        for tensor, first in self._kept:
            tensor.copy_(first)

    def __torch_dispatch__(self, func: Any, types: object, args: tuple[Any, ...] = (), kwargs: Any = None) -> Any:
        if internal(func, "_schema.is_mutable") and self._unwritten:
            arguments = internal(func, "_schema.arguments")
            names = [argument.name for argument in arguments]
            by_name = dict(zip(names, args, strict=False)) | (kwargs or {})
            self._note([by_name[one.name] for one in arguments if one.is_write and one.name in by_name])
        return func(*args, **(kwargs or {}))

    def _note(self, value: object) -> None:
        if isinstance(value, (list, tuple)):
            for each in value:
                self._note(each)
        elif isinstance(value, Tensor) and (tensors := self._unwritten.pop(memory_of(value), None)):
            self._written.add(memory_of(value))
            self._kept += [(tensor, tensor.clone()) for tensor in tensors if self._keep]


def memory_of(tensor: Tensor) -> int:
    """The address of the memory that a tensor is a view of; 0 if it has none."""
    try:
        return tensor.untyped_storage().data_ptr()
    except RuntimeError:  # it is sparse, or only wraps other tensors
        return 0


def computed(module: nn.Module) -> dict[int, Any]:
    """A memo for a deep copy of `module`: tensors computed from its parameters, which torch does not copy."""
    found = (value for layer in module.modules() for value in vars(layer).values() if isinstance(value, Tensor))
    return {id(tensor): tensor.detach().clone() for tensor in found if not tensor.is_leaf}


def _put_names(names: dict[Any, Any], kept: dict[Any, Any], but: Collection[str]) -> None:
    if len(names) == len(kept) + len(but) and all(name in names and names[name] is kept[name] for name in kept):
        return
    for name in [name for name in names if name not in kept and name not in but]:
        del names[name]
    names.update(kept)


def _put_items(items: list[Any] | deque[Any], kept: list[Any]) -> None:
    if len(items) != len(kept) or not all(map(is_, items, kept, strict=True)):
        items.clear()
        items.extend(kept)


def _put_members(members: set[Any], kept: set[Any]) -> None:
    if members != kept:
        members.clear()
        members.update(kept)


def _put_numbers(tensor: Tensor, kept: Tensor) -> None:
    if not torch.equal(tensor, kept):
        tensor.detach().copy_(kept)


class _Generator(NamedTuple):
    """The functions that read, restore and seed a random generator."""

    state: Callable[[], Any]
    resume: Callable[[Any], object]
    seed: Callable[[int], object]


def _numpys(generator: np.random.Generator) -> _Generator:
    bits = generator.bit_generator

    def resume(state: Any) -> None:
        bits.state = state

    return _Generator(lambda: bits.state, resume, lambda seed: resume(type(bits)(seed % 2**64).state))


_GENERATORS: Mapping[type, Callable[[Any], _Generator]] = {
    torch.Generator: lambda value: _Generator(value.get_state, value.set_state, value.manual_seed),
    random.Random: lambda value: _Generator(value.getstate, value.setstate, value.seed),
    np.random.Generator: _numpys,
    np.random.RandomState: lambda value: _Generator(
        value.get_state, value.set_state, lambda seed: value.seed(seed_words(seed))
    ),
}
