"""A group of peers loads only what it needs, and does so before its first round."""

from __future__ import annotations

import pytest

from tests.benchmarks.against_release.trees import ROOT
from tests.benchmarks.group_start import run_group
from tests.project.test_architecture import CORE

UNNEEDED = (
    "topology", "script.ranks.entry", "script.simulation", "script.star_and_ring", "privacy.ledger", "privacy.pld",
    "privacy.record_budget",
)  # fmt: skip
FOR_TRACKERS = {"course", "course.runs", "course.runs.tracker_processes"}


@pytest.mark.costly
@pytest.mark.slow
@pytest.mark.sockets
def test_peers_load_only_their_part_of_the_core_and_nothing_in_a_round() -> None:
    found = run_group(ROOT)
    loaded = {name.removeprefix("p2pfl.") for name in found["early"] if name.startswith("p2pfl.")}
    assert {"script.group", "host.host", "modules.kinds"} <= loaded
    allowed = {"script", *(folder for layer in CORE for folder in layer)}
    assert {name for name in loaded if name.partition(".")[0] not in allowed} <= FOR_TRACKERS
    assert loaded.intersection(UNNEEDED) == set()
    assert [name for name in found["late"] if name.startswith(("p2pfl.", "numpy."))] == []
