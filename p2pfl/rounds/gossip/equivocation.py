"""Signed statements about the model that a node sent in a round, and proofs that it sent two. No I/O, no clock.

After A. Haeberlen, P. Kouznetsov, P. Druschel: "PeerReview: Practical Accountability for Distributed Systems", SOSP
2007, https://doi.org/10.1145/1294261.1294279: nodes sign statements and forward them, and two contradictory statements
convince every node. PeerReview signs a log. Here, one hash per round is enough, because neighbours rely on nothing
else.
"""

import hashlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

import msgspec

from p2pfl.crypto.signing import Signer
from p2pfl.errors import ImpossibleValue, JournalError, RemoteProtocolError

__all__ = ["ROUNDS_AHEAD", "ROUNDS_BEHIND", "Pledge", "Proof", "SignedStatement", "Verify", "Witness", "model_digest"]

ROUNDS_BEHIND = 16
"""A witness keeps statements of this many rounds before its own round ..."""
ROUNDS_AHEAD = 64
"""... and of this many rounds after it."""
_DIGEST_BYTES = 32  # the signer could search for two models with the same digest; 16 bytes would be too short
_PURPOSE = b"p2pfl model v1\0"

Verify = Callable[[str, bytes, str], bool]
"""Checks a signature, given the peer's id, the signed content and the signature; see Signer.verifies."""


def model_digest(buffer: bytes | memoryview) -> str:
    """The digest of a model, as it is sent: 64 hexadecimal digits."""
    return hashlib.blake2b(buffer, digest_size=_DIGEST_BYTES, person=b"p2pfl-stated").hexdigest()


@dataclass(frozen=True, slots=True)
class SignedStatement:
    """A signed statement about the only model that a peer sends in a round.

    `round` counts from 0, and `model` is the digest of the model.
    """

    run: str
    round: int
    seat: int
    peer: str
    model: str
    signature: str

    def __post_init__(self) -> None:
        if self.round < 0 or self.seat < 0:
            raise ImpossibleValue(f"round {self.round} and seat {self.seat} must not be negative")
        if len(self.model) != 2 * _DIGEST_BYTES:
            raise ImpossibleValue(f"a model's digest has {len(self.model)} digits; it must have {2 * _DIGEST_BYTES}")

    @classmethod
    def signed(cls, signer: Signer, run: str, round: int, seat: int, model: str) -> SignedStatement:
        """Make a statement about our own model."""
        bare = cls(run, round, seat, signer.peer_id, model, "")
        return replace(bare, signature=signer.sign(bare.content))

    @property
    def content(self) -> bytes:
        """The bytes that are signed."""
        return _PURPOSE + msgspec.json.encode([self.run, self.round, self.seat, self.peer, self.model])

    def is_signed(self, verify: Verify) -> bool:
        """Whether the signature is that of the peer."""
        return verify(self.peer, self.content, self.signature)

    def contradicts(self, other: SignedStatement) -> bool:
        """Whether no honest node makes both statements."""
        same = replace(other, model=self.model, signature=self.signature) == self
        return same and other.model != self.model


@dataclass(frozen=True, slots=True)
class Proof:
    """Two contradictory statements of the same peer. Anybody who can check signatures can verify the proof."""

    first: SignedStatement
    second: SignedStatement

    @property
    def round(self) -> int:
        """The round of both statements, from 0."""
        return self.first.round

    @property
    def seat(self) -> int:
        """The seat of the peer that made both statements."""
        return self.first.seat

    @property
    def peer(self) -> str:
        """The id of the peer that made both statements."""
        return self.first.peer

    def holds(self, verify: Verify) -> bool:
        """Whether the peer has signed both statements, and they contradict each other."""
        return self.first.contradicts(self.second) and self.first.is_signed(verify) and self.second.is_signed(verify)


class Witness:
    """Collects statements and finds contradictions. It keeps one statement per seat and round.

    Statements that were not signed by the peer in that seat are ignored. Their sender is not blamed, because nodes may
    disagree about who sits where.
    """

    def __init__(self, run: str, sits: Callable[[int], str | None], verify: Verify) -> None:
        """`sits`: gives the peer id for a seat, if it is known."""
        self.proofs: dict[int, Proof] = {}
        """The proofs found so far, by seat. They are never dropped."""
        self._run = run
        self._sits = sits
        self._verify = verify
        self._round = 0
        self._heard: dict[int, dict[int, SignedStatement]] = {}  # by round and seat: the first statement

    def advance(self, round: int) -> None:
        """Move to this round (from 0), and drop statements that are too old."""
        self._round = round
        for old in [kept for kept in self._heard if not self._looks_at(kept)]:
            del self._heard[old]

    def note(self, statement: SignedStatement) -> SignedStatement | Proof | None:
        """Record a statement, from any sender. Returns it if it is new, a proof if it contradicts another one, or None.

        Raises RemoteProtocolError if it belongs to another run or its signature is wrong, since no honest node forwards
        such statements.
        """
        known = self._heard.get(statement.round, {}).get(statement.seat)
        if statement == known:
            return None
        if statement.run != self._run or not statement.is_signed(self._verify):
            raise RemoteProtocolError(
                f"the statement about seat {statement.seat} has a wrong signature or belongs to another run"
            )
        if self._sits(statement.seat) != statement.peer or statement.seat in self.proofs:
            return None
        if known is not None:
            return self._convicted(Proof(known, statement)) if known.contradicts(statement) else None
        if not self._looks_at(statement.round):
            return None
        self._heard.setdefault(statement.round, {})[statement.seat] = statement
        return statement

    def convict(self, proof: Proof) -> Proof | None:
        """Record a proof that another node has found. Returns it if it is new.

        Raises RemoteProtocolError if the proof is invalid or belongs to another run.
        """
        if proof.first.run != self._run or not proof.holds(self._verify):
            raise RemoteProtocolError(f"the proof against seat {proof.seat} is invalid")
        if self._sits(proof.seat) != proof.peer or proof.seat in self.proofs:
            return None
        return self._convicted(proof)

    def known(self) -> Iterator[SignedStatement | Proof]:
        """All statements and proofs, with the most important ones last."""
        for round in sorted(self._heard):
            yield from self._heard[round].values()
        yield from self.proofs.values()

    def _looks_at(self, round: int) -> bool:
        return self._round - ROUNDS_BEHIND <= round <= self._round + ROUNDS_AHEAD

    def _convicted(self, proof: Proof) -> Proof:
        self.proofs[proof.seat] = proof
        for heard in self._heard.values():
            heard.pop(proof.seat, None)
        return proof


@dataclass(frozen=True, slots=True)
class Pledge:
    """The last statement of a node. It is saved before it is sent, because it also binds the node after a restart.

    A restarted node trains the round again, possibly from another model or with other neighbours. As long as it states
    only what its pledge permits, nobody can convict it.
    """

    round: int = -1
    model: str = ""

    def permits(self, round: int, model: str) -> bool:
        """Whether this statement is allowed now: any for a later round, and only the same one for the last round."""
        return round > self.round or (round, model) == (self.round, self.model)

    def state(self) -> Mapping[str, int | str]:
        """The pledge, in the form that a journal stores."""
        return {"round": self.round, "model": self.model}

    @classmethod
    def restored(cls, state: Mapping[str, Any]) -> Pledge:
        """Restore a pledge from the result of `state`. Raises JournalError for anything else."""
        try:
            return cls(int(state["round"]), str(state["model"]))
        except (KeyError, ValueError) as error:
            raise JournalError(f"the saved pledge is damaged: {error!r}") from error
