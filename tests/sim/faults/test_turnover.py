"""Open courses under random faults, among them nodes that join, leave and are removed."""

import pytest

from p2pfl.cli.fuzz import fuzz_command, try_seed
from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.config import TopologySpec
from p2pfl.course.simulation.fault_trial import Trial, settled_memory
from p2pfl.errors import ConfigError
from p2pfl.node.access.guard import AccessGuard, SiteRemoved
from p2pfl.node.overlay.overlay import Overlay
from p2pfl.node.peer import require_seat
from p2pfl.sim.faults.invariants import checked, checked_when_open
from p2pfl.sim.faults.turnover import Arrival, Departure, Expulsion
from p2pfl.sim.report import Departed
from p2pfl.topology.families import build
from p2pfl.topology.graph import OPEN, Topology
from tests.sim.faults.kit import LeanTrial, give_up_soon
from tests.sweeps import full

pytestmark = pytest.mark.slow
OPENING = ["dpsgd", "gossip-diloco", "epidemic", "adpsgd", "pushsum", "gossip-learning", "fedavg"]


def trial_of(name, n=6, kind=LeanTrial):
    algorithm = ALGORITHMS[name]
    topology = build("star", n) if algorithm.traits.server else Topology(((),) * n, family=OPEN)
    spec = TopologySpec(open=True, n=n, degree=6 if algorithm.traits.server else 3)
    return kind(algorithm, algorithm.settings(), topology, checked_when_open(checked(algorithm)), opening=spec)


def seats_with(history, kind):
    return {entry.seat for entry, _ in history.of(kind)}


@pytest.mark.parametrize("name", ["dpsgd", "fedavg"])
def test_newcomers_finish_and_those_that_went_do_not(name):
    faults = [Arrival(1.5, 1.5, 6), Expulsion(2.0, 2.0, 3), Departure(2.5, 2.5, 1), Departure(3.0, 3.0, 2, killed=True)]
    violations, history = trial_of(name).violations(0, faults)
    assert not violations
    assert seats_with(history, Departed) == {1, 2, 3}
    assert set(history.models) == {0, 4, 5, 6}
    assert seats_with(history, SiteRemoved) >= {0, 4, 5, 6}


@pytest.mark.smoke
def test_i13_sees_a_node_that_ignores_a_removal(monkeypatch):
    monkeypatch.setattr(AccessGuard, "bars", lambda self, peer_id: "")
    monkeypatch.setattr(AccessGuard, "_why_refused", lambda self, link, now: "")
    monkeypatch.setattr(AccessGuard, "_end", lambda self, why: None)
    violations, _ = trial_of("dpsgd").violations(0, [Expulsion(2.0, 2.0, 3)])
    assert {each.invariant for each in violations} == {"I13"}


def test_i16_sees_a_node_that_accuses_a_newcomer(monkeypatch):
    give_up_soon(monkeypatch)
    monkeypatch.setattr(Overlay, "seat_of", lambda self, peer: require_seat(peer, *range(6)))
    violations, _ = trial_of("dpsgd").violations(0, [Arrival(1.5, 1.5, 6)])
    assert any(each.invariant == "I16" and "accuses seat 6" in str(each) for each in violations)


@pytest.mark.parametrize(
    ("name", "seeds"),
    [*((name, range(8, 10)) for name in OPENING), *(full(name, range(60)) for name in OPENING)],
)
def test_invariants_hold_while_nodes_come_and_go(name, seeds):
    trial = trial_of(name, 7, Trial)
    with settled_memory():
        for seed in seeds:
            failure = try_seed(trial, trial.bears, seed)
            assert failure is None, "\n".join(failure.lines())


def test_fuzz_takes_turnover_only_for_an_open_course(tmp_path, capsys):
    (tmp_path / "open.toml").write_text('course.name = "dpsgd"\ntopology = { open = true, n = 5 }\n')
    assert fuzz_command([str(tmp_path / "open.toml"), "--seeds", "1", "--faults", "join,leave,remove"]) == 0
    assert "I13" in capsys.readouterr().out
    with pytest.raises(ConfigError, match=r"topology\.open"):
        fuzz_command(["dpsgd", "--faults", "join"])
