"""Each algorithm declares its invariants, and keeps them."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from p2pfl.algorithms import Adapt, FedAvgSettings, Traits, gossip_algorithm, server_algorithm
from p2pfl.algorithms.personal.baselines import Alone
from p2pfl.cli.fuzz import try_seed
from p2pfl.course.catalogue import ALGORITHMS, CATALOGUE
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.fault_trial import Trial, settled_memory
from p2pfl.learn.compression.settings import CompressSpec, UpSpec
from p2pfl.rounds.algorithm import Algorithm
from p2pfl.rounds.gossip.assemble import symmetric
from p2pfl.rounds.gossip.settings import DpsgdSettings
from p2pfl.rounds.server.strategy import averaging
from p2pfl.sim.faults.checkers import CHECKERS
from p2pfl.sim.faults.invariants import checked, has_one_server
from p2pfl.sim.faults.nemesis import Crash, Lag, Rot
from p2pfl.topology.families import build
from tests.matrix.table import tables_of

pytestmark = pytest.mark.slow
COMPRESSED = CompressSpec(up=UpSpec(select="top-k"))
# a trial has rows of a table, and no graph
OF_ROWS = [name for name, entry in CATALOGUE.items() if entry.kind not in ("vertical", "tables") and name != "fedsage"]


@pytest.fixture(scope="module", autouse=True)
def settled() -> Iterator[None]:
    with settled_memory():
        yield


def trial(name: str) -> Trial:
    algorithm, compress = ALGORITHMS[name], from_mapping(tables_of(name)).compress
    invariants = checked(algorithm, compress=compress)
    return Trial(algorithm, algorithm.settings(), build(algorithm.family, 5), invariants, compress=compress)


def beyond_the_common(algorithm: Algorithm, *settings: Any) -> set[str]:
    found = set(checked(algorithm, *settings))
    assert {"I3", "I7", "I8", "I11", "I16"} <= found <= set(CHECKERS)
    assert ({"I17", "I18", "I19", "I20"} <= found) == has_one_server(algorithm)
    return found - {"I3", "I7", "I8", "I11", "I16", "I17", "I18", "I19", "I20"}


@pytest.mark.parametrize("seeds", [1, pytest.param(20, marks=pytest.mark.full)])
@pytest.mark.parametrize("name", OF_ROWS)
def test_an_algorithm_keeps_its_invariants(name: str, seeds: int) -> None:
    subject = trial(name)
    for seed in range(seeds):
        if failure := try_seed(subject, subject.bears, seed):
            pytest.fail(f"P2PFL_SEED={seed}\n" + "\n".join(failure.lines()))


def test_declaring_functions_give_defaults() -> None:
    def served(**options: Any) -> set[str]:
        return beyond_the_common(server_algorithm("mine", FedAvgSettings, lambda own, _: averaging(own), **options))

    def mixed(**options: Any) -> set[str]:
        return beyond_the_common(gossip_algorithm("mine", DpsgdSettings, lambda at: Adapt(at.learner.parts), **options))

    assert served() == {"I1", "I2", "I9", "I10"}
    assert served(remembers=True) == served(traits=Traits(whole=False)) == {"I1", "I2", "I10"}
    assert mixed() == {"I10"} and mixed(needs=symmetric) == {"I10", "I12 in sum"}
    assert served(traits=Traits(invariants=())) == mixed(traits=Traits(invariants=())) == set()


def test_invariants_follow_the_declaration_and_not_the_name() -> None:
    fedavg = ALGORITHMS["fedavg"]
    assert beyond_the_common(replace(fedavg, name="mine")) == {"I1", "I2", "I9", "I10", "I12"}
    assert not beyond_the_common(replace(fedavg, traits=None))


def test_compression_hides_the_weights_of_seats() -> None:
    dpsgd = ALGORITHMS["dpsgd"]
    assert set(checked(dpsgd)).difference(checked(dpsgd, compress=COMPRESSED)) == {"I12"}


def test_fine_tuning_leaves_the_invariants_of_the_server() -> None:
    assert beyond_the_common(ALGORITHMS["fedavg"], FedAvgSettings(finetune_epochs=1)) == {"I1", "I2", "I10"}


def test_the_result_of_streaming_depends_on_timing() -> None:
    diloco = ALGORITHMS["gossip-diloco"]
    assert beyond_the_common(diloco) == {"I10"}
    assert not beyond_the_common(diloco, diloco.settings(fragments=2))
    assert not beyond_the_common(diloco, None, None, COMPRESSED)


def test_i10_sees_a_restarted_client_that_changes_its_own_model(monkeypatch: pytest.MonkeyPatch) -> None:
    subject, crash = trial("local"), [Crash(0.9, 1.0, 1)]
    assert not subject.violations(0, crash)[0]
    monkeypatch.setattr(Alone, "resume", lambda self, state: setattr(self, "own", state["own"] * 1.001))
    assert {each.invariant for each in subject.violations(0, crash)[0]} == {"I10"}


@pytest.mark.smoke
def test_own_models_may_differ_after_a_damaged_file() -> None:
    """The server falls back to an earlier round, so its clients train that round twice."""
    subject = trial("local")
    faults = [Rot(1.49, 1.49, 0, 0.99), Crash(1.49, 1.855, 0)]  # the round's file sorts after all `kept-*` files
    found, history = subject.violations(16, faults)
    assert not found and not history.models[1].equal(subject.run(0, ()).models[1])


def test_i12_allows_for_nodes_that_repeat_the_last_round_while_they_wait() -> None:
    found, history = trial("epidemic").violations(3, [Crash(2.193, 8.907, 2)])
    assert history.repeats and not found


@pytest.mark.smoke
def test_a_message_that_arrives_after_the_restart_of_its_sender_is_no_violation() -> None:
    violations, _ = trial("plexus").violations(14, [Lag(0.019, 0.129, 2, 3, 0.657), Crash(0.537, 0.615, 2, False)])
    assert not violations
