"""Reads data sets of Hugging Face's library `datasets`: folders written by `save_to_disk`, or objects in memory."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from p2pfl.data.arrays.images import as_pixels, even_depth, highest_value
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError, needs_package

__all__ = ["Arrays", "arrays_of", "is_saved", "load_saved"]

_TESTS = ("test", "validation", "val")  # splits for testing; the first that exists is used


class Arrays(NamedTuple):
    """The same arrays as from an .npz file."""

    members: dict[str, npt.NDArray[Any]]  # x, y; with a split for testing x_test, y_test; with data.group groups
    classes: tuple[str, ...]  # names of the classes, if the data set has some


def is_saved(folder: Path) -> bool:
    """Whether `save_to_disk` wrote this folder."""
    return any((folder / name).is_file() for name in ("dataset_dict.json", "state.json"))


def load_saved(folder: Path) -> Any:
    """The `Dataset` or `DatasetDict` in a folder that `save_to_disk` wrote. Raises MissingPackage, ConfigError."""
    with needs_package(f"the data set {folder}", "datasets"):
        from datasets import load_from_disk  # noqa: PLC0415 - optional: only such folders need it
    try:
        return load_from_disk(str(folder))
    except (OSError, ValueError) as error:
        raise ConfigError(f"{folder} cannot be read by datasets.load_from_disk ({error}); save it again") from error


def arrays_of(found: Any, spec: DataSpec) -> Arrays:
    """The arrays of a `Dataset`, or of a `DatasetDict` with `train` and perhaps `test` or `validation`.

    `data.label` and `data.group` name columns, and `data.drop` those to leave out. The others become x: a single column
    as it is (images scaled to `data.image_size`), or several columns of numbers side by side. With `data.text`, x holds
    the texts of that column. Raises ConfigError for columns that do not fit.
    """
    splits: Mapping[str, Any] = found if isinstance(found, Mapping) else {"train": found}
    if "train" not in splits:
        raise ConfigError(f"data.source has the splits {', '.join(splits)}; it needs one named train")
    train = splits["train"]
    members = {"groups": _column(train, spec.group, "data.group")} if spec.group else {}
    test = next((splits[name] for name in _TESTS if name in splits), None)
    if spec.task == "language":
        members["x"] = _texts(train, spec)
        return Arrays(members if test is None else members | {"x_test": _texts(test, spec)}, ())
    members["x"], members["y"] = _examples(train, spec)
    if test is not None:
        members["x_test"], members["y_test"] = _examples(test, spec)
    return Arrays(members, tuple(getattr(train.features[spec.label], "names", ())))


def _examples(split: Any, spec: DataSpec) -> tuple[npt.NDArray[Any], npt.NDArray[Any]]:
    y = _column(split, spec.label, "data.label")
    if spec.text:
        return _texts(split, spec), y
    left = [name for name in split.column_names if name not in (spec.label, spec.group, *spec.drop)]
    if not left:
        raise ConfigError("data.source has no column besides the label, the group and those in data.drop; keep one")
    if len(left) == 1 and type(split.features[left[0]]).__name__ == "Image":
        return _pixels(split[left[0]], spec), y
    columns = [_numbers(split, name) for name in left]
    if len(left) == 1 and columns[0].ndim > 1:
        return columns[0], y
    if deep := next((name for name, column in zip(left, columns, strict=True) if column.ndim > 1), None):
        raise ConfigError(
            f"data.source has arrays in column {deep!r}, besides other columns; list the others in data.drop"
        )
    return np.stack(columns, 1).astype(np.float32), y


def _pixels(images: Iterable[Any], spec: DataSpec) -> npt.NDArray[np.uint8]:
    from PIL.Image import DecompressionBombError  # noqa: PLC0415 - optional: only images need it

    try:
        found = [(as_pixels(image, spec.image_size, colour=spec.colour), highest_value(image)) for image in images]
    except ValueError as error:
        raise ConfigError(f"data.source has an image that cannot be read ({error}); save it with 8 bits") from error
    except (OSError, DecompressionBombError) as error:
        raise ConfigError(f"data.source has an image that cannot be read ({error}); remove or replace it") from error
    return even_depth(np.stack([pixels for pixels, _ in found]), np.array([highest for _, highest in found]))


def _texts(split: Any, spec: DataSpec) -> npt.NDArray[Any]:
    _require(split, spec.text, "data.text")
    texts = list(split[spec.text])
    if not all(isinstance(text, str) for text in texts):
        raise ConfigError(f"data.text is {spec.text!r}, but this column of data.source is not all text; name another")
    return np.array(texts, object)  # str_ would make all texts as wide as the longest


def _require(split: Any, name: str, setting: str) -> None:
    if name not in split.column_names:
        raise ConfigError(
            f"{setting} is {name!r}, but data.source has no such column; it has {', '.join(split.column_names)}"
        )


def _column(split: Any, name: str, setting: str) -> npt.NDArray[Any]:
    _require(split, name, setting)
    column = np.asarray(split.with_format("numpy", columns=[name])[:][name])
    texts = column.dtype == object and all(isinstance(value, str) for value in column.flat)
    return column.astype(str) if texts else column


def _numbers(split: Any, name: str) -> npt.NDArray[Any]:
    column = _column(split, name, "data.source")
    if column.dtype.kind not in "biuf":
        raise ConfigError(f"data.source has a column {name!r} of {column.dtype}, not of numbers; list it in data.drop")
    return column
