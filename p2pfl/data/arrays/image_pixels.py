"""Turns images into numbers, as viewers show them: upright, on white. No image changes the numbers of another."""

import warnings
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from p2pfl.data.limits import SizeLimit, within_memory
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError, needs_package

__all__ = ["ImageReader", "Pixels", "depth_of", "opened", "upright"]

_Floats = npt.NDArray[np.float32]

_ORIENTATION = 0x0112  # EXIF's tag for the orientation of the camera
_BITS_PER_SAMPLE = 0x0102  # a tag of TIFF
_WHITE = {"8 bits": 255, "16 bits": 65535, "floats": 1}
_GREY = ("1", "L", "LA")
_FRAMES = "have several frames, of which only the first is read; save each frame as a file"
_CUT = "have 16 bits with colour or alpha, of which Pillow reads the upper 8; save them as grey to keep all"
_COLOUR = "have colours, but are read as grey; set data.colour = true to keep them"
_CLEAR = "have transparent parts, which become white"
_CLIPPED = "have values outside data.image_range, which count as its ends"


class Pixels(NamedTuple):
    """Some images as a model gets them."""

    x: _Floats  # (images, channels, height, width)
    notes: tuple[str, ...] = ()
    is_deep: bool = False  # whether some have more than 8 bits
    fitting_range: tuple[int, ...] = ()  # black and white, if those of their type do not suit them


@contextmanager
def opened(path: Path) -> Iterator[Any]:
    """The Pillow image in a file. Raises ConfigError if it is damaged or too large, and MissingPackage."""
    with needs_package(f"the image {path}", "pillow"):
        from PIL import Image  # noqa: PLC0415 - optional: only images need it
    try:
        with (
            within_memory(path),
            warnings.catch_warnings(action="ignore", category=Image.DecompressionBombWarning),  # `SizeLimit` decides
            Image.open(path) as image,
        ):
            cause = f"has {image.width:,} x {image.height:,} pixels"
            SizeLimit.of(path).require(4 * image.width * image.height, cause, "scale it down")
            yield image
    except (OSError, SyntaxError, ValueError, Image.DecompressionBombError) as error:
        raise ConfigError(f"{path} cannot be read as an image ({error}); remove or replace it") from error


def depth_of(image: Any) -> str:
    """`8 bits`, `16 bits` or `floats`. Pillow's mode I counts as 16 bits: PGM and signed TIFF of that depth have it."""
    if image.mode == "F":
        return "floats"
    return "16 bits" if image.mode.startswith("I") else "8 bits"


def upright(image: Any) -> Any:
    """The image, turned as its EXIF data say."""
    from PIL import ImageOps  # noqa: PLC0415 - optional: whoever has an image has it

    return image if image.getexif().get(_ORIENTATION, 1) == 1 else ImageOps.exif_transpose(image)


class ImageReader:
    """Reads the images of one source, and counts what they lose. `name`: that of the source, for notes.

    Black is 0 and white is 1, where white is the highest value that the type of the file allows. So the scale is the
    same at all sites and for new images. `data.image_range` names other values for black and white.
    """

    def __init__(self, name: str, spec: DataSpec) -> None:
        self._name = name
        self._spec = spec
        self._depths: Counter[str] = Counter()
        self._losses: Counter[str] = Counter()
        self._lowest, self._highest = np.inf, -np.inf  # of the images with more than 8 bits

    def files(self, paths: Sequence[Path]) -> Pixels:
        """The images in these files. Raises ConfigError if one cannot be read."""
        x = self._blank(len(paths))
        for row, path in enumerate(paths):
            with opened(path) as image:
                x[row] = self._read(image)
        return self._told(x)

    def images(self, images: Iterable[Any], count: int) -> Pixels:
        """So many images of Pillow. Raises ValueError for values that are not finite, and the errors of Pillow."""
        x = self._blank(count)
        for row, image in enumerate(images):
            x[row] = self._read(image)
        return self._told(x)

    def _blank(self, count: int) -> _Floats:
        return np.empty((count, 3 if self._spec.colour else 1, *self._spec.image_size), np.float32)

    def _read(self, image: Any) -> _Floats:
        self._losses[_CUT] += _is_cut(image)
        self._losses[_FRAMES] += getattr(image, "is_animated", False) and image.format != "MPO"  # a camera's preview
        depth = depth_of(image)
        self._depths[depth] += 1
        image = upright(image)
        image = self._on_white(image) if depth == "8 bits" else self._as_floats(image)
        height, width = self._spec.image_size
        values = np.asarray(image.resize((width, height)), np.float32).reshape(height, width, -1).transpose(2, 0, 1)
        if not self._spec.image_range:
            return values / np.float32(_WHITE[depth])
        black, white = self._spec.image_range
        stored = np.asarray(image)
        self._losses[_CLIPPED] += bool(stored.min() < black or stored.max() > white)
        scaled: _Floats = ((values - np.float32(black)) / np.float32(white - black)).clip(0, 1)
        return scaled

    def _on_white(self, image: Any) -> Any:
        """An image of 8 bits in the mode that the model takes."""
        from PIL import Image, ImageChops  # noqa: PLC0415 - optional: whoever has an image has it

        may_have_colour = image.mode not in _GREY
        if image.has_transparency_data:
            image = image.convert("RGBA")
            if image.getchannel("A").getextrema()[0] < 255:
                self._losses[_CLEAR] += 1
                image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image)
        if self._spec.colour:
            return image.convert("RGB")
        if image.mode == "LAB":  # Pillow makes only RGB of it
            image = image.convert("RGB")
        if may_have_colour:
            red, *others = image.convert("RGB").split()
            self._losses[_COLOUR] += any(ImageChops.difference(red, other).getbbox() for other in others)
        return image.convert("L")

    def _as_floats(self, image: Any) -> Any:
        """An image of more than 8 bits in Pillow's mode F, in which scaling rounds nothing."""
        from PIL import Image  # noqa: PLC0415 - optional: whoever has an image has it

        values = np.array(image, np.float32)
        if not np.isfinite(values).all():
            raise ValueError("it has values that are not finite numbers")
        if (clear := values == image.info.get("transparency", np.nan)).any():
            self._losses[_CLEAR] += 1
            values[clear] = _WHITE[depth_of(image)]
        self._lowest = min(self._lowest, float(values.min()))
        self._highest = max(self._highest, float(values.max()))
        return Image.fromarray(values)

    def _told(self, x: _Floats) -> Pixels:
        lost = [f"{count:,} of {len(x):,} {loss}" for loss, count in self._losses.items() if count]
        notes = [f"of the images in {self._name}, {'. And '.join(lost)}"] if lost else []
        if len(self._depths) > 1:
            depths = " and ".join(f"{count:,} of {depth}" for depth, count in self._depths.items())
            notes.append(f"{self._name} mixes images, {depths}; save all alike if equal values mean the same")
        is_deep = self._lowest <= self._highest
        fills_range = 0.5 <= x.max(initial=0) < 1.5 and x.min() > -0.5  # resizing overshoots a little at edges
        if not is_deep or fills_range or self._spec.image_range:
            return Pixels(x, tuple(notes), is_deep)
        black = min(0, int(np.floor(self._lowest)))
        white = 2 ** int(max(self._highest, 1)).bit_length() - 1
        return Pixels(x, (*notes, self._range_note(black, white)), is_deep, (black, white))

    def _range_note(self, black: int, white: int) -> str:
        depth = "16 bits" if self._depths["16 bits"] else "floats"
        values = f"have values from {self._lowest:g} to {self._highest:g}, where {_WHITE[depth]} is white"
        setting = f"data.image_range = [{black}, {white}]"
        mend = f"a model may learn badly unless you name black and white: set {setting} or narrower"
        return f"the images of {depth} in {self._name} {values}; {mend}"


def _is_cut(image: Any) -> bool:
    """Whether the file has 16 bits for each channel, and Pillow gives 8. This shows only before the image is loaded."""
    if depth_of(image) != "8 bits":
        return False
    if image.format == "TIFF":
        return bool(np.max(image.tag_v2.get(_BITS_PER_SAMPLE, 1)) > 8)
    tiles = getattr(image, "tile", None) or ()
    if image.format == "PPM":
        return any(isinstance(tile[3], tuple) and tile[3][-1] > 255 for tile in tiles)
    return image.format == "PNG" and any(";16" in str(tile[3]) for tile in tiles)
