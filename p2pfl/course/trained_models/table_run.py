"""Opens the model that a method on tables has left in report.json, and applies it to new rows."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
import numpy as np
import numpy.typing as npt

from p2pfl.course.catalogue import entry_of
from p2pfl.course.config import Config, stored_course
from p2pfl.course.model_inputs import WHOLE, read_inputs
from p2pfl.course.run_files import REPORT
from p2pfl.course.runs.method_results import method_of, reading_result, result_of
from p2pfl.course.trained_models.predicted_rows import log_chances
from p2pfl.data.limits import within_memory
from p2pfl.data.site_table import Numbers, SiteTable
from p2pfl.data.specs import SiteSpec, is_table
from p2pfl.errors import ConfigError, require
from p2pfl.journal.json_lines import object_of
from p2pfl.learn.metrics.definitions import METRICS
from p2pfl.tables.results.method_result import TableModel
from p2pfl.tables.variables.design import Feature, is_stratum
from p2pfl.tables.variables.measuring import concordance_quality, label_predictions, risk_totals

if TYPE_CHECKING:
    from p2pfl.course.building.new_rows import NewTable
    from p2pfl.course.trained_models.raw_table import RawTable

__all__ = ["TableRun", "has_table_result", "open_table_run"]


def has_table_result(folder: Path) -> bool:
    """Whether a folder is that of a method on tables that has ended."""
    return "result_hash" in object_of(folder / REPORT)


@dataclass(frozen=True, slots=True, eq=False)
class TableRun:
    """The model of a run, and the way in which its site reads tables."""

    config: Config[Any]
    spec: SiteSpec
    model: TableModel

    @property
    def classes(self) -> list[str]:
        """The classes that it predicts; empty if it predicts something else."""
        label = self.model.design.label
        return label.values or [] if label is not None and self.model.predicts == "label" else []

    @property
    def inputs(self) -> list[Feature]:
        """The features, and any offset."""
        design = self.model.design
        return [*design.features, *filter(None, [design.roles.get("offset")])]

    @property
    def table(self) -> RawTable:
        """The columns that it reads."""
        from p2pfl.course.trained_models.raw_table import RawColumn, RawTable  # noqa: PLC0415 - loads polars

        columns = [
            RawColumn(each.name, "date" if each.date else "number")
            if each.values is None
            else RawColumn(each.name, "category", tuple(each.values))
            for each in self.inputs
        ]
        return RawTable(columns, self.spec)

    def read(self, source: str, *, labelled: bool = False, frame: Any = None) -> NewTable:
        """Read new rows from a file, or from a data frame with this name. Raises ConfigError."""
        from p2pfl.course.building.new_rows import read_features  # noqa: PLC0415 - loads polars

        path, design = Path(source).expanduser(), self.model.design
        if frame is None:
            require(path.exists(), f"there is no file or folder {path}; the path is relative to {Path.cwd()}")
            require(is_table(path), f"{path} is no table; give one with the columns of the run, such as a .csv")
        roles = design.roles.items() if labelled else ()
        time = [each for role, each in roles if role in ("time", "entry")]
        time += [Feature(name=each.name, values=[]) for role, each in roles if is_stratum(role)]
        with within_memory(path):
            return read_features(path, self.spec, [*self.inputs, *time], design.label if labelled else None, frame)

    def scores(self, table: SiteTable) -> tuple[Numbers, npt.NDArray[np.bool_]]:
        """The result of `TableModel.scores`, and whether each row has a prediction."""
        with reading_result(self.config.course.name):
            scores = self.model.scores(table)
        return scores, ~np.isnan(np.column_stack([scores])).any(1) & self.model.design.kept(table)

    def measured(self, tables: Sequence[SiteTable], wanted: Sequence[str]) -> tuple[int, Mapping[str, float]]:
        """The number of rows with a label and a prediction, and their metrics. Raises ConfigError."""
        design, scores = self.model.design, [self.scores(table)[0] for table in tables]
        if self.model.predicts == "risk":
            totals = sum((risk_totals(design, *each) for each in zip(scores, tables, strict=True)), np.zeros(4))
            quality = concordance_quality(totals)
            if quality is None:
                raise ConfigError("no row of the data outlives an event, so there is no concordance; give more rows")
            return quality.rows, quality.metrics
        found = label_predictions(np.concatenate(scores), np.concatenate([design.labels(each) for each in tables]))
        require(len(found.targets) > 0, "the data have no row with a label that the model can be applied to")
        outputs = found.outputs.astype(np.float64)
        if not self.classes:
            return len(outputs), _metrics(("rmse", "mae", *wanted), outputs, found.targets[:, 0])
        own = [*["auc"] * (len(self.classes) == len(np.unique(found.targets)) == 2), *wanted]
        loss = -log_chances(outputs)[np.arange(len(outputs)), found.targets.astype(np.int64)].mean()
        usual = {"loss": float(loss), "accuracy": found.value("accuracy")}
        return len(outputs), {**usual, **_metrics(own, outputs, found.targets)}

    def preparation(self) -> bytes:
        """The content of columns.json: all that another program needs to turn a table into the model's terms."""
        design = self.model.design
        described = {
            "columns": [_described(each) for each in self.inputs],
            "terms": design.terms(),
            "label": None if design.label is None else design.label.name,
            "classes": self.classes,
        }
        return msgspec.json.format(msgspec.json.encode(described))


def _metrics(paths: Sequence[str], outputs: Numbers, targets: npt.NDArray[Any]) -> dict[str, float]:
    """Each metric that has a finite value, by its name. Only a function of the user's own gets tensors."""
    found: dict[str, float] = {}
    for path in dict.fromkeys(paths):
        if ":" in path:
            import torch  # noqa: PLC0415 - see above

            from p2pfl.learn.evaluation.metrics import measure  # noqa: PLC0415 - loads torch

            found |= measure([path], torch.from_numpy(outputs), torch.from_numpy(targets))
        else:
            found[path] = METRICS[path].of(outputs, targets[:, None] if targets.dtype.kind == "f" else targets)
    return {name: value for name, value in found.items() if np.isfinite(value)}


def _described(feature: Feature) -> dict[str, object]:
    if feature.values is not None:
        return {"name": feature.name, "kind": "categories", "values": feature.values}
    kind = "date" if feature.date else "number"
    mean, deviation = (feature.mean, feature.deviation) if feature.deviation else (None, None)  # only kmeans needs them
    return {"name": feature.name, "kind": kind, "mean": mean, "deviation": deviation}


def open_table_run(folder: Path, seat: int | None = None, dates: str | None = None) -> TableRun:
    """Open the model of a folder that `has_table_result`. `dates`: see `data.dates`. Raises ConfigError."""
    report = object_of(folder / REPORT)
    name, model = method_of(report), result_of(report)
    if not isinstance(model, TableModel):
        whose = name if entry_of(name).kind != "own" else "a method of your own"
        raise ConfigError(f"{folder} is a run of {whose}, which makes no model; p2pfl report shows its result")
    require(seat is None, f"--seat is {seat}, but all nodes of {name} have the same model; leave it out")
    config, stored = stored_course(folder), read_inputs(folder).get(WHOLE)
    spec = SiteSpec.of(config.data, None if stored is None else stored.own)
    spec = spec if stored is None else replace(spec, spellings=stored.spellings)
    computed = {each.name: each.expression for each in model.design.features if each.expression}
    spec = replace(spec, derive=spec.derive | computed)  # only the model has the knots that the run has found
    return TableRun(config, SiteSpec.of(spec, replace(spec.own, dates=dates)) if dates else spec, model)
