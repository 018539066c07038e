"""The command `p2pfl predict`: applies the final model of a run to new data, and writes a CSV file."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pfl.app.course.options import add_code, parse
from p2pfl.app.course.run_files import is_of_hosts
from p2pfl.app.inference.by_place import has_pixels, pixel_predictions, token_predictions
from p2pfl.app.inference.joint_model import is_joint, joint_examples, open_parts
from p2pfl.app.inference.new_examples import new_examples, new_molecules, stored_examples
from p2pfl.app.inference.predictions import outputs_of, predictions, write_table
from p2pfl.app.inference.table_run import has_table_result, open_table_run
from p2pfl.app.inference.trained_model import TrainedModel, open_run
from p2pfl.app.inference.user_models import has_user_models, outputs_by_user
from p2pfl.app.runs.run_folder import read_mark
from p2pfl.app.terminal.console import writing
from p2pfl.data.dataset import Shard
from p2pfl.data.graphs.links import links_of
from p2pfl.data.names import matches
from p2pfl.data.specs import is_import_path
from p2pfl.errors import require
from p2pfl.learn.arithmetic import make_reproducible
from p2pfl.learn.evaluation.outputs import outputs_for
from p2pfl.text import one_line

__all__ = ["SEAT_HELP", "predict_command", "tell_notes"]

SEAT_HELP = "use the model of this node of a simulation, for algorithms that give each a model of its own"

_PARTIES = (
    "If the parties of a vertical course have their folders on different hosts, each runs this command with its own "
    "folder and its own table. Seat 0 gets the predictions, and needs --to. They find each other as in the training, "
    "with the same options for links, such as --listen, --peers, --identity and --network-key."
)

Found = tuple[Mapping[str, Sequence[object]], Mapping[str, Sequence[object]], npt.NDArray[np.bool_]]
"""The columns of the data, the predictions of the rows that have one, and which rows these are."""


def predict_command(arguments: list[str]) -> int:
    """Apply the final model of a run to new data, and write a CSV file: the columns of the data, the predicted class
    and the probability of each class, or the predicted number. Labels of pixels go into an .npz file."""
    parser = argparse.ArgumentParser(
        "p2pfl predict", description=predict_command.__doc__, epilog=_PARTIES, allow_abbrev=False
    )
    parser.add_argument("run", type=Path, metavar="RUN", help="the folder of a run, such as runs/NAME")
    parser.add_argument(
        "data",
        metavar="DATA",
        help="a table with the columns of the training data (the label may be missing), a folder of images, or an .npz "
        "file; with {seat} in its name, a table for each party of a vertical course",
    )
    parser.add_argument("--to", type=Path, metavar="FILE", help="write the table to this file, not to standard output")
    parser.add_argument("--id", metavar="COLUMN", help="write only this column of the data beside the predictions")
    parser.add_argument("--seat", type=int, metavar="N", help=SEAT_HELP)
    orders, unclear = ("day-first", "month-first", "year-first"), "how to read a date such as 01/02/2024"
    parser.add_argument("--data.dates", dest="dates", choices=orders, help=unclear)
    add_code(parser)
    options, rest = parser.parse_known_args(arguments)
    if options.to is not None:  # before minutes of work
        missing = f"--to: there is no folder {options.to.parent}; make it, or name another file"
        require(options.to.parent.is_dir(), missing)
        other = options.to.suffix.lower() in (".xlsx", ".xls", ".parquet")
        require(not other, f"--to is {options.to}, but predictions are written as CSV; name it {options.to.stem}.csv")
    make_reproducible()
    of_tables = has_table_result(options.run)
    joint = not of_tables and is_joint(options.run, options.code)
    require(not (joint and options.dates), "--data.dates is not for vertical runs; write dates like 2024-01-31")
    if joint and is_of_hosts(options.run):
        code, result = _of_parties(options, rest)
        if result is None:
            return code
        cells, found, whole = result
    elif of_tables:
        cells, found, whole = _of_table_run(parser.parse_args(arguments))
    else:
        parser.parse_args(arguments)  # refuses what is left
        by_user = not joint and options.seat is None and has_user_models(options.run, options.code)
        trained = None if joint else _opened(options, 1 if by_user else options.seat)
        if trained is not None and has_pixels(trained):
            return _write_pixels(options, trained)
        cells, found, whole = _joint(options) if trained is None else _single(options.data, trained, by_user=by_user)
    if options.id is not None:
        own = matches([options.id], cells).get(options.id, options.id)
        require(own in cells, f"--id is {options.id!r}, but the data have only {', '.join(map(repr, cells))}")
        cells = {options.id: cells[own]}
    if options.to is None:
        write_table(sys.stdout, cells, found, whole)
        return 0
    with writing("--to", options.to), options.to.open("w", encoding="utf-8", newline="") as file:
        write_table(file, cells, found, whole)
    sys.stderr.write(f"{whole.sum()} predictions are in {options.to}\n")
    return 0


def _of_table_run(options: argparse.Namespace) -> Found:
    run = open_table_run(options.run, options.seat, options.dates)
    rows = run.read(options.data)
    scores, whole = run.scores(rows.table)
    lacking = f"{len(whole) - whole.sum()} rows have empty cells, and get no prediction"
    tell_notes([*rows.notes, *[lacking] * (not whole.all())])
    outputs = torch.from_numpy(scores[whole])
    if run.model.predicts == "cluster":
        return rows.cells, {"cluster": outputs.long().tolist()}, whole
    if not whole.any():
        return rows.cells, {"relative risk" if run.model.predicts == "risk" else "predicted": []}, whole
    if run.model.predicts == "risk":
        return rows.cells, {"relative risk": predictions(outputs.exp(), ())["predicted"]}, whole
    return rows.cells, predictions(outputs.softmax(1) if run.classes else outputs, run.classes), whole


def _opened(options: argparse.Namespace, seat: int | None) -> TrainedModel:
    """The model of the run. Raises ConfigError if it predicts nothing that this command can write."""
    trained = open_run(options.run, options.code, seat)
    task, own = trained.kind.task, trained.config.data.task
    features = f"{options.run} has data.task 'contrastive', so its model gives features and no predictions"
    require(task != "contrastive", f"{features}; get them in Python, with p2pfl.load_run")
    unknown = is_import_path(own) and (task == "tagging" or has_pixels(trained))
    other = f"{options.run} has data.task {own if unknown else task!r}, whose outputs this command cannot read"
    require(not unknown and task not in ("spans", "sequences"), f"{other}; use p2pfl.load_run in Python")
    if options.dates:
        trained = replace(trained, inputs=replace(trained.inputs, own=replace(trained.inputs.own, dates=options.dates)))
    return trained


def _write_pixels(options: argparse.Namespace, trained: TrainedModel) -> int:
    named = options.to is not None and options.to.suffix == ".npz"
    require(named, f"{options.run} predicts for each pixel, which no table can hold; add --to predictions.npz")
    require(options.id is None, "--id is for tables; leave it out")
    arrays, notes = pixel_predictions(options.data, trained)
    tell_notes(notes)
    with writing("--to", options.to):
        np.savez_compressed(options.to, allow_pickle=False, **arrays)
    sys.stderr.write(f"{len(arrays['predicted'])} predictions are in {options.to}\n")
    return 0


def _single(source: str, trained: TrainedModel, *, by_user: bool) -> Found:
    if trained.kind.task == "tagging":
        cells, found, notes = token_predictions(source, trained)
        tell_notes(notes)
        return cells, found, np.ones(len(cells["row"]), np.bool_)
    if trained.kind.fields:
        return _of_store(source, trained)
    examples = new_examples(source, trained)
    tell_notes(examples.notes)
    outputs = (outputs_by_user if by_user else outputs_of)(trained, examples.x[examples.whole])
    return examples.cells, _columns(outputs, trained), examples.whole


def _of_store(source: str, trained: TrainedModel) -> Found:
    """Predict for examples that are put together for each batch. They are read as those of the run were."""
    if trained.config.data.smiles:
        shard, examples = new_molecules(Path(source).expanduser(), trained)
        cells, whole, notes = examples.cells, examples.whole, examples.notes
    else:
        dataset, notes = stored_examples(source, trained)
        shard = Shard(dataset, dataset.test_indices.sort().values)
        cells, whole = {"row": shard.indices.tolist()}, np.ones(len(shard), np.bool_)
        if (links := links_of(dataset)) is not None and links.pairs is not None:
            cells = dict(zip(("head", "tail"), links.pairs[:, shard.indices].tolist(), strict=True))
    tell_notes(notes)
    outputs = outputs_for(trained.params, trained.model, shard).values
    sentence = f"model.name {trained.config.model.name!r} does not return one tensor with a row for each example"
    require(isinstance(outputs, Tensor) and len(outputs) == len(shard), f"{sentence}; use p2pfl.load_run in Python")
    return cells, _columns(trained.in_label_units(outputs), trained), whole


def _columns(outputs: Tensor, trained: TrainedModel) -> dict[str, list[object]]:
    if trained.kind.task != "multilabel" and not trained.config.data.targets:
        return predictions(outputs, trained.kind.classes)
    word = "probability" if trained.kind.task == "multilabel" else "predicted"
    found = predictions(outputs.sigmoid() if word == "probability" else outputs, ())
    names = [f"{word} {name}" for name in trained.config.data.targets]
    return dict(zip(names or (name.replace("predicted", word) for name in found), found.values(), strict=True))


def _joint(options: argparse.Namespace) -> Found:
    model = open_parts(options.run, options.code)
    examples = joint_examples(options.data, model)
    tell_notes(examples.notes)
    return examples.cells, predictions(model.scores(examples.x), model.classes), examples.whole


def _of_parties(options: argparse.Namespace, rest: list[str]) -> tuple[int, Found | None]:
    """Predict together with the other parties of a vertical run. Returns the exit code; see `predict_jointly`."""
    from p2pfl.app.host.joint_prediction import predict_jointly  # noqa: PLC0415 - loads all that a host needs
    from p2pfl.app.host.service.process import ProcessOptions  # noqa: PLC0415 - the same

    mark = read_mark(options.run)
    leads = mark is not None and mark.seat == 0
    require(leads or options.to is None, "--to is for seat 0, which gets the predictions; leave it out here")
    require(not leads or options.to is not None, "--to is missing; name the file for the predictions of all rows")
    process = parse(ProcessOptions, rest, "p2pfl predict RUN DATA")
    code, found = predict_jointly(process, options.run, options.data, options.code)
    return code, None if found is None else (found.cells, predictions(found.scores, found.classes), found.whole)


def tell_notes(notes: Sequence[str]) -> None:
    """Print notes about data. They may quote names that a peer chose."""
    for note in notes:
        sys.stderr.write(f"note: {one_line(note)}\n")
