"""A trained model gets its inputs as given, and an untrained one still gets them standardised."""

import asyncio
import json
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import save_model
from torch import nn

import p2pfl
from p2pfl.cli.main import main
from p2pfl.course.hosting.options import host_command
from p2pfl.course.hosting.trainer_node import TrainerNode
from tests.course.client.sites import hub
from tests.end_to_end.process import places
from tests.sweeps import sweep

pytestmark = pytest.mark.slow
X = torch.randn(600, 2, generator=torch.Generator().manual_seed(0)) * torch.tensor([10, 20]) + torch.tensor([60, 130])
STILL = {"train.lr": 1e-12, "topology.n": 3}
NET = "from torch import nn\n\ndef net():\n    return nn.Linear(2, 2)\n"


def exact(outputs: int = 2) -> nn.Module:
    model = nn.Linear(2, outputs)
    weights = {"weight": torch.tensor([[0, 0], [0.1, 0.05]]), "bias": torch.tensor([0, -12.5])}
    model.load_state_dict({name: each[-outputs:] for name, each in weights.items()})
    return model


with torch.no_grad():
    CLASSES, NUMBERS = exact()(X).argmax(1), exact(1)(X)[:, 0]


def table(y: torch.Tensor) -> dict[str, object]:
    """Only features with names are standardised for a module of the user."""
    return {"x": X, "y": y, "feature_names": ["age", "pressure"]}


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(("outputs", "y"), [(2, CLASSES), (1, NUMBERS)], ids=["classes", "numbers"])
@pytest.mark.parametrize("as_function", [False, True])
def test_a_trained_module_computes_what_it_does_in_torch(outputs: int, y: torch.Tensor, as_function: bool) -> None:
    model = (lambda: exact(outputs)) if as_function else exact(outputs)
    settings = STILL | {"data.task": "classification" if outputs == 2 else "regression"}
    module = p2pfl.simulate(model=model, data=table(y), rounds=1, settings=settings).module()
    torch.testing.assert_close(module(X), exact(outputs)(X))


def test_the_user_can_still_ask_for_standardised_inputs() -> None:
    outcome = p2pfl.simulate(model=exact(), data=(X, CLASSES), rounds=1, settings=STILL | {"data.standardise": True})
    assert outcome.rounds[-1].metrics["accuracy"] < 0.6


@pytest.mark.parametrize("seed", sweep(range(5), [0, 1]))
def test_an_untrained_module_still_learns_from_large_features(seed: int) -> None:
    torch.manual_seed(seed)
    outcome = p2pfl.simulate(model=nn.Linear(2, 2), data=table(CLASSES), rounds=10, settings={"train.lr": 0.5})
    assert outcome.rounds[-1].metrics["accuracy"] > 0.9


def test_weights_that_are_drawn_from_the_seed_are_not_trained_however_well_they_fit() -> None:
    def lucky() -> nn.Module:
        model = exact()
        model.bias.data += 1e-3 * torch.rand(2)
        return model

    outcome = p2pfl.simulate(model=lucky, data=table(CLASSES), rounds=1, settings=STILL)
    assert outcome.rounds[-1].metrics["accuracy"] < 0.6


@pytest.mark.smoke
@pytest.mark.parametrize("scheme", ["iid", "own"])
def test_the_module_of_an_earlier_run_keeps_its_scales_on_other_data(scheme: str) -> None:
    settings = STILL | {"data.task": "regression"}
    earlier = p2pfl.simulate(model="mlp", data=(X, 50 * NUMBERS + 900), rounds=1, settings=settings).module()
    x, y = 2 * X + 7, 20 * NUMBERS
    data = (x, y) if scheme == "iid" else {seat: (x[seat::3], y[seat::3]) for seat in range(3)}
    later = p2pfl.simulate(model=earlier, data=data, rounds=1, settings=settings | {"partition.scheme": scheme})
    torch.testing.assert_close(later.module()(x), earlier(x))


def course(source: str, scheme: str) -> str:
    Path("net.py").write_text(NET)
    save_model(exact(), "start.safetensors")
    for seat in range(3):
        rows = np.c_[X[seat::3].numpy(), CLASSES[seat::3].numpy()]
        np.savetxt(f"{seat}.csv", rows, "%.9g", ",", header="age,pressure,label", comments="")
    return (
        f'[course]\nname = "fedavg"\nrounds = 1\nevaluate = "both"\n[topology]\nn = 3\n[data]\nsource = "{source}"\n'
        f'[partition]\nscheme = "{scheme}"\n[model]\nname = "./net.py:net"\nstart = "start.safetensors"\n'
        "[train]\nlr = 1e-12\n"
    )


def test_a_run_from_trained_weights_is_evaluated_as_it_was_trained(capsys: pytest.CaptureFixture[str]) -> None:
    Path("course.toml").write_text(course("0.csv", "iid"))
    assert main(["simulate", "course.toml", "--run", "a"]) == 0
    capsys.readouterr()
    assert main(["evaluate", "runs/a", "--json"]) == 0
    assert '"accuracy":1.0' in capsys.readouterr().out.replace(" ", "")


@pytest.mark.sockets
@pytest.mark.parametrize(("source", "scheme"), [("0.csv", "iid"), ("{seat}.csv", "own")])
async def test_the_hub_decides_for_sites_that_lack_the_weights(source: str, scheme: str, tmp_path: Path) -> None:
    async with hub(tmp_path, course(source, scheme)) as (address, run), asyncio.TaskGroup() as group:
        for seat in (1, 2):
            own = ["--data.source", source.format(seat=seat), "--code", "./net.py:net", "--compute", "inline"]
            group.create_task(
                TrainerNode(*host_command(["--peers", address, *own, *places(tmp_path / f"{seat}")])).run()
            )
        told = await run
    metrics = json.loads((told.path / "report.json").read_bytes())["metrics"]
    assert metrics["accuracy"] == metrics["client_accuracy"] == 1
