"""Finds the inputs and the label in what the user's code gives: in pairs, longer tuples and dicts."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pfl.data.arrays.arrays import role_of, with_usual_names
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError, require

__all__ = ["NoLabelError", "as_array", "holds_codes", "inputs_of_item", "is_several", "split_item"]


class NoLabelError(ConfigError):
    """Examples are dicts without a label."""


def as_array(name: str, what: str, value: Any) -> npt.NDArray[Any]:
    """A tensor, list or column as an array of numbers or texts. Raises ConfigError for other objects in it."""
    if isinstance(value, Tensor):
        value = value.detach().cpu()
        numbers: npt.NDArray[Any] = (value.float() if value.dtype == torch.bfloat16 else value).numpy()
        return numbers
    try:
        array = np.asarray(value)
    except ValueError as error:
        raise ConfigError(f"{name}: {what} has rows of different lengths; give all the same shape") from error
    if array.dtype.kind != "O":
        return array
    if array.ndim and all(isinstance(item, str) for item in array.flat):
        return array.astype(str)
    odd = next((item for item in array.flat if not isinstance(item, int | float)), None)
    raise ConfigError(
        f"{name}: {what} holds Python objects, such as {type(odd).__name__}; convert it to an array of numbers"
        + (" or texts" if what == "y" else "")
    )


def holds_codes(x: Any) -> bool:
    """Whether inputs are codes, such as tokens. As in torch, a tensor of integers is not converted to fractions."""
    return isinstance(x, Tensor) and x.dtype in (torch.int64, torch.int32, torch.int16, torch.int8)


def is_several(x: Any) -> bool:
    """Whether inputs are several fields: a dict, or a tuple with arrays."""
    arrays = isinstance(x, tuple) and any(isinstance(each, Tensor | np.ndarray) and each.ndim for each in x)
    return arrays or isinstance(x, Mapping)


def split_item(name: str, number: int, item: Any, spec: DataSpec) -> tuple[Any, Any]:
    """The inputs and the label of an example or a batch; see `inputs_of_item`.

    The label is the last member of a tuple. In a dict it is `data.label`, or has a usual name such as `y`.
    """
    if isinstance(item, Mapping):
        named = {str(key): value for key, value in item.items() if key not in spec.drop and key != spec.group}
        labels = [spec.label] if spec.label in named else [key for key in named if role_of(key) == "y"]
        if len(labels) > 1:
            with_usual_names(Path(name), named)  # raises, unless one of them is named y
        if labels and len(named) > 1:
            label = named.pop("y" if "y" in labels else labels[0])
            return inputs_of_item(name, named, spec), label
        raise (ConfigError if labels else NoLabelError)(
            f"{name}: item {number} is a dict with {', '.join(map(str, item))}; give pairs (x, y), or dicts with the "
            "inputs and a label that data.label names"
        )
    if not isinstance(item, tuple | list) or len(item) < 2:
        raise ConfigError(f"{name}: item {number} is a {type(item).__name__}; give pairs (x, y)")
    if len(item) > 2:
        return inputs_of_item(name, {str(place): each for place, each in enumerate(item[:-1])}, spec), item[-1]
    return inputs_of_item(name, item[0], spec), item[1]


def inputs_of_item(name: str, x: Any, spec: DataSpec) -> Any:
    """Inputs without the fields in `data.drop`: a dict of fields, or else the only array.

    The members of a tuple are named 0, 1 and so on. A single one, or a single field with a usual name such as `image`,
    is an array.
    """
    if not is_several(x):
        return x
    pairs = x.items() if isinstance(x, Mapping) else enumerate(x)
    fields = {str(key): value for key, value in pairs if str(key) not in spec.drop}
    require(bool(fields), f"{name} has no field besides the label and those in data.drop; keep one")
    if all(key.isdecimal() for key in fields):
        fields = {str(place): value for place, value in enumerate(fields.values())}
    first = next(iter(fields))
    return fields[first] if len(fields) == 1 and (first == "0" or role_of(first) == "x") else fields
