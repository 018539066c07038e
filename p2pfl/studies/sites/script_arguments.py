"""The arguments that a submitter may give to a site's script. None is free text, so no submitter can name a path."""

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal
from typing import cast

from p2pfl.errors import ConfigError, require
from p2pfl.text import joined

__all__ = ["ArgumentRule", "argument_rules", "checked_arguments"]

_NAME = re.compile(r"(--?|\+\+?)?[A-Za-z][A-Za-z0-9_./@-]{0,63}")  # also Hydra's key, +key and group/key
_SHORT_OPTION = re.compile(r"-[A-Za-z]")
# Python's own parsers also read `1_0`, `nan` and the digits of other scripts, which the user's script may not.
_INTEGER = re.compile(r"-?[0-9]{1,18}")
_DECIMAL = re.compile(r"-?([0-9]{1,18}\.?[0-9]{0,30}|\.[0-9]{1,30})([eE][-+]?[0-9]{1,3})?")
_FORMS = '{ least = 0.001, most = 0.1 }, "switch", or a list of choices such as ["sgd", "adam"]'


@dataclass(frozen=True, slots=True)
class NumberRange:
    """A number between two ends. It must be whole if both ends are written as integers."""

    least: float
    most: float

    @property
    def _is_whole(self) -> bool:
        return isinstance(self.least, int) and isinstance(self.most, int)

    def accepted(self, value: str) -> str | None:
        """The text that the script gets for a submitter's value; None if the rule forbids it."""
        form = _INTEGER if self._is_whole else _DECIMAL
        return value if form.fullmatch(value) and self.least <= float(value) <= self.most else None

    def __str__(self) -> str:
        return f"{'an integer' if self._is_whole else 'a number'} from {self.least} to {self.most}"


@dataclass(frozen=True, slots=True)
class ListedValues:
    """One of some texts and numbers that the site has written. The script gets it in the site's spelling."""

    choices: tuple[str | float, ...]

    @property
    def texts(self) -> tuple[str, ...]:
        return tuple(map(str, self.choices))

    def accepted(self, value: str) -> str | None:
        if value in self.texts:
            return value
        if not _DECIMAL.fullmatch(value):
            return None
        numbers = (str(each) for each in self.choices if not isinstance(each, str))  # the text "1.10" is not "1.1"
        return next((number for number in numbers if Decimal(number) == Decimal(value)), None)

    def __str__(self) -> str:
        return f"one of {', '.join(self.texts)}"


@dataclass(frozen=True, slots=True)
class Switch:
    """An option without a value."""

    def accepted(self, value: str) -> str | None:
        return None

    def __str__(self) -> str:
        return "a switch without a value"


ArgumentRule = NumberRange | ListedValues | Switch


def argument_rules(table: object) -> dict[str, ArgumentRule]:
    """Read a table [scripts.NAME.arguments]. Raises ConfigError."""
    if not isinstance(table, dict):
        raise ConfigError(f'arguments is no table; write one with lines such as "--lr" = {_FORMS}')
    for name in table:
        require(bool(_NAME.fullmatch(name)), f'the argument {name!r} is no name of an option; write it as in "--lr"')
    return {name: _rule(name, given) for name, given in table.items()}


def _rule(name: str, given: object) -> ArgumentRule:
    match given:
        case "switch":
            return Switch()
        case [_, *_] if all(type(each) in (str, int, float) for each in given):
            return ListedValues(tuple(cast("Sequence[str | float]", given)))
        case {"least": int(least) | float(least), "most": int(most) | float(most), **others} if not others:
            is_range = -math.inf < least <= most < math.inf
            require(is_range, f"the argument {name} goes from {least} to {most}; give finite ends, the lower as least")
            return NumberRange(least, most)
    raise ConfigError(f"the argument {name} is {given!r}; write {_FORMS}")


def checked_arguments(words: Sequence[str], rules: Mapping[str, ArgumentRule]) -> list[str]:
    """A submitter's words as the script gets them. Raises ConfigError, whose sentence is for the submitter.

    >>> checked_arguments(["--lr", "1e-2", "--amp"], {"--lr": NumberRange(0.0, 1.0), "--amp": Switch()})
    ['--lr=1e-2', '--amp']
    """
    checked: dict[str, list[str]] = {}
    remaining = iter(words)
    for word in remaining:
        name, has_value, value = word.partition("=")
        if (rule := rules.get(name)) is None:
            listed = f"only {joined(list(rules), most=20)}" if rules else "no argument"
            raise ConfigError(f"it lets a submitter set {listed}, and not {name[:60]!r}; leave that out")
        require(name not in checked, f"{name} is given twice; give it once")
        if isinstance(rule, Switch) and not has_value:
            checked[name] = [name]
            continue
        if not has_value:
            value = next(remaining, "")
        if (accepted := rule.accepted(value)) is None:
            raise ConfigError(f"{name} is {value[:60]!r}, but must be {rule} there")
        checked[name] = _words_of(name, accepted)
    return [word for argument in checked.values() for word in argument]


def _words_of(name: str, value: str) -> list[str]:
    """An argument in a form in which no parser takes its value for an option."""
    if not _SHORT_OPTION.fullmatch(name):
        return [f"{name}={value}"]
    # click and getopt would read -e=3 as the value "=3".
    return [name + value] if value.startswith("-") else [name, value]
