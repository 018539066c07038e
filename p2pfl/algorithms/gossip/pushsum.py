"""Push-sum, stochastic gradient push: decentralized SGD for one-way or changing graphs and unreliable links.

M. Assran, N. Loizou, N. Ballas, M. Rabbat: "Stochastic Gradient Push for Distributed Deep Learning", ICML 2019,
https://arxiv.org/abs/1811.10792, based on D. Kempe, A. Dobra, J. Gehrke: "Gossip-Based Computation of Aggregate
Information", FOCS 2003.

Each node holds x and a weight w, and trains and evaluates z = x / w. In a round, it adds the change of z in training to
x, divides x and w into equal shares for itself and its receivers, and adds the shares that it receives. Only the sender
needs to know its out-degree, and all z approach the mean of all nodes on every strongly connected graph.

Deviations: a round has several local steps, as is usual. Shares need an answer: the sender offers a share until it is
acknowledged or refused, and takes it back if it was refused. The receiver identifies repeated shares by sender and
round (see `push_sum_account`). So no mass is created or lost while nodes live. Nodes that are not linked get no share;
their part stays with the sender. During a partition, both sides continue with their mass, and merge later, weighted by
mass. A late node without a state has w = 0 and the z of a neighbour, and trains once it has received mass. With
`pace = "free"`, nodes wait for nobody, and shares count when they arrive. A node that is faster than its neighbours
then sends more than it receives, and its w becomes small. It adds min(1, w) times its step to x, so that z never moves
by more than was learned.
"""

import asyncio
import math
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from typing import Literal

from p2pfl.bounds import bounded
from p2pfl.errors import CourseError, ImpossibleValue, LinkError, RemoteError, RemoteProtocolError
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal
from p2pfl.learn.training.train import FitResult
from p2pfl.node.connection import Connection
from p2pfl.node.events import Cause, CourseEnded, Trouble, UpdateMissing
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer, require_seat
from p2pfl.rounds.algorithm import Algorithm, RoleState, SeatContext, Traits
from p2pfl.rounds.gossip.assemble import connected, everybody
from p2pfl.rounds.gossip.catch_up import Lead, links
from p2pfl.rounds.gossip.node import RoundsDone, consensus_distance, neighborhood
from p2pfl.rounds.gossip.own_pace import OwnPace
from p2pfl.rounds.gossip.push_sum_account import MassShare, PushSumAccount
from p2pfl.rounds.gossip.settings import GossipSettings
from p2pfl.rounds.learner import Learner
from p2pfl.topology.schedule import Schedule
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = ["PUSHSUM", "Give", "MassLost", "OfferResult", "PushSumNode", "PushsumSettings", "Receipt"]

_LEAST_WEIGHT = 1e-3  # with less weight, x / w is meaningless, and a step would move it by a multiple of itself
_ROUNDING = 1e-6
_ROUNDS_KEPT = 8  # shares that are at most so many rounds ahead wait for their round; others count at once
_MAX_SHARES = 1 << 53  # per sender; nodes at their own pace may repeat the last round often
_HAND_OVER_SECONDS = 10.0  # time for a leaving node to give away its mass


@dataclass(frozen=True, slots=True)
class PushsumSettings(GossipSettings):
    """The settings of pushsum, in the table [course] of a course file."""

    name: str = "pushsum"
    pace: Literal["rounds", "free"] = "rounds"
    """`rounds`: a round waits for the shares of all senders. `free`: nodes do not wait for each other."""
    deadline_seconds: float = bounded(0.0, least=0)
    """With `rounds`: the longest time to wait after training; 0: wait for all linked senders."""


class OfferResult(StrEnum):
    """The result of offering a share."""

    TAKEN = "taken"
    AGAIN = "again"  # it was already taken before
    REFUSED = "refused"  # the receiver has finished, so the share stays with the sender


class Receipt(Message, reveals=Reveals.NOTHING):
    """The answer to Give."""

    outcome: OfferResult


class Give(Request[Receipt], reveals=Reveals.OWN_MODEL):
    """Offers a share of the sender's mass: a part of x and of w, split off in this round (from 0).

    A share in doubt is offered again later; `now` is the sender's current round.
    """

    round: int
    now: int
    weight: float
    params: Tensors

    def __post_init__(self) -> None:
        if not 0 <= self.round <= self.now or not 0 < self.weight < math.inf:
            raise ImpossibleValue(f"a share cannot have round {self.round} and weight {self.weight}")


@dataclass(frozen=True, slots=True)
class MassLost(Trouble):
    """Mass that is lost for good, as a weight. In total, n nodes start with n."""

    round: int
    weight: float
    reason: str

    def __str__(self) -> str:
        return f"round {self.round}: a mass of {self.weight:.3f} is lost: {self.reason}"


class PushSumNode(OwnPace):
    """A node of push-sum. It has finished when it neither sends nor accepts shares."""

    _settings: PushsumSettings
    _kept_as = JournalEntry.PURSE

    def __init__(
        self,
        learner: Learner,
        settings: PushsumSettings,
        schedule: Schedule,
        stop: int | None = None,
        journal: Journal | None = None,
    ) -> None:
        """`stop`: pause before this round (from 0)."""
        super().__init__(learner, settings, neighborhood(schedule, learner.seat), stop, journal)
        self._at_own_pace = settings.pace == "free"
        self.purse = PushSumAccount(self.params)  # params is x / w
        self._schedule = schedule
        self._resumed = False
        self._heard: dict[int, MassShare] = {}  # the last share of each sender since our last round
        self._weights: dict[int, float] = {}  # the weight of the last share of each sender, who has kept as much
        self._links: dict[int, Connection] = {}  # by receiver: its link when we split off the shares of this round
        self._couriers: dict[int, asyncio.Task[None]] = {}  # by receiver: tasks that deliver shares
        self._closed: set[int] = set()  # receivers that have finished and refuse our shares
        self._leaving = False
        self._through = asyncio.Event()
        if journal is not None and journal.last() is None and (kept := journal.kept(JournalEntry.PURSE)) is not None:
            self.resume(kept)

    # -- the life of a node ----------------------------------------------------------------------------------------

    async def run(self, node: Node) -> None:
        node.agree(self._learner.schema)
        lead = await self._begin(node)
        if lead is not None:
            self._join(node, lead)
            await self._endowed(node)
        async with asyncio.TaskGroup() as group:
            for receiver in self.purse.outgoing:
                self._send(node, group, receiver)  # shares that were in doubt when we stopped
            while self._round < self._stop and not self._leaving:
                await self._turn(node)
                await self._run_round(node, group)
            await (self._hand_over(node, group) if self._leaving else self._conclude(node))
            for courier in self._couriers.values():
                courier.cancel()
        self._end(node)

    def _end(self, node: Node) -> None:
        if not self._leaving:
            super()._end(node)
            return
        self._training.check()
        node.emit(CourseEnded(self._round, "this node leaves"))

    def leave(self) -> None:
        """Leave after this round, and give all mass to a neighbour."""
        self._leaving = True

    def state(self) -> RoleState:
        return {**self.purse.state(), **super().state()}

    def _restore(self, state: RoleState) -> None:
        super()._restore(state)
        self.purse, self._resumed = PushSumAccount.restored(state), True

    # -- a round ---------------------------------------------------------------------------------------------------

    async def _run_round(self, node: Node, group: asyncio.TaskGroup) -> None:
        round, seat = self._round, self._learner.seat
        self._start(node, round)
        fitted = await self._train(node, round)
        graph = self._schedule.at(self._rounds_run)
        await self._give(node, group, round, graph.neighbors(seat))
        if self._settings.pace == "rounds":
            await self._gather(node, round, graph.senders(seat))
        heard, distance = self._merge(round)
        if abs(lost := self.purse.unexplained) > _ROUNDING:
            books = f"seat {seat} holds a mass of {self.purse.weight:.6f}, which differs from its ledger by {lost:+.6f}"
            raise CourseError(f"round {round + 1}: {books}")
        if await self._repeats(node, round):
            return
        await self._end_round(node, round, fitted, distance, heard + 1, mass=self.purse.weight)
        audible = [other for other in self._schedule.union.senders(seat) if node.hears(other)]
        if self._settings.pace == "rounds" and self._pace.is_beyond(audible, self._round):
            lead = await self._lead_of(node, audible)
            if lead is not None:
                self._round = lead.round  # keep our own mass, and the model that belongs to it

    async def _train(self, node: Node, round: int) -> FitResult | None:
        if self.purse.weight < _LEAST_WEIGHT:
            return None
        before = self.params
        fitted = await self._training.fit(node, self._learner, before, round)
        if fitted is None:
            return None
        step = fitted.params - before
        if self._settings.pace != "rounds":
            step *= min(1.0, self.purse.weight)
        count = self._learner.model.layout.trainable_numel  # running statistics take no step: the trained ones count
        step[count:] = fitted.params[count:] * self.purse.weight - self.purse.value[count:]
        self.purse.move(step)
        return fitted

    async def _give(self, node: Node, group: asyncio.TaskGroup, round: int, receivers: Collection[int]) -> None:
        self._links = links(node, self._schedule.union.neighbors(self._learner.seat))
        linked = [other for other in receivers if other in self._links and self._is_open(other)]
        if self.purse.weight < _LEAST_WEIGHT:
            await self._stand(node, round, linked)  # so that nobody waits for our share
            return
        await self._stand(node, round, [other for other in receivers if other in self._links and other not in linked])
        self.purse.split(self._rounds_run, linked)
        for receiver in linked:
            self._send(node, group, receiver)

    def _is_open(self, receiver: int) -> bool:
        """Whether to split off a share for this receiver.

        Not while one is unanswered, unless we wait for the answer anyway.
        """
        waits = self._settings.pace == "rounds" and not self._settings.deadline_seconds
        return receiver not in self._closed and (waits or receiver not in self.purse.outgoing)

    async def _stand(self, node: Node, round: int, receivers: Collection[int]) -> None:
        await node.tell_all([peer for other in receivers if (peer := node.at(other))], RoundsDone(round))

    def _send(self, node: Node, group: asyncio.TaskGroup, receiver: int) -> None:
        if receiver not in self._couriers or self._couriers[receiver].done():
            self._couriers[receiver] = group.create_task(self._deliver(node, receiver))

    async def _deliver(self, node: Node, receiver: int) -> None:
        """Offer our shares to a receiver, one after the other, until each is answered, over as many links as necessary.

        If the receiver already knows a share at our first offer, this seat sent it before a restart. If we have
        restored that state, it is the same share. If not, it is a different one, and ours was not accepted.
        """
        offered: MassShare | None = None
        while (share := self.purse.due(receiver)) is not None:
            peer = node.at(receiver)
            if peer is None and self._overlay is not None:  # it may never return; a copy moves no model
                self.purse.take_back(receiver)
                continue
            if peer is None:
                await node.change()
                continue
            known, offered = share is offered or self._resumed, share
            try:
                request = Give(share.round, self._rounds_run, share.weight, self._learner.tensors(share.value))
                with self._holding(receiver):
                    outcome = (await peer.ask(request)).outcome
            except LinkError:
                continue  # unclear whether the share arrived; ask again
            except RemoteError:
                outcome = OfferResult.REFUSED
            if outcome is OfferResult.TAKEN or (outcome is OfferResult.AGAIN and known):
                self.purse.acknowledge(receiver)
            else:
                self.purse.take_back(receiver)
                if outcome is OfferResult.REFUSED:
                    self._closed.add(receiver)
            node.notify_change()

    async def _gather(self, node: Node, round: int, senders: Collection[int]) -> None:
        """Wait until all neighbours that we hear have sent us their shares and answered ours."""
        with node.waiting(f"the shares of round {round + 1}", kind="models"), suppress(TimeoutError):
            async with asyncio.timeout(self._settings.deadline_seconds or None):
                looked = node.changes
                while self._owes(node) or any(self._lacks(node, other, round) for other in senders):
                    await node.change(looked)
                    looked = node.changes
                    before, self._links = self._links, links(node, self._schedule.union.neighbors(self._learner.seat))
                    fresh = [other for other in self._links if self._links[other] is not before.get(other)]
                    await self._stand(node, round, fresh)
        for other in senders:
            if self.purse.seen.get(other, -1) < round and (self._overlay is None or self._lacks(node, other, round)):
                held = f", with a mass of about {self._weights[other]:.3f}" if other in self._weights else ""
                cause: Cause = "late" if node.hears(other) else "lost"
                node.emit(UpdateMissing(round + 1, f"seat {other}", f"it is not linked, or late{held}", cause))

    def _owes(self, node: Node) -> bool:
        """Whether a neighbour that we hear has not answered yet."""
        return any(node.hears(receiver) for receiver in self.purse.outgoing)

    def _lacks(self, node: Node, sender: int, round: int) -> bool:
        return self._hears(node, sender) and not self._pace.reached(sender, round)

    def _merge(self, round: int) -> tuple[int, float | None]:
        """Merge the shares for this round. Returns the number of senders, and the distance between their z and ours."""
        due = self._settings.is_due(self._learner.seat, round) and self.purse.weight >= _LEAST_WEIGHT
        own = self.purse.value / self.purse.weight if due else None
        heard = self.purse.merge(round) if self._settings.pace == "rounds" else self._heard
        self._heard = {}
        self._estimate()
        if own is None:
            return len(heard), None
        return len(heard), consensus_distance(own, [share.value / share.weight for share in heard.values()])

    def _estimate(self) -> None:
        if self.purse.weight >= _LEAST_WEIGHT:
            self.params = self.purse.value / self.purse.weight

    # -- joining and leaving ---------------------------------------------------------------------------------------

    def _forget(self, seat: int) -> None:
        super()._forget(seat)
        seen, recent = self.purse.seen, self._round - _ROUNDS_KEPT  # a node that returns may offer these again
        self.purse.seen = {sender: last for sender, last in seen.items() if last >= recent or sender in self._neighbors}
        self._weights.pop(seat, None)
        self._closed.discard(seat)
        self._couriers = {receiver: task for receiver, task in self._couriers.items() if not task.done()}

    def _join(self, node: Node, lead: Lead) -> None:
        """Continue in a neighbour's round.

        We keep our own mass if we have a state; if not, we start with no mass and the neighbour's model. A newcomer to
        an open course brings a mass of its own.
        """
        self._round = lead.round
        if not self._resumed and self._overlay is not None:
            self.purse.move((lead.params - self.params) * self.purse.ledger.born)
            self._estimate()
        elif not self._resumed:
            born = self.purse.ledger.born
            self.purse.forfeit(born, self.params * born)  # keep what we have received in the meantime
            self.params = lead.params
            self._estimate()
            node.emit(MassLost(lead.round + 1, born, "this node started late, without the saved state of its seat"))

    async def _endowed(self, node: Node) -> None:
        """Wait for some mass before continuing with `pace = "free"`.

        Without mass there is no training, so all rounds would be over at once.
        """
        if self._settings.pace == "rounds":
            return
        senders = set(self._schedule.union.senders(self._learner.seat))
        with node.waiting("a share of a neighbour's mass"), suppress(TimeoutError):
            async with asyncio.timeout(self._settings.rejoin_seconds):
                while self.purse.weight < _LEAST_WEIGHT and any(map(node.hears, senders - self._ended)):
                    await node.change()

    async def _conclude(self, node: Node) -> None:
        """Deliver all shares, and then stay to answer until every neighbour has finished or is gone."""
        await self._settled(node)
        self.purse.merge()
        self._estimate()
        self._through.set()
        await self._part(node)

    async def _settled(self, node: Node) -> None:
        with node.waiting("acknowledgements of our shares"):
            while self._owes(node):
                await node.change()

    async def _hand_over(self, node: Node, group: asyncio.TaskGroup) -> None:
        """Give everything to the first neighbour that accepts it.

        Shares that others offer from now on stay with them.
        """
        self._through.set()
        with suppress(TimeoutError):
            async with asyncio.timeout(_HAND_OVER_SECONDS):
                await self._settled(node)
                self.purse.merge()
                for receiver in links(node, self._schedule.union.neighbors(self._learner.seat)):
                    if not self.purse.weight:
                        break
                    self.purse.hand_over(self._rounds_run, receiver)
                    self._send(node, group, receiver)
                    await self._settled(node)
        if self.purse.outgoing:
            why = "receivers were lost before they could acknowledge their shares, and may have them"
            node.emit(MassLost(self._round, self.purse.under_way, why))
        if self.purse.weight:
            node.emit(MassLost(self._round, self.purse.weight, "this node leaves, and no neighbour accepted its mass"))
            self.purse.forfeit(self.purse.weight, self.purse.value)
        await self._durable.keep(node, JournalEntry.PURSE, self.state())  # a restart must not bring the mass back

    # -- handlers --------------------------------------------------------------------------------------------------

    @Give.handler
    async def give(self, request: Give, peer: Peer) -> Receipt:
        senders = self._schedule.union.senders(self._learner.seat)
        sender = require_seat(peer, *senders) if self._overlay is None else self._neighbor(peer)
        if request.round >= (_MAX_SHARES if self._settings.pace == "free" else self._settings.rounds):
            raise RemoteProtocolError(
                f"received a share of round {request.round + 1}; the course has {self._settings.rounds} rounds"
            )
        share = MassShare(request.round, request.weight, self._learner.vector(request.params))
        self._pace.note(sender, max(request.round, request.now - 1))  # it sends nothing more for earlier rounds
        self._weights[sender] = request.weight
        self._closed.discard(sender)
        if self._through.is_set():
            known = request.round <= self.purse.seen.get(sender, -1)
            return Receipt(OfferResult.AGAIN if known else OfferResult.REFUSED)
        taken = self.purse.take(sender, share)
        if taken and (self._settings.pace == "free" or request.round > self._round + _ROUNDS_KEPT):
            self.purse.merge()
            self._heard[sender] = share
        if self._durable.journal is not None:  # otherwise we might forget a share that its sender has already given up
            await self._durable.keep(peer.node, JournalEntry.PURSE, self.state())
        peer.node.notify_change()
        return Receipt(OfferResult.TAKEN if taken else OfferResult.AGAIN)


def _roles_of(context: SeatContext) -> tuple[object, ...]:
    return (PushSumNode(context.learner, context.settings, context.topology, context.stop, context.journal),)


_TRAITS = Traits(server=False, rounds=False, opens=True, invariants=("I12 of weights",))
PUSHSUM = Algorithm("pushsum", PushsumSettings, (PushSumNode,), _roles_of, everybody, "ring", connected, traits=_TRAITS)
"""Works over one-way links, and over links that lose messages. https://arxiv.org/abs/1811.10792"""
