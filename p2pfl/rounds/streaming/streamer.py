"""A node that trains without waiting, and adds one compressed change to the common model in each round."""

import asyncio
import math
from collections.abc import Collection
from dataclasses import dataclass, replace
from statistics import fmean

from p2pfl.learn.training.train import FitResult
from p2pfl.node.events import RoundEnded, RoundStarted, Trouble
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer, require_seat
from p2pfl.node.waits.deadlines import change_by
from p2pfl.rounds.algorithm import RoleState, SeatContext, as_tensor
from p2pfl.rounds.client_events import CaughtUp
from p2pfl.rounds.gossip.catch_up import Pull, Pulled, WentOnAlone, reached_by
from p2pfl.rounds.gossip.node import Gossiping, awaited_until, neighborhood
from p2pfl.rounds.streaming.change_log import ChangeId
from p2pfl.rounds.streaming.exchange import Announcement, ChangeExchange
from p2pfl.rounds.streaming.local_work import LocalWork
from p2pfl.system.offload import offload

__all__ = ["EndedApart", "Streamer"]

_AGREE_SECONDS = 600.0  # to wait for distant nodes, once all neighbours have finished


@dataclass(frozen=True, slots=True)
class EndedApart(Trouble):
    """The node has ended before it knew that all others have the same changes."""

    def __str__(self) -> str:
        return "ended before all nodes had confirmed the last changes; their models may differ from this one"


class Streamer(Gossiping):
    """Runs the rounds of one node. `params` is the common model, as far as the node knows it."""

    in_step = False  # for the live page: a round waits for no neighbour

    def __init__(self, context: SeatContext, exchange: ChangeExchange, work: LocalWork) -> None:
        neighbors = neighborhood(context.topology, context.seat)
        super().__init__(context.learner, context.settings, neighbors, context.stop, context.journal)
        self.parts = work.fragments.parts
        self._exchange, self._work, self._seats = exchange, work, context.topology.n
        self._alone = not neighbors
        self._group_pace.average = fmean  # a fast node runs several rounds at once, and then waits for its links

    async def run(self, node: Node) -> None:
        self._exchange.announce(node, self._round, idle=True)
        await replace(self._catching_up(node), follows=False).begin(self._neighbors)
        if self._round < self._stop:
            fitted = None
            while await self._ready(node):
                await self._keep_pace(node, self._round)
                await self._clock.tick()
                fitted = await self._training.attempt(node, self._round, self._train(node, self._round))
                self._round += 1
                if self._round < self._stop:
                    await self._close(node, self._round - 1, fitted)
            await self._agree(node)
            self._exchange.settle(node, self._stop)
            self._unconfirmed = self._exchange.untrained
            await self._close(node, self._stop, fitted)
        await self._part(node)
        self._exchange.finish(node)
        self._end(node)

    async def _ready(self, node: Node) -> bool:
        """Wait while the node is cut off, or far ahead of its links. Returns whether there is a round to run."""
        exchange, loop = self._exchange, asyncio.get_running_loop()
        last = loop.time() + self._settings.rejoin_seconds
        with node.waiting("the changes of other nodes"):
            while self._round < self._stop:
                looked, heard = node.changes, exchange.heard(node).values()
                node.want(self._neighbors)
                if heard:
                    self._alone, last = False, loop.time() + self._settings.rejoin_seconds
                    if self._skip(node, heard) or await exchange.repair(node):
                        continue
                    oldest = self._round - exchange.lead
                    liars = min(self._settings.defence.liars, (len(heard) - 1) // 2)
                    followed = reached_by((news.round for news in heard), liars) >= oldest
                    if followed and all(each.round >= oldest for each in exchange.lacking(node)):
                        return True
                elif self._alone or loop.time() >= last:
                    if not self._alone:
                        node.emit(WentOnAlone(self._round + 1, self._neighbors))
                    self._alone = True
                    return True
                exchange.announce(node, self._round, idle=True)
                await change_by(node, looked, math.inf if heard else last)
        return False

    def _skip(self, node: Node, heard: Collection[Announcement]) -> bool:
        """Go on to the round of the fastest neighbour, without leaving out a fragment. Returns whether it is later.

        A neighbour's round counts as far as it lists changes, or a second one has come. With a robust rule, more than
        `byzantine` neighbours must have reached it.
        """
        if all(news.round <= self._round for news in heard):
            return False
        rounds, liars = [news.round for news in heard], self._settings.defence.liars
        reached = reached_by(rounds, liars) if liars else max(reached_by(rounds, 1), *(news.backed for news in heard))
        front = min((news for news in heard if news.round >= reached), key=lambda news: news.round)
        round = self._stop if reached >= self._stop else reached - (reached - self._round) % self._work.fragments.count
        if round <= self._round:
            return False
        node.emit(CaughtUp(self._round + 1, min(round + 1, self._stop), front.peer.name))
        self._skipped += round - self._round
        self._round = round
        return True

    async def _train(self, node: Node, round: int) -> FitResult:
        """Train, while the changes of the round before are on their way."""
        exchange, name = self._exchange, ChangeId(round, self._learner.seat)
        exchange.announce(node, round, idle=False)
        await self._advance(node, round - 1)
        node.emit(RoundStarted(round + 1, 1))
        sent = exchange.log.changes.get(name._replace(round=round - 1))
        fitted, change = await self._work.train(self.params, round, sent)
        await exchange.contribute(node, round, change)
        return fitted

    async def _advance(self, node: Node, round: int) -> None:
        await self._exchange.apply(node, round)
        self.params = await offload(len(self.params), self._exchange.common.params)

    async def _close(self, node: Node, arrived: int, fitted: FitResult | None) -> None:
        """End a round: measure and save the common model with the changes before the round `arrived`."""
        await self._advance(node, arrived)
        self._count_if_cut_off(node)
        metrics = await self._settings.measure(self._learner, self.params, self._round - 1, fitted)
        await self._durable.commit(node, self._round, self.state(), metrics, final=self._round == self._settings.rounds)
        members = sum(each.round == arrived - 1 for each in self._exchange.common.applied)
        node.emit(RoundEnded(self._round, max(1, members), metrics))

    async def _agree(self, node: Node) -> None:
        """Wait until all nodes that can be reached have finished, and have the same changes.

        A node that agrees with its neighbours announces one more than the least of their numbers, and otherwise 0.
        """
        exchange, loop, last = self._exchange, asyncio.get_running_loop(), math.inf
        with node.waiting("the last changes of other nodes"):
            while loop.time() < last:
                looked = node.changes
                if await exchange.repair(node):
                    continue
                if not exchange.lacking(node):
                    await exchange.apply(node, self._stop - 1)  # makes room in the log
                heard, ours = exchange.heard(node), exchange.log.summary.mark(self._stop)
                going = [news for seat, news in heard.items() if seat not in self._ended]
                busy = bool(exchange.lacking(node)) or any(news.round < self._stop for news in going)
                returns = self._returns(node, heard)
                same = not (busy or returns) and all(news.summary.mark(self._stop) == ours for news in going)
                agreed = min([self._seats, *(news.agreed + 1 for news in going)]) if same else 0
                exchange.announce(node, self._stop, idle=True, agreed=agreed)
                if agreed == self._seats:
                    return
                patience = _AGREE_SECONDS + self._settings.rejoin_seconds
                last = math.inf if busy else min(last, loop.time() + patience)
                await change_by(node, looked, min([last, *returns]))
        node.emit(EndedApart())

    def _returns(self, node: Node, heard: Collection[int]) -> list[float]:
        """The times until which neighbours that were cut off may still return with a change."""
        members = (node.members.last_at(seat) for seat in set(self._neighbors).difference(heard, self._ended))
        ends = (awaited_until(node.peer(each.id), self._settings.rejoin_seconds) for each in members if each)
        return [end for end in ends if end > asyncio.get_running_loop().time()]

    def state(self) -> RoleState:
        common = self._exchange.common
        model: RoleState = {"params": self.params, "round": self._round, "total": common.total, "alone": self._lone}
        return {
            **model,
            **self._exchange.log.state(common.applied),
            **self._work.state(),
            **self._learner.client_state.state(),
        }

    def resume(self, state: RoleState) -> None:
        exchange, total = self._exchange, as_tensor(state["total"])
        self.params, self._round = as_tensor(state["params"]), int(state["round"])
        applied = exchange.log.resume(state)
        exchange.common = replace(exchange.common, total=total, statistics=self.params[len(total) :], applied=applied)
        self._lone = int(state.get("alone", 0))
        self._work.resume(self._learner.client_state.resume(state))

    @Pull.handler
    async def pull(self, request: Pull, peer: Peer) -> Pulled:
        """Tell only the round: a late node fetches the changes that it has missed."""
        require_seat(peer, *self._neighbors)
        return Pulled(self._round, None)
