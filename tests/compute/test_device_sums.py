"""A simulation adds the clients' results on the device, and ends with the model of the CPU."""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import p2pfl
from p2pfl.aggregators.mean import WeightedMean
from p2pfl.course.simulation.run import Outcome
from p2pfl.learn.model import Model
from p2pfl.rounds.payload import Payload
from tests.learn import pretend_device
from tests.learn.pretend_device import BACKEND, DEVICE, PretendTensor

pytestmark = pytest.mark.slow
X = torch.randn(90, 20, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
ROUNDS, CLIENTS = 2, 5
NUMEL = 21 * 30 + 31 * 2  # of the model with 30 hidden units


@pytest.fixture(autouse=True)
def device(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(BACKEND, "present", True)
    monkeypatch.setattr(BACKEND, "largest", 0)  # The peak of earlier tests would count.


@contextmanager
def downloads() -> Iterator[list[int]]:
    """The lengths of all copies from the device to the host."""
    lengths: list[int] = []
    compute = pretend_device._compute

    def counted(func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        found = compute(func, args, kwargs)
        if func in pretend_device._CROSSING and not isinstance(found, PretendTensor):
            lengths.append(found.numel())
        return found

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(pretend_device, "_compute", counted)
        yield lengths


def simulate(device: str, settings: dict[str, Any], **more: Any) -> Outcome:
    usual = {"topology.n": CLIENTS + 1, "model.name": "mlp", "model.hidden": [30], "partition.scheme": "iid"}
    name = settings.get("course.name", "fedavg")
    course = {"course": {"name": name}}
    return p2pfl.simulate(course, data=(X, Y), rounds=ROUNDS, device=device, settings=usual | settings, **more)


def models_fetched(settings: dict[str, Any]) -> int:
    """The models' worth of numbers that return in a round. The outcome must be that of the CPU."""
    with downloads() as lengths:
        there = simulate("pretend", settings)
    here = simulate("cpu", settings)
    assert there.params.is_cpu and there.params.equal(here.params)
    assert (there.rounds, there.trace) == (here.rounds, here.trace)
    return sum(length for length in lengths if length >= NUMEL) // (ROUNDS * NUMEL)


def shifted(params: Tensor) -> tuple[Tensor, int, float]:
    return params + 0.5, 3, 0.5


ONLY_THE_MEAN: dict[str, dict[str, Any]] = {
    "cohort": {},
    "functional": {"train.tier": "functional", "train.steps": 2},
    "plain": {"train.optimizer": "Adam"},
    "function": {"train.function": shifted},
    "fedprox": {"course.name": "fedprox", "course.mu": 0.1},
    "a server's optimizer": {"course.name": "fedavgm"},
    "arrivals out of order": {"devices.spread": 1.0, "network.latency_ms": 20},
    "sleeping clients": {"topology.n": 41, "course.fraction": CLIENTS / 40},
}
SINGLE_UPDATES: dict[str, dict[str, Any]] = {
    "robust": {"course.robust.rule": "median"},
    "diagnose": {"course.diagnose": True},
    "compression": {"compress.up.select": "top-k"},
    "bfloat16": {"model.wire": "bfloat16"},
    "noise": {"privacy.mode": "cdp", "privacy.noise_multiplier": 0.1, "privacy.deterministic_noise": True},
    "masks": {"course.privacy": "secagg"},
    "client state": {"course.name": "scaffold"},
    "attack": {"attack.name": "sign-flip", "attack.seats": [1]},
    "elected": {"course.coordinator": "peers"},
    "asynchronous": {"course.name": "fedbuff", "course.goal": CLIENTS},
}


@pytest.mark.parametrize("case", ONLY_THE_MEAN)
def test_one_sum_returns_in_each_round(case: str) -> None:
    assert models_fetched(ONLY_THE_MEAN[case]) == 1


@pytest.mark.filterwarnings("ignore:privacy.deterministic_noise is true")
@pytest.mark.parametrize("case", SINGLE_UPDATES)
def test_single_updates_return_where_they_are_needed(case: str) -> None:
    assert models_fetched(SINGLE_UPDATES[case]) >= CLIENTS - 1


def test_a_server_that_trains_adds_its_update_to_the_sum_on_the_device() -> None:
    assert models_fetched({"course.server_trains": True}) == 2


def test_the_copies_do_not_grow_with_the_clients() -> None:
    counts = []
    for clients in (3, 9):
        with downloads() as lengths:
            simulate("pretend", {"topology.n": clients + 1, "train.batch_size": 4})
        counts.append(len(lengths))
    assert counts[0] == counts[1]


def test_results_return_if_the_device_cannot_spare_their_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(BACKEND, "largest", BACKEND.total // 2)
    assert models_fetched({}) == CLIENTS


def test_the_sum_is_that_of_fedavg_by_hand() -> None:
    torch.manual_seed(0)
    module = nn.Linear(20, 2)
    tables = {"topology": {"n": 4}, "partition": {"scheme": "dirichlet"}, "train": {"batch_size": 90, "lr": 0.5}}
    setup = p2pfl.prepare(p2pfl.from_mapping({"course": {"name": "fedavg"}, **tables}), data=(X, Y))
    parts = [shard.dataset.batch(shard.indices) for shard in setup.shards.values()]
    total = sum(len(x) for x, _ in parts)
    assert len({len(x) for x, _ in parts}) > 1, "equal sizes would hide wrong weights"
    with downloads() as lengths:
        found = p2pfl.simulate(tables, model=module, data=(X, Y), rounds=ROUNDS, device="pretend")
    weight, bias = module.weight, module.bias
    for _ in range(ROUNDS):
        trained = []
        for x, y in parts:
            steps = torch.autograd.grad(nn.functional.cross_entropy(x @ weight.T + bias, y), (weight, bias))
            trained.append(
                [len(x) / total * (old - 0.5 * step) for old, step in zip((weight, bias), steps, strict=True)]
            )
        weight, bias = (sum(each) for each in zip(*trained, strict=True))
    torch.testing.assert_close(found.module().state_dict(), {"weight": weight, "bias": bias})
    assert lengths.count(len(found.params)) == ROUNDS


@pytest.mark.parametrize(
    ("change", "words"), [(lambda params: params * math.nan, "NaN"), (lambda params: params + 0, "exactly zero")]
)
def test_an_update_that_is_broken_or_zero_is_noticed(
    change: Callable[[Tensor], Tensor], words: str, caplog: pytest.LogCaptureFixture
) -> None:
    def fit(params: Tensor, shard: Any) -> tuple[Tensor, int, float]:
        return change(params) if len(shard) == 15 else params + 0.5, 3, 0.5  # two of the five clients

    there = simulate("pretend", {"train.function": fit})
    assert words in caplog.text
    assert there.params.equal(simulate("cpu", {"train.function": fit}).params)


def test_a_mean_takes_vectors_from_both_sides() -> None:
    mean = WeightedMean(range(3))
    for rank, where in enumerate(("cpu", DEVICE, "cpu")):
        mean.add(rank, torch.tensor([float(rank)]).to(where), rank + 1)
    assert mean.value().equal(torch.tensor([8 / 6]))


def test_a_stand_in_has_no_usable_numbers() -> None:
    model = Model.of(nn.Linear(20, 2), nn.functional.cross_entropy, X, Y)
    parts = Payload(model)
    sent = parts.stand_in(model.initial.to(DEVICE))
    assert all(map(math.isnan, sent.buffers[0].cast("f")))
    assert parts.vector(sent).equal(model.initial)
