"""Reads arrays as other libraries save them: with Keras' names, PyG's edges, one-hot labels, or channels last.

Sources: https://keras.io/api/datasets, https://medmnist.com, https://pytorch-geometric.readthedocs.io.
"""

import re
import unicodedata
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pfl.data.conversions import Conversions
from p2pfl.errors import LabelsNotClasses, require

__all__ = [
    "CHANNELS_NOTE",
    "PIXELS_NOTE",
    "array_notes",
    "channels_first",
    "class_name",
    "class_numbers",
    "conversions_of",
    "has_channels_last",
    "is_channels_last",
    "role_of",
    "with_usual_names",
]

Array = npt.NDArray[Any]

_INPUTS = "x|data|images?|features?|inputs?"
_TARGETS = "y|labels?|targets?"
_TRAIN, _TEST, _VALID = ("", "train", "training"), ("test", "testing"), ("val", "valid", "validation")
_PARTS = "train|training|test|testing|val|valid|validation"
_NAME = re.compile(rf"(?:({_PARTS})_?)?(?:({_INPUTS})|{_TARGETS})(?:_?({_PARTS}))?")
_FEW = 10  # this many classes raise no doubt, however few rows there are
_PIXELS = 49  # an example with at least this many numbers may be an image, even without height and width
_CLOSE = 2.0**-15  # as a share of a number's size: 32-bit floats have only some 256 steps for it
_CHANNELS = (1, 3, 4)  # of images: grey, colour, colour with transparency

CHANNELS_NOTE = "x has its channels last"
PIXELS_NOTE = "x is uint8, so it is divided by 255 like pixels; save it as float32 if it holds other numbers"


def array_notes(x: Array, classes: int) -> Iterator[str]:
    """Notes on an array with one example in each row. `classes` is their number; 0 for regression."""
    if classes >= _FEW and 2 * classes > len(x):
        yield f"y has {classes} classes in {len(x)} rows; set data.task to regression if it is a quantity"
    if x.dtype.kind not in "iuf" or x.ndim < 2 or not x.size:
        return
    as_images = x.ndim > 2 or x.shape[1] >= _PIXELS
    if x.dtype == np.uint8:
        if not as_images:
            yield PIXELS_NOTE
        return
    if as_images and x.min() >= 0 and 128 <= x.max() <= 255 and not (x[:100] % 1).any():
        yield f"x has numbers from 0 to 255 as {x.dtype}, not scaled; save pixels as uint8, or set data.standardise"
    if x.ndim == 2 and x.dtype != np.float32:
        least, greatest = x.min(0).astype(np.float64), x.max(0).astype(np.float64)
        spans = greatest - least
        close = np.flatnonzero((spans > 0) & (spans < np.maximum(-least, greatest) * _CLOSE))
        if len(close) and (x[:, close[0]].astype(np.float32) != x[:, close[0]]).any():
            yield (
                f"column {close[0]} of x has numbers that differ only from their seventh digit on, which a model "
                "can hardly see; subtract the smallest of them from all"
            )


def with_usual_names(path: Path, members: Mapping[str, Array]) -> dict[str, Array]:
    """The same arrays under the names `x`, `y`, `x_test`, `y_test` and `edges`, if the file uses other common names.

    Raises ConfigError if two arrays could be the same one.
    """
    found = dict(members)
    if "edges" in members:
        found.pop("edge_index", None)
    elif "edge_index" in members:  # it also keeps its name, which says that the edges have directions
        found["edges"] = members["edge_index"]
    for parts, suffix in ((_TRAIN, ""), (_TEST, "_test"), (_VALID, "_test")):
        if suffix and found.keys() & {"x_test", "y_test"}:
            break  # do not mix two test parts
        for role in ("x", "y"):
            fits = [name for name in members if _meaning(name) in {(role, part) for part in parts}]
            if role + suffix in found or not fits:
                continue
            several = f"{path} has the arrays {' and '.join(fits)}, and each could be {role + suffix}"
            require(len(fits) == 1, f"{several}; save only one of them, as {role + suffix}")
            found[role + suffix] = members[fits[0]]
    return found


def role_of(name: str) -> str:
    """`x` or `y` if a name is a usual one for inputs or labels, of any part; else empty."""
    return _meaning(name)[0]


def _meaning(name: str) -> tuple[str, str]:
    """The role of an array, `x` or `y`, and its part; both empty if the name is not a known one."""
    match = _NAME.fullmatch(name.lower())
    return ("x" if match[2] else "y", match[1] or match[3] or "") if match else ("", "")


def has_channels_last(x: Array) -> bool:
    """Whether images or films have the shape (rows, ..., channels): only the last axis fits colours."""
    return is_channels_last(x.shape[1:])


def is_channels_last(shape: Sequence[int]) -> bool:
    """`has_channels_last` for the shape of one example, in which 0 is an uneven length."""
    return len(shape) in (3, 4) and shape[-1] in _CHANNELS and shape[0] not in range(1, max(_CHANNELS) + 1)


def conversions_of(x: Array) -> Conversions:
    """The changes that `features_of` makes to inputs, besides their type."""
    pixels = x.dtype == np.uint8
    return Conversions(pixels=pixels, moved_channels=has_channels_last(x), added_channel=pixels and x.ndim == 3)


def channels_first(x: Array) -> Array:
    """Images or films as (rows, channels, ...), which torch needs."""
    return np.ascontiguousarray(np.moveaxis(x, -1, 1)) if has_channels_last(x) else x


def class_name(name: str) -> str:
    """One spelling for names that mean the same: `1.0` becomes 1, and an accent becomes part of its letter.

    >>> class_name("1.0"), class_name("1.10"), class_name("01")
    ('1', '1.10', '01')
    """
    return unicodedata.normalize("NFC", re.sub(r"^([+-]?[0-9]+)\.0*$", r"\1", name))


def class_numbers(path: Path, y: Array) -> tuple[npt.NDArray[np.int64], tuple[str, ...]]:
    """The number of each row's class, and the classes' names in order.

    `y` has one name or whole number for each row, or is one-hot: then each column is a class, named by its place.
    Raises ConfigError for anything else, with the first wrong row.
    """
    kind, mend = f"{path}: y is {y.dtype} of shape {y.shape}", "give one class a row, or set data.task to regression"
    if y.ndim not in (1, 2) or y.dtype.kind not in "biufU":
        raise LabelsNotClasses(kind, remedy=mend)
    if y.ndim == 2 and y.shape[1] == 1:
        y = y[:, 0]
    if y.ndim == 2:
        require(y.dtype.kind != "U", f"{kind}; {mend}")
        odd = np.flatnonzero(((y != 0) & (y != 1)).any(1) | ((y != 0).sum(1) != 1))
        if len(odd):
            row = str(y[odd[0], :8].tolist()) + " and so on" * (y.shape[1] > 8)
            raise LabelsNotClasses(f"{kind}, but row {odd[0]} is not one-hot: {row}; {mend} or multilabel")
        return y.argmax(1).astype(np.int64), tuple(str(number) for number in range(y.shape[1]))
    if y.dtype.kind == "f":
        odd = np.flatnonzero(~(np.isfinite(y) & (y == np.rint(y)) & (np.abs(y) < 2**53)))
        if len(odd):
            raise LabelsNotClasses(f"{kind}, but row {odd[0]} is not a whole number: {y[odd[0]]:g}; {mend}")
        y = y.astype(np.int64)
    names, numbers = np.unique(y, return_inverse=True)
    if y.dtype.kind != "U":
        return numbers, tuple(str(name) for name in names)
    alike = np.array([class_name(name.strip()) for name in names.tolist()])
    names, places = np.unique(alike, return_inverse=True)
    return places[numbers], tuple(names.tolist())
