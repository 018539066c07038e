"""A course with bfloat16 or float16 weights ends where the same course in float32 does."""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

import p2pfl
from p2pfl.course.build import prepare
from p2pfl.course.building.setup import Setup
from p2pfl.course.config import from_mapping
from p2pfl.learn.model_building import build_module
from p2pfl.learn.params import frozen_hash
from p2pfl.learn.tasks.calling import parameters_of
from p2pfl.learn.training.private import PrivateSteps, clipped_sum
from p2pfl.simulator import simulate
from tests.releases.kit import p2pfl as command

pytestmark = pytest.mark.slow
HALF = "tests.learn.wrapped_models:Half"
FORMS = ("whole", "casts", "base", "adapter")


def setup_of(form: str, dtype: str, data: dict[str, Any] | None = None, **parameters: Any) -> Setup:
    tables = {
        "course": {"name": "fedavg", "rounds": 3},
        "topology": {"n": 3},
        "data": {"source": "digits", "subsample": 0.1} | (data or {}),
        "train": {"lr": 1e-4},  # bfloat16 would round most of these steps away
        "model": {"name": HALF, "parameters": {"form": form, "dtype": dtype, **parameters}},
    }
    return prepare(from_mapping(tables))


def progress(setup: Setup) -> Tensor:
    return (simulate(setup).params - setup.model.initial)[: setup.model.layout.trainable_numel]


def distance(found: Tensor, expected: Tensor) -> float:
    return float((found - expected).norm() / expected.norm())


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(("dtype", "norm"), [("bfloat16", "BatchNorm1d"), ("float16", "LayerNorm")])
def test_small_steps_are_kept(form: str, dtype: str, norm: str) -> None:
    found, expected = (progress(setup_of(form, dtype, norm=norm, twin=twin)) for twin in (False, True))
    assert distance(found, expected) <= (0 if form == "whole" else 0.05)


@pytest.mark.parametrize("form", FORMS)
def test_dp_sgd_clips_the_same_gradients(form: str) -> None:
    setups = [setup_of(form, "bfloat16", twin=twin) for twin in (False, True)]
    steps = PrivateSteps(0.01, 0.0)
    found, expected = (clipped_sum(each.model.initial, each.model, each.dataset.train, steps) for each in setups)
    assert distance(found, expected) < 0.05


@pytest.mark.smoke
def test_frozen_weights_keep_their_type_and_their_digest() -> None:
    setup = setup_of("adapter", "bfloat16", norm="BatchNorm1d")
    module: Any = setup.model.copy().module
    assert module.base.weight.dtype == torch.bfloat16
    assert parameters_of(module).names == ("x",)
    as_built = build_module(setup.config.model, {}, setup.config.seed)  # as a site with its own loop has it
    assert setup.model.frozen_digest() == frozen_hash(as_built)


def test_a_contrastive_course_takes_half_weights() -> None:
    assert progress(setup_of("casts", "bfloat16", {"task": "contrastive", "augment": ["noise"]})).any()


@pytest.mark.parametrize("form", ["whole", "adapter"])
def test_a_run_loads_and_predicts(form: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("course.toml").write_text(
        f"""
        course = {{ name = "fedavg", rounds = 2 }}
        topology = {{ n = 2 }}
        data = {{ source = "digits" }}
        model = {{ name = "{HALF}", parameters = {{ form = "{form}", dtype = "bfloat16" }} }}
        """
    )
    assert command("simulate", "course.toml", "--run", "run") == 0
    dataset = setup_of(form, "bfloat16").dataset
    outputs = p2pfl.load_run("runs/run", [HALF])(dataset.x)
    assert outputs.dtype == torch.float32
    assert (outputs.argmax(1) == dataset.y).float().mean() > 0.5
    assert command("evaluate", "runs/run", "--code", HALF) == 0
    assert command("export", "runs/run", "--code", HALF, "--format", "torch") == 0
