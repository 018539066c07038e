"""Parts of a model's flat vector: extracts and replaces entries, and freezes some while the others train."""

import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import lru_cache

import torch
from torch import Tensor, nn

from p2pfl.learn.model import Model
from p2pfl.learn.params import Layout
from p2pfl.modules.paths import tensor_paths, without_levels

__all__ = ["Frozen", "Pieces", "frozen", "layers_of", "matching"]


class Pieces:
    """The places of some entries in the flat vector, in its order."""

    def __init__(self, layout: Layout, names: Collection[str]) -> None:
        """Raises KeyError for a name that the layout does not have."""
        if strange := set(names).difference(entry.name for entry in layout.entries):
            raise KeyError(min(strange))
        self.names = frozenset(names)
        self._runs: list[slice] = []  # adjacent entries are copied together
        for entry in layout.entries:
            if entry.name not in names:
                continue
            begin = entry.offset
            if self._runs and self._runs[-1].stop == begin:
                begin = self._runs.pop().start
            self._runs.append(slice(begin, entry.offset + entry.numel))
        self.numel = sum(run.stop - run.start for run in self._runs)

    def take(self, vector: Tensor) -> Tensor:
        """A new vector of these entries only, of shape (numel,)."""
        return torch.cat([vector[run] for run in self._runs]) if self._runs else vector.new_empty(0)

    def put(self, vector: Tensor, pieces: Tensor) -> Tensor:
        """A copy of `vector` in which `pieces` replace these entries."""
        whole = vector.clone()
        for run, piece in zip(
            self._runs, torch.split(pieces, [run.stop - run.start for run in self._runs]), strict=True
        ):
            whole[run] = piece
        return whole


@dataclass(frozen=True, slots=True, eq=False)
class Frozen:
    """A model of which only some parameters train. Its vectors have their own order."""

    model: Model
    _trained: Pieces  # places in the whole model's vector, as in `_rest`
    _rest: Pieces

    def enter(self, params: Tensor) -> Tensor:
        """Converts a vector of the whole model to this order."""
        return torch.cat((self._trained.take(params), self._rest.take(params)))

    def leave(self, params: Tensor) -> Tensor:
        """Converts a vector in this order back to one of the whole model."""
        trained, rest = torch.split(params, [self._trained.numel, self._rest.numel])
        return self._rest.put(self._trained.put(params, trained), rest)


@lru_cache(maxsize=8)
def frozen(model: Model, names: frozenset[str]) -> Frozen:
    """`model` with the named parameters frozen: no optimizer or pull changes a bit of them.

    They become buffers, which no step changes. Equal arguments return the same object, so that clients share it.
    Running statistics of normalisation layers are buffers already, and still follow the batches.
    """
    layout = model.layout
    trained = [entry for entry in layout.entries[: layout.trainable] if entry.name not in names]
    rest = [entry for entry in layout.entries if entry not in trained]
    module = model.copy().module
    paths = tensor_paths(module)
    for entry in layout.entries[: layout.trainable]:
        if entry.name in names:
            _freeze(module, paths[entry.name])
    pieces = [Pieces(layout, {entry.name for entry in entries}) for entries in (trained, rest)]
    own = Layout.of_entries([*trained, *rest], len(trained))
    initial = torch.cat([part.take(model.initial) for part in pieces])
    return Frozen(model.around(module, own, initial, model.example), *pieces)


def _freeze(module: nn.Module, name: str) -> None:
    """Turn a parameter into a buffer. It stays the same tensor, because recurrent modules keep references to it."""
    path, _, last = name.rpartition(".")
    owner = module.get_submodule(path)
    parameter = getattr(owner, last).requires_grad_(False)
    delattr(owner, last)
    owner.register_buffer(last, parameter)


def matching(layout: Layout, patterns: Iterable[str]) -> frozenset[str]:
    """The names of all entries that match one of the patterns, such as `head.*`. Case matters.

    A pattern that matches no plain name may have the levels of wrappers, such as `_orig_mod.head.*`.
    """
    return frozenset(name for pattern in patterns for name in _matches(layout, pattern))


def _matches(layout: Layout, pattern: str) -> list[str]:
    if plain := _plain_matches(layout, pattern):
        return plain
    if wrapped := [e.name for e in layout.entries if e.wrapped_name and fnmatchcase(e.wrapped_name, pattern)]:
        return wrapped
    # This host may lack the wrapper, or the module. Behind a wildcard, a level may be all that selects the tensors.
    fixed = re.split(r"[*?[]", pattern)[0]
    shorter = (start + pattern.removeprefix(fixed) for start in without_levels(fixed))
    return next(filter(None, (_plain_matches(layout, each) for each in shorter)), [])


def _plain_matches(layout: Layout, pattern: str) -> list[str]:
    return [entry.name for entry in layout.entries if fnmatchcase(entry.name, pattern)]


def layers_of(layout: Layout) -> dict[str, frozenset[str]]:
    """The names of each layer's entries, by the layer's name, in the order in which the module declares its layers.

    A layer is a module that has parameters itself.
    """
    owners = dict.fromkeys(entry.name.rpartition(".")[0] for entry in layout.entries[: layout.trainable])
    return {
        owner: frozenset(entry.name for entry in layout.entries if entry.name.rpartition(".")[0] == owner)
        for owner in owners
    }
