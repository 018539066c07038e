"""Prepares a course whose seats train a model on different examples."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from p2pfl.attacks.poison import check_poison
from p2pfl.course.building.public_data import public_examples
from p2pfl.course.building.seat_data import SeatData, read_seats
from p2pfl.course.building.seats import pools, told_kind, training_seats
from p2pfl.course.building.setup import Setup
from p2pfl.course.building.site_models import refuse_mixed_rows, site_models
from p2pfl.course.building.variants import read_variants
from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.config import Config, seat_tables
from p2pfl.data.dataset import Dataset, Shard
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.data.schema import placeholder
from p2pfl.errors import require
from p2pfl.learn.evaluation.answers import check_language_metrics
from p2pfl.learn.evaluation.metrics import check_metrics
from p2pfl.learn.model import Model
from p2pfl.learn.model_building import build_model
from p2pfl.learn.models.pretrained import check_tokenizer
from p2pfl.learn.training.backends import tier_of
from p2pfl.learn.training.train import fit
from p2pfl.topology.schedule import Schedule

__all__ = ["by_examples"]


def by_examples(
    config: Config[Any], topology: Schedule, seat: int | None, like: ExpectedSchema | None, *, blank: bool, data: Any
) -> Setup:
    """Read the examples and build the model; see `prepare`."""
    course, seats = ALGORITHMS[config.course.name], training_seats(config, topology.union)

    def awaits_classes(dataset: Dataset) -> bool:
        is_outline = like is not None and like.outline and dataset.scaling is None
        has_own_classes = bool(dataset.classes) and not (config.data.labels or dataset.columns)
        return is_outline and has_own_classes and pools(config, len(seats), dataset)

    def build(own: Config[Any], dataset: Dataset) -> Model:
        return _provisional_model(own, dataset) if awaits_classes(dataset) else _model(own, dataset)

    if seat_tables(config).varied:
        variants, found = read_variants(config, seats, build, (seat, like, blank), data)
        model = variants.of(seat).model
        refuse_mixed_rows(config, variants)
    else:
        assert like is not None or not blank, "a host without data is told what the others have"
        found = SeatData(like.blank()) if like is not None and blank else read_seats(config, seats, seat, like, data)
        if not awaits_classes(found.dataset):
            check_metrics(config.metrics.own, found.dataset)
        variants = None
        if found.dataset.items is not None:
            kind = told_kind(config, next(iter(found.shards.values())).dataset) if like is None else like.kind
            variants, found = site_models(config, found, kind, build, seat)
        model = build(config, found.dataset) if variants is None else variants.of(seat).model
    public = public_examples(config.data, found.dataset, found.public)
    setup = Setup(
        config, course, topology, found.dataset, model, found.shards, found.tests, variants=variants, public=public,
        course_tests=found.course_tests,
    )  # fmt: skip
    if config.attack.name:
        _check_attack(setup, seats, seat)
    return setup


def _check_attack(setup: Setup, seats: Sequence[int], seat: int | None) -> None:
    spec = setup.config.attack
    spec.check(seats)
    if seat is not None:
        spec.check_host()
    rounds = setup.config.course.rounds
    name, first = ("only_round", spec.only_round) if spec.only_round else ("every", spec.every)
    require(first <= rounds, f"attack.{name} is {first}, but course.rounds is {rounds}, so nobody attacks; lower it")
    check_poison(spec, setup.dataset)
    unseen = next((other for other in spec.watched(seats) if other not in setup.shards), None)
    sentence = f"attack.name is {spec.name!r}, and this host does not have the examples of seat {unseen}"
    alone = f"{sentence}; choose an attack that goes by its own update, such as sign-flip"
    require(unseen is None or seat not in spec.seats, alone)


def _provisional_model(config: Config[Any], dataset: Dataset) -> Model:
    """The model of a host that knows only its own classes yet. Existing weights have outputs for those of all."""
    if len(dataset.classes) == 1:
        dataset = replace(dataset, classes=(*dataset.classes, placeholder(1)))
    return _model(replace(config, model=replace(config.model, start="")), dataset)


def _model(config: Config[Any], dataset: Dataset) -> Model:
    model = build_model(config.model, dataset, config.seed, noised=not config.privacy.plain, data=config.data)
    sentence = "model.loss does not depend on the model's parameters; leave out detach(), item() and no_grad()"
    require(model.graph.learns or bool(config.train.function), sentence)
    check_tokenizer(model.module, config.data.tokenizer)
    if dataset.vocabulary:
        check_language_metrics(config.metrics.own, config.data, model)
    for train in config.shape.trains.different:
        tier_of(model, train)  # raises if `train.tier` names one that cannot train it
        if train.optimizer != "sgd":  # one step, or every client would find out by itself that it is misspelt
            fit(model.initial, model, Shard(dataset, dataset.train_indices[:2]), replace(train, steps=1), seed=0)
    return model
