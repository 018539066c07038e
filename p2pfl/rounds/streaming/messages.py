"""The messages by which changes spread. Rounds count from 0."""

from dataclasses import dataclass

from p2pfl.errors import ImpossibleValue
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = [
    "MAX_WORK",
    "ChangeSent",
    "ChangesKept",
    "SendChange",
    "SendTotal",
    "TotalSent",
    "Vouch",
    "Vouched",
    "WitnessSignature",
]

MAX_WORK = 1 << 40
_MOST = 1 << 52


def _check(**counts: int) -> None:
    for name, count in counts.items():
        if not 0 <= count < _MOST:
            raise ImpossibleValue(f"{name} is {count}; it must lie in 0 to below {_MOST}")


class ChangesKept(Message, reveals=Reveals.NOTHING):
    """The sender's round, and the summary of its log."""

    round: int
    first: int
    forgotten: int
    kept: bytes
    """One bit for each seat in each round from `first` on."""
    agreed: int
    """All nodes that are fewer links away than this have finished, with the same changes as their neighbours."""
    answer: bool
    """Whether the sender lacks the receiver's summary. A node that restarts drops those that come too early."""

    def __post_init__(self) -> None:
        _check(round=self.round, first=self.first, forgotten=self.forgotten, agreed=self.agreed)


class ChangeSent(Message, reveals=Reveals.UPDATE):
    """A change, and the number of examples behind it. Without tensors, the sender no longer has it."""

    work: int
    change: Tensors | None
    signature: str = ""
    """By the author of the change."""

    def __post_init__(self) -> None:
        if not 1 <= self.work <= MAX_WORK:
            raise ImpossibleValue(f"work is {self.work}; it must lie in 1 to {MAX_WORK}")


class SendChange(Request[ChangeSent], reveals=Reveals.NOTHING):
    """Asks for the change that a seat has made in a round."""

    round: int
    seat: int


@dataclass(frozen=True, slots=True)
class WitnessSignature:
    """The signature of a node that has the same model as the sender of a TotalSent."""

    seat: int
    signature: str


class Vouched(Message, reveals=Reveals.COMMON_MODEL):
    """The sender's signature on the hash of its model before a round. None if it no longer has that model."""

    signature: str | None


class Vouch(Request[Vouched], reveals=Reveals.NOTHING):
    """Asks the receiver to sign its model before this round, which the sender is about to pass on."""

    first: int

    def __post_init__(self) -> None:
        _check(first=self.first)


class TotalSent(Message, reveals=Reveals.COMMON_MODEL):
    """The sum of the mean changes before the round `first`, and the sum of their marks."""

    first: int
    forgotten: int
    total: Tensors
    vouchers: tuple[WitnessSignature, ...] = ()

    def __post_init__(self) -> None:
        _check(first=self.first, forgotten=self.forgotten)


class SendTotal(Request[TotalSent], reveals=Reveals.NOTHING):
    """The sender has missed changes that it cannot fetch. It asks for the model before this round or a later one."""

    first: int

    def __post_init__(self) -> None:
        _check(first=self.first)
