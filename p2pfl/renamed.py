"""Keeps the released spelling of a class's fields and properties working."""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Callable
from functools import partial, wraps
from typing import Any, TypeVar

__all__ = ["formerly"]

ClassT = TypeVar("ClassT", bound=type[Any])


def formerly(**names: str) -> Callable[[ClassT], ClassT]:
    """Decorate a dataclass: each `old="new"` still works as an attribute and as a keyword, with a warning."""

    def decorate(cls: ClassT) -> ClassT:
        init = cls.__init__

        def current(name: str) -> str:
            warnings.warn(f"{cls.__name__}.{name} is now {names[name]}", DeprecationWarning, stacklevel=3)
            return names[name]

        def read(name: str, self: object) -> object:
            return getattr(self, current(name))

        @wraps(init)
        def initialise(self: object, *args: object, **keywords: object) -> None:
            for old in names.keys() & keywords.keys():
                keywords[current(old)] = keywords.pop(old)
            init(self, *args, **keywords)

        for old in names:
            setattr(cls, old, property(partial(read, old)))
        if inspect.signature(init).parameters.keys() & names.values():
            cls.__init__ = initialise
        return cls

    return decorate
