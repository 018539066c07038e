"""Lets a node that starts late or returns continue in the round of its neighbours."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass

from torch import Tensor

from p2pfl.errors import (
    ImpossibleValue,
    LinkError,
    RemoteError,
    RemoteProtocolError,
)
from p2pfl.node.connection import Connection
from p2pfl.node.events import Event, Trouble
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.rounds.learner import Learner
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = ["CaughtUp", "Lead", "NeighbourRounds", "Pull", "Pulled", "WentOnAlone", "begin", "catch_up", "links"]

_FEW_ROUNDS = 3  # a node catches up if its neighbour is further ahead than this
_MEET_SECONDS = 2.0  # time to meet all neighbours; fixed in the middle of a course, since some may be gone for good
_PULL_SECONDS = 60.0  # time for a neighbour to send its model, before the next one is asked


# -- catching up -------------------------------------------------------------------------------------------------------
class Pulled(Message, reveals=Reveals.MIXED_MODEL):
    """The answer to Pull: the round of the answering node, from 0.

    It adds its model if the asker is several rounds behind.
    """

    round: int
    params: Tensors | None

    def __post_init__(self) -> None:
        if self.round < 0:
            raise ImpossibleValue(f"round is {self.round}; it must not be negative")


class Pull(Request[Pulled], reveals=Reveals.NOTHING):
    """The sender is in this round (from 0) and asks for the receiver's round."""

    round: int

    def answer(self, learner: Learner, round: int, params: Tensor, *, over: bool) -> Pulled:
        """The answer of a node that is in `round` with the model `params`. `over`: it runs no more rounds."""
        ahead = round > self.round if over else round > self.round + _FEW_ROUNDS
        return Pulled(round, learner.tensors(params) if ahead else None)


@dataclass(frozen=True, slots=True)
class CaughtUp(Event):
    """The node was several rounds behind, and continues in the round of a neighbour. Rounds count from 1."""

    behind: int
    round: int
    peer: str

    def __str__(self) -> str:
        return f"was in round {self.behind}, continues in round {self.round} with the model of {self.peer}"


@dataclass(frozen=True, slots=True)
class WentOnAlone(Trouble):
    """The node started late or returned, but its neighbours are gone.

    It continues alone from this round, counted from 1.
    """

    round: int
    seats: tuple[int, ...]

    def __str__(self) -> str:
        seats = ", ".join(map(str, self.seats))
        return f"none of the neighbours in seats {seats} is linked; it continues alone in round {self.round}"


@dataclass(frozen=True, slots=True)
class Lead:
    """The round and the model of a neighbour that is ahead."""

    round: int
    params: Tensor


async def begin(node: Node, learner: Learner, seats: Collection[int], round: int, rejoin_seconds: float) -> Lead | None:
    """Connect to the neighbours before round `round` (from 0). Returns the state of a neighbour if this node is late.

    At the beginning of a course, this waits for all neighbours. Once all have been seen, those that are linked suffice
    after `rejoin_seconds`. In the middle of a course, they suffice at once. If there are none, this is reported.
    """
    wanted, loop, patience = frozenset(seats), asyncio.get_running_loop(), _MEET_SECONDS
    last = loop.time() + max(rejoin_seconds, _MEET_SECONDS)
    while True:
        with suppress(TimeoutError):
            async with asyncio.timeout(patience):
                await node.meet(wanted, at_least=1)
            async with asyncio.timeout(_MEET_SECONDS if round else patience):
                await node.meet(wanted)
        linked = await node.meet(wanted, at_least=0)
        found, lead = await _pull(node, learner, linked, round)
        if lead is not None or len(linked) == len(wanted) or (linked and (found or round)):
            return lead
        patience *= 2  # longer waits are reported
        if round or all(node.members.at(seat) is not None for seat in wanted):
            if loop.time() >= last:
                break
            patience = min(patience, last - loop.time())
    if not linked:
        node.emit(WentOnAlone(round + 1, tuple(sorted(wanted))))
    return None


async def catch_up(node: Node, learner: Learner, seats: Collection[int], round: int) -> Lead | None:
    """The state of the first neighbour that answers, if it is more than a few rounds ahead of `round`."""
    peers = [peer for seat in sorted(seats) if (peer := node.at(seat)) is not None]
    return (await _pull(node, learner, peers, round))[1]


async def _pull(node: Node, learner: Learner, peers: Iterable[Peer], round: int) -> tuple[int, Lead | None]:
    """The round of the first neighbour that answers, and its state if we should continue there."""
    for peer in peers:
        try:
            async with asyncio.timeout(_PULL_SECONDS):
                found = await peer.ask(Pull(round))
            if found.params is None:
                return found.round, None
            lead = Lead(found.round, await learner.decoded(found.params))
        except (LinkError, RemoteError, RemoteProtocolError, TimeoutError):
            continue  # this neighbour is gone or has not started; ask the next one
        node.emit(CaughtUp(round + 1, lead.round + 1, peer.name))
        return lead.round, lead
    return 0, None


def links(node: Node, seats: Iterable[int]) -> dict[int, Connection]:
    """The current connections to the linked nodes in these seats. Messages in transit on older connections are lost."""
    return {seat: peer.active for seat in seats if (peer := node.at(seat)) is not None and peer.active is not None}


class NeighbourRounds:
    """Tracks the round of each neighbour, as known from its messages."""

    def __init__(self) -> None:
        self._rounds: dict[int, int] = {}  # by seat: the round of the last message

    def note(self, seat: int, round: int) -> None:
        """Record a message of this round from a neighbour."""
        self._rounds[seat] = round

    def reached(self, seat: int, round: int) -> bool:
        """Whether a neighbour has reached this round. It then sends nothing more for earlier rounds."""
        return self._rounds.get(seat, -1) >= round

    def anybody_beyond(self, round: int) -> bool:
        """A quick check whether `is_beyond` can be true for any neighbour."""
        return max(self._rounds.values(), default=-1) > round + _FEW_ROUNDS

    def is_beyond(self, seats: Collection[int], round: int) -> bool:
        """Whether all these neighbours are so far ahead of this round that we should continue where they are.

        If a single one is still with us, we stay with it. We may catch up together later.
        """
        return bool(seats) and all(self.reached(seat, round + _FEW_ROUNDS + 1) for seat in seats)
