"""The command `p2pfl export`: writes the final model of a run, with its preparation, for other programs."""

from __future__ import annotations

import argparse
import io
import sys
from importlib.util import find_spec
from pathlib import Path

import orjson
import torch

from p2pfl.app.commands.predict import SEAT_HELP, tell_notes
from p2pfl.app.course.options import add_code
from p2pfl.app.course.run_files import EXPORT
from p2pfl.app.inference.exported import WholeModel, program_of
from p2pfl.app.inference.joined_trees import open_joined
from p2pfl.app.inference.joint_model import is_joint
from p2pfl.app.inference.offsite import put_into, save_pretrained
from p2pfl.app.inference.table_run import has_table_result, open_table_run
from p2pfl.app.inference.trained_model import open_run
from p2pfl.app.runs.method_results import reading_result
from p2pfl.app.terminal.console import writing
from p2pfl.atomic import whole_file
from p2pfl.errors import MissingPackage, pip_install, require
from p2pfl.learn.arithmetic import make_reproducible

__all__ = ["export_command"]

_ONNX = ("onnx>=1.17", "onnxscript>=0.6", "onnxruntime>=1.20")
_FILES = {"torch": "model.pt2", "onnx": "model.onnx"}
_COLUMNS = "columns.json"


def export_command(arguments: list[str]) -> int:
    """Write the final model of a run with the preparation of its inputs, as ONNX and as a torch.export program. Both
    take raw columns, and need no p2pfl. Trees become a model for XGBoost, and a regression its coefficients."""
    parser = argparse.ArgumentParser("p2pfl export", description=export_command.__doc__, allow_abbrev=False)
    parser.add_argument("run", type=Path, metavar="RUN", help="the folder of a run, such as runs/NAME")
    parser.add_argument("--to", type=Path, metavar="FOLDER", help=f"write the files here, not in RUN/{EXPORT}")
    parser.add_argument("--format", choices=tuple(_FILES), help="write only this format")
    parser.add_argument("--seat", type=int, metavar="N", help=SEAT_HELP)
    parser.add_argument("--into", metavar="MODEL", help="after offsite tuning: write this whole model with the ends")
    add_code(parser)
    options = parser.parse_args(arguments)
    folder = options.to or options.run / EXPORT
    if options.into:
        require(options.format is None, "--format is set, but --into writes a pretrained folder; leave it out")
        whole = put_into(open_run(options.run, options.code, options.seat), options.into)
        save_pretrained(whole.module().model, folder)
        sys.stdout.write(f"wrote {folder}\n")
        return 0
    for file, content in (_of_table_run if has_table_result(options.run) else _of_network)(options).items():
        with writing("--to", folder / file):
            folder.mkdir(parents=True, exist_ok=True)
            with whole_file(folder / file) as part:
                part.write_bytes(content)
        sys.stdout.write(f"wrote {folder / file}\n")
    return 0


def _of_table_run(options: argparse.Namespace) -> dict[str, bytes]:
    run = open_table_run(options.run, options.seat)
    with reading_result(run.config.course.name):
        files = run.model.files()
    only = f"--format is for networks, and {run.config.course.name} is exported as {', '.join(files)}; leave it out"
    require(options.format is None, only)
    return {_COLUMNS: run.preparation(), **files}


def _of_network(options: argparse.Namespace) -> dict[str, bytes]:
    formats = _formats(options.format)
    make_reproducible()
    joint = is_joint(options.run, options.code)
    trained = open_joined(options.run, options.code) if joint else open_run(options.run, options.code, options.seat)
    sentence = f"{options.run} has a model for examples that are put together for each batch, which cannot be exported"
    require(not trained.kind.fields, f"{sentence}; load it with p2pfl.load_run, and export it with torch")
    model, name = WholeModel(trained), trained.config.model.name
    described = {"columns": model.columns, "classes": model.classes, "shape": model.examples(1).shape[1:]}
    description = orjson.dumps(described, default=list, option=orjson.OPT_INDENT_2).decode()
    program = program_of(model, name)
    contents = {_COLUMNS: description.encode()}
    if "torch" in formats:
        torch.export.save(program, saved := io.BytesIO(), extra_files={_COLUMNS: description})
        contents[_FILES["torch"]] = saved.getvalue()
    if "onnx" in formats:
        from p2pfl.app.inference.onnx_model import onnx_of  # noqa: PLC0415 - needs the extra

        contents[_FILES["onnx"]] = onnx_of(model, program, name, description)
    return contents


def _formats(chosen: str | None) -> tuple[str, ...]:
    """The formats to write. Raises MissingPackage if ONNX is asked for by name, and cannot be written."""
    formats = (chosen,) if chosen else tuple(_FILES)
    if "onnx" not in formats or all(find_spec(each.partition(">")[0]) for each in _ONNX):
        return formats
    if chosen:
        raise MissingPackage("--format onnx", pip_install(*_ONNX))
    tell_notes([f"no ONNX file is written, because packages are missing: {pip_install(*_ONNX)}"])
    return ("torch",)
