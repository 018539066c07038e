"""Gossip with samples: in each round only a few nodes train, all others rest, and there is no server.

The sample of round r are the first s of the active nodes, ordered by H(node, r). Every node can compute it from its
view (see activity_view.py). After training, nodes send their models to nodes of the next sample, which average them.
The algorithm decides who sends to whom. All messages also contain the sender's view.

These rules hold even if messages or nodes are lost. A node trains at most once per round, and its rounds only go up.
Each mean consists of models of one round, at most one per node, with weights that add up to one. After sending a model,
a node waits until it is averaged and the mean is delivered. Otherwise it sends the model to the next node in order, and
finally to itself. So the course continues as long as one node lives that holds a model. A node that hears nothing new
for `patience_seconds` asks others for their round. If no node is ahead, the nodes of the current sample start again
with the models that they have.

One node's word does not end the course, or move another node over most of it: a second node must have come about as
far. This does not protect the model, which any node may replace in its turn.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from random import Random
from statistics import fmean
from typing import Any

from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.errors import CourseError, LinkError, RemoteError, RemoteProtocolError
from p2pfl.learn.params import is_finite
from p2pfl.node.events import RoundEnded, RoundStarted, UpdateMissing
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer, require_seat
from p2pfl.rounds.algorithm import Algorithm, RoleState, SeatContext, Traits, as_tensor
from p2pfl.rounds.gossip.activity_view import ActivityView, SharedView, sampled
from p2pfl.rounds.gossip.assemble import everybody
from p2pfl.rounds.gossip.catch_up import Lead, Pull, Pulled
from p2pfl.rounds.gossip.node import Gossiping, RoundsDone, RoundsSkipped, consensus_distance
from p2pfl.rounds.gossip.row_counts import RowCounts
from p2pfl.rounds.gossip.settings import GossipSettings
from p2pfl.rounds.learner import seed_of
from p2pfl.rounds.messages import Finish, Finished, number
from p2pfl.topology.graph import Topology
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = [
    "Advert", "Answer", "Box", "Combine", "Combined", "Sampled", "SamplingSettings", "Trained",
    "sampled_gossip_algorithm",
]  # fmt: skip

_TOLD = 10  # news of a node that joins or leaves goes to this many samples of nodes
_SLACK = 3  # rounds by which a witness may be behind, since it rests after its own round
_MINORITY_STRETCH = 2.0  # a minority's rounds take so many times as long, since the majority has stalls to make up for
_ANY_ROUND = -64  # so far behind that the answer contains the model
_UNANSWERED = (LinkError, RemoteError, RemoteProtocolError, TimeoutError)
Trained = tuple[Tensor, float | None]
"""A model, and its training loss."""


@dataclass(frozen=True, slots=True)
class SamplingSettings(GossipSettings):
    """The settings that all algorithms with samples share."""

    sample: int = bounded(4, least=1)
    """s: the number of nodes that train in a round."""
    wait_seconds: float = bounded(60.0, above=0)
    """A node that averages waits at most this long after the first model."""
    patience_seconds: float = bounded(60.0, above=0)
    """The time after which an unanswered request goes to another node, and after which a node without news asks others
    for their round. It should be longer than wait_seconds, and longer than any training.
    """
    within: int = bounded(0, least=0)
    """A node counts as active if it was active in the last so many rounds. Choose far more than nodes / sample. 0:
    until it leaves.
    """

    @property
    def has_finale(self) -> bool:
        """A round is measured by one node, so all measure the final model on their own examples."""
        return super(SamplingSettings, self).has_finale or self.evaluate in ("clients", "both")


class Answer(Message, reveals=Reveals.NOTHING):
    """An answer with the view of its sender."""

    seen: SharedView


class Combined(Answer, reveals=Reveals.NOTHING):
    """The next sample has received the mean."""


class Combine(Request[Combined], reveals=Reveals.OWN_MODEL):
    """Asks a member of the next sample to average this model with the others of its round (from 0).

    `position` is the receiver's place in that sample.
    """

    round: int
    position: int
    params: Tensors
    loss: float | None
    seen: SharedView


class Advert(Message, reveals=Reveals.NOTHING):
    """A node has joined or left."""

    seen: SharedView


@dataclass(slots=True, eq=False)
class Box:
    """The models of a round that one node has received to average, by seat."""

    position: int
    """The receiver's position in the next sample."""
    models: dict[int, Trained] = field(default_factory=dict)
    over: asyncio.Event = field(default_factory=asyncio.Event)


class Sampled(Gossiping, ABC):
    """A node that takes part in the rounds for which it is sampled."""

    _settings: SamplingSettings

    def _set_up(self) -> None:
        self._group_pace.average = fmean
        self._view = ActivityView(len(self._neighbors) + 1, self._learner.seat)
        self._worked = -1  # the last round in which we trained
        self._made = 0  # the highest round whose model was averaged here
        self._furthest = 0  # the highest round that any node had reached when we last asked
        self._committed = 0  # the number of committed rounds
        self._boxes: dict[int, Box] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._group = asyncio.TaskGroup()
        self._ready = asyncio.Event()
        self._through = asyncio.Event()  # no more rounds are run here

    async def run(self, node: Node) -> None:
        node.agree(self._learner.schema)
        lead = await self._begin(node)
        if lead is not None:
            self._follow(lead)
        if self._round >= self._stop:
            self._through.set()
        async with self._group:
            self._ready.set()
            self._view.join(self._learner.seat, self._round)
            await self._advertise(node)
            self._begin_if_due(node)
            try:
                await self._watch(node)
            except asyncio.CancelledError:  # start nothing new; requests wait until the node has stopped
                self._ready.clear()
                raise
            for box in self._boxes.values():
                box.over.set()
            for task in self._tasks:
                task.cancel()
        await self._commit(node, self._round, self.params, {})
        await self._part(node)
        self._end(node)

    async def leave(self, node: Node) -> None:
        """Leave the course after the current work, and tell all other nodes."""
        self._view.leave(self._learner.seat)
        await self._tell_all(node)

    @property
    def skipped_most(self) -> RoundsSkipped | None:
        """None: a node rests in most rounds."""
        return None

    def state(self) -> RoleState:
        """The state contains only our own model; the views of others will be received again."""
        return {"params": self.params, "round": self._round, **self._learner.client_state.state()}

    def resume(self, state: RoleState) -> None:
        self.params, self._round = as_tensor(state["params"]), int(state["round"])
        self._committed = self._round
        self._learner.client_state.resume(state)

    # -- for subclasses ------------------------------------------------------------------------------------------------

    @abstractmethod
    async def _hand_over(self, node: Node, round: int, position: int, model: Trained) -> None:
        """Send the model that we have trained at this position of a round to the next sample; see `_give`."""

    @abstractmethod
    def _givers(self, node: Node, round: int, position: int) -> list[int]:
        """The seats whose models of this round are averaged at a position of the next sample."""

    def _enough(self, models: int) -> int:
        """The number of models to wait for, out of `models` expected ones."""
        return models

    @abstractmethod
    async def _go_on(self, node: Node, round: int, params: Tensor, position: int) -> None:
        """Start this round with the mean that was made at this position."""

    @abstractmethod
    def _is_past(self, round: int) -> bool:
        """Whether models of this round are no longer needed here."""

    # -- training ------------------------------------------------------------------------------------------------------

    def _take_on(self, node: Node, round: int, params: Tensor, position: int) -> None:
        """Train in this round, unless we already have or the course is further."""
        if round <= self._worked or self._is_past(round) or round >= self._stop or not self._ready.is_set():
            return
        self._worked = round
        self._hold(round, params)
        self._view.note(self._learner.seat, round)
        self._spawn(self._train(node, round, params, position))

    async def _train(self, node: Node, round: int, params: Tensor, position: int) -> None:
        await self._keep_pace(node, round)
        if self._settings.round_seconds:  # few nodes see the start of the round before, so the whole time is waited
            await asyncio.sleep(self._settings.round_seconds)
        node.emit(RoundStarted(round + 1, 1))
        fitted = await self._training.fit(node, self._learner, params, round)
        trained = params if fitted is None else fitted.params
        self._hold(min(round + 1, self._stop - 1), trained)  # a fallback to start the next round with
        await self._hand_over(node, round, position, (trained, None if fitted is None else number(fitted.loss)))

    def _stretch(self) -> float:
        """After a split, all follow the side that is ahead. That should be the larger one, so the other holds back."""
        margin = self._group_pace.margin + 1  # this node counts too
        if margin > 0 or self._ended:
            return 0.0
        return _MINORITY_STRETCH if margin < 0 else 1.0

    async def _give(self, node: Node, seat: int, position: int, round: int, model: Trained) -> bool:
        """Send a model to a node, which averages it at this position of the next sample.

        Returns whether it has done so.
        """
        if seat == self._learner.seat:
            await self._collect(node, round, position, seat, model)
            return True
        trained, loss = model
        combine = Combine(round, position, await self._learner.encoded(trained), loss, self._view.seen)
        seconds = self._settings.wait_seconds + self._settings.patience_seconds
        return await self._answer(node, seat, combine, seconds) is not None

    # -- averaging -----------------------------------------------------------------------------------------------------

    async def _collect(self, node: Node, round: int, position: int, seat: int, model: Trained) -> None:
        """Add a model to the others of its round, and wait until the mean is delivered. Late models are ignored."""
        if self._is_past(round) or self._round >= self._stop or not self._ready.is_set():
            return
        box = self._boxes.get(round)
        if box is None:
            box = self._boxes[round] = Box(position)
            self._spawn(self._aggregate(node, round, box))
        box.models[seat] = model
        node.notify_change()
        await box.over.wait()

    async def _aggregate(self, node: Node, round: int, box: Box) -> None:
        with node.waiting(f"models of round {round + 1}", kind="models"), suppress(TimeoutError):
            async with asyncio.timeout(self._settings.wait_seconds):
                while len(box.models) < max(1, self._enough(len(self._givers(node, round, box.position)))):
                    await node.change()
        del self._boxes[round]
        if not self._is_past(round):
            for seat in self._givers(node, round, box.position):
                if seat not in box.models:
                    node.emit(UpdateMissing(round + 1, f"seat {seat}", "its model did not arrive in time", "late"))
            mean = _mean(node, round, box.models, self.row_counts)
            params = self.params if mean is None else mean
            params = self._learner.parts.rounded(params)  # as the others get it
            self._made = max(self._made, round + 1)
            self._hold(round + 1, params)
            metrics = await self._measure(params, round, box) if box.position == 0 else {}
            await self._commit(node, round + 1, params, metrics)
            if box.position == 0:
                node.emit(RoundEnded(round + 1, len(box.models), metrics))
            if round + 1 < self._stop:
                await self._go_on(node, round + 1, params, box.position)
            else:
                await self._finish(node, params)
        box.over.set()

    async def _measure(self, params: Tensor, round: int, box: Box) -> dict[str, float]:
        losses = [loss for _, loss in box.models.values() if loss is not None]
        distance = consensus_distance(params, [model for model, _ in box.models.values()])
        metrics = await self._settings.measure(self._learner, params, round, None, distance)
        return {**metrics, "train_loss": fmean(losses)} if losses else metrics

    async def _answer[AnswerT: Answer](
        self, node: Node, seat: int, request: Request[AnswerT], seconds: float
    ) -> AnswerT | None:
        """Send a request and merge the view in the answer. None if there is no answer."""
        peer = node.at(seat)
        if peer is not None:
            with suppress(*_UNANSWERED):
                async with asyncio.timeout(seconds):
                    answer = await peer.ask(request)
                self._learn(answer.seen, seat, node)
                return answer
        return None

    async def _finish(self, node: Node, params: Tensor) -> None:
        """Send the final model to all nodes."""
        finish = Finish(self._stop, await self._learner.encoded(params))
        async with node.ask_all(self._linked(node), finish) as replies:
            async for _ in replies:
                pass
        self._through.set()

    # -- the rounds of others ------------------------------------------------------------------------------------------

    def _order(self, node: Node, round: int) -> list[int]:
        """The active nodes that are linked, ordered for this round. Includes this node if it is active."""
        own = self._learner.seat
        active = (seat for seat in self._view.active(round, self._settings.within) if seat not in self._ended)
        return [*sampled((seat for seat in active if seat == own or node.at(seat) is not None), round)]

    @property
    def _known(self) -> int:
        """The highest round in progress, as far as this node knows."""
        return max(self._made, min(self._view.round, self._stop - 1))

    def _hold(self, round: int, params: Tensor) -> None:
        """Store the model with which this round begins, unless we have one of a later round."""
        if round >= self._round:
            self._round, self.params = round, params

    def _learn(self, seen: SharedView, teller: int, node: Node) -> None:
        if self._view.merge(seen, teller, self._settings.rounds):
            node.spawn(self._tell_all(node))

    async def _tell_all(self, node: Node) -> None:
        """Tell all nodes whether this one takes part. They accept this only from the node itself."""
        await node.tell_all(self._linked(node), Advert(self._view.seen))

    async def _advertise(self, node: Node) -> None:
        linked = self._linked(node)[: _TOLD * self._settings.sample]
        await node.tell_all(linked, Advert(self._view.seen))

    def _linked(self, node: Node) -> list[Peer]:
        """All linked nodes, in a random order that depends on this node and the round."""
        linked = [peer for seat in self._neighbors if (peer := node.at(seat)) is not None]
        return Random(seed_of(self._learner.seed, "peers", self._learner.seat, self._round)).sample(linked, len(linked))

    async def _watch(self, node: Node) -> None:
        """Restart the course if nothing happens for `patience_seconds`, until it is over."""
        with node.waiting("the end of the course", kind="end"):
            while not self._through.is_set():
                before = self._known
                with suppress(TimeoutError):
                    async with asyncio.timeout(self._settings.patience_seconds):
                        await self._through.wait()
                if self._known == before and not self._tasks and not self._through.is_set():
                    await self._look_around(node)

    async def _look_around(self, node: Node) -> None:
        """Ask others for their round, and continue there if one is ahead.

        If none is, and this node is in the sample, start.
        """
        furthest, best = self._round, None
        for peer in self._linked(node)[: _TOLD * self._settings.sample]:
            found = await self._pull(peer, self._round)
            if found is not None and found.round > furthest and await self._believes(node, peer, found.round):
                furthest, best = found.round, peer
        if best is not None:
            found = await self._pull(best, _ANY_ROUND)
            if found is not None and found.params is not None and await self._believes(node, best, found.round):
                self._follow(Lead(found.round, self._learner.vector(found.params)))
        gone_on, self._furthest = furthest > self._furthest, furthest
        if not gone_on:
            self._view.note(self._learner.seat, min(self._round, self._stop - 1))
            self._begin_if_due(node)

    async def _believes(self, node: Node, teller: Peer, round: int) -> bool:
        """Whether the course can be in the round that a peer claims.

        For its end, and for a leap over most of it, we ask the nodes that should have trained just before. If none of
        them answers, the peer's word is all that there is.
        """
        if round > self._settings.rounds:
            return False
        if round <= self._round + (_SLACK if round >= self._stop else max(_SLACK, self._settings.rounds // 2)):
            return True
        asked, denied = {self._learner.seat, teller.seat}, False
        for before in range(round - 1, self._round, -1):
            for seat in self._order(node, before)[: self._settings.sample]:
                if seat not in asked and (peer := node.at(seat)) is not None:
                    asked.add(seat)
                    if (found := await self._pull(peer, self._settings.rounds)) is not None:
                        if found.round + _SLACK >= before:
                            return True
                        denied = True
            if denied and before + _SLACK <= round:
                break
        return not denied

    async def _pull(self, peer: Peer, round: int) -> Pulled | None:
        """The round of a peer, with its model if it is beyond `round`. None if it does not answer."""
        with suppress(*_UNANSWERED):
            async with asyncio.timeout(self._settings.patience_seconds):
                return await peer.ask(Pull(round))
        return None

    def _begin_if_due(self, node: Node) -> None:
        sample = self._order(node, self._round)[: self._settings.sample]
        if self._learner.seat in sample:
            self._take_on(node, self._round, self.params, sample.index(self._learner.seat))

    def _follow(self, lead: Lead) -> None:
        self._hold(lead.round, lead.params)
        if self._round >= self._stop:
            self._through.set()

    async def _commit(self, node: Node, rounds: int, params: Tensor, metrics: dict[str, float]) -> None:
        if rounds > self._committed:
            self._committed, final = rounds, rounds == self._settings.rounds
            await self._durable.commit(node, rounds, {"params": params, "round": rounds}, metrics, final=final)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._group.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    # -- handlers ------------------------------------------------------------------------------------------------------

    @Combine.handler
    async def combine(self, request: Combine, peer: Peer) -> Combined:
        seat = self._check(request.round, peer)
        params = self._learner.vector(request.params, finite=False)  # _mean checks for NaN
        if not 0 <= request.position < self._settings.sample:
            raise RemoteProtocolError(f"position {request.position} is not in a sample of {self._settings.sample}")
        await self._ready.wait()
        await self._require_plausible(peer, request.round)
        self._learn(request.seen, seat, peer.node)
        await self._collect(peer.node, request.round, request.position, seat, (params, request.loss))
        return Combined(self._view.seen)

    async def _require_plausible(self, peer: Peer, round: int) -> None:
        """Raise CourseError if other nodes contradict the round that a peer claims. The peer gets the error."""
        if not await self._believes(peer.node, peer, round):
            reason = "no other node has come so far"
            peer.node.emit(UpdateMissing(min(round + 1, self._stop), peer.name, reason, "unusable"))
            raise CourseError(f"this node does not believe that {round} rounds are done: {reason}")

    def _check(self, round: int, peer: Peer) -> int:
        self._check_round(round)
        return require_seat(peer, *self._neighbors)

    @Advert.handler
    def advert(self, message: Advert, peer: Peer) -> None:
        self._learn(message.seen, require_seat(peer, *self._neighbors), peer.node)

    @Finish.handler
    async def finish(self, request: Finish, peer: Peer) -> Finished:
        require_seat(peer, *self._neighbors)
        params = self._learner.vector(request.params)
        await self._require_plausible(peer, self._stop)
        self._follow(Lead(self._stop, params))
        return Finished()

    @RoundsDone.handler
    def standing(self, message: RoundsDone, peer: Peer) -> None:
        """If a neighbour has finished and we have not, we have missed the end, and fetch the result."""
        super().standing(message, peer)
        if peer.seat in self._ended and not self._through.is_set():
            peer.node.spawn(self._catch_up(peer.node, peer))

    async def _catch_up(self, node: Node, peer: Peer) -> None:
        if await self._believes(node, peer, self._stop) and (lead := await self._lead_of(node, self._ended)):
            self._follow(lead)


def _mean(node: Node, round: int, models: dict[int, Trained], rows: RowCounts | None = None) -> Tensor | None:
    """The mean of all finite models, weighted by any `rows`, and added in the order of seats. None if there is none."""
    if rows is not None and not any(map(rows.of, models)):
        rows = None  # all are scripts with the weight 0, and pass on the model that they have got
    total, count = None, 0.0
    for seat, (model, _) in sorted(models.items()):
        if is_finite(model):
            weight = 1 if rows is None else rows.of(seat)
            total = model * weight if total is None else total.add_(model, alpha=weight)
            count += weight
        else:
            reason = "its model has NaN or infinite numbers"
            node.emit(UpdateMissing(round + 1, f"seat {seat}", reason, "unusable"))
    # Others refuse infinity. A sum that has overflowed stays huge, so the run ends as diverged.
    return None if total is None or not count else total.div_(count).nan_to_num_()


def sampled_gossip_algorithm(name: str, settings: type[SamplingSettings], role: type[Sampled]) -> Algorithm:
    """Declare an algorithm in which a sample of the nodes trains in each round."""

    def roles_of(context: SeatContext) -> tuple[object, ...]:
        neighbors = context.topology.union.neighbors(context.seat)
        return (role(context.learner, context.settings, neighbors, context.stop, context.journal),)

    traits = Traits(server=False, weighs=True, invariants=("I10", "I12"))
    return Algorithm(name, settings, (role,), roles_of, everybody, "full", _needs, rotates=True, traits=traits)


def _needs(topology: Topology) -> str | None:
    full = all(topology.degree(seat) == topology.n - 1 for seat in range(topology.n)) and topology.is_symmetric
    why = "every two nodes must be linked, as in the family full, because any of them may be in a sample"
    return None if full else why
