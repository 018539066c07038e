"""What averaging must not change is looked at in an ordinary run, and a bug in it is told."""

from dataclasses import replace
from pathlib import Path

import orjson
import pytest

from p2pfl.algorithms.gossip import adpsgd as adpsgd
from p2pfl.cli.main import main
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.checkpoint import Checkpoint, RunTotals
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import CourseError
from p2pfl.rounds.gossip import strategy
from p2pfl.rounds.gossip.push_sum_account import PushSumAccount
from p2pfl.sim.balance import Balance
from p2pfl.sim.report import Unbalanced
from p2pfl.topology.graph import Topology

pytestmark = pytest.mark.slow
EXAMPLES = Path(__file__).parents[2] / "examples"


def run(
    course: str, graph: Topology | None = None, start: Checkpoint | None = None, lr: float = 0.1, **settings: object
) -> tuple[Balance, list[str]]:
    """What was found in a small run, and what was told of it. Only equal weights keep the plain mean."""
    told: list[str] = []
    given = {
        "course": {"name": course, "rounds": 9, "evaluate": "none", "weights": "equal", **settings},
        "train": {"lr": lr},
        "topology": {"family": "ring", "n": 5},
        "data": {"subsample": 0.1},
        "partition": {"scheme": "dirichlet", "alpha": 0.1, "min_examples": 4},
        "model": {"name": "logistic"},
    }
    setup = prepare(from_mapping(given))
    outcome = simulate(
        replace(setup, topology=graph or setup.topology),
        told=lambda seconds, seat, event: told.append(str(event)) if isinstance(event, Unbalanced) else None,
        start=start,
    )
    assert outcome.balance is not None
    assert outcome.balance.broken == told
    return outcome.balance, told


@pytest.mark.parametrize(
    "course",
    ["dpsgd", "d2", "led", "gradtrack", "qgm", "dfedavgm", "choco", "deepsqueeze", "powergossip", "adpsgd", "pushsum"],
)
def test_the_mean_of_all_models_moves_by_what_is_learned_alone(course: str) -> None:
    balance, _ = run(course)
    assert abs(balance.moved) < 1e-5
    assert not balance.excuse
    assert str(balance).startswith("averaging has kept the mean of all models to ")


@pytest.mark.parametrize("course", ["d2", "adpsgd", "pushsum"])
def test_a_run_in_several_stretches_is_looked_at_in_each(course: str) -> None:
    balance, _ = run(course, start=Checkpoint(RunTotals(every=2)))
    assert 0 < abs(balance.moved) < 1e-5
    assert not balance.excuse


def test_what_was_missing_before_a_checkpoint_is_known_behind_it() -> None:
    balance, _ = run("d2", start=Checkpoint(RunTotals(missing=1)))
    assert balance.excuse == "updates were missing before the checkpoint"


@pytest.mark.parametrize("course", ["dpsgd", "adpsgd"])
def test_models_that_diverge_are_no_fault_of_averaging(course: str) -> None:
    balance, told = run(course, lr=3e38)
    assert not told
    assert balance.excuse


def test_weights_that_differ_at_the_two_ends_of_a_link_are_told(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each row still adds up to one, so that no node sees it."""
    monkeypatch.setattr(strategy, "topology_weights", lambda graph, seat: {(seat + 1) % 5: 0.2 + 0.1 * seat})
    balance, told = run("dpsgd")
    assert [line.partition(" by ")[0] for line in told] == [
        "round 1 breaks an invariant: averaging has moved the mean of all models"
    ], "the first round in which it shows, and once"
    assert balance.excuse


def test_an_exchange_that_does_not_keep_the_sum_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(adpsgd.AdpsgdNode, "_average", _half_an_exchange)
    _, told = run("adpsgd")
    assert len(told) == 1


async def _half_an_exchange(self: adpsgd.AdpsgdNode, node: object, round: int) -> None:
    self.params = self.params * 0.99


def test_weights_that_do_not_add_up_to_one_end_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(strategy.Adapt, "own", lambda self, row: 0.5)
    with pytest.raises(CourseError, match=r"round 1: the mixing weights of seat \d add up to 1.16667"):
        run("dpsgd")


@pytest.mark.smoke
def test_mass_that_is_lost_ends_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PushSumAccount, "acknowledge", PushSumAccount._settle)  # and is not written down
    with pytest.raises(CourseError, match=r"round 1: seat \d holds a mass of 1.000000, .* by -\d"):
        run("pushsum")


def test_mass_that_is_made_on_the_way_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each node's own books are right."""
    take = PushSumAccount.take

    def twice(self: PushSumAccount, sender: int, share: object) -> bool:
        taken = take(self, sender, share)
        self.ledger.taken += 0.01
        self.weight += 0.01
        return taken

    monkeypatch.setattr(PushSumAccount, "take", twice)
    balance, told = run("pushsum")
    assert "but should be 5.000000" in told[0]
    assert balance.mass is not None
    assert balance.mass > 5.1


def test_one_way_links_may_move_the_mean() -> None:
    """Seat 0 is heard by three others, and hears one of them."""
    links = [(0, 2), (0, 3), *((seat, (seat + 1) % 5) for seat in range(5))]
    balance, told = run("dpsgd", Topology.from_edges(5, links, directed=True))
    assert not told
    assert balance.excuse == "links are one-way"
    assert abs(balance.moved) > 1e-3


def test_what_is_missing_at_one_end_may_move_the_mean() -> None:
    balance, told = run("dpsgd", deadline_seconds=0.02)
    assert not told
    assert balance.excuse == "updates were missing"


def test_the_command_tells_and_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(strategy, "topology_weights", lambda graph, seat: {(seat + 1) % 4: 0.2 + 0.1 * seat})
    small = ["--topology.n", "4", "--course.rounds", "2", "--runs", str(tmp_path), "--run", "broken"]
    small += ["--course.weights", "equal"]
    assert main(["simulate", str(EXAMPLES / "gossip.toml"), "--topology.family", "ring", *small]) == 1
    assert "round 1 breaks an invariant: averaging has moved the mean" in capsys.readouterr().out
    assert orjson.loads((tmp_path / "broken" / "report.json").read_bytes())["broken_invariants"]


def test_a_variant_of_a_user_may_move_the_mean() -> None:
    course = {"name": "dpsgd", "rounds": 1, "weights": "equal"}
    given = {"course": course, "topology": {"n": 3}, "data": {"subsample": 0.1}}
    setup = prepare(from_mapping(given))
    assert simulate(setup).balance is not None
    assert simulate(replace(setup, course=replace(setup.algorithm, name="mine"))).balance is None
