"""Keeps the masked sums of a course to the rule in sums/absences: its leader waits for the sites that a sum needs.

An attempt asks whoever is there, so the others train while a site is away. Its list is chosen once their keys have
come. If the rule allows none, the leader waits here, and then begins another attempt with the same updates.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from p2pfl.errors import AggregationAborted, JournalError, LinkClosed
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.waiting import missing_seats
from p2pfl.node.waits.pace import Pace
from p2pfl.node.waits.stragglers import StragglerWatch
from p2pfl.sums.absences.exchange import ConsentExchange
from p2pfl.sums.absences.notices import SiteWait
from p2pfl.sums.stance import MemberPlan
from p2pfl.text import some

__all__ = ["FounderWatch", "Founders"]


class Founders:
    """The sites of one leader, as the rule on absences sees them."""

    def __init__(
        self, node: Node, exchange: ConsentExchange, seats: Callable[[], Sequence[int]], last_sum: Collection[str]
    ) -> None:
        """`seats`: gives those that train. `last_sum`: the ids in the run's last committed sum, if it has one."""
        self.exchange = exchange
        self._node = node
        self._seats = seats
        self._last_sum = last_sum
        self._round = 0
        self._stalled: dict[str, object] = {}  # the links of sites that hang or fail, by id

    def linked(self) -> dict[str, object]:
        """The links to the sites that are there, by id. This node has None, if it trains."""
        node = self._node
        seats = self._seats()
        links: dict[str, object] = {peer.id: peer.active for peer in filter(None, map(node.at, seats))}
        if node.seat in seats:
            links[node.id] = None
        return links

    def needs(self, site: str) -> bool:
        """Whether the others refuse a sum without this site."""
        return _must_wait(self.exchange.plan(self.linked().keys() - {site}))

    def needs_seat(self, seat: int) -> bool:
        """`needs`, for the last holder of a seat."""
        holder = self._node.members.last_at(seat)
        return holder is not None and self.needs(holder.id)

    async def begin_round(self, round: int, min_clients: int) -> None:
        """Before the first sum, wait for all sites and fix their list. `min_clients` do, if all of them consent."""
        self._round = round
        self._node.notify_change()  # for `_announce`, which names the round
        rule = self.exchange.rule
        # A run with sums but no list was led by others so far, or is older than the rule. A seat may be empty for good.
        if not (rule.stance.founders or self._last_sum):
            with self._node.waiting("sites") as reword:
                while not self._may_begin(min_clients) and (away := self._dial_missing()):
                    reword(missing_seats(self._node, away, len(away)))
                    await self._node.change()  # `Node.linked_to` ends this wait, or the exchange with a new consent
        if not rule.stance.founders:
            await self._note({*self._last_sum, *self.linked()})

    def _may_begin(self, min_clients: int) -> bool:
        if self.exchange.rule.stance.founders:  # a script has fixed the list, and has called `notify_change`
            return True
        linked = self.linked()
        return 0 < min_clients <= len(linked) and not self.exchange.needs_whole_list(linked)

    def _dial_missing(self) -> list[int]:
        """Returns the seats without a link."""
        away = [seat for seat in self._seats() if seat != self._node.seat and self._node.at(seat) is None]
        self._node.want(away)
        return away

    async def choose(self, ready: Collection[str]) -> frozenset[str]:
        """The members of a sum, among the sites that have answered. Raises AggregationAborted if they refuse all."""
        plan = self.exchange.plan(ready)
        if _must_wait(plan):
            raise AggregationAborted(f"a sum without {self._awaited(plan)} would show a site's data")
        if plan.members:
            await self._note(plan.members)
        return plan.members

    async def _note(self, members: Collection[str]) -> None:
        with suppress(JournalError):  # the sites keep the rule by their own records, so a full disk here stops nothing
            await self.exchange.rule.note_list(members)

    async def wait(self) -> bool:
        """Wait until the linked sites accept a sum, or one more is there to be asked. Returns whether it has waited."""
        node = self._node
        before = self.linked()
        if not _must_wait(self.exchange.plan(before)):
            return False
        with node.waiting("sites") as reword:
            while _must_wait(plan := self.exchange.plan(self.linked())) and self.linked().items() <= before.items():
                away = self._dial_missing()
                reword(missing_seats(node, away, len(away)) if away else self._awaited(plan))
                await node.change()  # `Node.linked_to` ends this wait, or the exchange with a new consent
        return True

    def has_returned(self, before: Mapping[str, object]) -> bool:
        """Whether a needed site has got another link since `linked` gave these. So a failed sum may succeed now."""
        return any(link is not before.get(site) and self.needs(site) for site, link in self.linked().items())

    def _awaited(self, plan: MemberPlan) -> str:
        wait = SiteWait.of(plan, "", self.exchange.name_of)
        return "" if wait is None else some(sorted(wait.awaited.values()))

    def note_stall(self, peer: Peer) -> None:
        """Name a linked site that hangs or fails like a missing one, until it answers or gets another link."""
        if peer.id not in self._stalled or self._stalled[peer.id] is not peer.active:
            self._stalled[peer.id] = peer.active
            self._node.notify_change()  # for `_announce`

    def note_answer(self, peer: Peer) -> None:
        """End the stall of a site, if it has one."""
        if peer.id in self._stalled:
            del self._stalled[peer.id]
            self._node.notify_change()  # for `_announce`

    @contextmanager
    def announcing(self, round: int) -> Iterator[None]:
        """Tell all sites of each wait during the block, from its start. A site may be lost at any stage of a round."""
        self._round = round
        task = self._node.spawn(self._announce())
        try:
            yield
        finally:
            task.cancel()
            self.exchange.announce(None)

    async def _announce(self) -> None:
        """It tells only its own changes, since the pooled calls of scripts announce their waits too."""
        told: tuple[SiteWait | None, frozenset[str]] = None, frozenset()
        with suppress(LinkClosed):  # the node has stopped
            while True:
                looked = self._node.changes
                linked = self.linked()
                stalled = {site for site, link in self._stalled.items() if linked.get(site) is link}
                plan = self.exchange.plan(linked.keys() - stalled)
                step = f"round {self._round + 1}"
                news = SiteWait.of(plan, step, self.exchange.name_of), plan.newcomers
                if news != told:
                    told = news
                    self.exchange.announce(plan, step)
                await self._node.change(looked)


def _must_wait(plan: MemberPlan) -> bool:
    """Whether the rule is what holds a sum up. Too few sites without any objection are the course's own matter."""
    return not plan.members and bool(plan.objections)


class FounderWatch(StragglerWatch):
    """Never gives up a linked site that the sum needs. A lost one ends the stage as usual, and is waited for then."""

    def __init__(self, founders: Founders, node: Node, pace: Pace, round: int, **options: Any) -> None:
        super().__init__(node, pace, round, **options)
        self._founders = founders

    def answered(self, peer: Peer) -> None:
        super().answered(peer)
        self._founders.note_answer(peer)

    def _until(self, peer: Peer, *, is_needed: bool, can_spare: bool) -> float:
        until = super()._until(peer, is_needed=is_needed, can_spare=can_spare)
        if not (peer.connected or peer.id == self._node.id):
            return until
        is_late = until < self.next_look
        if is_late or (can_spare and self._pace.is_silent(peer)):
            self._founders.note_stall(peer)
        # Not infinite, since a consent may come at any time, and only a look finds it.
        return self.next_look if is_late and self._founders.needs(peer.id) else until

    def _judge(self, peer: Peer, *, is_needed: bool) -> None:
        if not (self.is_over and self._founders.needs(peer.id)):  # it would be said to be no longer waited for
            super()._judge(peer, is_needed=is_needed)
