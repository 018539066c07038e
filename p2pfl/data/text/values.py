"""The values in a record, read alike from JSON, which has types, and from tables, which have only texts."""

import ast
import warnings
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import orjson

from p2pfl.errors import require

__all__ = ["as_list", "as_text", "is_empty", "parsed"]


def parsed(value: Any) -> Any:
    """A list or an object. Tables of text have these as JSON, or as pandas writes them."""
    if hasattr(value, "tolist"):  # an array in a frame of pandas
        return value.tolist()
    if not isinstance(value, str) or value.lstrip()[:1] not in ("[", "{"):
        return value
    with suppress(orjson.JSONDecodeError):
        return orjson.loads(value)
    with suppress(ValueError, SyntaxError, TypeError), warnings.catch_warnings(action="ignore"):
        return ast.literal_eval(value.strip())
    return value


def as_list(value: Any, where: str) -> Sequence[Any]:
    """Raises ConfigError for anything but a list. `where`: the example, for that message."""
    require(isinstance(value, list | tuple), f"{where} has a text or a number where a list belongs; write one in JSON")
    found: Sequence[Any] = value
    return found


def as_text(value: Any, where: str) -> str:
    """A text, a number or a truth value, as a table spells it. Raises ConfigError for other values."""
    is_single = isinstance(value, str | int | float)
    require(is_single, f"{where} has a {type(value).__name__} where a text belongs; write it as a string")
    return str(value).lower() if isinstance(value, bool) else str(value)


def is_empty(value: Any) -> bool:
    """Whether a value is missing, or has only white space."""
    if isinstance(value, str):
        return not value.strip()
    if isinstance(value, float):
        return value != value  # NaN in frames of pandas
    return value is None or (isinstance(value, list | dict) and not value)
