"""A setting declares its values beside its default, and any other value is refused by the setting's name."""

import math
from dataclasses import dataclass, fields
from typing import Literal

import pytest

from p2pfl.bounds import bounded, check_bounds, one_of
from p2pfl.errors import ConfigError


@dataclass(frozen=True, slots=True)
class Walk:
    steps: int = bounded(4, least=1)
    share: float = bounded(0.5, above=0, most=1)
    momentum: float = bounded(0.0, least=0, below=1, kw_only=True, repr=False)
    seconds: float = bounded(1.0, above=0, below=math.inf)
    pace: Literal["slow", "fast"] = "slow"

    def __post_init__(self) -> None:
        check_bounds(self, "walk")


@dataclass(frozen=True, slots=True)
class LongWalk(Walk):
    steps: int = 400
    way: str = one_of("up", "down", default="down")


def test_defaults_and_the_limits_that_belong_to_an_interval_pass() -> None:
    assert repr(LongWalk()) == "LongWalk(steps=400, share=0.5, seconds=1.0, pace='slow', way='down')"
    assert Walk(1, 1.0, 1e300, "fast", momentum=0).steps == 1
    assert [each.name for each in fields(Walk) if each.kw_only] == ["momentum"]


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("steps", 0),  # the subclass has only changed its default
        ("share", 0.0),
        ("share", 1.01),
        ("share", math.nan),
        ("momentum", -0.1),
        ("momentum", 1.0),
        ("seconds", math.inf),
        ("pace", "quick"),
        ("way", ""),
    ],
)
def test_any_other_value_is_refused(name: str, value: object) -> None:
    with pytest.raises(ConfigError, match=rf"^walk\.{name} is {value!r}; it must "):
        LongWalk(**{name: value})


def test_a_bounded_field_is_a_keyword_if_its_class_says_so() -> None:
    @dataclass(kw_only=True)
    class Walk:
        steps: int = bounded(4, least=1)

    with pytest.raises(TypeError, match="positional"):
        Walk(5)
