"""Accounts for the mass of one node in push-sum, so that none is lost or counted twice. No clock, no I/O.

When a node splits off a share, it keeps a record until the outcome is known: the receiver has acknowledged the share,
or the sender has taken it back because the receiver never gets it. Until then it is in doubt, and is offered again with
its old round number. The receiver identifies it by sender and round, so it counts once however often it arrives.
Therefore

    weight + waiting + under way = born + taken - sent - forfeited          for each node, and
    sum over all nodes of weight, waiting and under way = sum of born - sum of forfeited,

where a share counts once if the receiver has it, but the sender does not know that yet.
"""

import math
from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, field, fields

import torch
from torch import Tensor

from p2pfl.rounds.algorithm import RoleState, as_tensor
from p2pfl.topology.weights import push_sum_share

__all__ = ["MassShare", "PushSumAccount", "WeightLedger", "held", "owed", "whole"]


@dataclass(frozen=True, slots=True, eq=False)
class MassShare:
    """A part of a node's mass. A sender makes at most one share per receiver and round, in the order of rounds."""

    round: int
    weight: float
    value: Tensor
    """The part of x, a flat vector that must not be written to. The model is value / weight."""


@dataclass(slots=True)
class WeightLedger:
    """The totals of all weights that were added and removed."""

    born: float = 0.0  # the initial weight
    taken: float = 0.0  # received from others
    sent: float = 0.0  # acknowledged by others
    returned: float = 0.0  # split off, and taken back
    forfeited: float = 0.0  # given up for good


@dataclass(slots=True, eq=False)
class PushSumAccount:
    """The mass of one node: x (`value`, flat) and w (`weight`). Rounds count from 0."""

    value: Tensor
    weight: float = 1.0
    ledger: WeightLedger = field(default_factory=WeightLedger)
    # by (round, sender): received, but not merged yet
    waiting: dict[tuple[int, int], MassShare] = field(default_factory=dict)
    outgoing: dict[int, list[MassShare]] = field(default_factory=dict)  # by receiver: sent, but not answered yet
    seen: dict[int, int] = field(default_factory=dict)  # by sender: the round of the last received share

    def __post_init__(self) -> None:
        if self.ledger == WeightLedger():
            self.ledger.born = self.weight

    # -- sending ---------------------------------------------------------------------------------------------------

    def move(self, step: Tensor) -> None:
        """Add the result of training. It has no weight."""
        self.value = self.value + step

    def split(self, round: int, receivers: Collection[int]) -> None:
        """Split off one equal share for each receiver, and keep an equal one.

        Only the sender needs to know its out-degree.
        """
        part = push_sum_share(len(receivers))
        share = MassShare(round, self.weight * part, self.value * part)
        self.weight, self.value = share.weight, share.value
        for receiver in receivers:
            self.outgoing.setdefault(receiver, []).append(share)

    def hand_over(self, round: int, receiver: int) -> None:
        """Send everything to one receiver."""
        self.merge()
        self.outgoing.setdefault(receiver, []).append(MassShare(round, self.weight, self.value))
        self.weight, self.value = 0.0, torch.zeros_like(self.value)

    def forfeit(self, weight: float, value: Tensor) -> None:
        """Give up this weight and value for good."""
        self.weight, self.value = self.weight - weight, self.value - value
        self.ledger.forfeited += weight

    def due(self, receiver: int) -> MassShare | None:
        """The oldest unanswered share for this receiver. Shares must be offered one after the other."""
        return self.outgoing[receiver][0] if receiver in self.outgoing else None

    def acknowledge(self, receiver: int) -> None:
        """Record that the receiver has the oldest share."""
        self.ledger.sent += self._settle(receiver).weight

    def take_back(self, receiver: int) -> None:
        """Take back the oldest share, because the receiver does not have it and never gets it."""
        share = self._settle(receiver)
        self.weight, self.value = self.weight + share.weight, self.value + share.value
        self.ledger.returned += share.weight

    def _settle(self, receiver: int) -> MassShare:
        share = self.outgoing[receiver].pop(0)
        if not self.outgoing[receiver]:
            del self.outgoing[receiver]
        return share

    # -- receiving -------------------------------------------------------------------------------------------------

    def take(self, sender: int, share: MassShare) -> bool:
        """Add a received share, to be merged later. False if it was already received; it then does not count."""
        if share.round <= self.seen.get(sender, -1):
            return False
        self.seen[sender] = share.round
        self.waiting[share.round, sender] = share
        self.ledger.taken += share.weight
        return True

    def merge(self, round: float = math.inf) -> dict[int, MassShare]:
        """Add all waiting shares up to this round, ordered by round and sender.

        Returns the last share of each sender.
        """
        ripe = sorted(key for key in self.waiting if key[0] <= round)
        if ripe:
            self.value = self.value.clone()
        merged: dict[int, MassShare] = {}
        for key in ripe:
            share = merged[key[1]] = self.waiting.pop(key)
            self.value.add_(share.value)
            self.weight += share.weight
        return merged

    # -- accounts --------------------------------------------------------------------------------------------------

    @property
    def under_way(self) -> float:
        """The weight of all shares that are sent but not answered."""
        return math.fsum(share.weight for shares in self.outgoing.values() for share in shares)

    @property
    def unexplained(self) -> float:
        """The difference between the actual weight and the ledger. It is 0, except for rounding."""
        book = self.ledger
        held = self.weight + math.fsum(share.weight for share in self.waiting.values()) + self.under_way
        return held - (book.born + book.taken - book.sent - book.forfeited)

    def state(self) -> RoleState:
        """The complete account, by name; see Resumes."""
        found: dict[str, Tensor | int | float] = {"value": self.value, "weight": self.weight}
        found |= {f"ledger.{name}": amount for name, amount in asdict(self.ledger).items()}
        found |= {f"seen.{sender}": round for sender, round in self.seen.items()}
        for (round, sender), share in self.waiting.items():
            found |= {f"waiting.{sender}.{round}.weight": share.weight, f"waiting.{sender}.{round}.value": share.value}
        for receiver, shares in self.outgoing.items():
            for share in shares:
                key = f"outgoing.{receiver}.{share.round}"
                found |= {f"{key}.weight": share.weight, f"{key}.value": share.value}
        return found

    @classmethod
    def restored(cls, state: RoleState) -> PushSumAccount:
        """Restore an account from its state."""
        purse = cls(as_tensor(state["value"]), float(state["weight"]))
        purse.ledger = WeightLedger(**{item.name: state[f"ledger.{item.name}"] for item in fields(WeightLedger)})  # type: ignore[arg-type]  # the same
        for name in sorted(state, key=_order):
            match name.split("."):
                case ["seen", sender]:
                    purse.seen[int(sender)] = int(state[name])
                case ["waiting", sender, round, "value"]:
                    purse.waiting[int(round), int(sender)] = _share(state, name)
                case ["outgoing", receiver, round, "value"]:
                    purse.outgoing.setdefault(int(receiver), []).append(_share(state, name))
        return purse


def _order(name: str) -> tuple[int, ...]:
    """Sort by seat, then by round."""
    return tuple(int(part) for part in name.split(".") if part.isdecimal())


def _share(state: RoleState, name: str) -> MassShare:
    weight = state[name.removesuffix("value") + "weight"]
    return MassShare(int(name.split(".")[2]), float(weight), as_tensor(state[name]))


def held(purses: Mapping[int, PushSumAccount]) -> list[tuple[float, Tensor]]:
    """The parts of w and x that these nodes have, ordered by seat, including shares that they have sent.

    Shares for nodes outside of `purses` are included, because their senders may still take them back. So the total
    differs from the number of nodes only by the mass of missing nodes and by what was forfeited.
    """
    parts = [(purse.weight, purse.value) for purse in purses.values()]
    for sender, purse in purses.items():
        parts += [(share.weight, share.value) for share in purse.waiting.values()]
        for receiver, shares in purse.outgoing.items():
            known = purses[receiver].seen.get(sender, -1) if receiver in purses else -1
            parts += [(share.weight, share.value) for share in shares if share.round > known]
    return parts


def whole(purses: Mapping[int, PushSumAccount]) -> tuple[float, Tensor]:
    """The sums of all parts in `held`, in float64. Without losses, they equal n and the sum of all values.

    >>> ann, bob = PushSumAccount(torch.tensor([1.0])), PushSumAccount(torch.tensor([3.0]))
    >>> ann.split(0, [1])
    >>> whole({0: ann, 1: bob})
    (2.0, tensor([4.], dtype=torch.float64))
    >>> bob.take(0, ann.outgoing[1][0])  # and the acknowledgement is lost
    True
    >>> whole({0: ann, 1: bob})
    (2.0, tensor([4.], dtype=torch.float64))
    """
    parts = held(purses)
    return math.fsum(weight for weight, _ in parts), torch.stack([value.double() for _, value in parts]).sum(0)


def owed(purses: Mapping[int, PushSumAccount]) -> float:
    """The weight that these nodes should have together, by their ledgers.

    It is the initial weight minus what was given up.
    """
    return math.fsum(purse.ledger.born - purse.ledger.forfeited for purse in purses.values())
