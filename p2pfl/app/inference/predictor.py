"""`open_model` gives the model of any run as a `Predictor`, which predicts, is measured, and is exported."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import torch
from torch import Tensor

from p2pfl.app.course.build import Setup
from p2pfl.app.course.building.new_rows import numbers_of
from p2pfl.app.course.config import Config
from p2pfl.app.course.permission import refuse_code_from_elsewhere
from p2pfl.app.course.run_files import SEATS, is_of_hosts
from p2pfl.app.inference.by_place import pixel_predictions, token_predictions
from p2pfl.app.inference.export_files import network_files, table_files
from p2pfl.app.inference.joint_model import is_joint, joint_examples, open_joined, open_parts, own_tests
from p2pfl.app.inference.new_examples import labelled_examples, new_examples, new_molecules, stored_examples
from p2pfl.app.inference.offsite import put_into
from p2pfl.app.inference.predictions import PredictedRows, named_outputs, outputs_of, predictions, tell_notes
from p2pfl.app.inference.table_run import TableRun, has_table_result, open_table_run
from p2pfl.app.inference.trained_model import (
    TrainedModel,
    course_of,
    inputs_in,
    open_run,
    prepared_again,
    read_weights,
    trains_in_part,
    weights_of,
)
from p2pfl.app.runs.run_folder import read_mark
from p2pfl.compute.inline import Inline
from p2pfl.data.dataset import Dataset, Shard
from p2pfl.data.graphs.links import links_of
from p2pfl.data.specs import is_import_path
from p2pfl.errors import ConfigError, UserError, require
from p2pfl.learn.columns.joint_metrics import joint_metrics
from p2pfl.learn.evaluation.answers import check_language_metrics
from p2pfl.learn.evaluation.evaluate import evaluate
from p2pfl.learn.evaluation.metrics import check_metrics, measure
from p2pfl.learn.evaluation.outputs import outputs_for
from p2pfl.learn.model import Model
from p2pfl.learn.models.pretrained import check_texts
from p2pfl.learn.specs import OF_ANSWERS, MetricsSpec

__all__ = ["Predictor", "Scoring", "open_model"]

_BY_PIXEL = ("segmentation", "masks")

Measured = tuple[int, Mapping[str, float]]
"""The number of examples, and the metrics by name."""


@dataclass(frozen=True, slots=True)
class Scoring:
    """The options of `p2pfl evaluate`."""

    data: str | None = None
    metrics: Sequence[str] | None = None
    untrained: bool = False
    into: str | None = None


@dataclass(frozen=True, eq=False)
class Predictor(ABC):
    """The final model of a run. Its methods raise ConfigError for what the model cannot do, and for bad data."""

    folder: Path
    code: Collection[str]
    seat: int | None
    dates: str | None
    probing: bool = False  # the probes of an export have the codes and units of the course, not the site's own
    formats: ClassVar[tuple[str, ...]] = ("torch", "onnx")

    @property
    def needs_parties(self) -> bool:
        """Whether the folder has only one party's part, so that all parties have to predict together."""
        return False

    @property
    def has_pixels(self) -> bool:
        """Whether predictions are arrays, which no table can hold."""
        return False

    @abstractmethod
    def predict(self, source: str) -> PredictedRows:
        """Apply the model to the examples in a file or folder."""

    @abstractmethod
    def evaluate(self, asked: Scoring) -> Measured:
        """Measure the model on labelled data, or else on the rows that the run has held out."""

    @abstractmethod
    def export(self, formats: Collection[str]) -> dict[str, bytes]:
        """The files for other programs, by name. Each model among them has predicted probe rows as `predict` does."""

    def _setup(self, config: Config[Any]) -> Setup:
        try:
            return prepared_again(self.folder, config)
        except UserError as error:
            mend = "name others with --data"
            raise ConfigError(f"the data of {self.folder} cannot be read again: {error}; {mend}") from error

    def _refuse_into(self, asked: Scoring) -> None:
        sentence = f"--into is set, but {self.folder} has not trained the ends of an emulator; leave it out"
        require(not asked.into, sentence)

    def _require_single(self, asked: Scoring) -> None:
        sentence = f"--metrics and --untrained need a single model, but {self.folder} has several parts; leave them out"
        require(not (asked.metrics or asked.untrained), sentence)


def open_model(
    folder: Path, code: Collection[str] = (), seat: int | None = None, dates: str | None = None
) -> Predictor:
    """The model of a run of any kind. `code` and `seat`: see `open_run`; `dates`: see `data.dates`."""
    if has_table_result(folder):
        return _TablePredictor(folder, code, seat, dates)
    if not is_joint(folder, code):
        return _NetworkPredictor(folder, code, seat, dates)
    require(not dates, "--data.dates is not for vertical runs; write dates like 2024-01-31")
    return _JointPredictor(folder, code, seat, dates)


class _TablePredictor(Predictor):
    """The result of a method on tables."""

    formats = ("native", "onnx")  # native: the files of its result

    @cached_property
    def _run(self) -> TableRun:
        run = open_table_run(self.folder, self.seat, self.dates)
        return replace(run, spec=replace(run.spec, own=replace(run.spec.own, computed={}))) if self.probing else run

    def predict(self, source: str) -> PredictedRows:
        run = self._run
        rows = run.read(source)
        scores, whole = run.scores(rows.table)
        lacking = f"{len(whole) - whole.sum()} rows have empty cells, and get no prediction"
        outputs = torch.from_numpy(scores[whole])
        if run.model.predicts == "cluster":
            found = {"cluster": outputs.long().tolist()}
        elif not whole.any():
            found = {"relative risk" if run.model.predicts == "risk" else "predicted": []}
        elif run.model.predicts == "risk":
            found = {"relative risk": predictions(outputs.exp(), ())["predicted"]}
        else:
            found = predictions(outputs, run.classes)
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
        nothing = torch.zeros(0, dtype=torch.int64)
        check_metrics(own, Dataset(name, nothing[:, None], nothing, tuple(run.classes), nothing, nothing))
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
        return table_files(self._run, formats, replace(self, probing=True).predict)


class _JointPredictor(Predictor):
    """The parts of a vertical course."""

    @property
    def needs_parties(self) -> bool:
        return is_of_hosts(self.folder)

    def predict(self, source: str) -> PredictedRows:
        model = open_parts(self.folder, self.code)
        x, rows = joint_examples(source, model)
        return PredictedRows(rows.cells, predictions(model.scores(x), model.classes), rows.whole, rows.notes)

    def evaluate(self, asked: Scoring) -> Measured:
        self._refuse_into(asked)
        alone = f"{self.folder} has the part of one party, and an evaluation needs all; see p2pfl predict --help"
        require(not self.needs_parties, alone)
        self._require_single(asked)
        model = open_parts(self.folder, self.code)
        if asked.data:
            x, rows = joint_examples(asked.data, model, labelled=True)
            tell_notes(rows.notes)
            labels = rows.labels
            assert labels is not None, "they were asked for"
            labels.require()
            cells = labels.codes(model.classes, "the data of the run") if model.classes else numbers_of(labels)
            y = torch.from_numpy(cells[rows.whole])
        else:
            x, y = own_tests(self._setup(model.config))
        scores, absolute = model.scores(x), model.config.course.absolute
        usual = joint_metrics(scores.double().numpy(), y.double().numpy(), len(model.classes), absolute=absolute)
        return len(scores), {**usual, **measure(model.config.metrics.own, scores, y)}

    def export(self, formats: Collection[str]) -> dict[str, bytes]:
        return network_files(open_joined(self.folder, self.code), formats, replace(self, probing=True).predict)


class _NetworkPredictor(Predictor):
    """A network, or in some runs on ratings one for each client."""

    @cached_property
    def _by_user(self) -> bool:
        """Whether each client has a model for its own users only, and the folder has them all."""
        if self.seat is not None or is_of_hosts(self.folder) or not (self.folder / SEATS).exists():
            return False
        config = course_of(self.folder, self.code)
        return trains_in_part(config) and any(part.kind.sizes for part in inputs_in(self.folder, config).values())

    @cached_property
    def _trained(self) -> TrainedModel:
        found = open_run(self.folder, self.code, 1 if self._by_user else self.seat)
        own = replace(found.inputs.own, dates=self.dates) if self.dates else found.inputs.own
        return replace(found, inputs=replace(found.inputs, own=replace(own, computed={}) if self.probing else own))

    @property
    def has_pixels(self) -> bool:
        return self._readable().kind.task in _BY_PIXEL

    def _readable(self) -> TrainedModel:
        """The model, unless it predicts nothing that `predict` can write."""
        task, own = self._trained.kind.task, self._trained.config.data.task
        features = f"{self.folder} has data.task 'contrastive', so its model gives features and no predictions"
        require(task != "contrastive", f"{features}; get them in Python, with p2pfl.load_run")
        unknown = is_import_path(own) and task in ("tagging", *_BY_PIXEL)
        other = f"{self.folder} has data.task {own if unknown else task!r}, whose outputs this command cannot read"
        require(not unknown and task not in ("spans", "sequences"), f"{other}; use p2pfl.load_run in Python")
        return self._trained

    def predict(self, source: str) -> PredictedRows:
        trained = self._readable()
        if self.has_pixels:
            return pixel_predictions(source, trained)
        if trained.kind.task == "tagging":
            return token_predictions(source, trained)
        if trained.kind.fields:
            return _of_store(source, trained)
        examples = new_examples(source, trained)
        outputs = (outputs_by_user if self._by_user else outputs_of)(trained, examples.x[examples.whole])
        return PredictedRows(examples.cells, named_outputs(outputs, trained), examples.whole, examples.notes)

    def evaluate(self, asked: Scoring) -> Measured:
        if not asked.into and self._by_user:
            return self._evaluate_by_user(asked)
        if asked.data:
            trained = open_run(self.folder, self.code, self.seat)
            return self._measured(asked, trained.config, trained.model, trained.params, _read(asked.data, trained).test)
        config, mark = course_of(self.folder, self.code), read_mark(self.folder)
        seat = self.seat if mark is None else mark.seat
        setup = self._setup(config).at(seat)
        params = read_weights(setup.model, *weights_of(self.folder, config, self.seat))
        learner = None if seat is None else setup.learner(seat, Inline())
        shard = setup.dataset.test if learner is None else learner.own_test or learner.validation or setup.dataset.test
        return self._measured(asked, setup.config, setup.model, params, shard)

    def _measured(self, asked: Scoring, config: Config[Any], model: Model, params: Tensor, shard: Shard) -> Measured:
        own = config.metrics.own
        if asked.into:
            model = put_into(open_run(self.folder, self.code, self.seat), asked.into).model
        check_texts(model.module, shard.dataset)
        if asked.metrics:
            own = MetricsSpec(tuple(asked.metrics)).own
            check_metrics(own, shard.dataset)
            check_language_metrics(own, config.data, model)
        if set(own) & set(OF_ANSWERS):
            tell_notes([f"the model answers the questions in {len(shard)} rows, which may take minutes"])
        found = evaluate(model.initial if asked.untrained else params, model, shard, own=own)
        return found.num_examples, found.figures

    def _evaluate_by_user(self, asked: Scoring) -> Measured:
        """Evaluate ratings, each with the model of the client that has the user."""
        self._require_single(asked)
        trained = self._trained
        dataset = _read(asked.data, trained) if asked.data else self._setup(trained.config).dataset
        x, y = dataset.batch(dataset.test_indices)
        outputs = outputs_by_user(trained, x)
        own = measure([*dict.fromkeys(("rmse", *trained.config.metrics.own))], outputs, y, x[:, 0])
        return len(y), {"loss": float(trained.model.loss(outputs, y)), **own}

    def export(self, formats: Collection[str]) -> dict[str, bytes]:
        return network_files(open_run(self.folder, self.code, self.seat), formats, replace(self, probing=True).predict)


def _read(source: str, trained: TrainedModel) -> Dataset:
    dataset, notes = labelled_examples(source, trained)
    tell_notes(notes)
    return dataset


def _of_store(source: str, trained: TrainedModel) -> PredictedRows:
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
    outputs = trained.model.task.logits(outputs_for(trained.params, trained.model, shard).values)
    sentence = f"model.name {trained.config.model.name!r} does not return one tensor with a row for each example"
    require(isinstance(outputs, Tensor) and len(outputs) == len(shard), f"{sentence}; use p2pfl.load_run in Python")
    return PredictedRows(cells, named_outputs(trained.in_label_units(outputs), trained), whole, notes)


def outputs_by_user(trained: TrainedModel, x: Tensor) -> Tensor:
    """The rating of each pair of a user and an item in `x`, by the model of the client that has the user's ratings.

    If only the vectors of items stay at the clients, it is the client that has the item's ratings.
    """
    setup, patterns = prepared_again(trained.folder, trained.config), trained.config.shape.settings.private
    names = (name for name, _, _ in trained.model.layout.schema)
    private = {name.partition(".")[0] for name in names if any(fnmatchcase(name, each) for each in patterns)}
    column, things = (1, "items") if "item" in private and "user" not in private else (0, "users")
    known, asked = setup.dataset.x[:, column], x[:, column].tolist()
    homes = {each: seat for seat, shard in setup.shards.items() for each in set(known[shard.indices].tolist())}
    absent = sum(each not in homes for each in asked)
    require(not absent, f"{absent} rows have {things} for which no client has trained; remove these rows")
    seats = torch.tensor([homes[each] for each in asked])
    found = torch.empty(len(x))
    for seat in sorted(set(seats.tolist())):
        params = read_weights(trained.model, trained.folder / SEATS, f"{seat}.")
        found[seats == seat] = outputs_of(replace(trained, params=params), x[seats == seat])
    return found
