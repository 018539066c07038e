"""The predictors of runs that have trained a network, or the parts of a vertical model."""

from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from p2pfl.compute.inline import Inline
from p2pfl.course.building.new_rows import NewRows, numbers_of
from p2pfl.course.building.setup import Setup
from p2pfl.course.config import Config
from p2pfl.course.model_inputs import WHOLE, read_inputs
from p2pfl.course.run_files import SEATS, is_of_hosts
from p2pfl.course.runs.run_folder import read_mark
from p2pfl.course.trained_models.joint_model import is_joint, joint_examples, open_joined, open_parts, own_tests
from p2pfl.course.trained_models.predicted_rows import PredictedRows, number_columns, tell_notes
from p2pfl.course.trained_models.predictions import named_outputs, outputs_of, predictions
from p2pfl.course.trained_models.rated_pairs import unknown_notes
from p2pfl.course.trained_models.run_setup import prepared_again
from p2pfl.course.trained_models.trained_model import (
    TrainedModel,
    course_of,
    inputs_in,
    open_run,
    read_weights,
    trains_in_part,
    weights_of,
)
from p2pfl.data.dataset import Dataset, Shard
from p2pfl.data.ids import UNKNOWN
from p2pfl.data.rating_ids import PAIR, roles_of_columns
from p2pfl.data.specs import is_import_path
from p2pfl.errors import ConfigError, UserError, require
from p2pfl.host.monitoring.words import counted
from p2pfl.learn.columns.joint_metrics import joint_metrics
from p2pfl.learn.evaluation.answers import check_language_metrics
from p2pfl.learn.evaluation.evaluate import evaluate
from p2pfl.learn.evaluation.metrics import check_metrics, measure
from p2pfl.learn.evaluation.outputs import outputs_for
from p2pfl.learn.model import Model
from p2pfl.learn.models.pretrained import check_texts
from p2pfl.learn.specs import OF_ANSWERS, MetricsSpec
from p2pfl.learn.subset import matching
from p2pfl.results.inference.by_place import pixel_predictions, token_predictions
from p2pfl.results.inference.export_files import network_files
from p2pfl.results.inference.new_examples import (
    labelled_examples,
    new_examples,
    new_links,
    new_molecules,
    ratings_of,
    stored_examples,
)
from p2pfl.results.inference.new_graphs import node_column
from p2pfl.results.inference.offsite import put_into
from p2pfl.results.inference.predictor import Measured, Predictor, Scoring
from p2pfl.rounds.client_metrics import weighted_mean

__all__ = ["trained_predictor"]

_BY_PIXEL = ("segmentation", "masks")


def trained_predictor(folder: Path, code: Collection[str], seat: int | None, dates: str | None) -> Predictor:
    """The predictor of a run with weights; see `open_model`."""
    if not is_joint(folder, code):
        by_site = seat is None and not is_of_hosts(folder) and _rating_sites(folder)
        return (_SitesPredictor if by_site else _NetworkPredictor)(folder, code, seat, dates)
    require(not dates, "--data.dates is not for vertical runs; write dates like 2024-01-31")
    return _JointPredictor(folder, code, seat, dates)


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
        plain = replace(found.inputs, own=replace(own, computed={}, dictionary={}), spellings=())
        return replace(found, inputs=plain if self.probing else replace(found.inputs, own=own))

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
        if trained.kind.sizes and not examples.whole.any():
            return PredictedRows(examples.cells, {"predicted": []}, examples.whole, examples.notes)
        outputs = (outputs_by_user if self._by_user else outputs_of)(trained, examples.x[torch.tensor(examples.whole)])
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
        parts = [self._measured(asked, setup.config, setup.model, params, rows) for rows in _held_out(setup, seat)]
        return _pooled(parts)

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
        trained = _with_known_means(open_run(self.folder, self.code, self.seat))
        return network_files(trained, formats, replace(self, probing=True).predict)


class _SitesPredictor(_NetworkPredictor):
    """The models of simulated sites with their own ratings. A pair goes to the site that knows its user and item."""

    @cached_property
    def _sites(self) -> dict[int, TrainedModel]:
        return {seat: open_run(self.folder, self.code, seat) for seat in _rating_sites(self.folder)}

    def predict(self, source: str) -> PredictedRows:
        rows, outputs = self._predicted(source)
        found = number_columns(outputs.double().numpy()) if len(outputs) else {"predicted": []}
        return PredictedRows(rows.cells, found, rows.whole, rows.notes)

    def evaluate(self, asked: Scoring) -> Measured:
        self._refuse_into(asked)
        self._require_single(asked)
        first = next(iter(self._sites.values()))
        if asked.data:
            rows, outputs = self._predicted(asked.data)
            tell_notes(rows.notes)
            require(len(outputs) > 0, "the data have no row that the model can be applied to")
            whole = torch.tensor(rows.whole)
            x, y = rows.x[whole], ratings_of(Path(asked.data), rows)[whole]
        else:
            setup, parts = self._setup(first.config), []
            for seat, trained in self._sites.items():
                shard = _held_out(setup.at(seat), seat)[0]
                x, y = shard.dataset.batch(shard.indices)
                parts.append((outputs_of(trained, x), self._of_all(seat, x), y))
            outputs, x, y = (torch.cat(each) for each in zip(*parts, strict=True))
        own = measure([*dict.fromkeys(("rmse", *first.config.metrics.own))], outputs, y, x[:, 0])
        return len(y), {"loss": float(first.model.loss(outputs, y)), **own}

    def _predicted(self, source: str) -> tuple[NewRows, Tensor]:
        """The lines of a file, and the outputs for those whose pair exactly one site knows."""
        read = {seat: new_examples(source, trained) for seat, trained in self._sites.items()}
        first, homes = next(iter(read.values())), np.sum([rows.whole for rows in read.values()], 0)
        x, outputs = torch.stack([rows.x for rows in read.values()]).amax(0), torch.zeros(len(homes))
        roles = roles_of_columns(first.cells)
        notes = [*unknown_notes({kind: first.cells[roles[kind]] for kind in PAIR}, x)]
        if apart := int(((homes == 0) & (x != UNKNOWN).all(1).numpy()).sum()):
            notes.append(f"no site knows both the user and the item of {counted(apart, 'row')}, so none predicts them")
        if shared := int((homes > 1).sum()):
            notes.append(
                f"several sites know the user and the item of {counted(shared, 'row')}; choose one with --seat"
            )
        for seat, rows in read.items():
            if (own := rows.whole & (homes == 1)).any():
                outputs[own] = outputs_of(self._sites[seat], rows.x[own]).flatten()
                x[own] = self._of_all(seat, rows.x[own])
        return replace(first, x=x, whole=homes == 1, notes=tuple(notes)), outputs[torch.tensor(homes == 1)]

    def _of_all(self, seat: int, x: Tensor) -> Tensor:
        """The pairs of a site, with numbers for its users that no other site has."""
        return x + x.new_tensor([sum(each.kind.sizes[0] for at, each in self._sites.items() if at < seat), 0])


def _rating_sites(folder: Path) -> list[int]:
    """The seats that have a model for their own users and items."""
    return [int(name) for name, part in read_inputs(folder).items() if name != WHOLE and part.kind.items is not None]


def _held_out(setup: Setup, seat: int | None) -> tuple[Shard, ...]:
    """The rows on which the rounds have measured the model of a seat, or the common one."""
    if seat is not None:
        learner = setup.learner(seat, Inline())
        if own := learner.own_test or learner.validation:
            return (own,)
        if learner.test is not None:
            return learner.test, *learner.more_tests
    return setup.course_tests or (setup.dataset.test,)


def _pooled(parts: Sequence[Measured]) -> Measured:
    """The means of the parts' metrics, weighted by their rows."""
    if len(parts) == 1:
        return parts[0]
    means = {name: weighted_mean((found.get(name), count) for count, found in parts) for name in parts[0][1]}
    return sum(count for count, _ in parts), {name: mean for name, mean in means.items() if mean is not None}


def _with_known_means(trained: TrainedModel) -> TrainedModel:
    """The model with the means that fill empty cells; without any, and with a note, if hidden ones cannot be read."""
    try:
        means = dict(trained.inputs.means)
    except ConfigError as error:
        tell_notes([f"the exported model gives NaN for a row with an empty number: {error}"])
        means = {}
    return replace(trained, inputs=replace(trained.inputs, means=means))


def _read(source: str, trained: TrainedModel) -> Dataset:
    dataset, notes = labelled_examples(source, trained)
    tell_notes(notes)
    return dataset


def _of_store(source: str, trained: TrainedModel) -> PredictedRows:
    """Predict for examples that are put together for each batch. They are read as those of the run were."""
    if trained.config.data.smiles:
        shard, examples = new_molecules(Path(source).expanduser(), trained)
        cells, whole, notes = examples.cells, examples.whole, examples.notes
    elif trained.kind.task == "links":
        shard, examples = new_links(source, trained)
        cells, whole, notes = examples.cells, examples.whole, examples.notes
    else:
        dataset, notes = stored_examples(source, trained)
        shard = Shard(dataset, dataset.test_indices.sort().values)
        cells, whole = {"row": shard.indices.tolist(), **node_column(shard)}, np.ones(len(shard), np.bool_)
    outputs = trained.model.task.logits(outputs_for(trained.params, trained.model, shard).values)
    sentence = f"model.name {trained.config.model.name!r} does not return one tensor with a row for each example"
    require(isinstance(outputs, Tensor) and len(outputs) == len(shard), f"{sentence}; use p2pfl.load_run in Python")
    return PredictedRows(cells, named_outputs(trained.in_label_units(outputs), trained), whole, notes)


def outputs_by_user(trained: TrainedModel, x: Tensor) -> Tensor:
    """The rating of each pair of a user and an item in `x`, by the model of the client that has the user's ratings.

    If only the vectors of items stay at the clients, it is the client that has the item's ratings.
    """
    try:
        setup = prepared_again(trained.folder, trained.config)
    except UserError as error:
        why = "only the ratings of the run tell which client has each user"
        raise ConfigError(f"{why}: {error}; run this where they are, or choose a client with --seat") from error
    patterns = trained.config.shape.settings.private
    private = {name.partition(".")[0] for name in matching(trained.model.layout, patterns)}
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
