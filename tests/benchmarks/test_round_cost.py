"""The benchmark of a round's cost, in small."""

import math
import sys
from dataclasses import astuple

import pytest
import torch

from tests.benchmarks import masked_means, round_cost, topology_cost
from tests.benchmarks.shapes import RandomSteps, entries_of, module_of
from tests.preloaded import PRODUCT, forking


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="the counters are those of Linux")
def test_every_figure_of_a_group_is_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OMP_NUM_THREADS", "1")  # as the peers have it, or they could not be forked
    options = round_cost.parser().parse_args(
        ["--weights", "100000", "--peers", "3", "--rounds", "1", "--programs", "average"]
    )
    load = round_cost.load_of(options)
    with forking(*PRODUCT):
        costs = round_cost.compare(round_cost.programs_of(options), load)
    cost = round_cost.overall(costs["group.average"])
    assert all(map(math.isfinite, astuple(cost)))
    assert min(cost.sent, cost.fsyncs) >= 1
    assert "| group.average | " in round_cost.table(costs, load)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="the counters are those of Linux")
@pytest.mark.parametrize("program", ["star", "secagg"])
def test_every_figure_of_a_star_is_measured(program: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    if program in topology_cost.WITH_FLOWER:
        pytest.importorskip("flwr")
    with forking(*PRODUCT):
        figures = topology_cost.measure(topology_cost.Job(program, 3, 1000, 0, "float32", 1))
    assert all(map(math.isfinite, figures))
    assert 0 < figures.held <= figures.peak + 2**20  # the kernel counts pages for each core, and sums them up late


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="the counters are those of Linux")
@pytest.mark.timeout(900)
@pytest.mark.parametrize("sites", [3, 4, 12])
def test_a_masked_server_peaks_below_four_models_however_many_sites_it_has(
    sites: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def peak(sites: int, weights: int) -> float:
        return topology_cost.measure(topology_cost.Job("star", sites, weights, 0, "float32", 1)).server_peak

    weights = 10_000_000
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    with forking(*PRODUCT):
        empty = peak(3, 1000)
        models = (peak(sites, weights) - empty) / (4 * weights)
    assert 3 <= models <= 4


def test_memory_is_the_median_in_models_without_that_of_a_tiny_run(monkeypatch: pytest.MonkeyPatch) -> None:
    runs = iter(topology_cost.Figures(0.5, 1.0, *[size] * 3) for size in (1300, 9000, 1100, 100))
    monkeypatch.setattr(topology_cost, "measure", lambda job: next(runs))
    found = topology_cost.compare([topology_cost.Job("star", 4, 100, 0, "bfloat16", 1)], repeats=3)
    assert topology_cost.table(found, 4).endswith("| star, masked | 0.500 | 1.000 | 3.00 | 6.0 | 6.0 | 3.0 |")


def test_the_shapes_have_the_sizes_of_the_real_models() -> None:
    assert entries_of("matrix") == 10_000_000
    assert entries_of("lora") == entries_of("lora_as_matrix") == 96 * 8 * 2048
    assert entries_of("resnet") == 11_689_512 + 2 * 4800 + 20  # parameters, running statistics and counters
    assert entries_of("minilm") == 22_713_216


def test_steps_change_every_tensor_and_a_missing_mean_is_noticed() -> None:
    tensors = list(module_of("resnet", 0.05).state_dict().values())
    before = [tensor.clone() for tensor in tensors]
    steps = RandomSteps(tensors, seat=0, members=4)
    steps.take()
    assert not any(map(torch.equal, tensors, before, strict=True))
    with pytest.raises(AssertionError, match="off by"):
        steps.check(bits=4)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="the counters are those of Linux")
def test_masked_means_count_the_bytes_of_each_model(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    parts = ["--parts", "members", "matrix", "matrix8"]
    options = masked_means.parser().parse_args([*parts, "--scale=0.2", "--members=3", "--repeats=1", "--rounds=1"])
    with forking():  # without p2pfl, which the peers load from the folder that they measure
        found = masked_means.measure({"today": round_cost.ROOT}, options)
    today = found["today"]
    # Each of four peers sends three quarters of the words twice.
    assert found["gloo"]["matrix_bits"] == pytest.approx(48, rel=0.2)
    assert today["matrix_bits"] == pytest.approx(48, rel=0.2)
    assert today["matrix8_bits"] == pytest.approx(12, rel=0.3)
    assert today["delays"] >= 2
    found["release"] = {name: 2 * figure for name, figure in today.items()}
    assert "| CPU time for 400,000 weights, to the release | 1.00 | 0.50 |" in masked_means.targets_table(
        found, options
    )
    assert "| one matrix | 400,000 | " in masked_means.models_table(found, options)
