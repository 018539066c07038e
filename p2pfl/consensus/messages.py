"""The messages of voters; see consensus/consensus.py.

All messages are requests: a node that has not started its roles refuses a request, but is not blamed for that.
"""

from dataclasses import dataclass

from p2pfl.consensus.voter import Refusal
from p2pfl.errors import ImpossibleValue
from p2pfl.journal.certificate import Certificate
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = [
    "Consult", "Dissent", "Endorse", "Endorsed", "Follow", "Leadership", "Promised", "Stand", "VoteRequest",
    "VoterState",
]  # fmt: skip

_MOST = 1 << 53  # terms, rounds


@dataclass(frozen=True, slots=True)
class Leadership:
    """The leader of a term."""

    term: int
    seat: int


class VoterState(Message, tag="Standing", reveals=Reveals.NOTHING):
    """A voter's state: the promised term, and the number of rounds that it knows to be committed."""

    term: int
    rounds: int

    def __post_init__(self) -> None:
        _check(self.term, self.rounds)


class Consult(Request[VoterState], reveals=Reveals.NOTHING):
    """The sender knows no leader, and asks for the receiver's state. The fields are the sender's own state."""

    term: int
    rounds: int

    def __post_init__(self) -> None:
        _check(self.term, self.rounds)


class Follow(Request[VoterState], reveals=Reveals.DIGESTS, task="catch up"):
    """The sender leads in this term. `committed` is the last committed round, if there is one."""

    term: int
    committed: Certificate | None

    def __post_init__(self) -> None:
        _check(self.term)


class Promised(Message, reveals=Reveals.DIGESTS):
    """The answer to Stand.

    It contains the last endorsed certificate of a round that is not committed, or the reason for a refusal.
    """

    accepted: Certificate | None = None
    refusal: Refusal | None = None
    wrong: tuple[str, ...] = ()
    """The hashes of the states of the next round that the sender has found wrong."""


class Stand(Request[Promised], reveals=Reveals.NOTHING, task="vote"):
    """Asks the receiver to promise to follow the sender in this term. The sender knows `rounds` committed rounds."""

    term: int
    rounds: int

    def __post_init__(self) -> None:
        _check(self.term, self.rounds)


class Endorsed(Message, reveals=Reveals.NOTHING):
    """The answer to Endorse: a signature, or the reason for a refusal."""

    signature: str = ""
    refusal: Refusal | None = None
    is_wrong: bool = False
    """Whether the refusal is for a state that does not follow from the round's sum."""


class Endorse(Request[Endorsed], reveals=Reveals.DIGESTS, task="sign the round"):
    """Asks the receiver to sign this certificate of the next round."""

    certificate: Certificate

    def __post_init__(self) -> None:
        _check(self.certificate.term, self.certificate.round)


class Dissent(Request[VoterState], reveals=Reveals.NOTHING):
    """Tells the leader of this term that the model of its round does not follow from the committed state."""

    term: int
    round: int

    def __post_init__(self) -> None:
        _check(self.term, self.round)


VoteRequest = Consult | Dissent | Follow | Stand | Endorse


def _check(term: int, rounds: int = 0) -> None:
    if not 1 <= term <= _MOST or not 0 <= rounds <= _MOST:
        raise ImpossibleValue(f"term {term} with {rounds} committed rounds is out of range")
