"""The command `p2pfl export`: writes the final model of a run, with its preparation, for other programs."""

import sys
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Literal

from p2pfl.cli.main import loading
from p2pfl.cli.predict import ModelOptions
from p2pfl.course.run_files import EXPORT
from p2pfl.course.runs.fetched_scripts import fetched_runs
from p2pfl.course.runs.script_folders import is_of_script, member_folder
from p2pfl.course.runs.tracker_processes import RunOutcome, TrackerName, check_trackers, send_stored
from p2pfl.errors import ConfigError, MissingPackage, pip_install, require
from p2pfl.host.monitoring.status_file import is_in_group
from p2pfl.learn.arithmetic import make_reproducible
from p2pfl.peer_protocol.status.history_file import HISTORY
from p2pfl.system.atomic import whole_file
from p2pfl.terminal.console import writing
from p2pfl.terminal.exit_codes import Exit
from p2pfl.terminal.parser import parse
from p2pfl.text import one_line

__all__ = ["export_command"]

_ONNX = ("onnx>=1.17", "onnxscript>=0.6", "onnxruntime>=1.20")
_NOT_SHARED = (
    "If the model has tied tensors or layers in local=, load this file with strict=False, and any local layers "
    "before it, since the file lacks them."
)


@dataclass(frozen=True, slots=True)
class ExportOptions(ModelOptions):
    """Write the final model of a run with the preparation of its inputs, as ONNX, which takes raw columns and needs no
    p2pfl. A network also becomes a torch.export program, trees a model for XGBoost, and a regression its coefficients.
    Each model is first tried on made-up rows against p2pfl predict.

    From the folder of a group, write the global model as a safetensors file."""

    to: Path | None = None
    """Write the files into this folder, not into RUN/export."""
    format: Literal["torch", "onnx"] | None = None
    """Write only this format."""
    into: str = ""
    """After offsite tuning: write this whole model with the ends."""
    round: int | None = None
    """Of a group: write the model after so many rounds, if the folder still has it."""
    loop: int | None = None
    """Of a group whose script has several loops of rounds: write the model of this one, counted from 1."""
    track: tuple[TrackerName, ...] = ()
    """Write no model, but send the run's numbers to these trackers: tensorboard, mlflow, wandb. Each gets the rounds
    that it lacks."""


def export_command(arguments: list[str]) -> int:
    """Run the command. Returns the exit code; raises UserError."""
    options = parse(ExportOptions, arguments, "p2pfl export")
    if options.track:
        return _export_to_trackers(options)
    if is_in_group(options.run) or is_of_script(options.run) or fetched_runs(options.run):
        _export_of_group(options)
        return 0
    for name in ("round", "loop"):
        require(getattr(options, name) is None, f"--{name} is for the folder of a group; leave it out")
    folder = options.to or options.run / EXPORT
    if _export_unfinished(options.run, folder):
        return 0
    if options.into:
        with loading():
            from p2pfl.course.trained_models.trained_model import open_run  # noqa: PLC0415 - loads torch
            from p2pfl.results.inference.offsite import put_into, save_pretrained  # noqa: PLC0415 - loads torch
        require(options.format is None, "--format is set, but --into writes a pretrained folder; leave it out")
        whole = put_into(open_run(options.run, options.code, options.seat), options.into)
        save_pretrained(whole.module().model, folder)
        sys.stdout.write(f"wrote {folder}\n")
        return 0
    with loading():
        from p2pfl.course.trained_models.predicted_rows import tell_notes  # noqa: PLC0415 - --help needs none of it
        from p2pfl.results.inference.run_models import open_model  # noqa: PLC0415 - --help needs none of it

        make_reproducible()
        model = open_model(options.run, options.code, options.seat)
    formats = _formats(model.formats, options.format)
    for file, content in model.export(formats).items():
        _write(folder / file, content)
    if options.format is None and "onnx" in model.formats and "onnx" not in formats:
        install = pip_install(*_ONNX)
        tell_notes([f"no ONNX file is written, because packages to write and try it are missing: {install}"])
    return 0


def _export_to_trackers(options: ExportOptions) -> Exit:
    from p2pfl.course.status.stored import read_result  # noqa: PLC0415 - --help needs none of it

    is_alone = options == ExportOptions(run=options.run, track=options.track)
    require(is_alone, "--track sends numbers, and the other options are for a model; export each separately")
    check_trackers(options.track)
    result = read_result(options.run, str(options.run))
    folder = member_folder(options.run) if is_of_script(options.run) else result.path
    if (folder.parent / HISTORY).exists():  # on a star or a ring, the pooled numbers lie above the runs of the loops
        folder = folder.parent
    outcome: RunOutcome = "finished" if result.report else "killed"
    have_all = [send_stored(folder, name, outcome, _say) for name in options.track]
    return Exit.DONE if all(have_all) else Exit.FAILED


def _say(line: str) -> None:
    sys.stdout.write(f"{line}\n")


def _write(path: Path, *content: bytes | memoryview) -> None:
    with writing("--to", path):
        path.parent.mkdir(parents=True, exist_ok=True)
        with whole_file(path) as part, part.open("wb") as file:
            file.writelines(content)
    sys.stdout.write(f"wrote {path}\n")


def _export_unfinished(run: Path, folder: Path) -> bool:
    """Write the newest weights of an unfinished course with the sites' own code. False for any other run."""
    with loading():
        from safetensors.numpy import save  # noqa: PLC0415 - --help needs none of it

        from p2pfl.course.hosting.unfinished_weights import unfinished_weights  # noqa: PLC0415 - the same

    weights = unfinished_weights(run)
    if weights is None:
        return False
    contiguous = {name: array.copy(order="C") for name, array in weights.arrays.items()}
    _write(folder / f"model-round-{weights.rounds}.safetensors", save(contiguous))
    sys.stdout.write(f"The run has not ended; these are this node's weights after round {weights.rounds}.\n")
    return True


def _export_of_group(options: ExportOptions) -> None:
    from p2pfl.journal.state import tensors_file  # noqa: PLC0415 - the same
    from p2pfl.script.stored.group_model import stored_model  # noqa: PLC0415 - --help needs none of it

    given = {"--format": options.format, "--into": options.into, "--seat": options.seat is not None}
    for name in filter(given.get, given):
        raise ConfigError(f"{name} is for a course, but {options.run} has only the weights of a group; leave it out")
    model = stored_model(options.run, options.round, options.loop)
    chosen = (f"-{name}-{number}" for name in ("loop", "round") if (number := getattr(options, name)) is not None)
    home = options.run if is_of_script(options.run) else model.home
    path = (options.to or home / EXPORT) / f"model{''.join(chosen)}.safetensors"
    _write(path, *tensors_file(model.tensors, {"format": "pt", "model": model.description}))
    sys.stdout.write(f"It has {model.description}. {_NOT_SHARED}\n")
    if older := [f"{each.rounds}{' (before an outlier)' * each.precedes_accident}" for each in model.older]:
        sys.stdout.write(f"Older rounds, for --round: {', '.join(older)}\n")
    for warning in model.warnings:
        sys.stderr.write(f"warning: {one_line(warning)}\n")


def _formats(offered: Sequence[str], chosen: str | None) -> Sequence[str]:
    """The formats to write. Raises MissingPackage if ONNX is asked for by name, and cannot be written and tried."""
    require(chosen in (None, *offered), f"--format is {chosen}, which is for networks; leave it out")
    formats = (chosen,) if chosen else offered
    if "onnx" not in formats or all(find_spec(each.partition(">")[0]) for each in _ONNX):
        return formats
    if chosen:
        raise MissingPackage("--format onnx", pip_install(*_ONNX))
    return [each for each in formats if each != "onnx"]
