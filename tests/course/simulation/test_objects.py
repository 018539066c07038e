"""Models, algorithms and settings as objects, and the objects that a simulation gives back."""

import copy
import dataclasses
import pickle  # noqa: TID251 - users store their own outcomes
import typing
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pandas as pd
import pytest
import torch
from matplotlib.figure import Figure
from torch import nn

import p2pfl
from p2pfl import ConfigError
from p2pfl.algorithms import Averaging, FedAvgSettings, Strategy, Training, server_algorithm
from p2pfl.algorithms.server.fedprox import FedProxSettings
from p2pfl.bounds import choices_of
from p2pfl.learn.specs import TrainSpec

pytestmark = pytest.mark.slow
X = torch.randn(400, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] + X[:, 1] > 0).long()
MARKUP = "=<img src=x>"


def run(**given):
    return p2pfl.simulate({"topology": {"n": 4}}, **{"data": (X, Y), "rounds": 2, **given})


def filling(usual):
    """An algorithm that sets all weights to one value. Each call defines it anew, as a cell does."""

    @dataclasses.dataclass(frozen=True)
    class Settings(FedAvgSettings):
        value: float = usual

    def strategy(learner, settings):
        class Fill(Averaging):
            def absorb(self, *given, **named):
                return torch.full_like(super().absorb(*given, **named), settings.value)

        return Strategy(learner.parts, learner.parts, Fill, Training)

    return server_algorithm("fedavg", Settings, strategy)


@pytest.mark.parametrize("algorithm", ["fedavg", "scaffold"])
def test_the_module_has_the_reported_metrics_in_plain_torch(algorithm):
    class Net(nn.Sequential):
        def __init__(self, outputs):
            super().__init__(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.1), nn.Linear(8, outputs))

    x = X * 50 + 300
    data = x[:300], Y[:300], x[300:], Y[300:]
    outcome = run(model=Net, data=data, algorithm=algorithm, settings={"data.standardise": True})
    module, last = outcome.module(), outcome.frame().iloc[-1]
    assert type(module) is Net
    assert (module(x[300:]).argmax(1) == Y[300:]).float().mean().item() == pytest.approx(last.accuracy)
    assert nn.functional.cross_entropy(module(x[300:]), Y[300:]).item() == pytest.approx(last.loss, rel=1e-4)
    further = run(model=module, data=data, settings={"data.standardise": True}).module()
    assert len(further._forward_pre_hooks) == len(module._forward_pre_hooks) > 0
    assert pickle.loads(pickle.dumps(outcome)).params.equal(outcome.params)


def test_a_module_is_the_start_and_stays_as_it_is():
    net = nn.Sequential(nn.Linear(4, 2), nn.BatchNorm1d(2)).eval()
    before = copy.deepcopy(net.state_dict())
    still = run(model=net, settings={"train": TrainSpec(lr=1e-12)})
    still.module()[0].weight.data.zero_()
    torch.testing.assert_close(still.module()[0].weight, net[0].weight)
    assert not run(model=net).module()[0].weight.equal(net[0].weight)
    torch.testing.assert_close(net.state_dict(), before, rtol=0, atol=0)
    assert not net.training


def test_a_class_replaces_the_model_of_a_file_but_takes_parameters_that_are_meant_for_it():
    def net(bias=True):
        return nn.Sequential(nn.Flatten(), nn.Linear(64, 10, bias))

    assert len(p2pfl.simulate("digits", model=net, rounds=1).params) == 650
    tables = {"data": {"source": "digits"}, "model": {"parameters": {"bias": False}}}
    assert len(p2pfl.simulate(tables, model=net, rounds=1).params) == 640


def test_each_definition_of_an_algorithm_is_its_own():
    one, two = filling(1.0), filling(2.0)
    found = p2pfl.sweep(algorithms={"a": one, "b": two, "c": (one, one.settings(value=3.0))}, seeds=[0], rounds=1)
    assert [each[0].params.unique().item() for each in found.outcomes.values()] == [1, 2, 3]
    assert run(algorithm=two).params.unique().item() == 2


def test_no_course_outside_the_call_can_name_an_object():
    tables, errors = {"course": {"name": "<python>:fedavg"}}, []

    def meanwhile(done):
        p2pfl.from_mapping(tables)  # so this is its name
        with ThreadPoolExecutor() as other:
            errors.append(type(other.submit(p2pfl.from_mapping, tables).exception()))

    run(algorithm=filling(1.0), ended=meanwhile)
    assert errors == [ConfigError] * 2
    with pytest.raises(ConfigError, match=r"course\.name"):
        p2pfl.from_mapping(tables)


def test_settings_objects_equal_tables():
    assert run(algorithm=FedProxSettings(mu=0.7)).params.equal(
        run(algorithm="fedprox", settings={"course.mu": 0.7}).params
    )
    setup = p2pfl.prepare(p2pfl.Config(FedAvgSettings(name="fedprox", rounds=1)))
    assert setup.config.course == FedProxSettings(rounds=1)


def test_the_choices_of_every_algorithm_are_checked():
    for algorithm in p2pfl.ALGORITHMS.values():
        for name, hint in typing.get_type_hints(algorithm.settings).items():
            if choices_of(hint):
                with pytest.raises(ConfigError, match=f"course.{name}"):
                    algorithm.settings(**{name: "typo"})


def test_a_personal_model_needs_a_seat():
    outcome = run(algorithm="fedper")
    assert not outcome.module(1)(X).equal(outcome.module(2)(X))
    for seat in (None, 0, 9):
        with pytest.raises(ConfigError, match="seat"):
            outcome.module(seat)


@pytest.mark.smoke
@pytest.mark.parametrize(
    "given",
    [
        {"model": 3},
        {"data": None},
        {"data": None, "course": {}},
        {"rounds": 0},
        {"settings": TrainSpec()},
        {"seeds": 3},
        {"seeds": []},
    ]
    + [{"algorithms": each} for each in ("fedavg", [FedProxSettings], ["fedprox", FedProxSettings()])],
)
def test_a_mistake_names_its_argument(given):
    with pytest.raises(ConfigError, match=next(iter(given)).rstrip("s")):
        p2pfl.sweep(**{"algorithms": ["fedavg"], "model": nn.Linear(4, 2), "data": (X, Y), **given})


def test_a_sweep_equals_single_runs_and_draws_their_range():
    found = p2pfl.sweep({"topology": {"n": 4}}, algorithms=["fedavg", "dpsgd"], seeds=[3, 4], data=(X, Y), rounds=2)
    losses = np.array([run(algorithm="dpsgd", settings={"seed": seed}).frame().loss for seed in (3, 4)])
    assert [*found.frame().query("algorithm == 'dpsgd'").loss] == [*losses.flat]
    axes = found.plot("loss", Figure().subplots())
    assert axes.lines[1].get_ydata() == pytest.approx(losses.mean(0))
    assert {*axes.collections[1].get_paths()[0].vertices[:, 1]} == {*losses.flat}


@pytest.mark.parametrize("method", ["glm", "statistics", "kmeans", "boost", "cox", "kaplan-meier"])
def test_results_of_tables_show_themselves(method):
    table = pd.DataFrame({MARKUP: X[:, 0].double(), "y": (X[:, 0] + X[:, 1]).double()})
    settings = {"data.label": "y", "topology.n": 4}
    if method == "boost":
        settings["data.task"] = "regression"
    if method in ("cox", "kaplan-meier"):
        table, settings = table.assign(y=Y.numpy(), days=np.arange(400) % 9 + 1), settings | {"data.time": "days"}
    outcome = p2pfl.simulate(algorithm=method, data=table, settings=settings, rounds=2 if method == "boost" else None)
    result, html = outcome.method_result, outcome._repr_html_()
    assert "<table>" in html and "<img" not in html and len(result.frame())
    assert method == "kaplan-meier" or (MARKUP in str(result) and "&lt;img" in html)
    if method == "glm":
        slope = np.polyfit(table[MARKUP], table.y, 1)[0]
        assert result.frame().set_index("term").estimate[MARKUP] == pytest.approx(slope, rel=1e-5)
    if method == "statistics":
        assert result.frame().set_index("column")["mean"][MARKUP] == pytest.approx(table[MARKUP].mean(), abs=1e-5)


@pytest.mark.parametrize("scale", [1, 1000])
def test_a_state_dict_predicts_as_the_module_or_is_refused(tmp_path, scale):
    x = scale * torch.randn(300, 4, generator=torch.Generator().manual_seed(0))
    y = (x[:, 0] > 0).long()
    settings = {"data.standardise": scale > 1}
    outcome = p2pfl.simulate(
        model=nn.Linear(4, 2), data=((x[:200], y[:200]), (x[200:], y[200:])), rounds=1, settings=settings
    )
    module, loaded = outcome.module(), nn.Linear(4, 2)
    if scale == 1:
        loaded.load_state_dict(module.state_dict())
    else:
        with pytest.raises(ConfigError, match=r"torch\.save\(module"):
            module.state_dict()
        torch.save(module, tmp_path / "model.pt")
        loaded = torch.load(tmp_path / "model.pt", weights_only=False)  # noqa: TID251 - the test's own file
    torch.testing.assert_close(loaded(x), module(x))
