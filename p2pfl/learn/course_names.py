"""Finds the names by which a course knows the tensors of the user's module.

Usually these are the plain names. But the course's model may be a part of the module, or have a module around it. And a
course that an earlier release has begun has the levels of wrappers in its names: of all, or only of Opacus'.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from itertools import chain, takewhile
from typing import Literal, get_args

from torch import nn

from p2pfl.learn.tensor_kinds import ModelTensor, exchanged, tensors_of
from p2pfl.modules.names import bare, plain_name

__all__ = ["Naming", "best_namings"]

Levels = Literal["none", "opacus", "all"]


@dataclass(frozen=True, slots=True)
class Naming:
    """One way to name the tensors of a module."""

    levels: Levels
    """The wrappers whose levels the names have."""
    part: tuple[str, ...] = ()
    """The path to the part of the module that is the course's model."""
    around: tuple[str, ...] = ()
    """The levels that the course's names have in front."""

    def tensors(self, module: nn.Module, course: Collection[str] | None = None) -> list[ModelTensor]:
        """As `tensors_of`, with these names."""
        for step in self.part:
            outer = module if self.levels == "all" else bare(module, is_former=self.levels == "opacus")
            module = outer.get_submodule(step)
        tensors = tensors_of(module)
        names = {each.name: each.name for each in tensors}
        unsent: set[str] = set()
        if self.levels != "none":
            wrapped = {id(tensor): name for name, tensor in chain(module.named_parameters(), module.named_buffers())}
            names = {each.name: wrapped[id(each.tensor)] for each in tensors}
        if self.levels == "opacus":
            names = {own: plain_name(module, name, is_former=True) for own, name in names.items()}
        elif self.levels == "all":
            saved = module.state_dict(keep_vars=True)  # those releases left a buffer with another name there alone
            unsent = {each.name for each in tensors if not each.is_parameter and names[each.name] not in saved}
        names = {own: ".".join([*self.around, name]) for own, name in names.items()}
        if course is not None:
            tensors = tensors_of(module, {own for own, name in names.items() if name in course})
        tensors = [each._replace(kind="local") if each.name in unsent else each for each in tensors]
        return [each._replace(name=names[each.name]) for each in tensors]


def best_namings(module: nn.Module, course: Collection[str]) -> list[Naming]:
    """The namings that give most of the course's names. Several differ only in tensors which it does not send."""
    found: dict[tuple[str, ...], tuple[Naming, int]] = {}
    for levels in get_args(Levels):
        named = {each: tuple(tensor.name for tensor in each.tensors(module)) for each in _tried(module, course, levels)}
        counts = {naming: sum(name in course for name in names) for naming, names in named.items()}
        best = max(counts, key=counts.__getitem__)
        found.setdefault(named[best], (best, counts[best]))
    most = max(count for _, count in found.values())
    return [naming for naming, count in found.values() if count == most]


def _tried(module: nn.Module, course: Collection[str], levels: Levels) -> Iterator[Naming]:
    """The module as it is, and the namings with which its names begin like those of the course."""
    yield Naming(levels)
    tensors = Naming(levels).tensors(module)
    floats = [each for each in exchanged(tensors) if each.tensor.is_floating_point()]
    theirs = _prefix(course)
    for mine in {_prefix(each.name for each in some): None for some in (floats, exchanged(tensors), tensors) if some}:
        extra = len(mine) - len(theirs)
        if extra > 0 and mine[extra:] == theirs:
            yield Naming(levels, part=mine[:extra])
        elif extra < 0 and theirs[-extra:] == mine:
            yield Naming(levels, around=theirs[:-extra])


def _prefix(names: Iterable[str]) -> tuple[str, ...]:
    """The modules that contain all these parameters, from the outside."""
    levels = zip(*(name.split(".")[:-1] for name in names), strict=False)
    return tuple(level[0] for level in takewhile(lambda level: len(set(level)) == 1, levels))
