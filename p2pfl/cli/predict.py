"""The command `p2pfl predict`: applies the final model of a run to new data, and writes a CSV file."""

import sys
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import numpy as np

from p2pfl.cli.main import loading
from p2pfl.course.runs.run_folder import read_mark
from p2pfl.data.names import matches
from p2pfl.errors import require
from p2pfl.learn.arithmetic import make_reproducible
from p2pfl.terminal.console import writing
from p2pfl.terminal.options import Positional, Unrecognized
from p2pfl.terminal.parser import last_value, parse
from p2pfl.terminal.shared_options import CodeOptions

if TYPE_CHECKING:
    from p2pfl.course.trained_models.predicted_rows import PredictedRows

__all__ = ["ModelOptions", "predict_command"]


@dataclass(frozen=True, slots=True)
class ModelOptions(CodeOptions):
    """The options of all commands that open the model of a run."""

    run: Positional[Path]
    """The folder of a run, such as runs/NAME."""
    seat: int | None = field(default=None, kw_only=True)
    """Use the model of this node of a simulation, for algorithms that give each a model of its own."""


@dataclass(frozen=True, slots=True)
class PredictOptions(ModelOptions):
    """Apply the final model of a run to new data, and write a CSV file: the columns of the data, the predicted class
    and the probability of each class, or the predicted number. Labels of pixels go into an .npz file.

    If the parties of a vertical course have their folders on different hosts, each runs this command with its own
    folder and its own table. Seat 0 gets the predictions, and needs --to. They find each other as in the training,
    with the same options for links and the policy, such as --listen, --peers, --network-key and --min-rows.
    """

    data: Positional[str]
    """A table with the columns of the training data (the label may be missing), a folder of images, or an .npz file;
    with {seat} in its name, a table for each party of a vertical course."""
    to: Path | None = None
    """Write the table to this file, not to standard output."""
    id: str | None = None
    """Write only this column of the data beside the predictions."""
    dates: Annotated[Literal["day-first", "month-first", "year-first"] | None, "--data.dates"] = None
    """The order of day and month in a date such as 01/02/2024."""
    links: Unrecognized = ()


def predict_command(arguments: list[str]) -> int:
    """Run the command. Returns the exit code; raises UserError."""
    options = parse(PredictOptions, arguments, "p2pfl predict")
    if options.to is not None:  # before minutes of work
        missing = f"--to: there is no folder {options.to.parent}; make it, or name another file"
        require(options.to.parent.is_dir(), missing)
        other = options.to.suffix.lower() in (".xlsx", ".xls", ".parquet")
        require(not other, f"--to is {options.to}, but predictions are written as CSV; name it {options.to.stem}.csv")
    with loading():
        from p2pfl.course.trained_models.predicted_rows import tell_notes  # noqa: PLC0415 - --help needs none of it
        from p2pfl.results.inference.run_models import open_model  # noqa: PLC0415 - --help needs none of it

        make_reproducible()
        model = open_model(options.run, options.code, options.seat, options.dates)
    if model.needs_parties:
        code, found = _of_parties(options)
        if found is None:
            return code
    else:
        require(not options.links, f"unrecognized options: {', '.join(options.links)}; see p2pfl predict --help")
        if model.has_pixels:
            named = options.to is not None and options.to.suffix == ".npz"
            require(named, f"{options.run} predicts for each pixel, which no table can hold; add --to predictions.npz")
            require(options.id is None, "--id is for tables; leave it out")
        found = model.predict(options.data)
    tell_notes(found.notes)
    _write(found, options.to, options.id)
    return 0


def _write(found: PredictedRows, to: Path | None, only: str | None) -> None:
    """Write to a file, or to standard output. `only`: the one column of the data to keep."""
    from p2pfl.course.building.file_cells import FileCells  # noqa: PLC0415 - --help needs none of it
    from p2pfl.results.inference.predicted_file import write_table  # noqa: PLC0415 - --help needs none of it

    cells = found.cells
    marks = (cells.separator, cells.decimal) if isinstance(cells, FileCells) else (",", ".")
    if only is not None:
        own = matches([only], cells).get(only, only)
        require(own in cells, f"--id is {only!r}, but the data have only {', '.join(map(repr, cells))}")
        found = replace(found, cells={only: cells[own]})
    if to is None:
        write_table(sys.stdout, found, *marks)
        return
    with writing("--to", to):
        if found.arrays:
            np.savez_compressed(to, allow_pickle=False, **found.arrays)
        else:
            with to.open("w", encoding="utf-8", newline="") as file:
                write_table(file, found, *marks)
    sys.stderr.write(f"{found.whole.sum()} predictions are in {to}\n")


def _of_parties(options: PredictOptions) -> tuple[int, PredictedRows | None]:
    """Predict together with the other parties of a vertical run. Returns the exit code; see `predict_jointly`."""
    from p2pfl.course.hosting.joint_prediction import predict_jointly  # noqa: PLC0415 - loads all that a host needs
    from p2pfl.course.hosting.node_process.process_options import SiteOptions  # noqa: PLC0415 - the same
    from p2pfl.privacy.policy_reader import read_policy  # noqa: PLC0415 - the same

    mark = read_mark(options.run)
    leads = mark is not None and mark.seat == 0
    require(leads or options.to is None, "--to is for seat 0, which gets the predictions; leave it out here")
    require(not leads or options.to is not None, "--to is missing; name the file for the predictions of all rows")
    usual = SiteOptions(**read_policy(last_value("--policy", options.links)))
    site = parse(SiteOptions, options.links, "p2pfl predict RUN DATA", usual)
    require(not site.dry_run and not site.search, "--dry-run and --search are for a training; leave them out")
    return predict_jointly(site, options.run, options.data, options.code)
