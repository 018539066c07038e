"""Lets a node that starts late or returns continue in the round of its neighbours.

One neighbour's word decides nothing. With course.robust, the node continues in a round that more than `byzantine`
neighbours have reached, with several models combined by the rule. Without it, one model suffices, but a second
neighbour must confirm the round if a second one answers.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from torch import Tensor

from p2pfl.aggregators.robust import Updates, robust
from p2pfl.errors import (
    ImpossibleValue,
    LinkError,
    RemoteError,
    RemoteProtocolError,
)
from p2pfl.node.connection import Connection
from p2pfl.node.events import SeatEvent, Trouble
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.waits.relinking import ask_across_links
from p2pfl.rounds.client_events import CaughtUp
from p2pfl.rounds.gossip.settings import GossipSettings
from p2pfl.rounds.learner import Learner, seed_of
from p2pfl.rounds.script_hooks import script_of
from p2pfl.system.offload import offload
from p2pfl.text import joined
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = ["CatchUp", "Lead", "NeighbourRounds", "Pull", "Pulled", "WentOnAlone", "links", "reached_by"]

_FEW_ROUNDS = 3  # a node catches up if its neighbour is further ahead than this
_MEET_SECONDS = 2.0  # time to meet all neighbours; fixed in the middle of a course, since some may be gone for good
_PULL_SECONDS = 60.0  # time for a neighbour to send its model, before the next one is asked
_FIRST_WEIGHTS_SECONDS = 200.0  # time for a script's site to fetch a large first model, before its neighbours begin
_ANY_ROUND = -64  # so far behind that the answer contains the model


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
class WentOnAlone(Trouble, SeatEvent):
    """The node started late or returned, but its neighbours are gone.

    It continues alone from this round, counted from 1.
    """

    round: int
    seats: tuple[int, ...]

    def __str__(self) -> str:
        if not self.seats:  # an open course
            return f"no other node answers, so the course may be over; this node continues alone in round {self.round}"
        seats = ", ".join(map(str, self.seats))
        return f"none of the neighbours in seats {seats} is linked; it continues alone in round {self.round}"

    def line(self, name: Callable[[int], str]) -> str:
        if not self.seats:
            return str(self)
        names = joined([name(seat) for seat in self.seats])
        return f"none of the neighbours is linked ({names}); it continues alone in round {self.round}"


@dataclass(frozen=True, slots=True)
class Lead:
    """The round and the model of a neighbour that is ahead."""

    round: int
    params: Tensor
    confirmed: bool = True
    """Whether a second neighbour has said that the course is ahead."""


def reached_by(rounds: Iterable[int], liars: int) -> int:
    """The latest round that more than `liars` nodes have reached, so that an honest one has. 0 if there are too few.

    >>> reached_by([4, 99, 5], liars=1)
    5
    """
    ordered = sorted(rounds, reverse=True)
    return ordered[liars] if liars < len(ordered) else 0


@dataclass(frozen=True, slots=True)
class CatchUp:
    """One attempt of a node to learn where its neighbours are. Rounds count from 0."""

    node: Node
    learner: Learner
    settings: GossipSettings
    round: int
    stop: int
    """The round before which the run ends or pauses."""
    own: Tensor
    """The node's model, in the form in which neighbours send theirs."""
    follows: bool = True
    """False for a node that takes no model here, and only asks whether the course has begun."""
    is_scripted: bool = False
    """Whether the neighbours repeat their last round for this node, and may end early; see ScriptNeighbours."""

    async def begin(self, seats: Collection[int]) -> Lead | None:
        """Connect to the neighbours. Returns their state if this node is late.

        At the beginning of a course, this waits for all neighbours. Once all have been seen, those that are linked
        suffice after `rejoin_seconds`. In the middle of a course, they suffice at once. If there are none, this is
        reported.
        """
        node, round = self.node, self.round
        wanted, loop, patience = frozenset(seats), asyncio.get_running_loop(), _MEET_SECONDS
        last = loop.time() + max(self.settings.rejoin_seconds, _MEET_SECONDS)
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(patience):
                    await node.meet(wanted, at_least=1)
                async with asyncio.timeout(_MEET_SECONDS if round else patience):
                    await node.meet(wanted)
            linked = await node.meet(wanted, at_least=0)
            are_all_here = all(node.at(seat) is not None or seat in node.dismissed.values() for seat in wanted)
            found, lead = await self._pull(linked)
            if lead is not None or are_all_here or (linked and (found or round)):
                return lead
            patience *= 2  # longer waits are reported
            if round or all(node.members.at(seat) is not None for seat in wanted):
                if loop.time() >= last:
                    break
                patience = min(patience, last - loop.time())
            elif self.is_scripted and loop.time() >= last + _FIRST_WEIGHTS_SECONDS:
                break  # all scripts have reached their loops, so a neighbour that never shows up has died
        if not linked and not script_of(node).awaits_company:
            node.emit(WentOnAlone(round + 1, tuple(sorted(wanted))))
        return None

    async def lead_of(self, seats: Collection[int]) -> Lead | None:
        """The state of the linked neighbours in these seats, if they are more than a few rounds ahead."""
        return (await self._pull([peer for seat in sorted(seats) if (peer := self.node.at(seat)) is not None]))[1]

    async def _pull(self, peers: Sequence[Peer]) -> tuple[int, Lead | None]:
        """The round of these neighbours, and their state if we should continue there."""
        if self.follows and not self.settings.defence.plain:
            return await self._pull_robustly(peers)
        if self.node.members.is_open:  # newcomers are in round 0, and know nothing of the others
            rounds = await self._ask_all(peers, self.settings.rounds, spare=1)
            return await self._pull_one({peer: each for peer, each in rounds.items() if each.round})
        for at, peer in enumerate(peers):
            if (found := await self._ask(peer, self.round)) is None:
                continue
            if found.params is None or not self.follows:
                return found.round, None
            others = await self._ask_all(peers[at + 1 :], self.settings.rounds, spare=1)
            return await self._pull_one({peer: found, **others})
        return 0, None

    async def _pull_one(self, answers: Mapping[Peer, Pulled]) -> tuple[int, Lead | None]:
        """Take the model of the first neighbour that is ahead, and not far beyond all others."""
        reached = reached_by((each.round for each in answers.values()), liars=int(len(answers) > 1))
        for peer, said in answers.items():
            if self._is_worth_following(said) and reached > self.round and said.round <= reached + _FEW_ROUNDS:
                found = said if said.params is not None else await self._ask(peer, self.round)
                if found is not None and (model := await self._model(found)) is not None:
                    return self._lead(min(found.round, reached + _FEW_ROUNDS), model, [peer], len(answers) > 1)
        return reached, None

    async def _pull_robustly(self, peers: Sequence[Peer]) -> tuple[int, Lead | None]:
        """Ask all neighbours for their rounds, and then the furthest for as many models as the rule needs."""
        spec = self.settings.defence
        if spec.by_distance:  # a node that is behind cannot judge models by the distance to its own
            spec = replace(spec, rule="median", before=())
        liars, needed = spec.byzantine, max(spec.fewest(), 2 * spec.byzantine + 1)
        rounds = await self._ask_all(peers, self.settings.rounds, spare=liars)
        reached = reached_by((each.round for each in rounds.values()), liars)
        if not self._is_ahead(reached):
            return reached, None
        furthest = sorted(rounds, key=lambda peer: -rounds[peer].round)[: needed + liars]
        answers = await self._ask_all(furthest, _ANY_ROUND, spare=max(0, len(furthest) - needed))
        models = {peer: model for peer, each in answers.items() if (model := await self._model(each)) is not None}
        reached = max(reached, reached_by((each.round for each in answers.values()), liars))
        if len(models) + 1 < needed:
            return self._lead(reached, self.own, [])
        updates = Updates([*models.values(), self.own][: max(needed, len(models))], self.own)
        seed = seed_of(self.learner.seed, "catch up", self.learner.seat, reached)
        return self._lead(reached, await offload(len(self.own), robust, updates, spec, seed), models)

    def _is_worth_following(self, said: Pulled) -> bool:
        if self.is_scripted and said.params is not None:  # it is far ahead, or has ended, perhaps before `stop`
            return said.round > self.round + 1
        return self._is_ahead(said.round)

    def _is_ahead(self, round: int) -> bool:
        if self.is_scripted and round == self.round + 1:  # this node can still make that round
            return False
        return round > self.round + (0 if round >= self.stop else _FEW_ROUNDS)

    def _lead(self, round: int, model: Tensor, peers: Iterable[Peer], confirmed: bool = True) -> tuple[int, Lead]:
        self.node.emit(CaughtUp(self.round + 1, round + 1, ", ".join(peer.name for peer in peers) or self.node.name))
        return round, Lead(round, model, confirmed)

    async def _ask(self, peer: Peer, round: int) -> Pulled | None:
        """A neighbour's answer. None if it is gone, has not started, or names a round beyond the course."""
        with suppress(LinkError, RemoteError, RemoteProtocolError, TimeoutError):
            async with asyncio.timeout(_PULL_SECONDS):
                found = await ask_across_links(peer, Pull(round))
            return found if found.round <= self.settings.rounds else None
        return None

    async def _ask_all(self, peers: Sequence[Peer], round: int, spare: int) -> dict[Peer, Pulled]:
        """Ask neighbours at once, and return their answers in their order.

        The slowest `spare` of them get only a little more time than the others took, so silence delays nobody.
        """
        loop = asyncio.get_running_loop()
        began, answers = loop.time(), dict[Peer, Pulled]()

        async def ask(peer: Peer) -> None:
            if (found := await self._ask(peer, round)) is not None:
                answers[peer] = found
                if len(answers) == max(spare + 1, len(peers) - spare) and not limit.expired():
                    limit.reschedule(2 * loop.time() - began + _MEET_SECONDS)

        with suppress(TimeoutError):
            async with asyncio.timeout(None) as limit, asyncio.TaskGroup() as group:
                for peer in peers:
                    group.create_task(ask(peer))
        return {peer: answers[peer] for peer in peers if peer in answers}

    async def _model(self, found: Pulled) -> Tensor | None:
        """The model in an answer. None if there is none, or if it is of no use."""
        with suppress(RemoteProtocolError):
            return None if found.params is None else await self.learner.decoded(found.params)
        return None


def links(node: Node, seats: Iterable[int]) -> dict[int, Connection]:
    """The current connections to the linked nodes in these seats. Messages in transit on older connections are lost."""
    return {seat: peer.active for seat in seats if (peer := node.at(seat)) is not None and peer.active is not None}


class NeighbourRounds:
    """Tracks the round of each neighbour, as known from its messages."""

    def __init__(self, liars: int = 0) -> None:
        """`liars`: the number of neighbours that may lie about their round."""
        self._liars = liars
        self.by_majority = False
        """Whether most neighbours suffice for `is_beyond`, because a group that is behind would hold up all others."""
        self.surplus = 0
        """The rounds that this node has run beyond the group's round, in a minority that was cut off.

        Messages carry the group's round. All else counts on, because a round's noise and record must never be reused.
        """
        self._rounds: dict[int, int] = {}  # by seat: the round of the last message

    def note(self, seat: int, round: int) -> None:
        """Record a message of this round from a neighbour."""
        self._rounds[seat] = round

    def forget(self, seat: int) -> None:
        """Drop the round of a former neighbour."""
        self._rounds.pop(seat, None)

    def round_of(self, seat: int) -> int:
        """The round of a neighbour's last message; -1 if it has sent none."""
        return self._rounds.get(seat, -1)

    def reached(self, seat: int, round: int) -> bool:
        """Whether a neighbour has reached this round. It then sends nothing more for earlier rounds."""
        return self._rounds.get(seat, -1) >= round - self.surplus

    def anybody_reached(self, round: int) -> bool:
        """Whether any neighbour has reached this round."""
        return max(self._rounds.values(), default=-1) >= round - self.surplus

    def anybody_beyond(self, round: int) -> bool:
        """A quick check whether `is_beyond` can be true for any neighbour."""
        return self.anybody_reached(round + _FEW_ROUNDS + 1)

    def fall_back(self, seats: Collection[int], round: int) -> bool:
        """Take the group's round if most nodes, counting this one, are far behind `round`. Returns whether it did."""
        far = round - self.surplus - 2 * _FEW_ROUNDS  # a node that catches up may land a few rounds ahead
        behind = sorted(self._rounds[seat] for seat in seats if self._rounds.get(seat, far) < far)
        if len(behind) <= max(self._liars, (len(seats) + 1) // 2):
            return False
        self.surplus = round - behind[len(behind) // 2] - 1
        return True

    def is_beyond(self, seats: Collection[int], round: int) -> bool:
        """Whether all these neighbours are so far ahead of this round that we should continue where they are.

        If a single one is still with us, we stay with it. We may catch up together later. Liars can neither
        hold us back nor send us ahead.
        """
        ahead = sum(self.reached(seat, round + _FEW_ROUNDS + 1) for seat in seats)
        behind = len(seats) - ahead
        return ahead > self._liars and (behind <= self._liars or (self.by_majority and behind < ahead))
