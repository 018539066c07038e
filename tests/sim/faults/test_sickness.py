"""Sick hosts under `p2pfl fuzz`, and bugs that are planted for the checkers I17 to I20."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from p2pfl.app.commands.fuzz import fuzz_command
from p2pfl.app.simulation.fault_trial import settled_memory
from p2pfl.errors import ConfigError
from p2pfl.node.events import RoundEnded, UpdateMissing
from p2pfl.sim.faults.history import History
from p2pfl.sim.faults.nemesis import Crash, Fault, FullDisk, schedule
from p2pfl.sim.faults.sickness import LASTING_SECONDS, LostFolder, Sick
from p2pfl.sim.health import Symptom
from p2pfl.sums.sliced import slicer
from p2pfl.sums.sliced.events import SliceWrong
from tests.sim.faults.test_elections import SECRET, sentences, trial_of

pytestmark = pytest.mark.slow

FIXED = {"coordinator": "fixed", "server_trains": False}


@pytest.fixture(scope="module", autouse=True)
def settled() -> Iterator[None]:
    with settled_memory():
        yield


def survived(fault: Fault, **settings: object) -> History:
    violations, history = trial_of(**settings).violations(0, [fault])
    assert not violations, "\n".join(map(str, violations))
    return history


def test_each_kind_is_drawn_at_leaders_and_followers_and_some_last() -> None:
    trial = trial_of()
    faults = [fault for seed in range(300) for fault in schedule(seed, trial.ground, trial.bears)]
    drawn = {(fault.symptom, fault.seat == 0, fault.until > LASTING_SECONDS) for fault in faults if type(fault) is Sick}
    assert len(drawn) == 5 * 2 * 2
    assert {fault.seat for fault in faults if isinstance(fault, LostFolder)} == set(range(5))
    assert any(isinstance(fault, FullDisk) and fault.until > LASTING_SECONDS for fault in faults)


def test_a_fixed_server_keeps_its_folder() -> None:
    ground = trial_of(**FIXED).ground
    faults = [fault for seed in range(20) for fault in schedule(seed, ground, ["wipe"])]
    assert {(type(fault), fault.seat == 0) for fault in faults} == {(Crash, True), (LostFolder, False)}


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


def test_other_algorithms_are_spared_sickness() -> None:
    with pytest.raises(ConfigError, match="--faults has hang"):
        fuzz_command(["dpsgd", "--faults", "hang"])
    with pytest.raises(ConfigError, match=r"course\.coordinator"):
        fuzz_command(["fedavg", "--faults", "slice"])


# -- planted bugs ------------------------------------------------------------------------------------------------------


def test_i18_sees_a_sound_adder_that_is_blamed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slicer, "SliceWrong", lambda seat, name: SliceWrong(seat + 1, name))
    assert "blames the sound seat 3 for a wrong slice" in sentences(trial_of("I18"), Sick(0, 1, 2, "slice"))


def test_i18_sees_a_sound_trainer_that_is_blamed(monkeypatch: pytest.MonkeyPatch) -> None:
    because = UpdateMissing.because
    monkeypatch.setattr(UpdateMissing, "because", lambda round, peer, error: because(round, "seat 1", error))
    assert "blames the sound seat 1" in sentences(trial_of("I18", **FIXED), Sick(0, 1, 2, "nan"))
