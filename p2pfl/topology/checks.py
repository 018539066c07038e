"""Error messages for wrong names and values in a user's topology."""

from collections.abc import Iterable
from typing import Any, get_args, get_origin

import msgspec

from p2pfl.errors import ConfigError, unknown

__all__ = ["refuse_unknown", "typed"]


def refuse_unknown(what: str, given: Iterable[str], known: Iterable[str]) -> None:
    """Raise ConfigError for the first name in `given` that is not in `known`."""
    allowed = list(known)
    for name in given:
        if name not in allowed:
            raise unknown(what, name, allowed)


def typed(where: str, field: str, value: object, kind: Any) -> Any:
    """Convert `value` to the type `kind`, or raise ConfigError with the field. Lists become tuples, integers floats."""
    try:
        return msgspec.convert(value, kind, strict=True)
    except msgspec.ValidationError as error:
        shown = repr(value) if len(repr(value)) <= 40 else f"{repr(value)[:37]}..."
        raise ConfigError(f"{where}: {field} = {shown} has the wrong type; it must be {_words(kind)}") from error


_WORDS = {int: "an integer", float: "a number", bool: "true or false", str: "a string", dict: "a table"}


def _words(kind: Any) -> str:
    if kind in _WORDS:
        return _WORDS[kind]
    if get_origin(kind) in (list, tuple):
        inner = get_args(kind)[0]
        return "a list of pairs of seats" if get_origin(inner) is tuple else f"a list, each entry {_words(inner)}"
    if get_origin(kind) is dict:
        return "a table"
    return " or ".join(_words(part) for part in get_args(kind) if part is not type(None))
