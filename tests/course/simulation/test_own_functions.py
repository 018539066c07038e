"""Functions and settings for each label of a sweep, and code that is edited between two simulations."""

import asyncio
import sys
from functools import partial
from pathlib import Path

import pytest
import torch

import p2pfl
from p2pfl import ConfigError
from p2pfl.compute.processes import Processes
from p2pfl.compute.threads import Threads

pytestmark = pytest.mark.slow
X = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))
COMMON = {"data": (X, (X[:, 0] > 0).long()), "model": "logistic", "rounds": 1}
COURSE = {"topology": {"n": 3}}


def fill(params, value=1.0):
    return torch.full_like(params, value), 1, 0.5


def weight(function, **more):
    return p2pfl.simulate(COURSE, settings={"train.function": function}, **COMMON, **more).params[0].item()


def test_each_label_has_its_function_and_settings():
    algorithms = {
        "common": "fedavg",
        "two": {"train.function": partial(fill, value=2.0)},
        "three": {"train.function": partial(fill, value=3.0), "course.rounds": 2},
        "prox": {"train.function": "", "course.name": "fedprox", "course.mu": 0.5},
    }
    runs = p2pfl.sweep(COURSE, algorithms=algorithms, seeds=[0], settings={"train.function": fill}, **COMMON).outcomes
    assert [runs[label][0].params[0].item() for label in ("common", "two", "three")] == pytest.approx([1, 2, 3])
    assert len(runs["three"][0].rounds) == 2
    alone = p2pfl.simulate(COURSE, algorithm="fedprox", settings={"course.mu": 0.5, "seed": 0}, **COMMON)
    assert runs["prox"][0].params.equal(alone.params)


@pytest.mark.parametrize(("algorithms", "field"), [([{"train.lr": 1}], "label"), ({"a": {"seed": 1}}, "seeds")])
def test_settings_need_a_label_and_have_no_seed(algorithms, field):
    with pytest.raises(ConfigError, match=field):
        p2pfl.sweep(COURSE, algorithms=algorithms, **COMMON)


def test_a_function_of_the_same_name_is_another_one():
    assert [weight(partial(fill, value=value)) for value in (1.0, 2.0)] == pytest.approx([1, 2])
    in_table = p2pfl.simulate(COURSE | {"train": {"function": partial(fill, value=3.0)}}, **COMMON)
    assert in_table.params[0].item() == pytest.approx(3)


def test_simulations_that_are_awaited_later_keep_their_functions():
    async def cell():
        waiting = [
            p2pfl.simulate(COURSE, settings={"train.function": partial(fill, value=value)}, **COMMON)
            for value in (1.0, 2.0)
        ]
        return [(await each).params[0].item() for each in waiting]

    assert asyncio.run(cell()) == pytest.approx([1, 2])


@pytest.mark.parametrize("kind", [Threads, Processes])
def test_workers_find_the_function(kind):
    compute = kind(1)
    found = [weight(partial(fill, value=value), compute=compute) for value in (4.0, 5.0)]
    asyncio.run(compute.close())
    assert found == pytest.approx([4, 5])


@pytest.mark.parametrize("path", ["./edited_loop.py:fit", "edited_loop:fit"])
def test_an_edited_file_and_its_helper_are_read_again(path, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", False)
    loop = "from edited_helper import VALUE\ndef fit(params):\n    return params * 0 + VALUE + {}, 1, 0.5\n"
    Path("edited_helper.py").write_text("VALUE = 10")
    Path("edited_loop.py").write_text(loop.format(1))
    assert weight(path) == pytest.approx(11)
    Path("edited_loop.py").write_text(loop.format(2))
    assert weight(path) == pytest.approx(12)
    Path("edited_helper.py").write_text("VALUE = 20")
    assert weight(path) == pytest.approx(22)
    Path("edited_helper.py").unlink()


def test_an_edited_helper_in_a_package_is_read_again(tmp_path):
    loop = "from . import helper\ndef fit(params):\n    return params * 0 + helper.VALUE, 1, 0.5\n"
    (tmp_path / "loop.py").write_text(loop)
    for value in (1, 2):
        (tmp_path / "helper.py").write_text(f"VALUE = {value}")
        assert weight(f"{tmp_path / 'loop.py'}:fit") == pytest.approx(value)


def test_edited_metrics_and_augmentations_are_read_again(tmp_path):
    file, found = tmp_path / "parts.py", []
    for value in (1, 2):
        file.write_text(f"def score(outputs, targets):\n    return {value}\ndef scale(x):\n    return x * {value}\n")
        settings = {"metrics.own": [f"{file}:score"], "data.augment": [f"{file}:scale"]}
        found.append(p2pfl.simulate(COURSE, settings=settings, **COMMON))
    assert [each.rounds[-1].metrics["score"] for each in found] == [1, 2]
    assert not found[0].params.equal(found[1].params)
