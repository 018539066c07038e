"""Gives new processes the pretend device, in the way in which torch finds the devices of other makers."""

import os
from pathlib import Path

__all__ = ["python_path"]


def python_path(folder: Path) -> str:
    """Write a package's metadata into the folder. Returns the PYTHONPATH with which `import torch` loads the device."""
    metadata = folder / "pretend_device-0.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Name: pretend-device\nVersion: 0\n")
    (metadata / "entry_points.txt").write_text("[torch.backends]\npretend = tests.learn.pretend_device:plug_in\n")
    return os.pathsep.join((str(folder), str(Path(__file__).parents[2])))
