"""Predicts with the result of a method on tables, measures it and exports it. No torch."""

from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import cached_property

import numpy as np

from p2pfl.course.permission import refuse_code_from_elsewhere
from p2pfl.course.trained_models.predicted_rows import (
    PredictedRows,
    class_columns,
    log_chances,
    number_columns,
    tell_notes,
)
from p2pfl.course.trained_models.table_run import TableRun, open_table_run
from p2pfl.errors import require
from p2pfl.learn.metrics.definitions import metrics_for
from p2pfl.learn.specs import MetricsSpec
from p2pfl.results.inference.predictor import Measured, Predictor, Scoring

__all__ = ["TablePredictor"]


class TablePredictor(Predictor):
    """The result of a method on tables."""

    formats = ("native", "onnx")  # native: the files of its result

    @cached_property
    def _run(self) -> TableRun:
        run = open_table_run(self.folder, self.seat, self.dates)
        plain = replace(run.spec.own, computed={}, dictionary={})
        return replace(run, spec=replace(run.spec, own=plain, spellings=())) if self.probing else run

    def predict(self, source: str) -> PredictedRows:
        run = self._run
        rows = run.read(source)
        scores, whole = run.scores(rows.table)
        lacking = f"{len(whole) - whole.sum()} rows have empty cells, and get no prediction"
        outputs = scores[whole]
        if run.model.predicts == "cluster":
            found: dict[str, Collection[object]] = {"cluster": outputs.astype(np.int64)}
        elif not whole.any():
            found = {"relative risk" if run.model.predicts == "risk" else "predicted": []}
        elif run.model.predicts == "risk":
            found = {"relative risk": number_columns(np.exp(outputs))["predicted"]}
        elif run.classes:
            found = class_columns(np.exp(log_chances(outputs)), run.classes)
        else:
            found = number_columns(outputs)
        return PredictedRows(rows.cells, found, whole, (*rows.notes, *[lacking] * (not whole.all())))

    def evaluate(self, asked: Scoring) -> Measured:
        self._refuse_into(asked)
        run = self._run
        name, model = run.config.course.name, run.model
        require(
            model.predicts != "cluster", f"{name} has no label to measure against; p2pfl predict gives the clusters"
        )
        require(not asked.untrained, f"--untrained is for networks, as {name} starts from no model; leave it out")
        ranks = model.predicts == "risk"
        require(not (ranks and asked.metrics), f"--metrics is set, but {name} has only its concordance; leave it out")
        own = MetricsSpec(tuple(asked.metrics)).own if asked.metrics else ()
        _check_metrics(own, "classes" if run.classes else "numbers")
        if asked.data:
            rows = run.read(asked.data, labelled=True)
            tell_notes(rows.notes)
            return run.measured([rows.table], own)
        refuse_code_from_elsewhere(self.folder, run.config, self.code)
        tables = [(table, model.held_out(table)) for table in self._setup(run.config).tables.values()]
        require(bool(tables), f"{self.folder} is of a node without rows; name a table with --data")
        if tables[0][1] is None:
            note = "these are the training rows, so the model will do less well on new ones; name those with --data"
            tell_notes([note])
        return run.measured([table if held is None else table.take(held) for table, held in tables], own)

    def export(self, formats: Collection[str]) -> dict[str, bytes]:
        from p2pfl.results.inference.table_export import table_files  # noqa: PLC0415 - only an export needs it

        probed = replace(self, probing=True)
        return table_files(probed._run, formats, probed.predict)


def _check_metrics(paths: Sequence[str], targets: str) -> None:
    """Raise ConfigError for a function that does not exist, or a built-in metric that these targets rule out."""
    fitting = metrics_for(targets)
    for path in paths:
        if ":" in path:
            from p2pfl.learn.evaluation.metrics import own_metric  # noqa: PLC0415 - such a function takes tensors

            own_metric(path)
        else:
            unsuited = f"metrics.own {path!r} does not suit these data, whose targets are {targets}"
            require(path in fitting, f"{unsuited}; choose from {', '.join(fitting)}")
