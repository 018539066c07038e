"""Training that continues with the optimizer's state, against torch's optimizer without a break."""

import copy
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from p2pfl.errors import ConfigError
from p2pfl.learn.model import Model
from p2pfl.learn.model_building import build_model
from p2pfl.learn.params import bind, flatten
from p2pfl.learn.specs import ModelSpec, TrainSpec
from p2pfl.learn.training import train
from p2pfl.learn.training.accelerator import Accelerator
from p2pfl.learn.training.backends import fit_one
from p2pfl.learn.training.optimizers import Slots, is_mindful, memory_numel, optimizer_of, slots_of, take_step
from p2pfl.learn.training.progress import Checkpoints
from p2pfl.learn.training.train import Fit
from tests.compute.kit import blobs
from tests.learn.pretend_device import DEVICE
from tests.learn.training.test_progress import killed_after

DATA = blobs()
KINDS = {
    "momentum": ({"momentum": 0.9}, torch.optim.SGD, {"momentum": 0.9}),
    "AdamW": ({"optimizer": "AdamW", "weight_decay": 0.1}, torch.optim.AdamW, {"weight_decay": 0.1}),
    "Adam": ({"optimizer": "Adam", "optimizer_parameters": {"amsgrad": True}}, torch.optim.Adam, {"amsgrad": True}),
    "NAdam": ({"optimizer": "NAdam"}, torch.optim.NAdam, {}),
    "Adagrad": ({"optimizer": "Adagrad"}, torch.optim.Adagrad, {}),
    "RMSprop": ({"optimizer": "RMSprop"}, torch.optim.RMSprop, {}),
}


def model_of(module: nn.Module | None = None) -> Model:
    if module is None:
        return build_model(ModelSpec("mlp", hidden=(5,)), DATA, 0)
    return Model.of(module, nn.functional.cross_entropy, *DATA.batch(DATA.train_indices[:2]))


def spec_of(steps: int = 3, **more: object) -> TrainSpec:
    """Settings in which each step has all examples, so that their order does not matter."""
    return TrainSpec(steps=steps, batch_size=24, lr=0.05, **more)


@pytest.mark.slow
@pytest.mark.parametrize(("given", "kind", "parameters"), KINDS.values(), ids=KINDS)
def test_three_trainings_with_what_is_remembered_are_one_three_times_as_long(given, kind, parameters):
    model, spec = model_of(), spec_of(**given)
    module = model.copy().module
    bind(module, model.initial.clone())
    algorithm = kind(module.parameters(), lr=spec.lr, **parameters)
    x, y = DATA.batch(DATA.train_indices)
    for _ in range(9):
        algorithm.zero_grad()
        nn.functional.cross_entropy(module(x), y).backward()
        algorithm.step()
    flat, memory = model.initial, torch.empty(0)
    for seed in range(3):
        before = memory.clone()
        found = fit_one(Fit(flat, model, DATA.train, spec, seed, memory=memory))
        assert torch.equal(memory, before), "what was remembered was written to"
        flat, memory = found.params, found.memory
        assert len(memory) == memory_numel(model.layout, spec)
    torch.testing.assert_close(flat, flatten(module), rtol=0, atol=2e-6)
    anew = fit_one(Fit(model.initial, model, DATA.train, spec, 0))
    assert anew.memory is None
    fresh = fit_one(Fit(flat, model, DATA.train, spec, 0)).params
    gone_on = fit_one(Fit(flat, model, DATA.train, spec, 0, memory=memory)).params
    assert not torch.allclose(fresh, gone_on, atol=1e-4), "memory makes no difference"


def test_what_is_remembered_of_each_weight_and_of_each_parameter():
    assert slots_of(spec_of(optimizer="AdamW")) == Slots(("exp_avg", "exp_avg_sq"), ("step",))
    assert slots_of(spec_of(optimizer="SGD")) == Slots((), ())
    model = model_of()
    assert memory_numel(model.layout, spec_of(optimizer="AdamW")) == 2 * model.layout.numel + 4
    assert memory_numel(model.layout, spec_of(momentum=0.5)) == model.layout.numel
    assert memory_numel(model.layout, spec_of(proximal=0.1, follow=0.5)) == model.layout.numel
    assert memory_numel(model.layout, spec_of()) == 0
    assert [is_mindful(spec) for spec in (spec_of(), spec_of(momentum=0.5), spec_of(optimizer="Adam"))] == [0, 1, 1]


def test_running_statistics_are_no_part_of_it():
    model = model_of(nn.Sequential(nn.Linear(2, 4, bias=False), nn.BatchNorm1d(4), nn.Linear(4, 3)))
    spec = spec_of(optimizer="Adam")
    one = fit_one(Fit(model.initial, model, DATA.train, spec, 0, memory=torch.empty(0)))
    two = fit_one(Fit(one.params, model, DATA.train, spec, 1, memory=one.memory))
    whole = fit_one(Fit(model.initial, model, DATA.train, spec_of(6, optimizer="Adam"), 0))
    torch.testing.assert_close(two.params, whole.params, rtol=0, atol=1e-5)


@pytest.mark.parametrize("given", [{"momentum": 0.9}, {"optimizer": "AdamW"}])
def test_who_has_not_trained_remembers_what_it_did(given):
    model, nobody = model_of(), replace(DATA.train, indices=DATA.train.indices[:0])
    spec = spec_of(**given)
    for memory in (
        torch.empty(0),
        fit_one(Fit(model.initial, model, DATA.train, spec, 0, memory=torch.empty(0))).memory,
    ):
        found = fit_one(Fit(model.initial, model, nobody, TrainSpec(epochs=1, **given), 0, memory=memory))
        assert found.steps == 0
        assert torch.count_nonzero(found.memory) == torch.count_nonzero(memory)


def test_a_memory_in_no_form_to_be_kept_is_refused():
    with pytest.raises(ConfigError, match=r"^train\.optimizer Adafactor keeps '.*', which .*; choose another"):
        slots_of(spec_of(optimizer="Adafactor"))
    with pytest.raises(ConfigError, match=r"^train\.optimizer"):
        optimizer_of(spec_of(optimizer="Adm"), [torch.zeros(1, requires_grad=True)], 0.1)


def test_training_of_ones_own_cannot_be_carried_on(tmp_path):
    (tmp_path / "own.py").write_text("def fit(params, shard):\n    return params, len(shard), 0.0\n")
    model, spec = model_of(), TrainSpec(function=f"{tmp_path}/own.py:fit")
    with pytest.raises(ConfigError, match=r"set course\.carry to false$"):
        fit_one(Fit(model.initial, model, DATA.train, spec, 0, memory=torch.empty(0)))


class Awkward(nn.Module):
    """Has gradients that are transposed, expanded, shared and sparse, a layer for some batches, and a spare one."""

    def __init__(self, *, sparse: bool = False) -> None:
        super().__init__()
        self.turned, self.places = nn.Parameter(torch.randn(8, 2) / 2), nn.Parameter(torch.randn(1, 2, 2, 2) / 2)
        self.one, self.other, self.summed = (nn.Parameter(torch.randn(3) / 2) for _ in range(3))
        self.table = nn.Embedding(2, 3, sparse=sparse)
        self.out, self.sometimes, self.spare = nn.Linear(8, 3), nn.Linear(2, 3), nn.Linear(2, 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        hidden = torch.einsum("bi,oi->bo", x, self.turned).reshape(-1, 2, 2, 2) + self.places
        outputs = self.out(hidden.flatten(1).tanh()) * self.summed.sum() + (self.one + self.other)
        outputs = outputs + self.table((x[:, 0] > 0).long())
        return outputs + self.sometimes(x) if len(x) == 12 else outputs


MOMENTUM = {"momentum": 0.8, "dampening": 0.5}
VARIANTS = [
    *((name, {}) for name in ("ASGD", "Adadelta", "Adagrad", "AdamW", "Adamax", "NAdam", "RAdam", "RMSprop", "Rprop")),
    *((name, {"fused": True}) for name in ("Adagrad", "Adam", "AdamW")),
    ("SGD", MOMENTUM),
    ("SGD", {**MOMENTUM, "fused": True}),
    ("SGD", {"momentum": 0.8, "nesterov": True, "foreach": True}),
]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Sparse invariant checks")  # from torch's Adagrad
@pytest.mark.parametrize(("name", "parameters"), VARIANTS, ids=str)
def test_rounds_with_awkward_gradients_and_idle_layers_equal_a_torch_loop(name, parameters):
    torch.manual_seed(0)
    module = Awkward(sparse=name in ("SGD", "Adagrad") and "foreach" not in parameters)
    twin = copy.deepcopy(module)
    twin.table.sparse = False
    model, spec = model_of(module), spec_of(2, optimizer=name, optimizer_parameters=parameters)
    oracles = [getattr(torch.optim, name)([weight], lr=spec.lr, **parameters) for weight in twin.parameters()]
    flat, memory = model.initial, torch.empty(0)
    for size in 24, 12, 24, 12:
        shard = replace(DATA.train, indices=DATA.train.indices[:size])
        found = fit_one(Fit(flat, model, shard, spec, size, memory=memory))
        flat, memory = found.params, found.memory
        x, y = DATA.batch(shard.indices)
        for _ in range(2):
            twin.zero_grad()
            nn.functional.cross_entropy(twin(x), y).backward()
            for oracle in oracles:
                oracle.step()
    torch.testing.assert_close(flat, flatten(twin), rtol=0, atol=2e-5)


@pytest.mark.slow
@pytest.mark.parametrize("more", [{"sam_rho": 0.1}, {"clip": 0.1}, {"proximal": 0.5}, {"accumulate": 2}], ids=str)
def test_a_fused_optimizer_takes_the_usual_steps_with_other_settings(more):
    torch.manual_seed(0)
    model, spec = model_of(Awkward()), TrainSpec(epochs=2, batch_size=8, lr=0.01, optimizer="AdamW", **more)
    usual, fused = (
        fit_one(Fit(model.initial, model, DATA.train, replace(spec, optimizer_parameters=given), 0)).params
        for given in ({}, {"fused": True})
    )
    torch.testing.assert_close(fused, usual, rtol=0, atol=1e-5)


def test_a_momentum_of_zero_is_not_taken_for_none():
    model, spec = model_of(), spec_of(optimizer="SGD", optimizer_parameters=MOMENTUM)
    fresh, rested = (
        fit_one(Fit(model.initial, model, DATA.train, replace(spec, steps=1), 0, memory=memory)).params - model.initial
        for memory in (torch.empty(0), torch.zeros(model.layout.numel))
    )
    torch.testing.assert_close(rested, fresh / 2)  # torch dampens all gradients but the first


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "parameters"),
    [("AdamW", {}), ("NAdam", {}), ("ASGD", {}), ("Adam", {"fused": True}), ("NAdam", {"capturable": True})],
    ids=str,
)
@pytest.mark.parametrize("carried", [True, False], ids=["carry", "checkpoint"])
def test_restored_state_is_on_the_devices_that_torch_chooses(name, parameters, carried, tmp_path, monkeypatch):
    model, seen = model_of(), []

    def spied(optimizer, gradients):
        before = devices_in(optimizer)
        take_step(optimizer, gradients)
        seen.append(before or devices_in(optimizer))

    def devices_in(optimizer):
        return [{slot: value.device.type for slot, value in state.items()} for state in optimizer.state.values()]

    monkeypatch.setattr(train, "take_step", spied)
    spec = spec_of(optimizer=name, optimizer_parameters=parameters)
    work = Fit(model.initial, model, DATA.train, spec, 0, memory=torch.empty(0), accelerator=Accelerator(DEVICE))
    if carried:
        fit_one(replace(work, memory=fit_one(work).memory))
    else:
        work = replace(work, checkpoints=Checkpoints(str(tmp_path), 0.0))
        killed_after(1, work, monkeypatch)
        fit_one(work)
    assert len(seen) == (6 if carried else 3) and all(each == seen[0] for each in seen)
    assert (seen[0][0]["step"] == "cpu") is (name != "ASGD" and not parameters)


def test_a_capturable_optimizer_also_trains_on_a_host_without_a_gpu():
    model = model_of()
    usual, capturable = (
        fit_one(Fit(model.initial, model, DATA.train, spec_of(optimizer="Adam", optimizer_parameters=given), 0)).params
        for given in ({}, {"capturable": True})
    )
    assert torch.equal(usual, capturable)


@pytest.mark.smoke
@pytest.mark.parametrize(("name", "parameters"), [("AdamW", {"fused": True}), ("SGD", MOMENTUM)], ids=str)
def test_a_checkpoint_keeps_awkward_state(name, parameters, tmp_path, monkeypatch):
    torch.manual_seed(0)
    model, spec = model_of(Awkward(sparse=True)), spec_of(5, optimizer=name, optimizer_parameters=parameters)
    work = Fit(model.initial, model, DATA.train, spec, 0, checkpoints=Checkpoints(str(tmp_path), 0.0))
    killed_after(1, work, monkeypatch)
    expected = fit_one(replace(work, checkpoints=None)).params
    torch.testing.assert_close(fit_one(work).params, expected, rtol=0, atol=1e-6 if name == "SGD" else 0)


@pytest.mark.parametrize("name", ["Adam", "AdamW", "NAdam", "RMSprop"])
def test_a_step_on_the_cpu_does_not_start_the_gpu(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    weight, started = torch.ones(3, requires_grad=True), []
    ours, theirs = optimizer_of(TrainSpec(optimizer=name), [weight], 0.1), getattr(torch.optim, name)([weight])

    def current_stream() -> SimpleNamespace:
        started.append("cuda:0")
        return SimpleNamespace(is_capturing=lambda: False)

    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda check_available: torch.device("cuda"))
    monkeypatch.setattr(torch.accelerator, "current_stream", current_stream)
    take_step(ours, [torch.ones(3)])
    assert not started
    assert (weight < 1).all()
    take_step(theirs, [torch.ones(3)])
    assert started, "torch no longer asks for the stream, so optimizer_of need not prevent it"
