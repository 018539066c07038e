"""Declares the values that a setting can have, beside its default, so that all are checked with the same words.

>>> @dataclass
... class Walk:
...     steps: int = bounded(4, least=1)
...     pace: Literal["slow", "fast"] = "slow"
>>> check_bounds(Walk(steps=0), "walk")
Traceback (most recent call last):
p2pfl.errors.ConfigError: walk.steps is 0; it must be at least 1
"""

import math
from annotationlib import Format, get_annotations
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from typing import Any, Literal, get_args, get_origin, get_type_hints

from p2pfl.errors import ConfigError, require

__all__ = ["ENDLESS", "bounded", "check_bounds", "choices_of", "choose", "one_of"]


ENDLESS = 10**12
"""The number of rounds of a loop or a course without an end: 30 years at a thousand rounds a second."""


@dataclass(eq=False, repr=False)
class _Interval:
    least: float | None = None
    above: float | None = None
    most: float | None = None
    below: float | None = None

    def __contains__(self, value: Any) -> bool:
        low = value >= self.least if self.above is None else value > self.above
        return bool(low and (self.most is None or value <= self.most) and (self.below is None or value < self.below))

    def __str__(self) -> str:
        if self.most is not None or self.below not in (None, math.inf):
            low = f"[{self.least}" if self.above is None else f"({self.above}"
            return f"lie in {low}, {self.most}]" if self.below is None else f"lie in {low}, {self.below})"
        low = f"be at least {self.least}" if self.least else "not be negative"
        return (low if self.above is None else f"be above {self.above}") + ", and be finite" * (self.below == math.inf)


def bounded[NumberT: (int, float)](
    default: NumberT,
    *,
    kw_only: bool = False,
    repr: bool = True,  # noqa: A002 - as in dataclasses.field
    **limits: float,
) -> NumberT:
    """A field of a dataclass with the lower limit `least` or `above`, and perhaps the upper limit `most` or `below`."""
    options: dict[str, Any] = {"kw_only": True} if kw_only else {}  # False would override the choice of the class
    found: NumberT = field(default=default, repr=repr, metadata={"bounds": _Interval(**limits)}, **options)
    return found


def one_of(*choices: str, default: str | None = None, **options: Any) -> str:
    """A field whose choices are computed, so that no `Literal` can list them. `options`: those of `field`."""
    found: str = field(default=choices[0] if default is None else default, metadata={"bounds": choices}, **options)
    return found


def check_bounds(settings: object, table: str) -> None:
    """Raise ConfigError unless all fields keep their bounds. `table`: their table in a course file; `--`: options."""
    for name, bounds in _declared(type(settings)).items():  # type: ignore[arg-type]  # a class has a hash
        if (value := getattr(settings, name)) not in bounds:
            shown = f"--{name.replace('_', '-')}" if table == "--" else f"{table}.{name}"
            if isinstance(bounds, tuple):
                choose(shown, value, bounds)
            raise ConfigError(f"{shown} is {value}; it must {bounds}")


def choose(name: str, value: str, choices: Collection[str]) -> None:
    """Raise ConfigError unless the value of the setting with this name is one of `choices`."""
    require(value in choices, f"{name} is {value!r}; it must be one of {', '.join(choices)}")


def choices_of(hint: object) -> tuple[str, ...]:
    """The texts that a `Literal` type allows; empty for any other type."""
    choices = get_args(hint) if get_origin(hint) is Literal else ()
    return choices if all(isinstance(each, str) for each in choices) else ()


@cache
def _declared(kind: type) -> dict[str, _Interval | tuple[str, ...]]:
    """The bounds of each field. A subclass that only changes a default keeps them, unless `checked_by` is set."""
    found = {}
    for base in reversed(kind.__mro__):
        own = get_annotations(base, format=Format.FORWARDREF)
        for name, each in vars(base).get("__dataclass_fields__", {}).items():
            if "bounds" in each.metadata:
                found[name] = each.metadata["bounds"]
            elif isinstance(each.default, str) and name in own and "checked_by" not in each.metadata:
                with suppress(NameError):  # a user's class may name a type that only type checkers see
                    alone = type(name, (), {"__annotations__": {name: each.type}, "__module__": base.__module__})
                    if choices := choices_of(get_type_hints(alone)[name]):
                        found[name] = choices
    return found
