"""The command `p2pfl evaluate`: measures the final model of a run on labelled data."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import orjson
import torch
from torch import Tensor

from p2pfl.app.commands.predict import SEAT_HELP, tell_notes
from p2pfl.app.course.build import Setup
from p2pfl.app.course.config import Config
from p2pfl.app.course.new_rows import numbers_of
from p2pfl.app.course.options import add_code
from p2pfl.app.course.permission import refuse_code_from_elsewhere
from p2pfl.app.course.run_files import is_of_hosts
from p2pfl.app.inference.joint_model import JointModel, is_joint, joint_examples, open_parts, own_tests
from p2pfl.app.inference.new_examples import labelled_examples
from p2pfl.app.inference.offsite import put_into
from p2pfl.app.inference.table_run import has_table_result, open_table_run
from p2pfl.app.inference.trained_model import course_of, open_run, prepared_again, read_weights, weights_of
from p2pfl.app.inference.user_models import has_user_models, outputs_by_user
from p2pfl.app.runs.run_folder import read_mark
from p2pfl.compute.inline import Inline
from p2pfl.data.dataset import Dataset, Shard
from p2pfl.errors import ConfigError, UserError, require
from p2pfl.learn.arithmetic import make_reproducible
from p2pfl.learn.columns.joint_metrics import joint_metrics
from p2pfl.learn.evaluation.answers import check_language_metrics
from p2pfl.learn.evaluation.evaluate import evaluate
from p2pfl.learn.evaluation.metrics import check_metrics, measure
from p2pfl.learn.model import Model
from p2pfl.learn.models.pretrained import check_texts
from p2pfl.learn.specs import OF_ANSWERS, MetricsSpec
from p2pfl.text import json_line, one_line

__all__ = ["evaluate_command"]

Measured = tuple[int, Mapping[str, float]]
"""The number of examples, and the metrics by name."""


def evaluate_command(arguments: list[str]) -> int:
    """Measure the final model of a run on labelled data: the loss, the accuracy, and the metrics of the run."""
    parser = argparse.ArgumentParser("p2pfl evaluate", description=evaluate_command.__doc__)
    parser.add_argument("run", type=Path, metavar="RUN", help="the folder of a run, such as runs/NAME")
    parser.add_argument(
        "--data", metavar="DATA", help="labelled data, in a format of data.source; by default the test part of the run"
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--seat", type=int, metavar="N", help=SEAT_HELP)
    parser.add_argument("--metrics", nargs="+", metavar="NAME", help="measure these instead of the run's metrics.own")
    parser.add_argument(
        "--untrained",
        action="store_true",
        help="measure the model as it is built, without the run's training or model.start",
    )
    parser.add_argument("--into", metavar="MODEL", help="after offsite tuning: measure this whole model with the ends")
    add_code(parser)
    options = parser.parse_args(arguments)
    make_reproducible()
    whole = f"--into is set, but {options.run} has not trained the ends of an emulator; leave it out"
    require(not options.into or not (has_table_result(options.run) or is_joint(options.run, options.code)), whole)
    count, found = (_of_table_run if has_table_result(options.run) else _of_weights)(options)
    if options.json:
        row = {"run": str(options.run), "data": options.data, "num_examples": count, "metrics": found}
        sys.stdout.write(json_line(orjson.dumps(row)))
        return 0
    sys.stdout.write(f"{count} examples\n")
    for name, value in found.items():
        sys.stdout.write(f"{one_line(name)} {value:.4f}\n")
    return 0


def _of_weights(options: argparse.Namespace) -> Measured:
    joint = is_joint(options.run, options.code)
    alone = f"{options.run} has the part of one party, and an evaluation needs all; see p2pfl predict --help"
    require(not (joint and is_of_hosts(options.run)), alone)
    by_user = options.seat is None and not (joint or options.into) and has_user_models(options.run, options.code)
    several = f"--metrics and --untrained need a single model, but {options.run} has several parts; leave them out"
    require(not ((joint or by_user) and (options.metrics or options.untrained)), several)
    if by_user:
        return _by_user(options)
    if options.data:
        return (_joint_on_new if joint else _on_new)(options)
    return (_joint_on_own if joint else _on_own)(options)


def _of_table_run(options: argparse.Namespace) -> Measured:
    """Evaluate on new rows, or else on those that the sites on this host have held out; on all, if there are none."""
    run = open_table_run(options.run, options.seat)
    name, model = run.config.course.name, run.model
    require(model.predicts != "cluster", f"{name} has no label to measure against; p2pfl predict gives the clusters")
    require(not options.untrained, f"--untrained is for networks, as {name} starts from no model; leave it out")
    ranks = model.predicts == "risk"
    require(not (ranks and options.metrics), f"--metrics is set, but {name} has only its concordance; leave it out")
    own = MetricsSpec(tuple(options.metrics)).own if options.metrics else ()
    nothing = torch.zeros(0, dtype=torch.int64)
    check_metrics(own, Dataset(name, nothing[:, None], nothing, tuple(run.classes), nothing, nothing))
    if options.data:
        rows = run.read(options.data, labelled=True)
        tell_notes(rows.notes)
        return run.measured([rows.table], own)
    refuse_code_from_elsewhere(options.run, run.config, options.code)
    tables = [(table, model.held_out(table)) for table in _setup(options, run.config).tables.values()]
    require(bool(tables), f"{options.run} is of a node without rows; name a table with --data")
    if tables[0][1] is None:
        tell_notes(["these are the training rows, so the model will do less well on new ones; name those with --data"])
    return run.measured([table if held is None else table.take(held) for table, held in tables], own)


def _on_new(options: argparse.Namespace) -> Measured:
    trained = open_run(options.run, options.code, options.seat)
    dataset, notes = labelled_examples(options.data, trained)
    tell_notes(notes)
    return _measured(options, trained.config, trained.model, trained.params, dataset.test)


def _on_own(options: argparse.Namespace) -> Measured:
    """Evaluate on the test part of the run's own data; a client's model on the client's part, if it has one."""
    config = course_of(options.run, options.code)
    mark = read_mark(options.run)
    seat = options.seat if mark is None else mark.seat
    setup = _setup(options, config).at(seat)
    params = read_weights(setup.model, *weights_of(options.run, config, options.seat))
    learner = None if seat is None else setup.learner(seat, Inline())
    shard = setup.dataset.test if learner is None else learner.own_test or learner.validation or setup.dataset.test
    return _measured(options, setup.config, setup.model, params, shard)


def _measured(options: argparse.Namespace, config: Config[Any], model: Model, params: Tensor, shard: Shard) -> Measured:
    own = config.metrics.own
    if options.into:
        model = put_into(open_run(options.run, options.code, options.seat), options.into).model
    check_texts(model.module, shard.dataset)
    if options.metrics:
        own = MetricsSpec(tuple(options.metrics)).own
        check_metrics(own, shard.dataset)
        check_language_metrics(own, config.data, model)
    if set(own) & set(OF_ANSWERS):
        tell_notes([f"the model answers the questions in {len(shard)} rows, which may take minutes"])
    found = evaluate(model.initial if options.untrained else params, model, shard, own=own)
    return found.num_examples, found.figures


def _by_user(options: argparse.Namespace) -> Measured:
    """Evaluate ratings, each with the model of the client that has the user."""
    trained = open_run(options.run, options.code, seat=1)
    if options.data:
        dataset, notes = labelled_examples(options.data, trained)
        tell_notes(notes)
    else:
        dataset = _setup(options, trained.config).dataset
    x, y = dataset.batch(dataset.test_indices)
    outputs = outputs_by_user(trained, x)
    own = measure([*dict.fromkeys(("rmse", *trained.config.metrics.own))], outputs, y, x[:, 0])
    return len(y), {"loss": float(trained.model.loss(outputs, y)), **own}


def _joint_on_new(options: argparse.Namespace) -> Measured:
    model = open_parts(options.run, options.code)
    examples = joint_examples(options.data, model, labelled=True)
    tell_notes(examples.notes)
    assert examples.labels is not None, "they were asked for"
    examples.labels.require()
    y = examples.labels.codes(model.classes, "the data of the run") if model.classes else numbers_of(examples.labels)
    return _joint_figures(model, examples.x, torch.from_numpy(y[examples.whole]))


def _joint_on_own(options: argparse.Namespace) -> Measured:
    model = open_parts(options.run, options.code)
    return _joint_figures(model, *own_tests(_setup(options, model.config)))


def _joint_figures(model: JointModel, x: Mapping[int, Tensor], y: Tensor) -> Measured:
    scores, absolute = model.scores(x), model.config.course.absolute
    usual = joint_metrics(scores.double().numpy(), y.double().numpy(), len(model.classes), absolute=absolute)
    return len(scores), {**usual, **measure(model.config.metrics.own, scores, y)}


def _setup(options: argparse.Namespace, config: Config[Any]) -> Setup:
    try:
        return prepared_again(options.run, config)
    except UserError as error:
        raise ConfigError(
            f"the data of {options.run} cannot be read again: {error}; name others with --data"
        ) from error
