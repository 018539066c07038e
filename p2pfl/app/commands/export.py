"""The command `p2pfl export`: writes the final model of a run, with its preparation, for other programs."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Literal

from p2pfl.app.commands.main import loading
from p2pfl.app.commands.predict import ModelOptions
from p2pfl.app.course.run_files import EXPORT
from p2pfl.app.terminal.console import writing
from p2pfl.app.terminal.parser import parse
from p2pfl.atomic import whole_file
from p2pfl.errors import MissingPackage, pip_install, require
from p2pfl.learn.arithmetic import make_reproducible

__all__ = ["export_command"]

_ONNX = ("onnx>=1.17", "onnxscript>=0.6", "onnxruntime>=1.20")


@dataclass(frozen=True, slots=True)
class ExportOptions(ModelOptions):
    """Write the final model of a run with the preparation of its inputs, as ONNX, which takes raw columns and needs no
    p2pfl. A network also becomes a torch.export program, trees a model for XGBoost, and a regression its coefficients.
    Each model is first tried on made-up rows against p2pfl predict."""

    to: Path | None = None
    """Write the files into this folder, not into RUN/export."""
    format: Literal["torch", "onnx"] | None = None
    """Write only this format."""
    into: str = ""
    """After offsite tuning: write this whole model with the ends."""


def export_command(arguments: list[str]) -> int:
    """Run the command. Returns the exit code; raises UserError."""
    options = parse(ExportOptions, arguments, "p2pfl export")
    folder = options.to or options.run / EXPORT
    if options.into:
        with loading():
            from p2pfl.app.inference.offsite import put_into, save_pretrained  # noqa: PLC0415 - loads torch
            from p2pfl.app.inference.trained_model import open_run  # noqa: PLC0415 - loads torch
        require(options.format is None, "--format is set, but --into writes a pretrained folder; leave it out")
        whole = put_into(open_run(options.run, options.code, options.seat), options.into)
        save_pretrained(whole.module().model, folder)
        sys.stdout.write(f"wrote {folder}\n")
        return 0
    with loading():
        from p2pfl.app.inference.run_models import open_model  # noqa: PLC0415 - --help needs none of it

        make_reproducible()
        model = open_model(options.run, options.code, options.seat)
    for file, content in model.export(_formats(model.formats, options.format)).items():
        with writing("--to", folder / file):
            folder.mkdir(parents=True, exist_ok=True)
            with whole_file(folder / file) as part:
                part.write_bytes(content)
        sys.stdout.write(f"wrote {folder / file}\n")
    return 0


def _formats(offered: Sequence[str], chosen: str | None) -> Sequence[str]:
    """The formats to write. Raises MissingPackage if ONNX is asked for by name, and cannot be written and tried."""
    from p2pfl.app.inference.predicted_rows import tell_notes  # noqa: PLC0415 - --help needs none of it

    require(chosen in (None, *offered), f"--format is {chosen}, which is for networks; leave it out")
    formats = (chosen,) if chosen else offered
    if "onnx" not in formats or all(find_spec(each.partition(">")[0]) for each in _ONNX):
        return formats
    if chosen:
        raise MissingPackage("--format onnx", pip_install(*_ONNX))
    tell_notes([f"no ONNX file is written, because packages to write and try it are missing: {pip_install(*_ONNX)}"])
    return [each for each in formats if each != "onnx"]
