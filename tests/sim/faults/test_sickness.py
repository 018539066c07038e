"""Sick hosts under `p2pfl fuzz`, and bugs that are planted for the checkers I17 to I20."""

import asyncio
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import cache
from typing import Any

import pytest

from p2pfl.cli.fuzz import fuzz_command
from p2pfl.consensus import consensus
from p2pfl.consensus.events import LeaderElected
from p2pfl.consensus.readmission import Readmitted
from p2pfl.course.hosting.hosted_world import HostedWorld
from p2pfl.course.hosting.joining.seats import Join
from p2pfl.course.hosting.voters import archive
from p2pfl.course.simulation.fault_trial import Trial, settled_memory
from p2pfl.errors import ConfigError
from p2pfl.node.events import RoundEnded, UpdateMissing
from p2pfl.node.node import Node
from p2pfl.rounds.durable import RoundCommitted
from p2pfl.rounds.election.peer_events import LeaderCannotSave
from p2pfl.rounds.server.attempts import RoundAttempts
from p2pfl.rounds.server.collector import Collected
from p2pfl.rounds.server.end_reason import EndReason
from p2pfl.rounds.server.server import Leader
from p2pfl.sim.faults import sickness_checkers
from p2pfl.sim.faults.checkers import Evidence, check
from p2pfl.sim.faults.history import History, Sent
from p2pfl.sim.faults.nemesis import Crash, Fault, FullDisk, Partition, schedule
from p2pfl.sim.faults.sickness import LASTING_SECONDS, HostRestart, LostFolder, Sick
from p2pfl.sim.faults.turnover import Ambush
from p2pfl.sim.health import Symptom
from p2pfl.sums.sliced import slicer
from p2pfl.sums.sliced.events import SliceWrong
from tests.sim.faults.test_elections import SECRET, sentences, trial_of

pytestmark = pytest.mark.slow

_STALL_SECONDS = 40.0  # in place of the checker's, which would take seconds to simulate
FIXED = {"coordinator": "fixed", "server_trains": False}


@pytest.fixture(scope="module", autouse=True)
def settled() -> Iterator[None]:
    with settled_memory():
        yield


def hosted(*invariants: str, **settings: Any) -> Trial:
    return replace(trial_of(*invariants, **settings), hosts=HostedWorld)


unchanged = cache(hosted)
"""For tests that plant no bug. Those with equal settings share their run without faults."""


def survived(fault: Fault, **settings: Any) -> History:
    violations, history = unchanged(**settings).violations(0, [fault])
    assert not violations, "\n".join(map(str, violations))
    return history


def test_each_kind_is_drawn_at_leaders_and_followers_and_some_last() -> None:
    trial = unchanged()
    faults = [fault for seed in range(300) for fault in schedule(seed, trial.ground, trial.bears)]
    drawn = {(fault.symptom, fault.seat == 0, fault.until > LASTING_SECONDS) for fault in faults if type(fault) is Sick}
    assert len(drawn) == 5 * 2 * 2
    assert {fault.seat for fault in faults if isinstance(fault, LostFolder)} == set(range(5))
    assert any(isinstance(fault, FullDisk) and fault.until > LASTING_SECONDS for fault in faults)


def test_a_fixed_server_keeps_its_folder() -> None:
    ground = unchanged(**FIXED).ground
    faults = [fault for seed in range(20) for fault in schedule(seed, ground, ["wipe"])]
    assert {(type(fault), fault.seat == 0) for fault in faults} == {(HostRestart, True), (LostFolder, False)}


@pytest.mark.parametrize(("symptom", "cause"), [("raise", "failed"), ("nan", "unusable"), ("hang", "late")])
def test_a_sick_client_misses_its_rounds(symptom: Symptom, cause: str) -> None:
    history = survived(Sick(0, LASTING_SECONDS, 2, symptom), **FIXED, deadline_seconds=5.0)
    assert {(event.peer, event.cause) for _, event in history.of(UpdateMissing)} == {("seat 2", cause)}
    assert [event.participants for _, event in history.of(RoundEnded)] == [3, 3, 3]


def test_a_crawling_client_holds_a_round_up() -> None:
    history = survived(Sick(0, LASTING_SECONDS, 2, "crawl"), **FIXED, rounds=1)
    assert [(entry.seconds > 40, event.participants) for entry, event in history.of(RoundEnded)] == [(True, 4)]


@pytest.mark.parametrize("settings", [{}, SECRET], ids=["plain", "masked"])
def test_a_wrong_adder_is_named(settings: dict[str, object]) -> None:
    history = survived(Sick(0, LASTING_SECONDS, 2, "slice"), **settings)
    assert {event.seat for _, event in history.of(SliceWrong)} == {2}


@pytest.mark.pairings
@pytest.mark.parametrize("seat", [0, 2], ids=["leader", "follower"])
@pytest.mark.parametrize("settings", [{}, SECRET], ids=["plain", "masked"])
def test_the_others_finish_while_a_disk_has_room_only_for_votes(settings: dict[str, object], seat: int) -> None:
    history = survived(FullDisk(0.0, LASTING_SECONDS, seat, is_nearly_full=True), **settings)
    ends = {entry.seat: entry.seconds for entry, event in history.of(RoundCommitted) if event.round == 3}
    assert all(ends[other] < LASTING_SECONDS / 10 for other in range(5) if other != seat)
    assert [entry.seat for entry, _ in history.of(LeaderCannotSave)] == [0] * (seat == 0)


@pytest.mark.parametrize("settings", [{}, FIXED], ids=["elected", "fixed"])
def test_a_host_resumes_through_its_enrolment(settings: dict[str, object]) -> None:
    history = survived(HostRestart(1.5, 1.6, 0), **settings)
    assert len(history.models) == 5 and not history.abstaining


def test_a_voter_without_its_folder_asks_for_a_seat_and_abstains() -> None:
    history = survived(LostFolder(0.9, 1.0, 2))  # within the first round; later, it would abstain to the end
    assert [entry.seat for entry, sent in history.of(Sent) if sent.tag == Join.tag][4:] == [2]
    assert len(history.models) == 5 and [entry.seat for entry, _ in history.of(Readmitted)] == [2]


FOUND: dict[str, tuple[int, list[Fault]]] = {
    "a request comes before the record with its sender's seat": (130, [HostRestart(5.52, 12.402, 4)]),
    "a request comes from the run that its author has forgotten": (0, [LostFolder(0.158, 0.432, 0)]),
    "a voter needs the signature of one that has lost its seat": (
        126,
        [Ambush(0.025, 0.025, "Mask", True), Crash(3.412, 15.148, 2), LostFolder(10.841, 10.894, 4)],
    ),
    "a sum begins with a member that has restarted and claims no seat yet": (
        222,
        [HostRestart(0.52606, 0.72643, 0), Ambush(2.11627, 2.11627, "Follow", True, 0.0, 0.32184, True)],
    ),
    "a member restarts while its sum is unmasked": (
        321,
        [Sick(1.374, 4.48, 2, "hang"), Ambush(8.412, 8.412, "Seeds", True, 0.05017, 0.06582)],
    ),
}


@pytest.mark.parametrize("what", FOUND)
def test_what_seeds_have_found_stays_mended(what: str) -> None:
    violations, _ = unchanged(privacy="secagg+consistency").violations(*FOUND[what])
    assert not violations, "\n".join(map(str, violations))


def test_a_run_of_hosts_can_be_repeated_also_if_its_threads_are_slower(monkeypatch: pytest.MonkeyPatch) -> None:
    def timeline() -> list[tuple[float, str]]:
        history = hosted(rounds=2).run(0, [LostFolder(0.2, 0.4, 0)])
        return [(entry.seconds, str(entry)) for entry in history.entries]

    def read_late(*arguments: Any) -> Any:
        time.sleep(0.03)  # a write of the same virtual moment could overtake it
        return read(*arguments)

    first, read = timeline(), archive.elected_runs
    monkeypatch.setattr(archive, "elected_runs", read_late)
    assert timeline() == first


def test_other_algorithms_are_spared_sickness() -> None:
    with pytest.raises(ConfigError, match="--faults has hang"):
        fuzz_command(["dpsgd", "--faults", "hang"])
    with pytest.raises(ConfigError, match=r"course\.coordinator"):
        fuzz_command(["fedavg", "--faults", "slice"])


# -- planted bugs ------------------------------------------------------------------------------------------------------


def test_i17_sees_a_round_that_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    trial, sick = trial_of("I17", **FIXED, **SECRET, rounds=2), [Sick(0, 5, seat, "raise") for seat in (1, 2)]
    assert not sentences(trial, *sick)
    monkeypatch.setattr(RoundAttempts, "_patience", lambda *given, **more: 0)
    assert "round 1 is used up without a sum" in sentences(trial, *sick)


def test_i17_sees_a_course_that_ends_too_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Leader, "_ended", lambda self: EndReason.done(self._round))
    assert "seat 0 ends after 1 of 3 rounds" in sentences(trial_of("I17", **FIXED))


def test_i18_sees_a_sound_adder_that_is_blamed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slicer, "SliceWrong", lambda seat, name: SliceWrong(seat + 1, name))
    assert "blames the sound seat 3 for a wrong slice" in sentences(trial_of("I18"), Sick(0, 9, 2, "slice"))


def test_i18_sees_a_sound_trainer_that_is_blamed(monkeypatch: pytest.MonkeyPatch) -> None:
    because = UpdateMissing.because
    monkeypatch.setattr(UpdateMissing, "because", lambda round, peer, error: because(round, "seat 1", error))
    assert "blames the sound seat 1" in sentences(trial_of("I18", **FIXED), Sick(0, 1, 2, "nan"))


def test_i19_sees_two_models_of_one_round(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consensus, "majority", lambda voters: 2)
    assert "commits a second model of round" in sentences(
        trial_of("I19", rejoin_seconds=1.0), Partition(0.3, 20, (0, 1))
    )


def test_i19_sees_a_double_vote_and_a_second_leader() -> None:
    history = trial_of(rounds=1).run(0, ())
    evidence = Evidence(history, history.models[0])
    assert not check(evidence, ("I19",))
    vote = history.votes[0]
    history.votes.append(replace(vote, certificate=replace(vote.certificate, aggregate_hash="0" * 64)))
    history.event(9.0, 1, LeaderElected(1, 1))
    assert [each.sentence for each in check(evidence, ("I19",))] == [
        "seats 0 and 1 both lead in term 1",
        f"seat {vote.seat} has signed two results of round 1 in term 1",
    ]


def test_i20_sees_a_server_that_waits_for_one_sick_client_but_not_for_too_many(monkeypatch: pytest.MonkeyPatch) -> None:
    collect = Leader._collect

    async def waiting(self: Leader, node: Node, round: int) -> Collected:
        await asyncio.sleep(2 * _STALL_SECONDS)
        return await collect(self, node, round)

    trial, sick = trial_of("I20", **FIXED, **SECRET, rounds=1), [Sick(0, 99, seat, "raise") for seat in (1, 2)]
    monkeypatch.setattr(sickness_checkers, "_STALL_SECONDS", _STALL_SECONDS)
    monkeypatch.setattr(sickness_checkers, "FIRST_SECONDS", 0.0)
    monkeypatch.setattr(Leader, "_collect", waiting)
    assert "enough nodes are healthy: the training of seat 1 raises" in sentences(trial, sick[0])
    monkeypatch.setattr(Leader, "_collect", collect)
    assert not sentences(trial, *sick)
