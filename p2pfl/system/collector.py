"""Finds objects through Python's garbage collector, and spares a script the collector's needless work."""

import gc
from functools import partial
from itertools import chain, compress, starmap
from typing import Any

__all__ = ["collect_less", "instances_of", "is_frozen", "referents", "referring_instances"]

_FULL_COLLECTION_PAUSE = 100  # in collections of the middle generation; loading torch and p2pfl takes about 80


def instances_of(base: type) -> list[Any]:
    """All instances of a class and its subclasses, also garbage, but none that `gc.freeze` has hidden.

    The search runs no Python code, so no other thread runs while it holds all objects. A thread that is filling a
    tuple would fail, since that must have no second reference.
    """
    objects: list[Any] = []
    # These three steps are lazy. The last line runs them in one call, and drops the None of the first and of the third.
    filling = map(objects.extend, starmap(gc.get_objects, [()]))
    choosing = compress(objects, map(partial(type.__subclasscheck__, base), map(type, objects)))
    emptying = starmap(objects.clear, [()])
    return list(chain(filling, choosing, emptying))[1:-1]


def referring_instances(*bases: type) -> list[Any]:
    """A quicker `instances_of` for classes that are written in Python, whose instances refer to them."""
    kinds = [*bases]
    for kind in kinds:
        kinds += kind.__subclasses__()
    return [each for each in gc.get_referrers(*kinds) if issubclass(type(each), bases)]


def is_frozen(value: object) -> bool:
    """Whether `gc.freeze` has hidden this object from the searches."""
    # The youngest objects come first, so a new one is found at once. For the lazy steps, see `instances_of`.
    generations = range(len(gc.get_threshold()))
    return id(value) not in map(id, chain.from_iterable(map(gc.get_objects, generations)))


def referents(value: object) -> list[Any]:
    """The objects that this one holds directly."""
    return gc.get_referents(value)


def collect_less() -> None:
    """Let this process skip the full collections that would find only libraries, while those load."""
    young, middle, old = gc.get_threshold()
    gc.set_threshold(young, middle, max(old, _FULL_COLLECTION_PAUSE))
