"""A voter's promises and endorsements: the state that it saves, and the rules by which that changes."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

import msgspec

from p2pfl.errors import JournalError
from p2pfl.journal.certificate import Certificate
from p2pfl.journal.entries import JournalEntry

__all__ = ["VOTE", "Refusal", "Voter"]

VOTE = JournalEntry.VOTE
"""The name of a voter's state in its journal."""
_NOBODY = -1
_MAX_TERMS_AHEAD = 1_000_000
"""A voter ignores terms that are further above its own, so that a single message cannot use up all terms."""


@dataclass(frozen=True, slots=True)
class Refusal:
    """The reason why a voter refuses a request, and its current state."""

    reason: str
    term: int
    rounds: int  # the number of committed rounds that it knows
    committed: Certificate | None = None  # the last committed round, if the asker does not know it


@dataclass(frozen=True, slots=True)
class Voter:
    """The state that a voter must not forget.

    Each step returns a new Voter, which must be saved before any answer is sent.
    """

    run: str
    term: int = 1  # the highest promised term ...
    promised: int = 0  # ... and the seat to which it is promised
    leader: int | None = 0  # the leader of this term, once known; the promised seat may have lost to another one
    # the last endorsed certificate, without signatures; None once its round is committed
    accepted: Certificate | None = None
    committed: Certificate | None = None  # the last round known to be committed, with the signatures of a quorum
    abstains: bool = False  # it has lost the record of its votes, and only learns; see consensus/readmission.py

    @property
    def rounds(self) -> int:
        """The number of committed rounds, which is also the number of the next round."""
        return 0 if self.committed is None else self.committed.round + 1

    def stand(self, term: int, seat: int, rounds: int) -> tuple[Voter, Refusal | None]:
        """A candidate in `seat` wants to lead in `term` and knows `rounds` committed rounds.

        With its promise, the voter leaves all lower terms and follows nobody else in this one. The promise is sent with
        `accepted`.
        """
        if self.abstains:
            return self, self._abstention(rounds)
        if rounds < self.rounds:
            return self, self.refusal(f"{self.rounds} rounds are committed, but the candidate knows {rounds}", rounds)
        if term < self.term or (term == self.term and seat != self.promised):
            return self, self.refusal(f"term {self.term} is promised to seat {self.promised}", rounds)
        if term > self.term + _MAX_TERMS_AHEAD:
            return self, self.refusal(f"term {term} is too far above term {self.term}", rounds)
        return self._entered(term, seat), None

    def endorse(self, certificate: Certificate, seat: int) -> tuple[Voter, Refusal | None]:
        """The leader in `seat` proposes a certificate for its term. It may be signed if there is no refusal."""
        term, round = certificate.term, certificate.round
        if certificate.run != self.run:
            return self, self.refusal(f"this voter belongs to run {self.run}", round)
        if self.abstains:
            return self, self._abstention(round)
        if not self.follows(term, seat):
            return self, self.refusal(f"term {self.term} is promised to seat {self.promised}", round)
        if round != self.rounds:
            return self, self.refusal(f"round {self.rounds} is next, not round {round}", round)
        proposal = replace(certificate, signatures={})
        if self.accepted is not None and self.accepted.term == term and self.accepted != proposal:
            return self, self.refusal(
                f"a different certificate for round {round} was already endorsed in term {term}", round
            )
        return replace(self._entered(term, seat), leader=seat, accepted=proposal), None

    def learn(self, certificate: Certificate) -> Voter:
        """Record a committed round, whose certificate has the signatures of a quorum.

        Earlier rounds no longer change.
        """
        if certificate.run != self.run or certificate.round < self.rounds:
            return self
        return replace(self, accepted=None, committed=certificate)

    def refusal(self, reason: str, known: int) -> Refusal:
        """Refuse a request from a node that knows `known` committed rounds."""
        return Refusal(reason, self.term, self.rounds, self.committed if self.rounds > known else None)

    def _abstention(self, known: int) -> Refusal:
        """A refusal without a term, since a leader gives up if a voter refuses in the leader's own."""
        return replace(self.refusal("this voter has lost the record of its votes", known), term=0)

    def readmitted(self, term: int, accepted: Certificate | None) -> Voter:
        """Vote again, in no lower term than this one. `accepted`: what the voter may have endorsed."""
        is_undecided = accepted is not None and accepted.round == self.rounds
        return replace(self, term=term, accepted=accepted if is_undecided else None, abstains=False)

    def follows(self, term: int, seat: int) -> bool:
        """Whether the voter accepts this seat as the leader of a term. Each term has only one leader."""
        if term == self.term:
            return self.leader in (None, seat)
        return self.term < term <= self.term + _MAX_TERMS_AHEAD

    def next_term(self, heard: int) -> int:
        """The term for our next campaign: above all known terms, but not so high that other voters ignore it."""
        heard = max(heard, 0 if self.committed is None else self.committed.term)
        return max(self.term, min(heard, self.term + _MAX_TERMS_AHEAD // 2)) + 1

    def _entered(self, term: int, seat: int) -> Voter:
        return self if term == self.term else replace(self, term=term, promised=seat, leader=None)

    @classmethod
    def first(cls, run: str, leader: int) -> Voter:
        """The initial state: the first term is promised to this seat, which leads in it."""
        return cls(run, promised=leader, leader=leader)

    @classmethod
    def forgetful(cls, run: str) -> Voter:
        """The state of a voter that has lost its earlier one."""
        return cls(run, promised=_NOBODY, leader=None, abstains=True)

    def state(self) -> Mapping[str, int | str]:
        """The state, in the form that a journal stores."""
        return {
            "term": self.term,
            "promised": self.promised,
            "leader": _NOBODY if self.leader is None else self.leader,
            "accepted": _text(self.accepted),
            "committed": _text(self.committed),
            **({"abstains": 1} if self.abstains else {}),
        }

    @classmethod
    def restored(cls, run: str, state: Mapping[str, Any]) -> Voter:
        """Restore a voter from the result of `state`. Raises JournalError for anything else."""
        try:
            term, promised, leader = int(state["term"]), int(state["promised"]), int(state["leader"])
            accepted, committed = _certificate(state["accepted"]), _certificate(state["committed"])
            abstains = bool(state.get("abstains"))
            return cls(run, term, promised, None if leader == _NOBODY else leader, accepted, committed, abstains)
        except (KeyError, ValueError, msgspec.DecodeError) as error:
            raise JournalError(f"the saved state of this voter is damaged: {error!r}") from error


def _text(certificate: Certificate | None) -> str:
    return "" if certificate is None else msgspec.json.encode(certificate).decode()


def _certificate(text: str) -> Certificate | None:
    return msgspec.json.decode(text, type=Certificate) if text else None
