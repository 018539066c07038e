"""An algorithm that calculates with the length of the steps checks and counts those of a `train.function`."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch

from p2pfl import ConfigError, from_mapping, prepare, simulate
from p2pfl.compute.processes import Processes
from p2pfl.course.build import Setup
from p2pfl.learn.training.checked_steps import CheckedSteps

pytestmark = pytest.mark.slow
CODE = """
import copy
from concurrent.futures import ThreadPoolExecutor
import torch
from torch.optim import SGD, Adam
from torch.nn.utils import parameters_to_vector
from p2pfl.learn.training.batches import batches

def train(module, optimizer, model, shard, spec, seed, drift):
    for x, y in batches(shard, spec, seed):
        optimizer.zero_grad()
        model.loss(module(x), y).backward()
        for weight, term in zip(module.parameters(), model.layout.views(drift)) if drift is not None else ():
            weight.grad += term
        optimizer.step()

def in_place(params, model, shard, spec, seed, drift):
    with model.using(params, training=True, seed=seed) as weights:
        train(model.module, {optimizer}, model, shard, spec, seed, drift)
    return params, len(shard), 0.0

def on_a_thread(params, model, shard, spec, seed, drift):
    with model.using(params, training=True, seed=seed) as weights, ThreadPoolExecutor() as pool:
        pool.submit(train, model.module, {optimizer}, model, shard, spec, seed, drift).result()
    return params, len(shard), 0.0

def on_a_copy(params, model, shard, spec, seed, drift):
    with model.using(params, training=True, seed=seed):
        module = copy.deepcopy(model.module)
    weights = list(module.parameters())
    train(module, {optimizer}, model, shard, spec, seed, drift)
    return parameters_to_vector(weights), len(shard), 0.0

def beside_another_model(params, model, shard, spec, seed, drift):
    other = copy.deepcopy(model.module)
    train(other, Adam(other.parameters()), model, shard, spec, seed, None)
    return in_place(params, model, shard, spec, seed, drift)

def five_steps(params, model, shard, spec, seed, drift):
    return in_place(params, model, shard, type(spec)(steps=5, lr=spec.lr), seed, drift)
"""
PLAIN, HEAVY = "SGD(weights, lr=spec.lr)", "SGD(weights, lr=spec.lr, momentum=0.9)"


def course(name: str, **train: Any) -> Setup:
    tables = {"topology": {"n": 3}, "model": {"name": "logistic"}, "train": {"steps": 2, **train}}
    return prepare(from_mapping({"course": {"name": name, "rounds": 2}, **tables}))


def function(folder: Path, name: str, optimizer: str) -> str:
    (file := folder / "fit.py").write_text(CODE.format(optimizer=optimizer))
    return f"{file}:{name}"


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("algorithm", "name", "optimizer", "field"),
    [
        *[(algorithm, "in_place", HEAVY, "momentum") for algorithm in ("scaffold", "fednova", "led", "qgm")],
        ("scaffold", "in_place", "Adam(weights, lr=spec.lr)", "optimizer"),
        ("scaffold", "in_place", "SGD(weights, lr=0.5)", "lr"),
        ("scaffold", "on_a_copy", HEAVY, "momentum"),
        ("scaffold", "on_a_thread", HEAVY, "momentum"),
    ],
)
def test_another_optimizer_is_refused(tmp_path: Path, algorithm: str, name: str, optimizer: str, field: str) -> None:
    with pytest.raises(ConfigError, match=rf"train\.function.*train\.{field}"):
        simulate(course(algorithm, function=function(tmp_path, name, optimizer)))


def test_a_worker_process_refuses_it_too(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"train\.function.*train\.momentum"):
        simulate(course("fednova", function=function(tmp_path, "in_place", HEAVY)), compute=Processes(1))


@pytest.mark.parametrize(
    ("algorithm", "name", "optimizer", "given", "built_in"),
    [
        ("scaffold", "in_place", PLAIN, {"warmup_rounds": 2}, {}),
        ("scaffold", "on_a_copy", PLAIN, {}, {}),
        ("scaffold", "beside_another_model", PLAIN, {}, {}),
        ("scaffold", "five_steps", PLAIN, {}, {"steps": 5}),
        ("fednova", "in_place", HEAVY, {"momentum": 0.9}, {}),
        ("fedavg", "in_place", HEAVY, {}, {"momentum": 0.9}),
    ],
)
def test_a_fitting_optimizer_gives_the_model_of_the_built_in_training(
    tmp_path: Path, algorithm: str, name: str, optimizer: str, given: dict[str, Any], built_in: dict[str, Any]
) -> None:
    found = simulate(course(algorithm, function=function(tmp_path, name, optimizer), **given))
    torch.testing.assert_close(found.params, simulate(course(algorithm, **given, **built_in)).params)


@pytest.mark.smoke
def test_the_optimizer_of_another_node_in_the_process_is_left_alone() -> None:
    params, theirs = torch.zeros(3), torch.zeros(3, requires_grad=True)
    theirs.grad = torch.ones(3)
    with CheckedSteps(params, 0.1, 0.0, "fit") as steps, ThreadPoolExecutor() as pool:
        pool.submit(torch.optim.Adam([theirs]).step).result()
    steps.require_of([theirs.detach()])
    assert steps.count == 0
