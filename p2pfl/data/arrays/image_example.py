"""Describes one image of a folder: as its file has it, and as the model gets it."""

from pathlib import Path

import numpy as np

from p2pfl.data.arrays.image_ids import pattern_of
from p2pfl.data.arrays.image_pixels import depth_of, opened
from p2pfl.data.arrays.images import list_folder, read_files
from p2pfl.data.specs import DataSpec
from p2pfl.errors import require

__all__ = ["describe_image"]


def describe_image(spec: DataSpec, index: int = 0) -> list[str]:
    """Lines about an image of the folder `spec.source`, counted from 0. Raises ConfigError if there is none."""
    folder = Path(spec.source).expanduser()
    files = list_folder(folder, spec).files
    require(0 <= index < len(files), f"{folder} has {len(files):,} images; choose one of them")
    file = files[index]
    with opened(file.path) as image:
        values = np.asarray(image.convert() if image.mode == "P" else image, np.float32)
        kind = f"{image.width} wide, {image.height} high, mode {image.mode}, {depth_of(image)}"
    pixels = read_files([file.path], spec, file.path.name)
    x = pixels.x[0]
    shape = " x ".join(map(str, x.shape))
    lines = [
        f"file: {file.path}",
        f"in the file: {kind}, values from {values.min():g} to {values.max():g}",
        f"for the model: {shape}, values from {x.min():.4g} to {x.max():.4g}, before data.standardise",
        f"class: {file.label}",
    ]
    for setting in ("person", "group"):
        if pattern := pattern_of(spec, setting):
            lines.append(f"{setting}: {pattern.id_of(file)}")
    return lines + [f"note: {note}" for note in pixels.notes]
