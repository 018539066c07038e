"""Cross-validation: simulates a course again without each fold of its rows, or without each site, and measures there.

The interval of the mean allows for the rows that the trainings share: C. Nadeau and Y. Bengio, "Inference for the
Generalization Error", Machine Learning 52, 2003, https://doi.org/10.1023/A:1024068626366.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from statistics import fmean, stdev
from typing import TYPE_CHECKING, Any

import msgspec
import numpy as np

from p2pfl.course.build import Setup
from p2pfl.course.building.seats import build_topology, training_seats
from p2pfl.course.building.setup import with_budgets
from p2pfl.course.config import Config, check_config
from p2pfl.course.progress.words import measured
from p2pfl.course.runs.method_results import result_of
from p2pfl.course.runs.verdict_lines import verdict_value
from p2pfl.course.simulation.run import Outcome, simulate
from p2pfl.data.draws import Flags, row_keys
from p2pfl.data.held_out import RowUnits, copies, held_out
from p2pfl.data.site_table import SiteTable
from p2pfl.errors import P2pflError, require
from p2pfl.learn.evaluation.predictions import Predictions
from p2pfl.sim.report import Round
from p2pfl.tables.regression.tails import critical_value
from p2pfl.tables.results.method_result import TableModel
from p2pfl.tables.variables.measuring import concordance_quality, label_predictions, risk_totals

if TYPE_CHECKING:
    from p2pfl.compute.job import Compute

__all__ = ["check_folds", "cross_validation"]

_TOO_SMALL = "it has fewer persons or rows than course.min_rows; use fewer folds"
_Rows = Mapping[int, Any]
"""The `Shard` or the `SiteTable` of each seat."""


def check_folds(setup: Setup, folds: int) -> None:
    """Raise ConfigError if the course cannot be run in so many folds. 0: in one for each site."""
    config, option = setup.config, "--folds" if folds else "--leave-site-out"
    graph = setup.kind.trains and _is_graph(setup)
    shared = graph or setup.parts or setup.variants or setup.public or config.partition.scheme == "bootstrap"
    require(not shared, f"{option} needs sites with rows of their own, and one kind of model; leave it out")
    labelled = config.shape.entry.has_label and not (
        setup.kind.trains and (setup.dataset.vocabulary or setup.dataset.task)
    )
    require(labelled, f"{option} needs a model that predicts one class or number for each row; leave it out")
    units = sum(each.units for each in (setup.tables or setup.shards).values())
    require(folds <= units, f"--folds is {folds}, but only {units:,} persons or rows are trained on; lower it")
    if not folds:
        personal = config.shape.entry.kind == "personal" or bool(config.shape.settings.private)
        require(not personal, f"{option} needs a global model, but each site has its own here; use --folds")
        numbered = config.nodes or config.attack.name or config.metrics.groups or config.topology.file
        require(not numbered, f"{option} changes the seats, but the course names some by their numbers; use --folds")
        rows = _all_rows(setup)
        require(len(rows) > 1, f"{option} needs two sites with rows; raise topology.n")
        _with_rows(setup, dict(list(rows.items())[1:]))


def _is_graph(setup: Setup) -> bool:
    from p2pfl.data.stores.linked import LinkedStore  # noqa: PLC0415 - loads torch

    return setup.dataset.edges is not None or isinstance(setup.dataset.store, LinkedStore)


def cross_validation(
    setup: Setup, compute: Compute, report: Mapping[str, Any], folds: int, step: Callable[[str, Round], None]
) -> dict[str, Any]:
    """The entry `cross_validation` for a report.json with these contents. Its metric is that of the verdict.

    `folds`: as in `check_folds`. `step` is told the name of the fold and each round that ends.
    """
    model, rows = result_of(report), _all_rows(setup)
    table_model = model if isinstance(model, TableModel) else None
    by = verdict_value(report)[0] or _usual_metric(setup, table_model)
    units = _units(rows, table_model)
    found = []
    for name, trained, measured_on in _folds(rows, units, folds, setup.config):
        held = {seat: each for seat, each in measured_on.items() if len(each)}
        try:
            known = {seat: each for seat, each in trained.items() if len(each)}  # a site may begin in a later period
            require(bool(held and known), "no site has rows for it, or before it; use fewer folds")
            least = 0 if table_model is None else table_model.design.min_rows
            require(sum(each.units for each in held.values()) >= least, _TOO_SMALL)
            course = _with_rows(setup, known)
            outcome = simulate(course, compute, partial(step, name))
            require(not outcome.divergence, outcome.divergence)
            outcome = outcome if known.keys() == rows.keys() else replace(outcome, own={})  # these seats are others
            value, reason = _measured(course, outcome, held, by, table_model), "its rows or predictions give no value"
        except P2pflError as error:
            value, reason = math.nan, str(error)
        found.append(_Fold(name, sum(map(len, held.values())), value, "" if math.isfinite(value) else reason))
    return _summary(
        found, by, units.words if folds else "one site at a time" + ", in the latest period" * (units.kind == "times")
    )


@dataclass(frozen=True, slots=True)
class _Fold:
    name: str
    rows: int
    value: float
    failure: str


def _usual_metric(setup: Setup, model: TableModel | None) -> str:
    """The metric of a run that has held out too few rows for a verdict."""
    if model is not None and model.predicts == "risk":
        return "concordance"
    classes = setup.dataset.classes if model is None or model.design.label is None else model.design.label.values
    return "rmse" if not classes else "auc" if len(classes) == 2 else "accuracy"


def _all_rows(setup: Setup) -> _Rows:
    """The rows of each site, with its part of those that the course holds out."""
    if not setup.kind.trains:  # course.patience holds out the latest rows of each fold
        return {
            seat: replace(each, timeline=each.timeline and each.timeline.unfixed) for seat, each in setup.tables.items()
        }
    import torch  # noqa: PLC0415 - only examples need it

    from p2pfl.data.partition import Shards, partition_test  # noqa: PLC0415 - loads torch

    shards, spec = list(setup.shards.values()), setup.config.partition
    if all(each.dataset is setup.dataset for each in shards):
        dealt = Shards(setup.dataset, len(shards), lambda at: shards[at].indices.numpy(), lambda at: shards[at].shift)
        tests = list(partition_test(setup.dataset, spec, dealt, setup.config.seed))
    else:
        tests = [each.dataset.test for each in shards]
    return {
        seat: replace(shard, indices=torch.cat([shard.indices, test.indices]))
        for seat, shard, test in zip(setup.shards, shards, tests, strict=True)
    }


def _units(rows: _Rows, model: TableModel | None) -> RowUnits:
    """The units of the rows of all sites, one site after the other."""
    if model is None:
        parts = [shard.row_units for shard in rows.values()]
        kind = max(parts, key=lambda each: each.kind != "rows").kind
        keys = np.concatenate([each.keys if kind == "times" else each.clusters for each in parts])
        single = np.repeat([each.kind == "rows" for each in parts], [len(each.keys) for each in parts])
        return RowUnits(kind, np.where(single, np.arange(len(keys)), keys))
    tables: list[SiteTable] = list(rows.values())
    if times := [table.timeline.keys for table in tables if table.timeline]:
        return RowUnits("times", np.concatenate(times))
    patients = [table.patients.keys for table in tables if table.patients]
    if len(patients) == len(tables):
        return RowUnits("persons", np.concatenate(patients))
    if persons := [table.persons for table in tables if table.persons is not None]:
        return RowUnits("persons", np.concatenate(persons))
    design = model.design
    cells = np.hstack([[*design.cells(table), design.labels(table)] for table in tables])
    return copies(row_keys(cells, cells.shape[1]), cells) or RowUnits("rows", np.arange(cells.shape[1]))


def _folds(rows: _Rows, units: RowUnits, count: int, config: Config[Any]) -> Iterator[tuple[str, _Rows, _Rows]]:
    """The name of each fold, its training rows and its held-out rows. A period is predicted from earlier ones only."""
    timed, sites = units.kind == "times", np.arange(len(rows)).repeat([len(each) for each in rows.values()])

    def taken(flags: Flags, without: int = -1) -> dict[int, Any]:
        return {seat: rows[seat].take(flags[sites == at]) for at, seat in enumerate(rows) if at != without}

    if count:
        parts = count + timed
        numbers = np.sum([held_out(units, cut / parts, config.seed, strata=sites) for cut in range(1, parts)], 0)
        for fold in range(timed, parts):
            yield (
                f"fold {fold + 1 - timed}",
                taken(numbers < fold if timed else numbers != fold),
                taken(numbers == fold),
            )
        return
    fixed = replace(units, start=config.data.test_start)
    for at, (seat, own) in enumerate(rows.items()):
        barred = held_out(fixed, config.data.test_share, 0) if timed else np.isin(units.keys, units.keys[sites == at])
        yield getattr(own, "name", "") or f"seat {seat}", taken(~barred, without=at), taken(barred & (sites == at))


def _with_rows(setup: Setup, rows: _Rows) -> Setup:
    """The course on these rows, with fewer seats if a site is left out. Raises ConfigError."""
    config, topology = setup.config, setup.topology
    if (
        setup.kind.answers_questions and config.privacy.plain
    ):  # the sums are the same without masks, which need three sites
        config = replace(config, course=replace(config.course, privacy="plain"))
    if config.shape.settings.holdout and not config.shape.settings.patience:
        config = replace(config, course=replace(config.course, holdout=0.0))
    if fewer := len(setup.tables or setup.shards) - len(rows):
        if topology.n - fewer == 1 and config.shape.settings.server_trains:  # a course needs two nodes
            config, fewer = replace(config, course=replace(config.course, server_trains=False)), fewer - 1
        config = replace(config, topology=replace(config.topology, n=topology.n - fewer))
        check_config(config)
        topology = build_topology(config)
    seated = dict(zip(training_seats(config, topology.union), rows.values(), strict=True))
    course = replace(setup, config=config, topology=topology, tests={}, budgets=None)
    course = with_budgets(replace(course, shards=seated) if setup.kind.trains else replace(course, tables=seated))
    course.check()
    return course


def _measured(setup: Setup, outcome: Outcome, held: _Rows, by: str, like: TableModel | None) -> float:
    """The metric on the held-out rows. Those of a seat are predicted by the model that it ends with."""
    if like is None:
        from p2pfl.learn.evaluation.outputs import predictions_of  # noqa: PLC0415 - loads torch

        parts = [predictions_of(outcome.own.get(seat, outcome.params), setup.model, held[seat]) for seat in held]
        return Predictions.joined(parts).value(by)
    model = msgspec.json.decode(outcome.result, type=type(like))
    if model.predicts == "risk":
        totals = np.sum([risk_totals(model.design, model.scores(table), table) for table in held.values()], 0)
        return math.nan if (quality := concordance_quality(totals)) is None else quality.metrics[by]
    parts = [label_predictions(model.scores(table), model.design.labels(table)) for table in held.values()]
    return Predictions.joined(parts).value(by)


def _summary(folds: list[_Fold], by: str, split: str) -> dict[str, Any]:
    values = [each.value for each in folds if not each.failure]
    lines = [f"{each.name}, {each.rows:,} rows: {each.failure or measured({by: each.value})}" for each in folds]
    found = {"by": by, "split": split, "folds": msgspec.to_builtins(folds)}
    if (count := len(values)) < 2:
        return found | {"lines": ["none, because fewer than two folds have a value", *lines]}
    mean, half = fmean(values), critical_value(count - 1) * stdev(values) * math.sqrt(1 / count + 1 / (count - 1))
    low, high = max(0.0, mean - half), min(math.inf if by == "rmse" else 1.0, mean + half)
    first = f"{measured({by: mean})} (95 % interval {low:.4f} to {high:.4f}), the mean of {count} folds: {split}"
    return found | {"mean": mean, "interval": (low, high), "lines": [first, *lines]}
