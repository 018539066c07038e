"""Pools the held-out metrics of hosts after the last round, by one exact sum. Seat 0 adds, and tells all the result.

Each site measures the model that it has ended with. So the question is empty, and no peer chooses a model for it. The
sum has all sites or does not happen: totals over different sets of sites would show their difference. In an open
or elected course it has those that are there at the end, if the rule in sums/absences allows that, and each site
answers for one such set only. In an elected course the leader adds, and its successor if it dies. The consensus goes on
after the last round for that.
"""

import asyncio
import hashlib
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

from p2pfl.course.build import Setup
from p2pfl.course.building.seats import training_seats
from p2pfl.course.config import to_mapping
from p2pfl.course.policy.terms import Terms
from p2pfl.course.verdict.choices import is_of_choices
from p2pfl.course.verdict.findings import HIDDEN, split_of
from p2pfl.course.verdict.judge import Judge, Pooled
from p2pfl.errors import ConfigError, CourseError, JournalError, LinkError, RemoteProtocolError, RequestDeclined
from p2pfl.journal.journal import Journal
from p2pfl.learn.evaluation.intervals import UNIT_TOTALS, unit_totals
from p2pfl.learn.evaluation.predictions import Predictions
from p2pfl.learn.evaluation.totals import MAX_RANKED, Quality, merged_classes, quality_from, totals_of, totals_size
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer, require_seat
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.sums.absences.exchange import exchange_of
from p2pfl.sums.known_hosts import HostsUnverified, KnownHosts
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.protocols.exact import Summand
from p2pfl.sums.thresholds import FEWEST_MASKED
from p2pfl.tables.variables.small_cells import outlying
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

if TYPE_CHECKING:
    from p2pfl.rounds.election.course_consensus import CourseConsensus

__all__ = ["MetricsPool", "PooledTaken", "TakePooled"]

log = logging.getLogger("p2pfl.app")

_TOPIC, _HUB = "verdict", 0
_LIMIT_SECONDS = 60.0  # for the whole exchange
_AWAY_SECONDS = 5.0  # a node without a link for so long has gone
_ELECTION_SECONDS = 20.0  # peers that have had no leader for so long cannot elect one
_INEXACT = 2.0**-20  # added to the number of rows, it tells the adder so
_MOST_AUC_CHANGE = 0.05  # about half the interval of an AUC on a hundred rows
_MOST_CHANGED = 0.05  # the share of a site's predicted classes that merging may change, and so of the accuracy


def _guarded_totals(found: Predictions, persons: npt.NDArray[np.int64], least: int) -> npt.NDArray[np.float64]:
    """The totals of a site that forbids those of single rows; none if it has too few rows for them."""
    kept = np.ones(len(persons), bool)
    for column in () if found.of_classes or not found.finite else (*found.targets.T, *found.outputs.T):
        kept &= ~outlying(column, persons.astype(np.uint64), least)
    if len(np.unique(persons[kept])) < least:
        return np.zeros(0)
    totals = totals_of(found.take(kept), least, persons[kept])
    totals[0] += _INEXACT * (found.of_classes or not kept.all())
    return totals


def _harm_of_merging(found: Predictions, persons: npt.NDArray[np.int64], least: int) -> str:
    """The refusal of a site whose merged rows would falsify the pooled metrics; empty if they would not."""
    if _spoils_accuracy(found, persons, least):
        return (
            f"this site predicts several classes for fewer held-out rows than its min_rows, {least}, and hiding "
            f"those would falsify the accuracy; hold out more rows with data.test_share, or train longer if "
            "the model hardly predicts some classes yet"
        )
    if _spoils_auc(found, persons, least):
        return (
            f"this site holds out so few rows that merging them into groups of its min_rows, {least}, would falsify "
            "the AUC; hold out more rows with data.test_share, or allow exact totals with --single-rows"
        )
    return ""


def _spoils_accuracy(found: Predictions, persons: npt.NDArray[np.int64], least: int) -> bool:
    """Whether merging would change too many predictions. Two classes are judged by the AUC, without the accuracy."""
    if not found.of_classes or not found.finite or found.outputs.shape[1] <= 2:
        return False
    return bool(np.mean(merged_classes(found, persons, least) != found.outputs.argmax(axis=1)) > _MOST_CHANGED)


def _spoils_auc(found: Predictions, persons: npt.NDArray[np.int64], least: int) -> bool:
    """The same for two classes. Merged rows share one score, so a site with few groups loses its order of rows."""
    if not found.of_classes or not found.finite or found.outputs.shape[1] != 2:
        return False
    both = totals_of(found), totals_of(found, least, persons)
    exact, merged = (quality_from(each, 2, ["auc"]).metrics.get("auc", 0.0) for each in both)
    return abs(exact - merged) > _MOST_AUC_CHANGE


class PooledTaken(Message, reveals=Reveals.NOTHING):
    """The site has the pooled metrics."""


class TakePooled(Request[PooledTaken], reveals=Reveals.POOLED):
    """These are the metrics on the held-out rows of all sites; None if they could not be pooled."""

    quality: Quality | None
    seats: tuple[int, ...] = ()
    """Those of the sites in the sum."""


class MetricsPool:
    """The role of a host in a course with `metrics.pooled`. Make it before the run, and call `pooled` after it."""

    def __init__(
        self,
        node: Node,
        setup: Setup,
        journal: Journal,
        min_rows: int,
        floors: SiteMinimums | None = None,
        consensus: CourseConsensus | None = None,
        known_hosts: Callable[[Node, int], Awaitable[KnownHosts | None]] | None = None,
    ) -> None:
        """`consensus`, `known_hosts`: those of an elected course."""
        self._known_hosts = known_hosts
        self._consensus = consensus
        self._node, self._setup, self._journal = node, setup, journal
        self._terms = Terms(to_mapping(setup.config))
        self._floors = floors or SiteMinimums(min_rows=min_rows, needs_masks=bool(self._terms.sums))
        self._masked = self._terms.pooling == "masked"
        self._seats = training_seats(setup.config, setup.topology.union)
        self._related = UNIT_TOTALS * bool(split_of(setup.config.data))  # further totals, about persons or periods
        least = self._floors.min_rows
        self._least = math.inf if setup.config.data.person and least > 1 else least  # the totals count only rows
        self._is_elected = self._terms.settings.is_elected
        self._may_lack_sites = self._masked and (self._terms.is_open or self._is_elected)
        self._classes = 2 if is_of_choices(setup) else len(setup.dataset.classes)
        self._summed: tuple[int, ...] = ()  # the seats in the sum
        self._result: TakePooled | None = None
        if self._terms.pooling:
            from p2pfl.sums.exact.contributor import SumRouter  # noqa: PLC0415 - only courses that pool need sums

            SumRouter.of(node)  # it puts off an adder that is ready before this site
            node.add(self)
            if consensus is not None:
                consensus.outlasts_course = True

    async def pooled(self, judge: Judge) -> Pooled:
        """Take part in the sum. This ends within about a minute, whatever the other nodes do."""
        try:
            found = await self._pooled(judge)
        finally:
            if self._consensus is not None:
                self._consensus.adjourn()
        quality = found.quality and found.quality.without_small_counts(self._least)
        return found._replace(quality=quality, min_rows=self._floors.min_rows)

    async def _pooled(self, judge: Judge) -> Pooled:
        if not self._terms.pooling:
            return Pooled(reason=self._why_not())
        if judge.seat != _HUB and judge.seat not in self._seats:
            return Pooled(reason="this node neither has rows nor adds the sums")
        refusal = await self._offer(judge) if judge.seat in self._seats else ""
        waits = self._terms.settings.rejoin_seconds * self._is_elected  # the last leader, for those that are away
        end = asyncio.get_running_loop().time() + _LIMIT_SECONDS + waits
        if self._consensus is not None:
            await self._add_or_follow(self._consensus, end)
        elif judge.seat == _HUB:
            await self._add(end)
        else:
            await self._hear_hub(end + _AWAY_SECONDS)
        if self._result is None:
            return Pooled(reason=refusal or self._why_no_result())
        quality = self._result.quality
        seats = self._result.seats if self._is_elected else self._summed
        if quality is None or not seats or (judge.seat in self._seats and seats != self._summed):
            absent = "another site has gone, or cannot take part; its own verdict says why"
            few = "; or fewer than three sites are there" * self._may_lack_sites
            return Pooled(reason=refusal or absent + few)
        if quality.by in quality.left_out:
            return Pooled(reason=HIDDEN)
        return Pooled(quality, len(seats), seats=seats if self._is_elected else ())

    async def _add_or_follow(self, consensus: CourseConsensus, end: float) -> None:
        """Add while this node leads, and otherwise wait for the result of whoever does."""
        node = self._node

        def lacks_leader() -> bool:
            return self._result is None and consensus.leadership is None

        with suppress(TimeoutError, LinkError):  # the latter: this node has stopped
            async with asyncio.timeout_at(end + _AWAY_SECONDS):
                while self._result is None:
                    if consensus.leads:
                        await consensus.while_leading(node, self._add(end))
                    elif consensus.leadership is not None:
                        await node.change()
                    else:
                        has_sites = len(self._sites()) >= FEWEST_MASKED
                        await wait_while(node, lacks_leader, _ELECTION_SECONDS if has_sites else _AWAY_SECONDS)
                        if lacks_leader():
                            return

    def _why_no_result(self) -> str:
        if self._consensus is None:
            return f"seat {_HUB}, which adds them, has gone or does not answer"
        if (leadership := self._consensus.leadership) is not None:
            return f"seat {leadership.seat}, which leads and adds them, does not answer"
        return "fewer than three sites are there, or too few to elect the leader that adds them"

    def _why_not(self) -> str:
        if not self._setup.config.metrics.pooled:
            return "the course does not have metrics.pooled = true"
        if self._terms.is_hubless and not self._is_elected:
            return "in an open course of gossip, no node knows all sites"
        if not self._terms.noise.plain:
            return "exact sums would get around the noise"
        return "a masked sum needs three sites with rows"

    # -- a site ------------------------------------------------------------------------------------------------------

    async def _offer(self, judge: Judge) -> str:
        """Answer the adder from now on. Returns why the answer is a refusal, or an empty text."""
        from p2pfl.sums.exact.contributor import Contributor, SumRules  # noqa: PLC0415 - as in __init__

        found = await asyncio.to_thread(getattr, judge, "predictions")
        refusal, totals = "", np.zeros(0)
        least = self._floors.min_rows
        merges = (self._floors.forbids_single_rows or self._terms.merges_held_out) and least > 1
        if isinstance(found, str):
            refusal = found
        elif judge.distinct_rows < least:
            unit = "persons" if self._setup.config.data.person else "rows"
            refusal = f"this site holds out fewer {unit} than its min_rows, {least}; raise data.test_share"
        elif merges and (harm := await asyncio.to_thread(_harm_of_merging, found, judge.person_keys, least)):
            refusal = harm
        elif merges:
            totals = await asyncio.to_thread(_guarded_totals, found, judge.person_keys, least)
            refusal = "" if len(totals) else f"this site holds out fewer than {least} rows without extreme values"
        else:
            totals = await asyncio.to_thread(totals_of, found)
        if self._related and len(totals) and isinstance(found, Predictions):
            ranked = found.outputs.shape[1] <= MAX_RANKED
            totals = np.append(totals, await asyncio.to_thread(unit_totals, found, ranked=ranked))

        async def check(sites: tuple[str, ...], masked: bool) -> None:
            if refusal or masked != self._masked or not self._is_whole(sites):
                raise (RequestDeclined if refusal else CourseError)("this site does not take part in this sum")
            await self._check_hosts(sites)
            self._summed = self._seats_of(sites)

        async def answer(question: bytes) -> Summand:
            return Summand(reals={_TOPIC: totals})

        node = self._node
        rules = SumRules(self._may_add, check, replace(self._floors, all_read=self._is_elected), judge.distinct_rows)
        contributor = Contributor(self._journal.run, _TOPIC, node.transport.signer, rules, answer)
        try:
            contributor.remember_in(self._journal, hashlib.sha256(totals.tobytes()).hexdigest())
        except (ConfigError, JournalError) as error:
            refusal = refusal or str(error)
        contributor.serve(node)
        return refusal

    async def _check_hosts(self, sites: tuple[str, ...]) -> None:
        """Any peer may ask for a sum of three sites, and could hold two of their seats. Raises AggregationAborted."""
        if self._known_hosts is None or (found := await self._known_hosts(self._node, 0)) is None:
            return
        hosts = KnownHosts(found.ids, found.count, found.remaining)  # the cohort of a round does not matter here
        hosts.check(sites, may_fall_back=not self._floors.forbids_fallback)
        if hosts.among(sites) < FEWEST_MASKED:
            self._node.emit(HostsUnverified(hosts.among(sites), len(sites)))

    async def _hear_hub(self, end: float) -> None:
        """Wait until seat 0 has told the result or has gone, or until the loop's time `end`."""
        if (hub := self._node.members.at(_HUB)) is not None:
            with suppress(TimeoutError, LinkError):  # the latter: this node has stopped
                async with self._while_there([hub.id], end):
                    while self._result is None:
                        await self._node.change()

    @TakePooled.handler
    async def take(self, request: TakePooled, peer: Peer) -> PooledTaken:
        if self._consensus is None:
            require_seat(peer, _HUB)
        else:
            await self._consensus.obey(peer)
        if request.quality is not None and not request.quality.is_sound(self._classes):
            raise RemoteProtocolError("the pooled metrics are malformed")
        self._result = self._result or request
        self._node.notify_change()
        return PooledTaken()

    # -- the adder ---------------------------------------------------------------------------------------------------

    async def _add(self, end: float) -> None:
        """Add the totals of all sites, and tell them the result. If a site goes before any has answered, add again."""
        node, sites = self._node, self._sites()
        quality = await self._total(sites, end)
        while quality is None and set(self._sites()) < set(sites):
            quality = await self._total(sites := self._sites(), end)
        self._summed = self._seats_of(sites)
        self._result = result = TakePooled(quality, self._summed)
        readers = sites if self._consensus is None else self._linked()  # among peers, also a seat 0 without rows
        peers = [peer for reader in readers if reader != node.id and (peer := node.peer(reader)).connected]
        with suppress(TimeoutError):
            async with asyncio.timeout(_AWAY_SECONDS), node.ask_all(peers, result) as replies:
                async for _ in replies:
                    pass

    async def _total(self, sites: tuple[str, ...], end: float) -> Quality | None:
        from p2pfl.sums.exact.adder import SumAdder  # noqa: PLC0415 - as in __init__

        try:
            if len(self._accepted(sites)) < (FEWEST_MASKED if self._may_lack_sites else len(self._seats)):
                raise CourseError("too few sites are there")
            async with self._while_there(sites, end):
                total = await SumAdder(self._node, self._journal.run, _TOPIC, sites, masked=self._masked).total(b"")
            return self._quality(np.array(total.reals.get(_TOPIC, ()), dtype=np.float64))
        except (ConfigError, CourseError, JournalError, LinkError, TimeoutError) as error:
            log.info("the metrics are not pooled: %s", str(error) or "a site has gone, or does not answer")
            return None

    def _quality(self, totals: npt.NDArray[np.float64]) -> Quality:
        """Raises CourseError if the totals cannot be those of honest sites."""
        dataset = self._setup.dataset
        classes, own = self._classes, self._setup.config.metrics.own
        size = totals_size(classes, dataset.y[:1].numel())
        if len(totals) == size + self._related and 1 <= totals[0] < 2**53:
            units = totals[size:] if self._related else None
            checked = classes > 2  # by each site, in `_spoils_accuracy`
            quality = quality_from(totals[:size], classes, own, units, self._least, trusts_accuracy=checked)
            if quality.is_sound(classes):
                return quality.of_merged_rows() if totals[0] % 1 else quality
        raise CourseError("the totals of the sites are malformed")

    # -- both --------------------------------------------------------------------------------------------------------

    def _linked(self) -> dict[str, int]:
        """The seats of this node and of those that it has a link to, by id."""
        ids = (self._node.id, *(peer.id for peer in self._node.peers))
        return {each: seat for each in ids if (seat := self._node.members.seat_of(each)) is not None}

    def _seats_of(self, sites: Iterable[str]) -> tuple[int, ...]:
        return tuple(sorted(seat for seat in map(self._node.members.seat_of, sites) if seat is not None))

    def _may_add(self, peer_id: str) -> bool:
        """Whether a node may ask for the sum. A new leader may ask before this peer knows of it, so each peer may."""
        return peer_id in self._linked() if self._is_elected else self._node.members.seat_of(peer_id) == _HUB

    def _sites(self) -> tuple[str, ...]:
        """The sorted ids of the nodes in the seats with rows: all that this node knows, or else the linked ones."""
        if self._may_lack_sites:
            linked = [each for each, seat in self._linked().items() if seat in self._seats]
            return tuple(sorted(self._accepted(linked)))
        return tuple(sorted(member.id for member in map(self._node.members.at, self._seats) if member is not None))

    def _accepted(self, sites: Collection[str]) -> Collection[str]:
        """The sites of the largest sum that these accept. One without a site that has not consented would show it."""
        exchange = exchange_of(self._node)
        return sites if exchange is None else exchange.plan(sites).members

    def _is_whole(self, sites: tuple[str, ...]) -> bool:
        """Whether a sum has the right sites: all, or if some may have gone, enough that have seats."""
        if not self._may_lack_sites:
            return sites == self._sites()
        return len(sites) >= FEWEST_MASKED and all(self._node.members.seat_of(site) in self._seats for site in sites)

    @asynccontextmanager
    async def _while_there(self, ids: Iterable[str], end: float) -> AsyncIterator[None]:
        """Raise TimeoutError in the block at the loop's time `end`, or soon after one of these nodes has gone."""
        node, clock = self._node, asyncio.get_running_loop().time
        peers = [node.peer(each) for each in ids if each != node.id]
        for member in filter(None, (node.members.get(peer.id) for peer in peers if not peer.connected)):
            node.dialler.want_peer(member)

        async def watch() -> None:
            complete = True
            with suppress(LinkError):  # this node has stopped
                while not limit.expired():
                    seen = node.changes
                    if complete != all(peer.connected for peer in peers):
                        complete = not complete
                        limit.reschedule(end if complete else min(end, clock() + _AWAY_SECONDS))
                    await node.change(seen)

        async with asyncio.timeout_at(end) as limit:
            watching = asyncio.create_task(watch())
            try:
                yield
            finally:
                watching.cancel()
