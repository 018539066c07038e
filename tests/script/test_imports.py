"""A site loads only the code of its own topology, and a peer does so before its first round."""

import subprocess
import sys

import pytest

from tests.benchmarks.against_release.trees import ROOT
from tests.benchmarks.group_start import run_group
from tests.project.test_architecture import CORE

UNNEEDED = (
    "topology", "script.ranks.entry", "script.simulation", "script.course_backend", "privacy.ledger", "privacy.pld",
    "privacy.record_budget",
)  # fmt: skip
FOR_TRACKERS = {"course", "course.runs", "course.runs.tracker_processes"}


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


STAR_SCRIPT = """
import sys, numpy, p2pfl

with p2pfl.Group() as group:
    for round in group.rounds(numpy.zeros(3, numpy.float32), 1):
        round.state[:] += 1
        round.average()
print("loaded", *(name.removeprefix("p2pfl.") for name in sys.modules if name.startswith("p2pfl.")))
"""


@pytest.mark.slow
@pytest.mark.sockets
def test_a_site_of_a_star_loads_no_votes_and_no_readers_of_data(tmp_path) -> None:
    (tmp_path / "train.py").write_text(STAR_SCRIPT)
    command = [sys.executable, "-m", "p2pfl", "launch", "--topology.family", "star", "3", "train.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    loaded = set(done.stdout.partition("loaded ")[2].partition("\n")[0].split())
    assert "rounds.secure.masked_client" in loaded
    assert (
        loaded.intersection({"consensus.driver", "peer_protocol.calls.steps", "script.peer_backend", "data.sources"})
        == set()
    )
