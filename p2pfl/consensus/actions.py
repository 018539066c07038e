"""The actions that the consensus asks of its driver; see consensus/consensus.py."""

from collections.abc import Hashable
from dataclasses import dataclass
from typing import NamedTuple

from p2pfl.consensus.events import LeaderElected, LeaderStalled, VotersChanged
from p2pfl.consensus.messages import VoteRequest
from p2pfl.consensus.objections import LeaderRefused
from p2pfl.consensus.voter import Voter
from p2pfl.consensus.voter_chain import VoterChain
from p2pfl.errors import CourseError
from p2pfl.journal.certificate import Certificate

__all__ = [
    "NO_SEAT",
    "Action",
    "Blame",
    "Claim",
    "Deposed",
    "Fail",
    "FetchChain",
    "HoldState",
    "Resolve",
    "SaveVote",
    "SendRequest",
    "Ticket",
]

NO_SEAT = -1
"""The seat of a node that has left the run, or that only follows it."""
Ticket = Hashable
"""The driver's name for a request or a call. Unless it is withdrawn, one Resolve or Fail ends it."""


class Deposed(CourseError):
    """This node no longer leads. Its current round is void unless a later leader commits it."""


class Claim(NamedTuple):
    """A node, with the seat that it claims. The same id in another seat is another member."""

    id: str
    seat: int


@dataclass(frozen=True, slots=True)
class HoldState:
    """Save the state that a certificate names, and then call `done` or `failed`."""

    certificate: Certificate
    source: Claim | None  # a member that has the state; None if it is here, or no linked member has it
    ticket: Ticket = None  # if it is withdrawn, the driver may give up


@dataclass(frozen=True, slots=True)
class SaveVote:
    """Save the voter so that it survives a crash, and then call `done` or `failed`."""

    voter: Voter
    chain: VoterChain | None = None  # if it has changed; it is saved first


@dataclass(frozen=True, slots=True)
class FetchChain:
    """Get a member's chain of voters from this round on, and then call `done` with it, or `failed`."""

    source: Claim
    round: int


@dataclass(frozen=True, slots=True)
class SendRequest:
    """Ask a member, and then call `answered`."""

    to: Claim
    request: VoteRequest


@dataclass(frozen=True, slots=True)
class Resolve:
    """Answer a member's request, or return from a call."""

    ticket: Ticket
    result: object


@dataclass(frozen=True, slots=True)
class Fail:
    """End a request or a call with an error. The ticket is None for work that the consensus began itself."""

    ticket: Ticket
    error: Exception


@dataclass(frozen=True, slots=True)
class Blame:
    """Count a member's violation of the protocol."""

    member: Claim
    reason: str


Action = (
    HoldState
    | SaveVote
    | FetchChain
    | SendRequest
    | Resolve
    | Fail
    | Blame
    | LeaderElected
    | LeaderRefused
    | LeaderStalled
    | VotersChanged
)
