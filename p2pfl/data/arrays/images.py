"""Makes a data set of a folder of images, which has a sub-folder for each class."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch

from p2pfl.data.arrays.formats import former_files, former_listing
from p2pfl.data.arrays.from_arrays import grouped
from p2pfl.data.arrays.image_files import FolderWalk, ImageFile, class_of, find_parts, is_image, is_part, sub_folders
from p2pfl.data.arrays.image_ids import IdPattern, keys_of, pattern_of, person_notes
from p2pfl.data.arrays.image_pixels import ImageReader, Pixels
from p2pfl.data.dataset import Dataset, Origin
from p2pfl.data.described import ColumnRead, alike_notes
from p2pfl.data.specs import DataSpec, SiteSpec
from p2pfl.data.unused import IMAGE_SETTINGS, setting_notes
from p2pfl.errors import ConfigError, needs_package

__all__ = ["ImageFolder", "fitting_range", "image_dataset", "list_folder", "read_files", "unlabelled_files"]


class ImageFolder(NamedTuple):
    """The content of a folder, before any image is opened."""

    files: list[ImageFile]
    train: int  # so many of the first are for training, the others for testing
    classes: tuple[str, ...]
    notes: tuple[str, ...]


def image_dataset(folder: Path, spec: DataSpec) -> Dataset:
    """A data set from sub-folders of images by class, or from `train` and `test` (or `val`) with such sub-folders.

    Raises ConfigError if there are no images, or if one cannot be read, and MissingPackage without Pillow.
    """
    with needs_package(f"the image folder {folder}", "pillow"):
        import PIL.Image  # noqa: F401, PLC0415 - optional: only image folders need it
    found = list_folder(folder, spec)
    names = _ids(found.files, spec, "person")
    groups = _ids(found.files, spec, "group")
    pixels = read_files([file.path for file in found.files], spec, str(folder))
    numbers = {name: number for number, name in enumerate(found.classes)}
    y = torch.tensor([numbers[file.label] for file in found.files])
    rows = torch.arange(len(y))
    dataset = Dataset(
        folder.name, torch.from_numpy(pixels.x), y, found.classes, rows[: found.train], rows[found.train :]
    )
    notes = [*found.notes, *pixels.notes]
    if groups:
        dataset = grouped(dataset, {"groups": np.array(groups)}, rows)
    if names:
        dataset = replace(dataset, persons=torch.from_numpy(keys_of(names)))
        notes += _shared_notes(dataset, folder)
    elif not (isinstance(spec, SiteSpec) and spec.only_tested):
        notes += person_notes(found.files, str(folder))
    is_drawn = "coarse-images" in spec.reading or spec.train_per_class
    if isinstance(spec, SiteSpec) and spec.by_place and not is_drawn:
        dataset = replace(dataset, origin=_origin(found, names))
    notes += setting_notes(spec, dataset, "a folder of images", ("group", *IMAGE_SETTINGS))
    return replace(dataset, notes=tuple(notes), has_deep_images=pixels.is_deep)


def list_folder(folder: Path, spec: DataSpec) -> ImageFolder:
    """The images of a folder with their classes. Raises ConfigError if a part has none, or the test another class."""
    patterns = [_pattern(spec, "person"), _pattern(spec, "group")]
    levels = max((pattern.levels for pattern in patterns if pattern), default=0)
    parts = [part for part in find_parts(folder, spec.labels, levels) if part is not None]
    walk = FolderWalk(folder)
    walk.pass_over(parts)
    folders = [walk.classes(part) for part in parts]
    known = {*map(class_of, folders[0]), *spec.labels}
    if strange := next((each for each in folders[-1] if class_of(each) not in known), None):
        mend = "add it there, or remove it here"
        raise ConfigError(f"{strange}: the training part has no class {class_of(strange)!r}; {mend}")
    labelled = former_listing if "coarse-images" in spec.reading else walk.labelled
    files = [list(labelled(each)) for each in folders]
    for part, found in zip(parts, files, strict=True):
        if not found:
            flat = any(map(is_image, part.iterdir()))
            mend = "move its images into sub-folders named by class" if flat else "check the path"
            raise ConfigError(f"{part} has neither idx files nor a sub-folder of images for each class; {mend}")
    classes = tuple(sorted({class_of(each) for of_part in folders for each in of_part}))
    notes = [*_level_notes(parts[0], folders[0]), *_class_notes(parts[0], classes, files[0]), *walk.notes()]
    if len(parts) == 1 and parts[0] != folder and not is_part(parts[0]):
        notes.append(f"the classes are the folders in {parts[0]}; if that is a class itself, list all in data.labels")
    return ImageFolder([file for found in files for file in found], len(files[0]), classes, tuple(notes))


def fitting_range(folder: Path, spec: DataSpec) -> tuple[int, ...]:
    """A `data.image_range` for a folder whose images use little of their type's range; empty if it needs none."""
    return read_files([file.path for file in list_folder(folder, spec).files], spec, str(folder)).fitting_range


def unlabelled_files(folder: Path, spec: DataSpec) -> tuple[list[Path], list[str]]:
    """All images in a folder, at any depth, and a note on what else it has."""
    walk = FolderWalk(folder)
    return walk.images(folder), walk.notes()


def read_files(paths: Sequence[Path], spec: DataSpec, name: str) -> Pixels:
    """These images as the course reads them. `name`: that of their source. Raises ConfigError, MissingPackage."""
    return former_files(paths, spec) if "coarse-images" in spec.reading else ImageReader(name, spec).files(paths)


def _pattern(spec: DataSpec, setting: str) -> IdPattern | None:
    return None if "coarse-images" in spec.reading else pattern_of(spec, setting)


def _ids(files: Sequence[ImageFile], spec: DataSpec, setting: str) -> list[str]:
    """The id of each image by `person` or `group`; empty if that is not set."""
    pattern = _pattern(spec, setting)
    return [] if pattern is None else [pattern.id_of(file) for file in files]


def _origin(found: ImageFolder, persons: Sequence[str]) -> Origin:
    """Places that follow from each image's own person or path, by which DP-SGD at a site chooses the parts.

    The order of the files would not do: an image that changes its class would move all that lie between.
    """
    names = persons or ["/".join((file.label, *file.below)) for file in found.files]
    keys, count = torch.from_numpy(keys_of(names)), len(names)
    places = keys % found.train
    if count > found.train:
        places[found.train :] = found.train + keys[found.train :] % (count - found.train)
    return Origin(places, count, found.train)


def _shared_notes(dataset: Dataset, folder: Path) -> Iterator[str]:
    trained, tested = (set(part.persons or ()) for part in (dataset.train, dataset.test))
    if shared := len(trained & tested):
        both = f"{shared:,} of the {len(tested):,} persons in the test part of {folder} are in the training part too"
        yield f"{both}, so the test is too easy; keep each person in one part"


def _class_notes(part: Path, classes: tuple[str, ...], files: Sequence[ImageFile]) -> Iterator[str]:
    """Warnings about classes without images, and about similar names that may mean the same class."""
    if empty := sorted({*classes} - {file.label for file in files}):
        names = ", ".join(map(repr, empty))
        yield f"{part} has no images of {names}; remove each folder that is not a class"
    yield from alike_notes(ColumnRead("", "categories", classes), str(part))


def _level_notes(part: Path, classes: Sequence[Path]) -> Iterator[str]:
    """A warning if the classes look like parts of a data set: by their names, or by the same folders in each."""
    inner = {tuple(map(class_of, sub_folders(each))) for each in classes}
    if len(classes) > 1 and len(inner) == 1 and len(inner.pop()) > 1:
        outer = " and ".join(map(class_of, classes[:2]))
        same = f"the classes {outer} of {part} have the same sub-folders"
        yield f"{same}; if those are the classes, the folder is one level too high"
    elif named := next(filter(is_part, classes), None):
        yield f"{named} counts as a class; if it is a part, name it in data.source, or give both train and test"
