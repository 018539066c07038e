"""Courses with an elected leader under random faults, and bugs that are planted for their checkers."""

from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from p2pfl.cli.fuzz import fuzz_command, try_seed
from p2pfl.consensus import consensus
from p2pfl.consensus.events import LeaderElected
from p2pfl.consensus.replica import Fetched
from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.config import TopologySpec
from p2pfl.course.simulation.fault_trial import Trial, settled_memory
from p2pfl.errors import ConfigError
from p2pfl.node.events import RoundEnded
from p2pfl.node.node import Node
from p2pfl.rounds.election import sliced
from p2pfl.rounds.election import training_peer as candidate
from p2pfl.rounds.election.finishing import PeerMasks
from p2pfl.rounds.election.training_peer import TrainingPeer
from p2pfl.rounds.server.client import Outbox
from p2pfl.sim.disk import SimulatedDisk
from p2pfl.sim.faults.history import History, Injected, Sent
from p2pfl.sim.faults.invariants import checked, checked_when_open
from p2pfl.sim.faults.nemesis import Crash, Fault, Partition
from p2pfl.sim.faults.turnover import Ambush, Departure
from p2pfl.sums.masked import member, pledges
from p2pfl.sums.masked.pledges import Pledges
from p2pfl.sums.protocols.secagg_client import Client
from p2pfl.sums.secagg import Revealed
from p2pfl.sums.sliced import slicing
from p2pfl.sums.sum_record import SumRecord
from p2pfl.topology.families import build
from tests.sim.faults.kit import LeanTrial, give_up_soon
from tests.sweeps import full

pytestmark = pytest.mark.slow
SECRET = {"privacy": "secagg"}
CASES: dict[str, dict[str, Any]] = {
    "plain": {},
    "masked": SECRET,
    "plain, open": {"is_open": True},
    "masked, open": {**SECRET, "is_open": True},
    "plain, sliced": {},
    "masked, sliced": SECRET,
    "masked, open, sliced": {**SECRET, "is_open": True},
    "by shares": {"privacy": "threshold"},
    "confirmed, with an optimizer": {"privacy": "secagg+consistency", "name": "fedopt", "keep": "best"},
    "with a state at each client": {"name": "scaffold"},
    "replayed, with an optimizer": {"name": "fedopt", "server_trains": False},
    "personal": {"name": "ditto"},
    "seat 0 without examples": {**SECRET, "server_trains": False},
}


@pytest.fixture(scope="module", autouse=True)
def settled() -> Iterator[None]:
    with settled_memory():
        yield


@pytest.fixture
def slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slicing, "SLICED_FROM", 1)


def trial_of(*invariants: str, name: str = "fedavg", is_open: bool = False, **settings: Any) -> Trial:
    algorithm = ALGORITHMS[name]
    chosen = algorithm.settings(**{"coordinator": "elect", "server_trains": True, **settings})
    holds = checked(algorithm, chosen)
    opening = TopologySpec(open=True, n=5, least=4) if is_open else None
    holds = invariants or (checked_when_open(holds) if is_open else holds)
    kind = LeanTrial if invariants else Trial
    return kind(algorithm, chosen, build("star", 5), holds, opening=opening)


@cache
def masked_trial() -> Trial:
    """For tests that plant no bug. They share its run without faults."""
    return trial_of(**SECRET)


def sentences(trial: Trial, *faults: Fault) -> str:
    return "\n".join(map(str, trial.violations(0, faults)[0]))


def kills(history: History) -> list[Fault]:
    faults = (injected.fault for _, injected in history.of(Injected) if injected.begins)
    return [fault for fault in faults if isinstance(fault, Crash | Departure)]


@pytest.mark.parametrize(
    ("case", "seeds"),
    [
        *((case, 2) for case in CASES),
        *(full(case, 500 if case == "masked, open" else 40) for case in CASES),
    ],
)
def test_invariants_hold_whoever_dies(case: str, seeds: int, request: pytest.FixtureRequest) -> None:
    if "sliced" in case:
        request.getfixturevalue("slices")
    trial = trial_of(**CASES[case])
    assert ("AddSlice" in trial.ground.steps) == ("sliced" in case)
    for seed in range(seeds):
        failure = try_seed(trial, trial.bears, seed)
        assert failure is None, "\n".join([f"seed {seed}", *failure.lines()])


def test_a_restarted_leader_gives_a_hung_peer_no_new_hour() -> None:
    trial = trial_of(**CASES["masked, open"])
    failure = try_seed(trial, trial.bears, 365)
    assert failure is None, "\n".join(failure.lines())


@pytest.mark.pairings
@pytest.mark.parametrize("down", [None, 0.3])
@pytest.mark.parametrize(
    "step", ["Seeds", "Enlist", "Keys", "Share", "MeasuredShares", "Mask", "Masked", "group/reveal"]
)
@pytest.mark.parametrize("of_sender", [True, False])
def test_a_death_at_any_step_of_a_session_costs_one_round_at_most(
    step: str, of_sender: bool, down: float | None
) -> None:
    trial = masked_trial()
    assert step in trial.ground.steps
    violations, history = trial.violations(0, [Ambush(0, 0, step, of_sender, down=down)])
    assert not violations
    (kill,), (entry, sent) = kills(history), next(each for each in history.of(Sent) if each[1].tag == step)
    assert (kill.at, kill.seat) == (entry.seconds, entry.seat if of_sender else int(sent.to[-1]))  # type: ignore[attr-defined]
    assert history.gone == ({kill.seat} if down is None else set())  # type: ignore[attr-defined]
    assert len(history.models) >= 4
    assert len({event.round for _, event in history.of(RoundEnded) if event.participants}) >= 2


def test_a_peer_resumes_with_committed_rounds_in_its_journal() -> None:
    violations, history = trial_of().violations(0, [Crash(1.5, 1.6, 2)])
    assert not violations and sorted(history.states) == [0, 1, 2, 3, 4]


def test_a_power_failure_that_takes_all_files_of_rounds_loses_no_round(monkeypatch: pytest.MonkeyPatch) -> None:
    crash, lost = SimulatedDisk.crash, []

    def without_rounds(disk: SimulatedDisk) -> None:
        crash(disk)
        lost.extend(disk._files.pop(name) for name in disk.names() if name.startswith("round-"))

    trial = trial_of()
    quiet = trial.run(0, ())
    at = min(entry.seconds for entry, event in quiet.of(RoundEnded) if event.round == 2) + 0.01
    monkeypatch.setattr(SimulatedDisk, "crash", without_rounds)
    violations, history = trial.violations(0, [Crash(at, at + 1, seat) for seat in range(5)])
    assert lost and not violations
    assert history.models[0].equal(quiet.models[0])


def test_a_second_ambush_meets_the_successor() -> None:
    faults = [Ambush(0, 0, "Mask", True), Ambush(1.5, 1.5, "group/reveal", True)]
    violations, history = masked_trial().violations(0, faults)
    assert not violations and history.gone == {0, 1}
    assert [event.seat for entry, event in history.of(LeaderElected) if entry.seat == event.seat] == [0, 1, 2]


def test_fuzz_checks_elections_and_ambushes_only_there(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    course = 'course = { name = "fedavg", coordinator = "elect", server_trains = true, privacy = "secagg" }\n'
    (tmp_path / "peers.toml").write_text(f"{course}topology.n = 4\n")
    assert fuzz_command([str(tmp_path / "peers.toml"), "--seeds", "1", "--faults", "ambush"]) == 0
    assert "I14, I15" in capsys.readouterr().out
    with pytest.raises(ConfigError, match=r"course\.coordinator"):
        fuzz_command(["fedavg", "--faults", "ambush"])


# -- planted bugs ------------------------------------------------------------------------------------------------------


def test_i14_sees_two_commits_of_one_round(monkeypatch: pytest.MonkeyPatch) -> None:
    split = Partition(0.3, 20.0, (0, 1))
    assert not sentences(trial_of("I14", rejoin_seconds=1.0), split)
    monkeypatch.setattr(consensus, "majority", lambda voters: 2)
    assert "commits another round" in sentences(trial_of("I14", rejoin_seconds=1.0), split)


def test_i14_sees_a_round_that_the_named_voters_have_not_signed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consensus, "majority", lambda voters: 1)
    found = sentences(trial_of("I14", is_open=True))
    assert "round 2 is committed without a majority" in found and "round 1 " not in found


def test_i14_sees_a_state_that_differs(monkeypatch: pytest.MonkeyPatch) -> None:
    """The models are equal, but one optimizer is not."""
    run = TrainingPeer.run

    async def spoiling(self: TrainingPeer, node: Node) -> None:
        await run(self, node)
        if node.seat == 2 and (last := self.consensus.committed):
            state = self.replica[last.state].state
            next(value for name, value in state.items() if name != "params" and hasattr(value, "mul_")).mul_(2)

    monkeypatch.setattr(TrainingPeer, "run", spoiling)
    assert sentences(trial_of("I9", "I14", name="fedopt")).startswith("I14 is violated: the final states differ")


@pytest.mark.usefixtures("slices")
def test_i1_sees_an_update_that_counts_twice_in_a_slice(monkeypatch: pytest.MonkeyPatch) -> None:
    add = sliced.mean_of_slices
    monkeypatch.setattr("p2pfl.sums.sliced.parts.adds_up", lambda *_: True)
    monkeypatch.setattr(
        sliced, "mean_of_slices", lambda parts, addends: add([*parts, parts[1]], [*addends, addends[1]])
    )
    assert "all must be equal" in sentences(trial_of("I1", "I12"))


@pytest.mark.usefixtures("slices")
def test_i4_sees_a_slice_without_masks(monkeypatch: pytest.MonkeyPatch) -> None:
    give_up_soon(monkeypatch)
    masking = member.masking
    monkeypatch.setattr(member, "masking", lambda words, masks, *rest: masking(words, (), *rest))
    assert "as masked that is not masked" in sentences(trial_of("I4", **SECRET))


def test_i4_sees_an_update_that_is_passed_on_like_a_mean(monkeypatch: pytest.MonkeyPatch) -> None:
    update = Outbox.update

    async def leaking(self: Outbox, node: Node, *request: Any, **more: Any) -> Any:
        made = await update(self, node, *request, **more)
        if node.seat == 0:
            await node.peers[0].tell(Fetched(made.params))
        return made

    monkeypatch.setattr(Outbox, "update", leaking)
    assert "seat 0 has sent an unmasked model" in sentences(trial_of("I4", **SECRET))


def test_i11_sees_a_voter_that_is_left_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    away, tell_end = Crash(0.5, 5.0, 4), candidate.tell_end
    trial = trial_of("I11", rounds=1, rejoin_seconds=20.0, quorum=0.8)
    assert not sentences(trial, away)
    monkeypatch.setattr(candidate, "tell_end", lambda *arguments: tell_end(*arguments[:-1], None))  # it never lingers
    assert "seat 4 has not learned the last round" in sentences(trial, away)


def test_i15_sees_shares_of_both_seeds(monkeypatch: pytest.MonkeyPatch) -> None:
    reveal = Client.reveal

    def careless(self: Client) -> Revealed:
        found = reveal(self)
        return Revealed(found.own, {"seat0000003": bytes(32)}, found.signature)

    monkeypatch.setattr(Client, "reveal", careless)
    assert "both seeds of seat 3 can be recovered" in sentences(trial_of("I15", **SECRET))


@pytest.mark.parametrize("privacy", ["secagg", "threshold"])
def test_i15_sees_two_sums_that_differ_by_one_update(privacy: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader dies when all have revealed, and the others add the same updates again."""
    ambush = Ambush(0, 0, "Endorse", of_sender=True)
    assert not sentences(trial_of("I6", "I15", privacy=privacy), ambush)
    monkeypatch.setattr(PeerMasks, "_find_holders", AsyncMock(return_value={}))
    monkeypatch.setattr(pledges, "_MAX_REMEMBERED", 0)
    monkeypatch.setattr(Pledges, "is_used", lambda self, model: False)
    monkeypatch.setattr(Pledges, "is_spent", lambda *_: False)
    monkeypatch.setattr(SumRecord, "use", lambda self, model, session, durable: True)
    found = sentences(trial_of("I6", "I15", privacy=privacy), ambush)
    assert "seat 1 can solve for an update of seat 0" in found and "I6" not in found
