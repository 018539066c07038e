"""Consensus: voters agree on one certificate per round, whichever node coordinates.

Only values and rules, without I/O or a clock.

L. Lamport: "The Part-Time Parliament", ACM Transactions on Computer Systems 16(2), 1998,
https://doi.org/10.1145/279227.279229. Each round is one instance. Terms are the ballots, and each term has one leader.

D. Ongaro, J. Ousterhout: "In Search of an Understandable Consensus Algorithm", USENIX ATC 2014,
https://www.usenix.org/conference/atc14/technical-sessions/presentation/ongaro. Two ideas are from there: one election
serves all following rounds, and a voter promises its term only to a candidate that has committed all rounds that the
voter knows.

Two certificates for one round cannot both be committed, because a quorum has endorsed the first. Any later leader has
the promises of a quorum, which includes a voter that endorsed it. This voter either shows the certificate, so that the
leader must propose it again in its own term; or it knows that the round is committed, and promises nothing to a
candidate that does not.

In an open course, each certificate names the voters of the next round, as in chapter 4 of D. Ongaro: "Consensus:
Bridging Theory and Practice", 2014. A quorum that has endorsed a round in one term accepts nothing from lower terms
later. So the leader goes on without an election if that quorum overlaps with every quorum of the next voters, or if
there is no lower term.

Deviations: the first term belongs to the first seat, without an election. The term of a leader ends when it restarts,
since it forgets what it found in its election. The protocol tolerates crashes and lost messages, but not voters that
lie about their promises.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import msgspec

from p2pfl.errors import JournalError
from p2pfl.journal.certificate import Certificate

__all__ = [
    "Candidacy", "Refusal", "SignatureCount", "Verify", "Voter", "changed_voters", "is_certified", "majority",
    "overlap", "same_round",
]  # fmt: skip

Verify = Callable[[str, bytes, str], bool]
"""Checks a signature, given the peer's id, the signed content and the signature; see Signer.verifies."""


_NOBODY = -1
_FEWEST_VOTERS = 3  # two would need both to commit, as three do
_MAX_TERMS_AHEAD = 1_000_000
"""A voter ignores terms that are further above its own, so that a single message cannot use up all terms."""


def majority(voters: int) -> int:
    """The size of a quorum. Any two quorums have a voter in common.

    >>> [majority(n) for n in (1, 2, 3, 4, 5)]
    [1, 2, 2, 3, 3]
    """
    return voters // 2 + 1


def overlap(one: frozenset[int], other: frozenset[int]) -> bool:
    """Whether these voters differ by at most one, so that a quorum of each has a voter in common."""
    return len(one ^ other) <= 1


def changed_voters(voters: Mapping[str, int], present: Mapping[str, int], term: int) -> dict[str, int]:
    """Vote out one voter that is absent, or else vote in one member; in the first term, all members. By id.

    >>> changed_voters({"a": 0, "b": 1, "c": 2}, {"b": 1, "c": 2, "d": 3, "e": 4}, term=2)
    {'a': 0, 'b': 1, 'c': 2, 'd': 3}
    >>> changed_voters(_, {"b": 1, "c": 2, "d": 3, "e": 4}, term=2)
    {'b': 1, 'c': 2, 'd': 3}
    """
    absent = [peer for peer in voters if peer not in present]
    if absent and len(voters) > _FEWEST_VOTERS:
        return {peer: seat for peer, seat in voters.items() if peer != absent[0]}
    new = [(peer, seat) for peer, seat in present.items() if seat not in voters.values()]
    return {**voters, **dict(new if term == 1 else new[:1])}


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

    @property
    def rounds(self) -> int:
        """The number of committed rounds, which is also the number of the next round."""
        return 0 if self.committed is None else self.committed.round + 1

    def stand(self, term: int, seat: int, rounds: int) -> tuple[Voter, Refusal | None]:
        """A candidate in `seat` wants to lead in `term` and knows `rounds` committed rounds.

        With its promise, the voter leaves all lower terms and follows nobody else in this one. The promise is sent with
        `accepted`.
        """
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
        accepted = self.accepted
        open_still = accepted is not None and accepted.round > certificate.round
        return replace(self, accepted=accepted if open_still else None, committed=certificate)

    def refusal(self, reason: str, known: int) -> Refusal:
        """Refuse a request from a node that knows `known` committed rounds."""
        return Refusal(reason, self.term, self.rounds, self.committed if self.rounds > known else None)

    def follows(self, term: int, seat: int) -> bool:
        """Whether the voter accepts this seat as the leader of a term. Each term has only one leader."""
        if term == self.term:
            return self.leader in (None, seat)
        return self.term < term <= self.term + _MAX_TERMS_AHEAD

    def next_term(self, heard: int) -> int:
        """The term for our next candidacy: above all known terms, but not so high that other voters ignore it."""
        return max(self.term, min(heard, self.term + _MAX_TERMS_AHEAD // 2)) + 1

    def _entered(self, term: int, seat: int) -> Voter:
        return self if term == self.term else replace(self, term=term, promised=seat, leader=None)

    @classmethod
    def first(cls, run: str, leader: int) -> Voter:
        """The initial state: the first term is promised to this seat, which leads in it."""
        return cls(run, promised=leader, leader=leader)

    def state(self) -> Mapping[str, int | str]:
        """The state, in the form that a journal stores."""
        return {
            "term": self.term,
            "promised": self.promised,
            "leader": _NOBODY if self.leader is None else self.leader,
            "accepted": _text(self.accepted),
            "committed": _text(self.committed),
        }

    @classmethod
    def restored(cls, run: str, state: Mapping[str, Any]) -> Voter:
        """Restore a voter from the result of `state`. Raises JournalError for anything else."""
        try:
            term, promised, leader = int(state["term"]), int(state["promised"]), int(state["leader"])
            accepted, committed = _certificate(state["accepted"]), _certificate(state["committed"])
            return cls(run, term, promised, None if leader == _NOBODY else leader, accepted, committed)
        except (KeyError, ValueError, msgspec.DecodeError) as error:
            raise JournalError(f"the saved state of this voter is damaged: {error!r}") from error


@dataclass(slots=True)
class Candidacy:
    """One attempt to become the leader, with the answers so far. The candidate's own promise is counted last."""

    term: int
    rounds: int  # the number of committed rounds that the candidate knows
    quorum: int
    # by seat: the last certificate that each voter has accepted
    promises: dict[int, Certificate | None] = field(default_factory=dict)
    refusals: dict[int, Refusal] = field(default_factory=dict)

    @property
    def lacks(self) -> int:
        """The number of promises that are still missing."""
        return self.quorum - len(self.promises)

    @property
    def won(self) -> bool:
        """Whether the candidate leads. It must have a quorum, and no voter may know more committed rounds."""
        return self.lacks <= 0 and self.ahead is None

    @property
    def ahead(self) -> tuple[int, Certificate] | None:
        """The seat of a voter that knows more committed rounds, and the last of them.

        The candidate must first catch up.
        """
        known = [(seat, refusal.committed) for seat, refusal in self.refusals.items()]
        found = [(seat, certificate) for seat, certificate in known if certificate is not None]
        return max(found, key=lambda each: each[1].round, default=None)

    @property
    def highest_term(self) -> int:
        """The highest term that any voter has reported."""
        return max((refusal.term for refusal in self.refusals.values()), default=0)

    @property
    def proposal(self) -> Certificate | None:
        """The certificate that the winner must propose first, because it may already be committed.

        None if there is none.
        """
        assert self.won, "only the leader makes proposals"
        latest = self._latest
        return None if latest is None else replace(latest, term=self.term)

    @property
    def holders(self) -> tuple[int, ...]:
        """The seats that have endorsed `proposal`, and therefore have its model."""
        return tuple(seat for seat, accepted in self.promises.items() if accepted and accepted == self._latest)

    @property
    def _latest(self) -> Certificate | None:
        accepted = [each for each in self.promises.values() if each is not None and each.round == self.rounds]
        return max(accepted, key=lambda each: each.term, default=None)


class SignatureCount:
    """Collects the signatures for one certificate."""

    def __init__(self, certificate: Certificate, quorum: int, verify: Verify) -> None:
        self.quorum = quorum
        self.signatures: dict[str, str] = {}
        self._certificate = replace(certificate, signatures={})
        self._statement = certificate.statement
        self._verify = verify

    def add(self, peer: str, signature: str) -> bool:
        """Count the signature of a voter. Returns False if it is wrong."""
        if not self._verify(peer, self._statement, signature):
            return False
        self.signatures[peer] = signature
        return True

    @property
    def complete(self) -> bool:
        """Whether a quorum has signed."""
        return len(self.signatures) >= self.quorum

    @property
    def certificate(self) -> Certificate:
        """The certificate with the signatures so far."""
        return replace(self._certificate, signatures=dict(sorted(self.signatures.items())))


def is_certified(certificate: Certificate, voters: Collection[str], quorum: int, verify: Verify) -> bool:
    """Whether a quorum of the voters with these ids has signed a certificate."""
    statement, valid = certificate.statement, 0
    for peer, signature in certificate.signatures.items():
        valid += peer in voters and verify(peer, statement, signature)
        if valid >= quorum:
            return True
    return False


def same_round(one: Certificate, other: Certificate) -> bool:
    """Whether two certificates have the same content, apart from their terms and signatures."""
    return replace(one, term=0, signatures={}) == replace(other, term=0, signatures={})


def _text(certificate: Certificate | None) -> str:
    return "" if certificate is None else msgspec.json.encode(certificate).decode()


def _certificate(text: str) -> Certificate | None:
    return msgspec.json.decode(text, type=Certificate) if text else None
