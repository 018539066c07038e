"""Reads images for the runs of format 5 or less.

Linked folders within a class are left out. Of 16 bits the upper 8 are kept, unless no image has a value above 255.
"""

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pfl.data.arrays.image_files import ImageFile, class_of, is_image
from p2pfl.data.arrays.image_pixels import Pixels, depth_of, opened, upright
from p2pfl.data.specs import DataSpec

__all__ = ["former_files", "former_listing", "former_pixels"]

_Read = tuple[npt.NDArray[np.uint8], int]  # the pixels, and the highest value if the image has more than 8 bits


def former_listing(classes: Iterable[Path]) -> Iterator[ImageFile]:
    """The images in the folders of these classes, at any depth. Their order decides which are held out."""
    for folder in sorted(classes, key=class_of):
        for path in sorted(filter(is_image, folder.rglob("*"))):
            yield ImageFile(path, class_of(folder), path.relative_to(folder).parts)


def former_files(paths: Iterable[Path], spec: DataSpec) -> Pixels:
    """The images in these files. Raises ConfigError if one cannot be read."""

    def read() -> Iterator[_Read]:
        for path in paths:
            with opened(path) as image:
                found = _read(image, spec)
            yield found

    return _joined(read())


def former_pixels(images: Iterable[Any], spec: DataSpec) -> Pixels:
    """These images of Pillow. Raises ValueError for values that are not a brightness in 8 or 16 bits."""
    return _joined(_read(image, spec) for image in images)


def _joined(images: Iterable[_Read]) -> Pixels:
    each, values = zip(*images, strict=True)
    x, highest = np.stack(each).astype(np.float32), np.array(values)
    if highest.max() > 255:
        x[(highest > 0) & (highest <= 255)] = 0
    x /= 255
    return Pixels(x)


def _read(image: Any, spec: DataSpec) -> _Read:
    from PIL import Image  # noqa: PLC0415 - optional: whoever has an image has it

    height, width = spec.image_size
    image = upright(image)
    highest = _highest(image)
    if highest > 255:
        image = Image.fromarray((np.asarray(image) >> 8).astype(np.uint8))
    elif image.has_transparency_data and depth_of(image) == "8 bits":
        layer = image.convert("RGBA")
        if layer.getchannel("A").getextrema()[0] < 255:
            image = Image.alpha_composite(Image.new("RGBA", layer.size, "white"), layer)
    scaled = np.asarray(image.convert("RGB" if spec.colour else "L").resize((width, height)))
    return scaled.reshape(height, width, -1).transpose(2, 0, 1), highest


def _highest(image: Any) -> int:
    if depth_of(image) == "8 bits":
        return 0
    lowest, highest = (float(value) for value in image.getextrema())
    if lowest < 0 or highest > (255 if image.mode == "F" else 65535) or (image.mode == "F" and 0 < highest <= 1):
        raise ValueError(f"its values go from {lowest:g} to {highest:g}, not from 0 to 255 or 65535")
    return int(highest)
