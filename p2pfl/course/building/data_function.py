"""Calls the user's function that `data.source` names, and describes its errors."""

import inspect
import re
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from p2pfl.data.specs import names_function
from p2pfl.errors import ConfigError
from p2pfl.learn.import_path import failure, load_callable, taken
from p2pfl.learn.seeded import seeded
from p2pfl.system.declarations import signature_of

__all__ = [
    "SEAT_BITS", "OwnDataError", "called", "called_again", "described", "returned_by", "seat_parameter", "takes_seat",
]  # fmt: skip

SEAT_BITS = 40  # separates the random numbers of seats with the same seed


class OwnDataError(ConfigError):
    """A function of the user has failed."""


def takes_seat(source: str) -> bool:
    """Whether `data.source` names a function with the parameter `seat`."""
    return names_function(source) and seat_parameter(load_callable("data.source", source)) is not None


def returned_by(source: str, seed: int, seat: int | None) -> Any:
    """The result of the function that `source` names, for a seat or for all. Raises ConfigError."""
    values = {"seed": seed} if seat is None else {"seed": seed, "seat": seat}
    names = taken(f"data.source {source!r}", load_callable("data.source", source), values)
    return called_again(source, seed ^ ((seat or 0) << SEAT_BITS), {name: values[name] for name in names})


def called_again(source: str, seed: int, arguments: dict[str, int]) -> Any:
    """The result of the function that `source` names, with seeded generators. A worker can repeat this call."""
    with seeded(seed):
        return called(f"data.source {source!r}", load_callable("data.source", source), arguments)


def seat_parameter(function: Callable[..., Any]) -> inspect.Parameter | None:
    """The parameter `seat` of a function, if it has one."""
    with suppress(ValueError):  # a built-in, which `taken` refuses
        return signature_of(function).parameters.get("seat")
    return None


def called(what: str, function: Callable[..., Any], arguments: dict[str, Any]) -> Any:
    """The result of a function of the user. Raises OwnDataError, which begins with `what`."""
    try:
        return function(**arguments)
    except Exception as error:
        raise OwnDataError(f"{what}: {described(function, error)}") from error


def described(function: Callable[..., Any], error: Exception) -> str:
    """Describes an error of the user's code, with its line."""
    try:
        file = inspect.getfile(function)
    except TypeError:  # an object that can be called
        file = inspect.getfile(type(function))
    text = str(error)
    if "Original Traceback" not in text:
        return failure(error, file)
    lines = re.findall(rf'File "{re.escape(file)}", line (\d+)', text)  # a worker process of a DataLoader
    where = f" at {file}, line {lines[-1]}" if lines else ""
    kind, _, rest = text.strip().splitlines()[-1].partition(": ")
    return f"{kind}{where}: {rest}"
