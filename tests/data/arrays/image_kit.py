"""Writes folders of images for tests."""

from collections.abc import Iterable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pfl.data.arrays.images import image_dataset
from p2pfl.data.dataset import Dataset
from p2pfl.data.specs import DataSpec

Image = pytest.importorskip("PIL.Image", reason="pip install pillow")


def save(path: Path, pixels: np.ndarray, **options: Any) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(pixels).save(path, **options)
    return path


def write(folder: Path, names: Iterable[str]) -> str:
    """Small images that all differ."""
    random = np.random.default_rng(0)
    for name in names:
        save(folder / name, random.integers(0, 256, (4, 4), np.uint8))
    return str(folder)


def read(folder: Path, **settings: Any) -> Dataset:
    return image_dataset(folder, DataSpec(**{"image_size": (4, 4), **settings}))


def scans(folder: Path, count: int = 40, seed: int = 0) -> str:
    """Scans of 12 bits, in which a lesion is a thousandth of the range of 16 bits."""
    random = np.random.default_rng(seed)
    for label, name in enumerate(("clear", "lesion")):
        for number in range(count):
            scan = random.normal(1070, 8, (8, 8))
            scan[0], scan[-1] = 20, 2500
            scan[3:5, 3:5] += 80 * label
            save(folder / name / f"{number}.png", scan.astype(np.uint16))
    return str(folder)
