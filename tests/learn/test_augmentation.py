"""`data.augment` changes training batches anew in every step, and never those of an evaluation."""

from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import Tensor

from p2pfl.compute.threads import Threads
from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import from_mapping, to_mapping
from p2pfl.course.references import references
from p2pfl.course.simulation.run import simulate
from p2pfl.data.arrays.augmentations import AUGMENTATIONS
from p2pfl.data.schema import DataSchema, FieldKind
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError
from p2pfl.learn.augmentation import Augmentation
from p2pfl.learn.evaluation.evaluate import evaluate
from p2pfl.learn.training.train import fit

pytestmark = pytest.mark.slow
DRAWN: list[float] = []


def noted(x: Tensor) -> Tensor:
    DRAWN.append(torch.rand(()).item())
    return x


def inverted(x: Tensor) -> Tensor:
    return 1 - x


def forgetful(x: Tensor) -> None:
    x.add_(1)


def broken(x: Tensor) -> Tensor:
    raise KeyError("mine")


def course(*augment: str, **tables: dict[str, Any]) -> Setup:
    data = {"subsample": 0.1, "augment": [f"{__name__}:{each}" if each in globals() else each for each in augment]}
    usual = {"course": {"name": "fedavg", "rounds": 2}, "topology": {"n": 3}, "data": data}
    return prepare(from_mapping(usual | tables))


def test_training_sees_the_changed_examples_and_evaluation_the_plain_ones() -> None:
    changed, plain = course("inverted"), course()
    start, train = plain.model.initial, plain.config.train
    by_hand = fit(start, plain.model, replace(plain.dataset, x=1 - plain.dataset.x).train, train, 5)
    assert torch.equal(fit(start, changed.model, changed.dataset.train, train, 5).params, by_hand.params)
    assert evaluate(start, changed.model, changed.dataset.test) == evaluate(start, plain.model, plain.dataset.test)


@pytest.mark.parametrize("name", ["fedavg", "dpsgd", "fedrep"])
def test_each_round_seat_and_step_has_its_own_draw(name: str) -> None:
    setup = course("noted", course={"name": name, "rounds": 2})
    DRAWN.clear()
    simulate(setup)
    assert len(set(DRAWN)) >= 12  # two rounds of at least six batches
    assert len(DRAWN) - len(set(DRAWN)) <= 1  # counting the operations takes a batch too


def test_equal_seeds_give_equal_models_also_on_threads() -> None:
    names = [name for name in AUGMENTATIONS if name != "grey"]
    first = simulate(course(*names)).params
    assert torch.equal(first, simulate(course(*names), Threads(2)).params)
    assert not torch.equal(first, simulate(course()).params)


def test_a_function_needs_permission_and_the_built_in_names_do_not() -> None:
    config = from_mapping({"course": {"name": "fedavg"}, "data": {"augment": [*AUGMENTATIONS, "./mine.py:erase"]}})
    assert [(each.field, each.value) for each in references(to_mapping(config))] == [
        ("data.augment", "./mine.py:erase")
    ]


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("noise", DataSchema(shape=(5,), codes=True)),
        ("noise", DataSchema(shape=(5,), fields=(FieldKind("a", "numbers", (5,)), FieldKind("b", "numbers", (5,))))),
        ("flip", DataSchema(shape=(5,))),
        ("grey", DataSchema(shape=(1, 8, 8))),
        ("crop", DataSchema(shape=(1, 8, 8), targets=(8, 8))),
        ("./absent.py:erase", DataSchema(shape=(5,))),
    ],
)
def test_a_change_that_does_not_suit_the_examples_is_refused(name: str, kind: DataSchema) -> None:
    with pytest.raises(ConfigError, match=r"data\.augment"):
        Augmentation.of([name], kind)


@pytest.mark.smoke
def test_mistakes_are_found_before_the_course_begins() -> None:
    for name in ("forgetful", "broken"):
        with pytest.raises(ConfigError, match=r"data\.augment"):
            course(name)
    with pytest.raises(ConfigError, match=r"data\.augment"):
        DataSpec(augment=("color",))
    with pytest.raises(ConfigError, match=r"train\.function.*data\.augment"):
        course("flip", train={"function": "./mine.py:train"})
