"""The state of a member while it looks for a leader, campaigns or leads. A restart forgets all of it."""

import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from p2pfl.consensus.actions import Claim, Ticket
from p2pfl.consensus.messages import Endorse, Stand
from p2pfl.consensus.quorums import SignatureCount
from p2pfl.consensus.seating import Seating
from p2pfl.journal.certificate import Certificate

__all__ = ["Campaign", "LeaderSearch", "Proposal", "Tenure"]

_TURN_SECONDS = 1.0  # between the loss of a leader and the first candidate, and between two candidates
_MAX_TURN_SECONDS = 8.0  # a candidate that is refused repeatedly tries less and less often
_JITTER_SECONDS = 0.5  # random extra time, at most


@dataclass(slots=True)
class Campaign:
    """One attempt to become the leader, with the answers so far."""

    request: Stand
    deadline: float
    awaited: set[Claim]
    promises: dict[Claim, Certificate | None] = field(default_factory=dict)  # with what each voter has endorsed
    wrong: set[str] = field(default_factory=set)  # the states that this candidate or a voter has found wrong

    def is_doubted(self, accepted: Certificate | None) -> bool:
        """Whether somebody has found the state of an endorsed certificate wrong."""
        return accepted is not None and accepted.state in self.wrong

    def undoubted(self) -> dict[Claim, Certificate | None]:
        """The promises that show no such certificate. Any quorum of promises will do, so these are preferred."""
        return {voter: each for voter, each in self.promises.items() if not self.is_doubted(each)}

    def inheritance(self) -> tuple[Certificate | None, frozenset[Claim]]:
        """The certificate that the winner must propose first, since it may be committed, and who has its state."""
        endorsed = [each for each in self.promises.values() if each is not None and each.round == self.request.rounds]
        if not endorsed:
            return None, frozenset()
        latest = max(endorsed, key=lambda each: each.term)
        holders = frozenset(voter for voter, each in self.promises.items() if each == latest)
        return replace(latest, term=self.request.term), holders


class LeaderSearch:
    """The time without a leader, in which the voters campaign in turns."""

    def __init__(self, draw: Callable[[], float]) -> None:
        self.consulted: frozenset[Claim] = frozenset()
        self.consult_at: dict[Claim, float] = {}
        """The times at which to ask those again whose answers were lost."""
        self.campaign: Campaign | None = None
        self.since = math.inf
        """When the turns began. They do not run while this member could not win."""
        self._draw = draw
        self._turn_seconds = _TURN_SECONDS
        self._jitter_seconds = _JITTER_SECONDS * draw()

    def turn(self, rank: int) -> float:
        """The time to campaign for a voter that has so many others before it."""
        return self.since + (1 + rank) * self._turn_seconds + self._jitter_seconds

    def end_campaign(self, now: float) -> None:
        """Begin the turns again, more slowly."""
        self.campaign = None
        self.since = now
        self._turn_seconds = min(2 * self._turn_seconds, _MAX_TURN_SECONDS)
        self._jitter_seconds = _JITTER_SECONDS * self._draw()


@dataclass(slots=True)
class Tenure:
    """This member's own term as the leader."""

    term: int
    electorate: frozenset[int]  # the voters of which a quorum has last backed it, by promises or by signatures
    first_round: int
    pending: Certificate | None  # the only certificate that it may propose for that certificate's round
    holders: frozenset[Claim]  # the members that have the state of `pending`
    seating: Seating
    told: frozenset[Claim] = frozenset()  # the linked members to which it has announced itself
    tell_at: dict[Claim, float] = field(default_factory=dict)  # when to tell those again whose answers were lost
    objections: dict[Claim, int] = field(default_factory=dict)  # the last round that each voter has found wrong
    has_had_quorum: bool = False
    deadline: float = math.inf  # for a lost quorum to link again


@dataclass(slots=True)
class Proposal:
    """A certificate that the leader has endorsed, and for which it collects signatures."""

    ticket: Ticket
    tenure: Tenure
    request: Endorse
    count: SignatureCount
    newcomers: dict[str, Ticket]  # those to which it gives seats
    is_new: bool  # whether it is proposed for the first time, so that only this leader could complete it
    next_ask: dict[Claim, float] = field(default_factory=dict)  # when to ask a voter again; never while it is asked
