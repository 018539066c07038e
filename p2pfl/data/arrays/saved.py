"""Reads data sets of Hugging Face's library `datasets`: from the hub, from `save_to_disk`, or in memory."""

import glob
from collections.abc import Callable, Iterable, Mapping
from itertools import takewhile
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from p2pfl.data.arrays.arrays import class_name
from p2pfl.data.arrays.folder_splits import corrected_splits
from p2pfl.data.arrays.formats import former_pixels
from p2pfl.data.arrays.image_pixels import ImageReader, Pixels
from p2pfl.data.names import listed
from p2pfl.data.specs import DataSpec, hub_folder
from p2pfl.data.unused import IMAGE_SETTINGS, file_notes, not_used
from p2pfl.errors import ConfigError, MissingPackage, needs_package, pip_install

__all__ = [
    "Arrays", "arrays_of", "from_hub", "has_single_values", "is_saved", "labelled_splits", "load_from_hub",
    "load_saved", "saved_notes", "saved_settings", "split_notes",
]  # fmt: skip

_TESTS = ("test", "validation", "val")  # splits for testing; the first that exists is used


class Arrays(NamedTuple):
    """The same arrays as from an .npz file."""

    members: dict[str, npt.NDArray[Any]]  # x, y; with a split for testing x_test, y_test; with data.group groups
    classes: tuple[str, ...]  # names of the classes, if the data set has some
    notes: tuple[str, ...] = ()  # on images
    has_deep_images: bool = False
    column_order: str = ""  # see `DataSchema`


def is_saved(folder: Path) -> bool:
    """Whether `save_to_disk` wrote this folder."""
    return any((folder / name).is_file() for name in ("dataset_dict.json", "state.json"))


def load_saved(folder: Path) -> Any:
    """The `Dataset` or `DatasetDict` in a folder that `save_to_disk` wrote. Raises MissingPackage, ConfigError."""
    with needs_package(f"the data set {folder}", "datasets[vision]>=4"):
        from datasets import load_from_disk  # noqa: PLC0415 - optional: only such folders need it
    try:
        return load_from_disk(str(folder))
    except (OSError, ValueError) as error:
        raise ConfigError(f"{folder} cannot be read by datasets.load_from_disk ({error}); save it again") from error


def load_from_hub(spec: DataSpec) -> Any:
    """The `DatasetDict` that `hf:OWNER/NAME` or `hf:OWNER/NAME:SUBSET` names. Raises MissingPackage, ConfigError."""
    return from_hub("load_dataset", spec)


def from_hub(function: str, spec: DataSpec) -> Any:
    """The result of a function of the library for an `hf:` source. Raises MissingPackage, ConfigError."""
    need = f"data.source {spec.source}"
    with needs_package(need, "datasets[vision]>=4"):
        import datasets  # noqa: PLC0415 - optional
    if int(datasets.__version__.partition(".")[0]) < 4:  # those can run a script that comes with the data
        raise MissingPackage(need, pip_install("datasets[vision]>=4"))
    name, _, subset = spec.source.removeprefix("hf:").partition(":")
    folder = hub_folder(spec.source)
    if folder is not None and not folder.is_dir():  # the library would ask the hub for it
        raise ConfigError(f"{need}: there is no folder {folder}; the path is relative to {Path.cwd()}")
    try:
        if folder is None:
            return getattr(datasets, function)(name, subset or None)
        path = folder.resolve()  # a bare csv or json would name a reader of the library, and not the folder
        builder = datasets.load_dataset_builder(str(path), subset or None)
        return getattr(datasets, function)(str(path), subset or None, **_split_options(path, builder))
    except ConfigError:
        raise
    except Exception as error:  # the hub's client, Arrow and each format have errors of their own
        cause = " ".join(str(error.__cause__ or error).split())[:300] or "a file may be empty"
        cure = "check the network and the name, which is hf:OWNER/NAME or hf:OWNER/NAME:SUBSET"
        cure = cure if folder is None else "check its files and the name, which is hf:./FOLDER or hf:./FOLDER:SUBSET"
        raise ConfigError(f"{need} cannot be loaded ({cause}); {cure}") from error


def _split_options(folder: Path, builder: Any) -> dict[str, Any]:
    """The keywords with which the library reads the right files for each split of a folder."""
    splits = corrected_splits(folder, builder.config)
    if not splits:
        return {}
    patterns = {split: [glob.escape(file.as_posix()) for file in files] for split, files in splits.items()}
    return {"data_files": patterns, "features": builder.info.features}  # given files, it ignores the README's types


def has_single_values(kind: Any) -> bool:
    """Whether a column of this type has one number, text or class in each cell."""
    return type(kind).__name__ in ("Value", "ClassLabel")


def arrays_of(found: Any, spec: DataSpec) -> Arrays:
    """The arrays of a `Dataset`, or of a `DatasetDict` with `train` and perhaps `test` or `validation`.

    `data.label` and `data.group` name columns, and `data.drop` those to leave out. The others become x: a single column
    as it is (images scaled to `data.image_size`), or several columns of numbers side by side. With `data.text`, x holds
    the texts of that column. Raises ConfigError for columns that do not fit.
    """
    train, *tests = labelled_splits(found, spec).values()
    members = {"groups": _column(train, spec.group, "data.group")} if spec.group else {}
    test = next(iter(tests), None)
    if spec.task == "language":
        members["x"] = _texts(train, spec)
        return Arrays(members if test is None else members | {"x_test": _texts(test, spec)}, ())
    images: list[Pixels] = []
    members["x"], members["y"] = _examples(train, spec, train.column_names, images)
    if test is not None:
        members["x_test"], members["y_test"] = _examples(test, spec, train.column_names, images)
    classes = _class_names(train, spec)
    if test is not None:
        members["y_test"] = _numbered_as(classes, _class_names(test, spec), members["y_test"])
    notes = tuple(note for part in images for note in part.notes)
    inputs = _input_columns(train.column_names, spec)
    column_order = "\n".join(inputs) if len(inputs) > 1 and not spec.text else ""
    return Arrays(members, classes, notes, any(part.is_deep for part in images), column_order)


def _input_columns(names: Iterable[str], spec: DataSpec) -> list[str]:
    return [name for name in names if name not in (spec.label, spec.group, *spec.drop)]


def _class_names(split: Any, spec: DataSpec) -> tuple[str, ...]:
    return tuple(getattr(split.features[spec.label], "names", ()))


def _numbered_as(classes: tuple[str, ...], own: tuple[str, ...], y: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """The labels of a test split with classes of its `own`, under the numbers of the training's `classes`."""
    if not classes or not own or own == classes:
        return y
    numbers = {name: number for number, name in enumerate(classes)}
    if others := [name for name in own if name not in numbers]:
        mend = "encode the labels of all rows before you split them"
        raise ConfigError(f"data.source has the classes {listed(others)} only in its test split; {mend}")
    return np.where(y < 0, y, np.array([numbers[name] for name in own])[y])


def saved_notes(found: Any, spec: DataSpec, folder: Path | None = None) -> tuple[str, ...]:
    """Notes on the splits and columns that `arrays_of` leaves out, and on other files in their folder."""
    splits = labelled_splits(found, spec)
    read = [spec.group, *spec.label_columns, *([spec.text] if spec.text else splits["train"].column_names)]
    columns = {name for split in splits.values() for name in split.column_names}
    notes = not_used("column", columns.difference(read, spec.drop), "data.drop hides this note")
    if absent := [name for name in spec.drop if name not in columns]:
        notes += (f"data.drop has {listed(absent)}, but data.source has no such column",)
    if isinstance(found, Mapping):
        notes += split_notes(found, splits)
    if folder is not None:
        notes += file_notes(folder, _own_files(found, folder), "save_to_disk has not written them")
    return notes


def saved_settings(found: Any, spec: DataSpec) -> list[str]:
    """The settings that `arrays_of` uses for these data."""
    settings = ["group", "drop", "text"]
    if spec.label_columns:
        settings.append("label")
    if spec.text:
        settings.append("window")
    elif any(type(kind).__name__ == "Image" for kind in labelled_splits(found, spec)["train"].features.values()):
        settings += IMAGE_SETTINGS
    return settings


def _own_files(found: Any, folder: Path) -> list[Path]:
    if isinstance(found, Mapping):
        return [folder / name for name in ("dataset_dict.json", *found)]
    return [folder / "state.json", folder / "dataset_info.json", *folder.glob("*.arrow")]


def labelled_splits(found: Any, spec: DataSpec, labels: Callable[[Any], Iterable[Any]] | None = None) -> dict[str, Any]:
    """The split for training, and the first one for testing whose labels are not hidden, if there is one.

    The hub hides labels as -1 or as empty cells. `labels`: gives those of a split that is no `Dataset`.
    """
    splits: Mapping[str, Any] = found if isinstance(found, Mapping) else {"train": found}
    if "train" not in splits:
        raise ConfigError(f"data.source has the splits {', '.join(splits)}; it needs one named train")
    tests = [name for name in _TESTS if name in splits]
    kind = None if labels else splits["train"].features.get(spec.label)

    def seen(name: str) -> set[str]:
        split = splits[name]
        if labels is not None:
            cells = labels(split)
        else:
            cells = split.unique(spec.label) if spec.label in split.column_names else ()
        return {class_name(str(cell).strip()) for cell in cells if cell is not None}

    if tests and spec.task != "language" and (labels or has_single_values(kind)) and (known := seen("train")):
        is_a_class = "-1" in known and spec.has_classes and not hasattr(kind, "names")  # as in labels -1 and 1
        marks = {"", "nan"} if is_a_class else {"", "nan", "-1"}
        tests = [name for name in tests if not seen(name) <= marks]
    return {name: splits[name] for name in ("train", *tests[:1])}


def split_notes(found: Mapping[str, Any], used: Mapping[str, Any]) -> tuple[str, ...]:
    """A note on the splits that `labelled_splits` has left out."""
    hidden = takewhile(lambda name: name not in used, (name for name in _TESTS if name in found))
    names = {name: name for name in found if name not in used} | {name: f"{name} without labels" for name in hidden}
    return not_used("split", names.values(), f"the course reads {' and '.join(used)}")


def _examples(
    split: Any, spec: DataSpec, names: Iterable[str], images: list[Pixels]
) -> tuple[npt.NDArray[Any], npt.NDArray[Any]]:
    """The inputs and the labels of a split. If the inputs are images, they are also added to `images`."""
    y = _column(split, spec.label, "data.label")
    if spec.text:
        return _texts(split, spec), y
    left = _input_columns(names, spec)
    if not left:
        raise ConfigError("data.source has no column besides the label, the group and those in data.drop; keep one")
    if len(left) == 1 and type(split.features.get(left[0])).__name__ == "Image":
        images.append(_pixels(split[left[0]], len(y), spec, "the test split" if images else "the split train"))
        return images[-1].x, y
    others = [name for name in left if type(split.features.get(name)).__name__ != "Image"]
    if 0 < len(others) < len(left):  # before all images are decoded
        raise ConfigError(f"data.source has images, besides {listed(others)}; list the others in data.drop")
    columns = [_numbers(split, name) for name in left]
    if len(left) == 1 and columns[0].ndim > 1:
        return columns[0], y
    if deep := next((name for name, column in zip(left, columns, strict=True) if column.ndim > 1), None):
        raise ConfigError(
            f"data.source has arrays in column {deep!r}, besides other columns; list the others in data.drop"
        )
    return np.stack(columns, 1).astype(np.float32), y


def _pixels(images: Iterable[Any], count: int, spec: DataSpec, name: str) -> Pixels:
    from PIL.Image import DecompressionBombError  # noqa: PLC0415 - optional: only images need it

    try:
        if "coarse-images" in spec.reading:
            return former_pixels(images, spec)
        return ImageReader(name, spec).images(images, count)
    except (OSError, ValueError, DecompressionBombError) as error:
        raise ConfigError(f"data.source has an image that cannot be read ({error}); remove or replace it") from error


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
    exact = {"dtype": None} if has_single_values(split.features[name]) else {}  # float32 would merge large ids
    column = np.asarray(split.with_format("numpy", columns=[name], **exact)[:][name])
    texts = column.dtype == object and all(isinstance(value, str) for value in column.flat)
    return column.astype(str) if texts else column


def _numbers(split: Any, name: str) -> npt.NDArray[Any]:
    column = _column(split, name, "data.source")
    if column.dtype.kind not in "biuf":
        raise ConfigError(f"data.source has a column {name!r} of {column.dtype}, not of numbers; list it in data.drop")
    return column
