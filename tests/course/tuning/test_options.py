"""`--over`: what is read of it, and the configurations that come of it."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from p2pfl.cli.simulate import SimulateOptions
from p2pfl.course.config import Config
from p2pfl.course.options import parse_options
from p2pfl.course.tuning.options import Variants, read_over
from p2pfl.course.tuning.space import Choices, Range
from p2pfl.errors import ConfigError

DIGITS = str(Path(__file__).parents[3] / "examples" / "digits.toml")


def variants(*over: str, given: Sequence[str] = ()) -> Variants:
    def read(more: Sequence[str]) -> Config[Any]:
        return parse_options(SimulateOptions, [DIGITS, *given, *more], "p2pfl simulate").config  # type: ignore[no-any-return]  # the kind is an argument

    return Variants(over, read)


@pytest.mark.parametrize(
    ("text", "some"),
    [
        ("a.b=0.001..1", Range(0.001, 1)),
        ("a.b=1e-3..2", Range(0.001, 2)),
        ("a.b=8,16", Choices((8, 16))),
        ("a.b=0.5", Choices((0.5,))),
        ("a.b=true,false", Choices((True, False))),
        ("a.b=sgd, Adam", Choices(("sgd", "Adam"))),
        ('a.b="8","a,b"', Choices(("8", "a,b"))),
        ("a.b=[],[32],[64, 32]", Choices(([], [32], [64, 32]))),
        ("a.b=../x.csv,y.csv", Choices(("../x.csv", "y.csv"))),
    ],
)
def test_values_are_those_of_a_course_file_and_words_need_no_quotes(text: str, some: object) -> None:
    assert read_over(text) == ("a.b", some)


def test_any_field_can_be_searched_and_all_else_stays() -> None:
    found = variants(
        "train.lr=1..10", "train.batch-size=8", "seed=3", "model.hidden=[16]", "train.optimizer_parameters.beta=0.9",
        given=["--train.epochs", "9", "--train.optimizer", "Adam"],
    )  # fmt: skip
    assert found.space["train.lr"] == Range(1.0, 10.0), "a learning rate is no whole number"
    point = {name: some.at(0.5) for name, some in found.space.items()}
    config = found.config(point)
    assert (config.train.lr, config.train.batch_size, config.seed, config.model.hidden) == (3.162, 8, 3, (16,))
    assert config.train.optimizer_parameters == {"beta": 0.9}
    assert (config.train.epochs, config.partition.alpha) == (9, 0.3)


def test_a_course_is_given_its_own_settings_only() -> None:
    found = variants("course.name=fedavg,fedprox", "course.mu=0.1,0.2")
    alone = found.fitted({"course.name": "fedavg", "course.mu": 0.1})
    assert alone == {"course.name": "fedavg"}
    assert found.config(alone).course.name == "fedavg"
    both = {"course.name": "fedprox", "course.mu": 0.2}
    assert found.fitted(both) == both
    assert found.config(both).course.mu == 0.2


def test_a_world_is_put_in_place_of_the_files() -> None:
    found = variants("world.profile=lan,phones")
    phones = found.config({"world.profile": "phones"})
    assert phones.availability != found.config({"world.profile": "lan"}).availability
    assert phones == parse_options(SimulateOptions, [DIGITS, "--world.profile", "phones"], "").config


def test_another_topology_file_is_read() -> None:
    found = variants("topology.file=three-hospitals,campus-mesh", given=["--topology.family", "", "--topology.n", "9"])
    texts = [found.config({"topology.file": name}).topology.text for name in ("three-hospitals", "campus-mesh")]
    assert texts[0] and texts[1] and texts[0] != texts[1]


@pytest.mark.parametrize(
    ("over", "sentence"),
    [
        ([], "--over is missing"),
        (["train.lr"], "--over 'train.lr' has no values"),
        (["train.lr=1..0.1"], "--over train.lr=1..0.1: the range is empty"),
        (["train.lr=1", "train.lr=2"], "--over names a setting twice"),
        (["train.lrr=1"], "train.lrr is not known; did you mean lr"),
        (["course.mu=1"], "course.mu is not known"),
        (["course.name=fedavg,fedagv"], "course.name is 'fedagv', which is not an algorithm; did you mean fedavg"),
        (["course.name=1..2"], "--over course.name=1..2 is a range; give a list of names"),
        (["train.lr=much"], "train.lr: expected `float`, got `str`"),
        (["train.batch_size=0"], "train.batch_size is 0; it must be at least 1"),
        (["train.lr.x=1"], "train.lr: expected `float`, got `object`"),
    ],
)
def test_mistakes_are_those_of_a_course_file(over: list[str], sentence: str) -> None:
    with pytest.raises(ConfigError) as caught:
        found = variants(*over)
        found.config({name: some.at(0) for name, some in found.space.items()})
    assert sentence in str(caught.value)


def test_the_constructor_of_a_model_says_which_parameters_are_floats(tmp_path: Path) -> None:
    (file := tmp_path / "net.py").write_text("def net(a=0.5, b: float = 0, depth=2): ...")
    over = (f"model.parameters.{name}=0..3" for name in ("a", "b", "depth"))
    found = variants(*over, "train.epochs=1..3", given=["--model.name", f"{file}:net"])
    assert [some.at(0.5) for some in found.space.values()] == [1.5, 1.5, 2, 2]
    [note] = found.notes()
    assert "model.parameters.depth" in note
