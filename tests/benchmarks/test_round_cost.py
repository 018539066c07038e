"""The benchmark of a round's cost, in small."""

from __future__ import annotations

import math
import sys
from dataclasses import astuple

import pytest

from tests.benchmarks import round_cost
from tests.examples.forks import GROUP, forking_group_leaders


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="the counters are those of Linux")
def test_every_figure_of_a_group_is_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OMP_NUM_THREADS", "1")  # as the peers have it, or they could not be forked
    options = round_cost.parser().parse_args(
        ["--weights", "100000", "--peers", "3", "--rounds", "1", "--programs", "average"]
    )
    load = round_cost.load_of(options)
    with forking_group_leaders(*GROUP):
        costs = round_cost.compare(round_cost.programs_of(options), load)
    cost = round_cost.overall(costs["group.average"])
    assert all(map(math.isfinite, astuple(cost)))
    assert min(cost.sent, cost.fsyncs) >= 1
    assert "| group.average | " in round_cost.table(costs, load)
