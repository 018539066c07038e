"""Reads folders of images, with one sub-folder for each class, as viewers show them: upright, on white."""

from __future__ import annotations

import re
import unicodedata
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from p2pfl.data.described import ColumnRead, alike_notes
from p2pfl.data.limits import SizeLimit, within_memory
from p2pfl.errors import ConfigError, needs_package, require

__all__ = [
    "Images", "as_pixels", "class_notes", "even_depth", "find_parts", "highest_value", "is_image", "level_notes",
    "read_image", "read_image_folder",
]  # fmt: skip

Bytes = npt.NDArray[np.uint8]

_SUFFIXES = {".png", ".jpg", ".jpeg", ".jpe", ".jfif", ".bmp", ".gif", ".webp", ".tif", ".tiff"}
_SUFFIXES |= {".pgm", ".ppm", ".pnm", ".pbm", ".jp2", ".avif", ".tga"}
_UNREAD = {
    ".heic",
    ".heif",
    ".dcm",
    ".nii",
    ".nef",
    ".cr2",
    ".cr3",
    ".arw",
    ".dng",
}  # images that Pillow cannot read: they must not be left out silently
_TRAIN = ("train", "training")
_TEST = ("test", "testing", "val", "valid", "validation")
_DEEP = ("I;16", "I;16B", "I;16L", "I;16N", "I", "F")  # Pillow's modes with more than 8 bits for each pixel
_ORIENTATION = 0x0112  # EXIF's tag for the orientation of the camera


class Images(NamedTuple):
    """The images of a folder."""

    pixels: Bytes  # (n, channels, height, width)
    labels: npt.NDArray[np.int64]  # (n,) places in `classes`
    classes: tuple[str, ...]  # the sub-folders' names
    highest: npt.NDArray[np.int64]  # (n,) the `highest_value` of each image


def find_parts(folder: Path, labels: Sequence[str] = ()) -> tuple[Path, Path | None]:
    """The training and the test part of an image folder, if it has a sub-folder for each; else the folder itself.

    If a folder holds nothing but one folder of folders, it is one level too high, and the inner one is used, unless
    `labels` has its name as a class.
    """
    folders = _folders(folder)
    by_name = {_part_name(entry): entry for entry in folders} | {entry.name: entry for entry in folders}
    train = next((by_name[name] for name in _TRAIN if name in by_name), None)
    test = next((by_name[name] for name in _TEST if name in by_name), None)
    if train is not None and test is not None:
        return train, test
    if len(folders) != 1 or _class_name(folders[0]) in labels or not _folders(folders[0]):
        return folder, None
    return (folder, None) if any(map(is_image, folders[0].iterdir())) else find_parts(folders[0], labels)


def _part_name(folder: Path) -> str:
    """The name of a part without endings: `train` for `Train`, `train_data` and `Train Set`."""
    return re.sub(r"[\W_]*(set|data|images)$", "", folder.name.lower())


def class_notes(images: Images, folder: Path) -> tuple[str, ...]:
    """Warnings about classes without images, and about similar names that may mean the same class."""
    counts = np.bincount(images.labels, minlength=len(images.classes))
    empty = [name for name, count in zip(images.classes, counts, strict=True) if not count]
    notes = [f"class {name!r} of {folder} has no images; remove its folder if it is not a class" for name in empty[:1]]
    if 0 < images.highest.max() <= 255:
        sentence = f"images of {folder} have 16 bits but no values above 255, so they are read as 8-bit images"
        notes.append(f"{sentence}; all hosts must do the same")
    return (*notes, *alike_notes(ColumnRead("", "categories", images.classes), str(folder)))


def level_notes(folder: Path) -> tuple[str, ...]:
    """A warning if the folder's classes look like parts of a data set, each with the same classes in it."""
    folders = _folders(folder)
    inner = {tuple(_class_name(entry) for entry in _folders(part)) for part in folders}
    if len(folders) < 2 or len(inner) > 1 or len(names := inner.pop()) < 2:
        return ()
    outer = " and ".join(_class_name(part) for part in folders[:2])
    sentence = f"the classes {outer} of {folder} have the same sub-folders, such as {' and '.join(names[:2])}"
    return (f"{sentence}; if those are the classes, the folder is one level too high",)


def _folders(folder: Path) -> list[Path]:
    """The sub-folders in order, without those that operating systems and editors create."""
    return sorted(entry for entry in folder.iterdir() if entry.is_dir() and not _is_hidden(entry))


def _is_hidden(path: Path) -> bool:
    return path.name.startswith((".", "__MACOSX", "@eaDir"))


def _class_name(folder: Path) -> str:
    return unicodedata.normalize("NFC", folder.name)  # macOS may write é as two characters


def is_image(path: Path) -> bool:
    """Whether a file is an image, by its name. Raises ConfigError for an image in a format that cannot be read."""
    suffix = path.suffix.lower()
    if _is_hidden(path) or not path.is_file():
        return False
    require(
        suffix not in _UNREAD, f"{path} is in an image format that is not supported; convert it to .png, or remove it"
    )
    return suffix in _SUFFIXES


def read_image_folder(
    folder: Path, size: Sequence[int], *, colour: bool, classes: tuple[str, ...] | None = None
) -> Images:
    """Images of a folder with one sub-folder for each class, at any depth in it, scaled to `size` (height, width).

    `classes`: the allowed classes; by default the sub-folders, in order. Raises ConfigError if there are no images, if
    one cannot be read, or if one has another class, and MissingPackage without Pillow.
    """
    with needs_package(f"the image folder {folder}", "pillow"):
        import PIL.Image  # noqa: F401, PLC0415 - optional: only image folders need it
    found = {_class_name(entry): entry for entry in _folders(folder)}
    classes = tuple(sorted(found)) if classes is None else classes
    if strange := next((name for name in found if name not in classes), None):
        raise ConfigError(
            f"{folder / strange}: the training part has no class {strange!r}; add it there, or remove it here"
        )
    paths = [
        (path, label)
        for label, name in enumerate(classes)
        if name in found
        for path in sorted(found[name].rglob("*"))
        if is_image(path)
    ]
    if not paths:
        flat = any(map(is_image, folder.iterdir()))
        mend = "move its images into sub-folders named by class" if flat else "check the path"
        raise ConfigError(f"{folder} has neither idx files nor a sub-folder of images for each class; {mend}")
    pixels = np.empty((len(paths), 3 if colour else 1, *size), np.uint8)
    highest = np.zeros(len(paths), np.int64)
    for row, (path, _) in enumerate(paths):
        pixels[row], highest[row] = read_image(path, size, colour=colour)
    labels = np.array([label for _, label in paths], np.int64)
    return Images(even_depth(pixels, highest), labels, classes, highest)


def read_image(path: Path, size: Sequence[int], *, colour: bool) -> tuple[Bytes, int]:
    """The `as_pixels` and the `highest_value` of a file. Raises ConfigError if it is damaged or too large."""
    from PIL import Image  # noqa: PLC0415 - optional: only images need it

    try:
        with (
            within_memory(path),
            warnings.catch_warnings(action="ignore", category=Image.DecompressionBombWarning),  # `SizeLimit` decides
            Image.open(path) as image,
        ):
            cause = f"has {image.width:,} x {image.height:,} pixels"
            SizeLimit.of(path).require(4 * image.width * image.height, cause, "scale it down")
            return as_pixels(image, size, colour=colour), highest_value(image)
    except (OSError, SyntaxError, ValueError, Image.DecompressionBombError) as error:
        raise ConfigError(f"{path} cannot be read as an image ({error}); remove or replace it") from error


def as_pixels(image: Any, size: Sequence[int], *, colour: bool) -> Bytes:
    """A Pillow image as (channels, height, width), scaled to `size` (height, width).

    The image is turned as its EXIF data say. Transparent parts become white. Of 16 bits the upper 8 are kept, unless
    all values fit into 8. Raises ValueError for values that are not a brightness in 8 or 16 bits.
    """
    from PIL import Image, ImageOps  # noqa: PLC0415 - optional: whoever has an image has it

    height, width = size
    if image.getexif().get(_ORIENTATION, 1) != 1:
        image = ImageOps.exif_transpose(image)
    if highest_value(image) > 255:
        image = Image.fromarray((np.asarray(image) >> 8).astype(np.uint8))
    elif image.has_transparency_data and image.mode not in _DEEP:
        layer = image.convert("RGBA")
        if layer.getchannel("A").getextrema()[0] < 255:
            image = Image.alpha_composite(Image.new("RGBA", layer.size, "white"), layer)
    scaled = np.asarray(image.convert("RGB" if colour else "L").resize((width, height)))
    return scaled.reshape(height, width, -1).transpose(2, 0, 1)


def highest_value(image: Any) -> int:
    """The highest value of a Pillow image with more than 8 bits for each pixel; 0 for others.

    Raises ValueError for values that are not a brightness in 8 or 16 bits.
    """
    if image.mode not in _DEEP:
        return 0
    lowest, highest = (float(value) for value in image.getextrema())
    if lowest < 0 or highest > (255 if image.mode == "F" else 65535) or (image.mode == "F" and 0 < highest <= 1):
        raise ValueError(f"its values go from {lowest:g} to {highest:g}, not from 0 to 255 or 65535")
    return int(highest)


def even_depth(pixels: Bytes, highest: npt.NDArray[np.int64]) -> Bytes:
    """The same images, all on one scale. `highest`: the `highest_value` of each.

    A dark image with 16 bits looks like one with 8 bits. If other images have 16 bits, it has them too, and its upper 8
    bits are zero.
    """
    if highest.max(initial=0) > 255:
        pixels[(highest > 0) & (highest <= 255)] = 0
    return pixels
