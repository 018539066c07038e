"""One table of faults, against a group and against a course among peers. Both must keep what the pages promise.

The waits are those of docs/explanation/waiting.md, and of F6 in docs/explanation/faults.md. They hold if the members
have consented to being left out. Otherwise the run waits until the fault is over.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from itertools import product
from typing import Any, Literal

import numpy as np
import pytest

from p2pfl import Node
from p2pfl.node.events import PeerMisbehaved
from p2pfl.rounds.secure.masked_server import ModelShifted
from p2pfl.sums.absences.notices import SiteAwaited
from p2pfl.sums.masked.member import AggregationLeft
from p2pfl.sums.sliced import slicing
from tests.chaos.federations import LATENCY_SECONDS, CoursePeers, Federation, GroupMembers

pytestmark = pytest.mark.slow
SIZE = 4  # the fewest that outlive a death, so that none is to spare
CALM_ROUNDS = 5  # from which followers, too, know the pace
GRACE_SECONDS = 5.0
ELECTION_SECONDS = 10.0
RETRY_SECONDS = 0.5  # the pause before a second attempt at a sum, and the precision of the waits
OUTAGE_SECONDS = 90.0
CONSISTENT = "secagg+consistency"

Victim = Literal["follower", "leader"]

TRAINING = "training"
STAGES = (TRAINING, "Share", "Mask", "AddSlice", "SlicesAdded", "Confirm", "group/reveal", "Endorse")
"""But for the first, they are named by the tag of the leader's message."""


# -- the faults --------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class Fault(ABC):
    """It hits when the leader's message of a stage has been on its way for so many latencies."""

    victim: Victim = "follower"
    stage: str = TRAINING
    latencies: float = 0.0
    is_silent: bool = False

    rounds = CALM_ROUNDS + 8  # enough for the victim to return
    latecomer = None

    async def play(self, federation: Federation) -> None:
        await federation.begin(without=self.latecomer)
        await federation.reach(CALM_ROUNDS)
        members = {"leader": federation.leader, "follower": federation.follower}
        if self.stage == TRAINING:
            await asyncio.sleep(0.5)
        else:
            await federation.sent(self.stage, members["leader"], members["follower"])
        await asyncio.sleep(self.latencies * LATENCY_SECONDS)
        await self.hit(federation, members[self.victim])

    @abstractmethod
    async def hit(self, federation: Federation, victim: int) -> None: ...

    def promised_wait(self, round_seconds: float) -> float:
        if self.victim == "leader":
            return ELECTION_SECONDS
        wait = GRACE_SECONDS + round_seconds / 4
        if self.is_silent:
            wait += 1.5 * round_seconds
        return wait

    def __str__(self) -> str:
        words = [type(self).__name__, self.victim, self.stage.removeprefix("group/")]
        if self.is_silent:
            words.append("silent")
        return "-".join(words)


async def stand_still(federation: Federation) -> None:
    """Let a fault last beyond every grace period. Only a sum that was being revealed may end meanwhile."""
    before = max(federation.ends, default=0)
    await asyncio.sleep(OUTAGE_SECONDS)
    assert max(federation.ends, default=0) <= before + bool(before)
    assert not before or len(federation.told(SiteAwaited)[-1].sites) == 1


class Death(Fault):
    rounds = CALM_ROUNDS + 3

    async def hit(self, federation: Federation, victim: int) -> None:
        federation.kill(victim, silently=self.is_silent)
        if not federation.consents:
            await stand_still(federation)
            await federation.start(victim)


class QuickReturn(Fault):
    """After a silent death, the others still hold its former links."""

    async def hit(self, federation: Federation, victim: int) -> None:
        federation.kill(victim, silently=self.is_silent)
        await asyncio.sleep(0.5)
        await federation.start(victim)


class RestartOfAll(Fault):
    async def hit(self, federation: Federation, victim: int) -> None:
        for number in range(federation.size):
            federation.kill(number, silently=self.is_silent)
        await asyncio.sleep(0.5)
        for number in range(federation.size):
            await federation.start(number)

    def promised_wait(self, round_seconds: float) -> float:
        return ELECTION_SECONDS


class Partition(Fault):
    """It lasts until the others have made a round without the victim, or have waited for it."""

    rounds = CALM_ROUNDS + 14  # the pauses between dials have grown meanwhile

    async def hit(self, federation: Federation, victim: int) -> None:
        pairs = [(federation.id_of(victim), federation.id_of(other)) for other in federation.alive - {victim}]
        for pair in pairs:
            federation.network.partition(*pair)
        await (federation.reach(CALM_ROUNDS + 2) if federation.consents else stand_still(federation))
        for pair in pairs:
            federation.network.heal(*pair)


class Latecomer(Fault):
    latecomer = SIZE - 1

    async def play(self, federation: Federation) -> None:
        if federation.consents:
            await super().play(federation)
            return
        await federation.begin(without=self.latecomer)
        await stand_still(federation)
        await federation.start(self.latecomer)

    async def hit(self, federation: Federation, victim: int) -> None:
        await federation.start(self.latecomer)

    def promised_wait(self, round_seconds: float) -> float:
        return round_seconds  # for its first training


VICTIMS: tuple[Victim, ...] = ("follower", "leader")
FAULTS = [
    *(
        Death(victim=victim, stage=stage, is_silent=is_silent)
        for victim, stage, is_silent in product(VICTIMS, STAGES, (False, True))
    ),
    *(
        QuickReturn(victim=victim, stage=stage, is_silent=True)
        for victim, stage in product(VICTIMS, (TRAINING, "group/reveal", "Endorse"))
    ),
    *(RestartOfAll(stage=stage, is_silent=True) for stage in (TRAINING, "group/reveal")),
    *(Partition(victim=victim, stage="Mask", is_silent=True) for victim in VICTIMS),
    Latecomer(),
]


# -- those that they hit -----------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Subject:
    """`name`: "group", or the privacy of a course. `pauses`: as with a user's own code, no link ends by itself."""

    name: str
    is_sliced: bool = False
    pauses: bool = False

    def has(self, stage: str) -> bool:
        if stage in ("AddSlice", "SlicesAdded"):
            return self.is_sliced
        return stage != "Confirm" or self.name == CONSISTENT

    def __str__(self) -> str:
        return "-".join([self.name, *(flag for flag in ("is_sliced", "pauses") if getattr(self, flag))])


GROUP = Subject("group")
COURSE = Subject(CONSISTENT)
SUBJECTS = [Subject(*each) for each in product(("group", CONSISTENT, "secagg"), (False, True), (False, True))]


def is_usual(subject: Subject, fault: Fault) -> bool:
    """A group and a course get the whole table. Further kinds of sums get only a few faults."""
    if subject in (GROUP, COURSE):
        return True
    if subject.pauses:
        return subject == Subject(CONSISTENT, is_sliced=True, pauses=True) and fault in (
            QuickReturn(stage="group/reveal", is_silent=True),
            Death(victim="leader", stage="AddSlice", is_silent=True),
        )
    if subject.name == "group" or not isinstance(fault, Death) or fault.victim == "leader":
        return False
    return subject.name == CONSISTENT or fault.is_silent == subject.is_sliced


def cases(is_usual: Callable[[Subject, Fault], bool]) -> list[Any]:
    return [
        pytest.param(
            subject, fault, marks=() if is_usual(subject, fault) else pytest.mark.full, id=f"{subject}-{fault}"
        )
        for subject, fault in product(SUBJECTS, FAULTS)
        if subject.has(fault.stage)
    ]


@pytest.fixture
def federation_of(monkeypatch, tmp_path):
    def make(subject: Subject, rounds: int, size: int = SIZE, consents: bool = True, **course: Any) -> Federation:
        monkeypatch.setattr(Node, "pauses", subject.pauses)
        if subject.is_sliced:
            monkeypatch.setattr(slicing, "SLICED_FROM", 1)
        if subject.name == "group":
            return GroupMembers(size, rounds, tmp_path / str(consents), consents=consents)
        return CoursePeers(size, rounds, consents=consents, privacy=subject.name, **course)

    return make


async def final_model(federation: Federation, story: Awaitable[None]) -> bytes:
    """The one model with which all end that are alive."""
    try:
        await story
        models = await federation.models()
    finally:
        await federation.close()
    assert len(set(models)) == 1
    assert not federation.told(PeerMisbehaved)
    return models[0]


async def check(federation: Federation, fault: Fault) -> None:
    """All end with one model. The fault has cost the promised wait, and one more attempt at a round."""
    await final_model(federation, fault.play(federation))
    round_seconds = federation.seconds_between(CALM_ROUNDS - 1, CALM_ROUNDS)
    undisturbed = (federation.rounds - CALM_ROUNDS) * round_seconds
    lost = federation.seconds_between(CALM_ROUNDS, federation.rounds) - undisturbed
    assert lost <= fault.promised_wait(round_seconds) + RETRY_SECONDS + round_seconds


@pytest.mark.parametrize(("subject", "fault"), cases(is_usual))
async def test_all_end_with_one_model_after_the_promised_wait(federation_of, subject, fault):
    federation = federation_of(subject, fault.rounds)
    await check(federation, fault)
    assert federation.ends[fault.rounds].contributors == len(federation.alive)


@pytest.mark.parametrize(("subject", "fault"), cases(lambda subject, _: subject in (GROUP, COURSE)))
async def test_without_consent_all_wait_and_end_as_if_uninterrupted(federation_of, subject, fault):
    rounds = CALM_ROUNDS + 3
    federation = federation_of(subject, rounds, consents=False)
    model = await final_model(federation, fault.play(federation))
    assert {end.contributors for end in federation.ends.values()} == {SIZE}
    assert not federation.told(AggregationLeft)
    if federation.told(ModelShifted):  # too few shares were left, and the members must not add the same updates again
        assert fault.stage in ("SlicesAdded", "group/reveal")
        return
    if subject not in _UNINTERRUPTED:
        calm = federation_of(subject, rounds)
        _UNINTERRUPTED[subject] = await final_model(calm, calm.begin())
    dtype = np.float64 if subject.name == "group" else np.float32
    assert np.frombuffer(model, dtype) == pytest.approx(np.frombuffer(_UNINTERRUPTED[subject], dtype), abs=1e-4)


_UNINTERRUPTED: dict[Subject, bytes] = {}


# -- further moments of a course ---------------------------------------------------------------------------------------

MOMENTS = {
    "masked-evaluation": (COURSE, {"evaluate": "clients"}, Death(stage="EvaluateHidden")),
    "masked-metrics": (COURSE, {"evaluate": "clients"}, Death(stage="AddMetrics")),
    "plain-evaluation": (Subject("plain"), {"evaluate": "clients", "size": 3}, Death(stage="Evaluate")),
    "drawn-cohort": (COURSE, {"fraction": 0.6, "size": 5}, Death(stage="Mask")),
    "only-one-has-not-confirmed": (
        Subject(CONSISTENT, is_sliced=True),
        {"server_trains": False, "size": 5},
        Death(stage="AddSlice", latencies=1.5),
    ),
    "adder-has-sent-its-update": (
        Subject("plain", is_sliced=True, pauses=True),
        {},
        Death(stage="AddSlice", latencies=3, is_silent=True),
    ),
    "sender-owes-a-slice": (
        Subject("secagg", is_sliced=True, pauses=True),
        {},
        Death(stage="Mask", latencies=1.3, is_silent=True),
    ),
}


@pytest.mark.parametrize(("subject", "settings", "fault"), MOMENTS.values(), ids=MOMENTS)
async def test_a_death_costs_a_course_no_more_at_other_moments(federation_of, subject, settings, fault):
    await check(federation_of(subject, fault.rounds, **settings), fault)
