"""The server's view of its clients: which ones it asks in a round, and for how long it waits for them."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Coroutine, Iterable, Mapping, Sequence, Set
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from itertools import islice
from random import Random
from typing import Any, TypeVar

from p2pfl.errors import AggregationAborted, ComputeError, RemoteProtocolError, require
from p2pfl.learn.specs import CLIENT, UNSEEN
from p2pfl.learn.training.pulse import Pulse, TrainingBeat
from p2pfl.node.events import UpdateMissing
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.replies import Asking, Calls, Replies
from p2pfl.node.seats import seat_of
from p2pfl.node.waiting import missing_seats
from p2pfl.node.waits.lateness import PATIENT_SECONDS
from p2pfl.node.waits.pace import Pace, hang_up
from p2pfl.node.waits.stragglers import StragglerWatch
from p2pfl.rounds.algorithm import RoleState
from p2pfl.rounds.client_metrics import ClientScores, ClientsEvaluated
from p2pfl.rounds.learner import Learner, seed_of
from p2pfl.rounds.messages import Evaluate, Finish, Rating, Score, Train, Update, UpdateLate, number
from p2pfl.rounds.server.absences import Absences, RoundRepeated
from p2pfl.rounds.server.client import Trainer
from p2pfl.rounds.server.client_sampling import ClientRecord
from p2pfl.rounds.server.deadline import AdaptiveDeadline
from p2pfl.rounds.server.exclusion import Attendance, ClientExcluded, ClientReadmitted
from p2pfl.rounds.server.overdue import OverdueRequests
from p2pfl.rounds.server.profiles import ProfileCollector
from p2pfl.rounds.server.roll_call import Opening, RollCall
from p2pfl.rounds.server.round_rules import RoundRules
from p2pfl.rounds.server.script_sites import ScriptSites, SiteReplies
from p2pfl.rounds.server.strategy import Strategy, averaging
from p2pfl.rounds.server.summed_state import Contributors
from p2pfl.rounds.steering import steering_of
from p2pfl.wire.message import Message, Request
from p2pfl.wire.tensor import Tensors

__all__ = ["AT_ONCE", "LATE", "Clients", "Cohort", "group_numbers", "unseen_seats"]

ReplyT = TypeVar("ReplyT", bound=Message)
RequestT = TypeVar("RequestT", bound=Request[Any])
LATE = "no answer before the deadline"
_PAUSE_SECONDS = 1.0
_LINGER_SECONDS = 5.0
_OUTRUN_TURNS = 0.125
_SLOWEST = 1 << 20  # assumed lowest total rate, in bytes per second, at which clients receive the result
AT_ONCE = 1000  # clients that are asked at the same time when all clients are asked


@dataclass(frozen=True, slots=True)
class Cohort:
    """The clients that a round asks."""

    peers: tuple[Peer, ...]  # by seat
    own: bool = False  # whether the server also trains in this round
    calls: Calls | None = None  # the links to `peers`, if these are on call and can be asked only once
    absent: tuple[int, ...] = ()  # the seats of a script's sites that are asked as soon as they can be

    def __len__(self) -> int:
        return len(self.peers) + self.own + len(self.absent)


class Clients:
    """The clients of one server, by seat."""

    def __init__(
        self,
        seats: Iterable[int] | Opening,
        rules: RoundRules,
        learner: Learner,
        own: Trainer | None = None,
        *,
        strategy: Strategy | None = None,
        certify: bool = False,
        pace: Pace | None = None,
    ) -> None:
        """`seats`: those of the clients, or an Opening if any client may join.
        `learner`: the server's own learner.
        `own`: its client half, if it also trains. Its seat is not in `seats`.
        `strategy`: the strategy, federated averaging by default.
        `certify`: whether to record the hash of each update.
        `pace`: that of a peer, which outlasts its terms as the leader.
        """
        self.strategy = averaging(learner) if strategy is None else strategy
        self.seats = () if isinstance(seats, Opening) else tuple(seats)
        self.rules = replace(rules, most_asked=seats.most) if isinstance(seats, Opening) else rules
        self.learner = learner
        self.own = own
        """The server's own client, if it trains too."""
        everybody = self.seats if own is None else tuple(sorted((*self.seats, learner.seat)))
        self.unseen = unseen_seats(everybody, rules, learner.seed)
        """The seats that never train."""
        self.trainers = tuple(seat for seat in everybody if seat not in self.unseen)
        self.total = len(self.trainers)
        """The number of clients that train, including the server if it does."""
        self.certify = certify
        self._awake: tuple[int, ...] | None = None
        self._known: dict[int, Peer] = {}  # clients that have been linked, except those that sleep between requests
        trains = own is not None and learner.seat not in self.unseen
        self.pace = pace or Pace(rules.rejoin_seconds, rules.deadline_seconds, is_patient=True)
        self.overdue = OverdueRequests(self.pace)
        self._own_work: asyncio.Task[Any] | None = None  # see `own_answer`
        self._is_among_peers = pace is not None
        self._roll: RollCall | None = None
        if isinstance(seats, Opening):
            self._roll = RollCall(rules, self._known, trains, opening=seats, pace=self.pace)
        self.absences = self._roll or Absences(rules, self._known, trains, self.unseen, pace=self.pace)
        self._attendance = Attendance(rules.exclude_after)
        self.sampler = rules.sampling.sampler()
        self.profiles: ProfileCollector | None = None
        """Asks clients before they are first drawn, in a course with `course.ask`."""
        self.address: Callable[[Any, Iterable[int]], Awaitable[Mapping[int, Any]]] | None = None
        """Makes the request of each seat from a common one, if they differ."""
        self.masked_rating: Callable[[Node, Cohort, Evaluate], Awaitable[Rating | None]] | None = None
        """With masked sums: gets the mean metrics of a cohort."""
        self.known_model: tuple[Tensors, Tensors] | None = None
        """A model that all clients can derive themselves, and the name that is sent in its place."""
        self.contributors = Contributors() if self.strategy.summed else None
        """Whose states the server's half has added up, if it does."""
        self.evaluated_examples: dict[str, int] = {}
        """The number of examples behind the last metrics of clients, by the prefix of their names."""
        self.missing: dict[int, UpdateMissing] = {}
        """The clients that have failed since the last cohort was drawn, by seat."""
        self.given_up: dict[int, float] = {}
        """The seconds for which late clients were waited for in vain, by seat. A leader clears it each round."""
        self._reported: dict[int, UpdateMissing] = {}  # their last failures in the round of that cohort
        self._deadline = AdaptiveDeadline(rules.deadline_seconds) if rules.adaptive else None
        self.sites: ScriptSites | None = None
        """Only in a script's course."""

    def follow_script(self, node: Node, nested_waits: int) -> None:
        """In a script's course, treat the clients as a group treats its members. Call it before the first round.

        `nested_waits`: see Pace.
        """
        if (steering := steering_of(node)) is None:
            return
        if "exclude_after" in steering.lifted_limits:
            self._attendance = Attendance(after=0)
        if "most_examples" in steering.lifted_limits:
            self.rules = replace(self.rules, most_examples=math.inf)
        self.sites = ScriptSites(node, steering, self.seats, self.pace, self.rules.rejoin_seconds)
        self.pace.nested_waits = nested_waits
        self.overdue.on_free = node.notify_change
        node.spawn(self.sites.follow())

    @property
    def _asks_absent(self) -> bool:
        """Whether every round is for all sites of a script, also for those that are away when it begins."""
        return self.sites is not None and self.rules.asked(self.total) == self.total

    @property
    def abstained(self) -> Set[int]:
        """The sites of a script that have given the weight 0 in the present round."""
        return frozenset() if self.sites is None else self.sites.abstained

    def accepts_abstention(self, seat: int, *, abstains: bool) -> bool:
        """Record the answer to a request to train. Returns whether it is an abstention, and the course allows that."""
        if self.sites is None:
            return False
        self.sites.note_answer(seat, abstains=abstains)
        return abstains

    def state(self) -> RoleState:
        """An adaptive deadline, and the clients of an open course. A restarted server gives them time to return."""
        deadline = {} if self._deadline is None else self._deadline.state()
        return deadline if self._roll is None else {"seats": " ".join(map(str, self.seats)), **deadline}

    def resume(self, state: RoleState) -> None:
        """Restore a state."""
        if self._roll is not None:
            self.seats = tuple(map(int, str(state["seats"]).split()))
        if self._deadline is not None:
            self._deadline.resume(state)
            self.rules = replace(self.rules, deadline_seconds=self._deadline.seconds)

    def count(self, node: Node) -> None:
        """In an open course, take the clients that are linked now as all clients."""
        if self._roll is not None:
            self._awake = self.seats = self._roll.call(node)
            self.trainers = self.seats if self.own is None else tuple(sorted((*self.seats, self.learner.seat)))
            self.total = len(self.trainers)

    def awake(self, node: Node) -> tuple[int, ...]:
        """Seats that stay connected. All others are started on demand; see Membership.on_call."""
        if self._awake is None:
            self._awake = tuple(seat for seat in self.seats if not node.members.on_call(seat))
            self.absences.awake, self.absences.asleep = self._awake, len(self.seats) - len(self._awake)
            require(
                self.sampler.lazy or len(self._awake) == len(self.seats),
                f"course.sampler is {self.rules.sampling.name!r}, which needs all clients in memory, but here they "
                "are started on demand; set it to 'uniform', or simulate fewer clients",
            )
        return self._awake

    async def assemble(self, node: Node, at_least: int) -> bool:
        """Wait until `at_least` clients are available: linked, or asleep. Returns whether all are."""
        awake = self.awake(node)
        linked = await node.meet(awake, at_least=at_least - (len(self.seats) - len(awake)))
        self._known |= {seat: peer for peer in linked if (seat := peer.seat) is not None}
        return len(linked) == len(awake)

    async def begin(self, node: Node) -> None:
        """Wait for the clients with which a course begins."""
        if self._roll is not None:
            await self._roll.begin(node)
        elif self.sites is not None and not self.rules.min_clients:
            # All scripts have reached their loops, so a site that stays away for this long has died since.
            await self.reassemble(node, PATIENT_SECONDS)
        else:
            least = self.rules.min_clients
            await self.assemble(node, least - (self.own is not None) if least else len(self.seats))

    def available(self, node: Node) -> int:
        """The number of clients that train and can be asked now."""
        self.count(node)
        return len(self.present(node))

    def present(self, node: Node) -> list[int]:
        """The seats that train and can be asked now."""
        return list(filter(self._there(node), self.trainers))

    def missed_turns(self, node: Node, cohort: Cohort, senders: Collection[int]) -> dict[int, float]:
        """By seat, the turns that the clients in a sum of states have missed in a round with these senders.

        One that is away misses its chance of being drawn. Being outrun in a round with enough updates counts little.
        """
        assert self.contributors is not None, "only a sum of states counts turns"
        is_full = len(senders) >= self.rules.enough(self.total)
        missed = dict.fromkeys(self.seats_in(cohort), _OUTRUN_TURNS if is_full else 1.0)
        missed |= dict.fromkeys(self.contributors.absent(self.present(node)), self.rules.asked(self.total) / self.total)
        return {seat: turns for seat, turns in missed.items() if seat not in senders}

    async def await_another(self, node: Node, why: str) -> None:
        """Wait until one more client is available."""
        before = self.available(node)
        with node.waiting(f"one more peer, as {why}", kind="too_few") as reword:
            while (now := self.available(node)) <= before:
                before = now  # a client that restarts may ask for fewer
                node.want(self.seats)
                if away := [seat for seat in self.seats if node.at(seat) is None]:
                    reword(f"{missing_seats(node, away, 1)}, as {why}")
                await node.change()

    async def _attend(self, node: Node) -> None:
        """Wait until a round can begin, and note which clients are there."""
        if self._roll is not None:
            await self.absences.wait(node)
            self.count(node)
        elif not await self.assemble(node, at_least=0):
            await self.absences.wait(node)
            await self.assemble(node, at_least=0)  # notes those that have come

    async def reassemble(self, node: Node, seconds: float = 0.0) -> None:
        """Wait for the clients after a restart, for at most `rejoin_seconds`, or `seconds` if that is longer."""
        with suppress(TimeoutError):
            async with asyncio.timeout(max(seconds, self.rules.rejoin_seconds)):
                await (self.assemble(node, len(self.seats)) if self._roll is None else node.meet(self.seats))

    async def cohort(self, node: Node, round: int, *salt: object, many: int | None = None) -> Cohort:
        """Draw the clients that this round asks, among those that are available. Waits while there are too few.

        `salt`: further seeds for the draw; `many`: how many clients, instead of the number in the rules.

        Waits for clients that were cut off a short time ago. Leaves out clients that keep failing, if there are others.
        """
        self.missing = {}
        self._reported = {seat: each for seat, each in self._reported.items() if each.round == round + 1}
        if self._asks_absent and many is None:
            excluded = {seat for seat in self.trainers if not self._attendance.admits(seat, round)}
            return await self._all_sites(node, round, excluded, self._free(node))
        while True:
            await self._attend(node)
            self.begin_attempt(round)
            wanted = self.rules.asked(self.total) if many is None else many
            if cohort := await self.draw(node, round, wanted, *salt):
                return cohort
            rng = Random(seed_of(self.learner.seed, "cohort", *salt, round))
            if cohort := await self._call(node, self.sampler.draw(self.trainers, self._there(node), wanted, rng)):
                return cohort
            # all sleeping clients are unavailable, and nothing signals their return
            await asyncio.sleep(_PAUSE_SECONDS)

    async def redraw(self, node: Node, round: int, attempt: int, but: Collection[int]) -> Cohort:
        """`cohort` for a round that has failed. It may need excluded clients, but does without `but` if it can."""
        self.missing = {}
        there = self._there(node)
        if self._asks_absent:
            return await self._all_sites(node, round, but, there)
        await self._attend(node)
        self.begin_attempt(round)
        is_derived = self._is_among_peers and self.masked_rating is not None  # see secure/cohort_hosts.py
        salt = () if is_derived else ("again", attempt)
        rng = Random(seed_of(self.learner.seed, "cohort", *salt, round))
        wanted = self.rules.asked(self.total)
        draw = self.sampler.draw if self.sites is None else self._refill
        drawn = draw(self.trainers, lambda seat: there(seat) and seat not in but, wanted, rng)
        return await self._call(node, drawn) or await self.cohort(node, round)

    def begin_attempt(self, round: int) -> None:
        """See `ScriptSites.begin_attempt`."""
        if self.sites is not None:
            self.sites.begin_attempt(round)

    async def _all_sites(self, node: Node, round: int, but: Collection[int], can_ask: Callable[[int], bool]) -> Cohort:
        """The cohort of all sites, without `but` if there are others. Those that are away are waited for later."""
        if not await self.assemble(node, at_least=0) and self.rules.min_clients:
            await self.absences.outlast(node)
        self.begin_attempt(round)
        seats = [seat for seat in self.trainers if seat not in but] or self.trainers
        cohort = await self._call(node, list(filter(can_ask, seats)))
        return replace(cohort, absent=tuple(sorted(set(seats) - self.seats_in(cohort))))

    def _refill(self, seats: Sequence[int], admits: Callable[[int], bool], many: int, rng: Random) -> list[int]:
        """A draw that keeps the scripts that have trained, since they wait for this round's mean."""
        assert self.sites is not None, "only a script's course refills"
        answered = self.sites.trained | self.abstained
        drawn = sorted(filter(admits, self.sites.trained))[:many]
        if room := many - len(drawn):
            drawn += self.sampler.draw(seats, lambda seat: admits(seat) and seat not in answered, room, rng)
        if len(drawn) < many:  # any of them may have been restarted, and give a weight now
            drawn += sorted(filter(admits, self.abstained))
        return drawn

    def ranks_in(self, cohort: Cohort) -> list[int]:
        """The seats of a cohort, in the order in which their updates are added.

        Sites that are no longer expected come last, since all updates behind a missing one wait in memory.
        """
        own = [self.learner.seat] if cohort.own else []
        expected = [] if self.sites is None else list(filter(self.sites.is_expected, cohort.absent))
        unexpected = [seat for seat in cohort.absent if seat not in expected]
        return sorted([*map(seat_of, cohort.peers), *own, *expected]) + unexpected

    def seats_in(self, cohort: Cohort) -> set[int]:
        """The seats of a cohort, with the server's own if it trains in it."""
        return {*map(seat_of, cohort.peers), *([self.learner.seat] if cohort.own else [])}

    async def draw(self, node: Node, round: int, many: int, *salt: object, but: Collection[int] = ()) -> Cohort:
        """Draw `many` available clients that are not excluded, or all if there are fewer. Never draws `but`."""
        if self.profiles is not None and (new := [seat for seat in self.seats if seat not in self.sampler.told]):
            self.sampler.told |= await self.profiles.ask(node, new, self.rules)
        there = self._free(node)

        def admits(seat: int) -> bool:
            return there(seat) and self._attendance.admits(seat, round) and seat not in but

        rng = Random(seed_of(self.learner.seed, "cohort", *salt, round))
        return await self._call(node, self.sampler.draw(self.trainers, admits, many, rng))

    async def _call(self, node: Node, drawn: Collection[int]) -> Cohort:
        own = self.own is not None and self.learner.seat in drawn
        seats = [seat for seat in drawn if not own or seat != self.learner.seat]
        calls = None if node.caller is None else node.caller(seats)
        return Cohort(tuple(await node.call(seats)) if calls is None else calls.peers, own, calls)

    async def asking(self, node: Node, cohort: Cohort, request: Request[ReplyT]) -> Asking[ReplyT]:
        """The requests to a cohort, not yet sent."""
        if cohort.calls is not None:
            return cohort.calls.ask_all(request)
        asks_for_update = isinstance(request, Train)
        if self.sites is not None and asks_for_update:
            return await self.asking_sites(cohort, request)
        return await self._addressed(node, cohort.peers, request, self.patience(node))

    async def asking_sites(self, cohort: Cohort, request: Request[ReplyT]) -> Asking[ReplyT]:
        """The requests to train for the sites of a script, not yet sent."""
        assert self.sites is not None, "only a script's course has sites"
        seats = sorted([*map(seat_of, cohort.peers), *cohort.absent])
        if self.address is None:
            requests = {seat: self.to_seat(seat, request) for seat in seats}
        else:
            requests = dict(await self.address(request, seats))
        return SiteReplies(self.sites, requests, lambda seat: seat in cohort.absent and seat in self.overdue.by_seat)

    def to_each(self, peers: Iterable[Peer], request: RequestT) -> dict[Peer, RequestT]:
        """A request with the field `counted`, such as Train, as each of these clients gets it."""
        return {peer: self.to_seat(seat_of(peer), request) for peer in peers}

    def to_seat(self, seat: int, request: RequestT) -> RequestT:
        """A request with the field `counted`, as one client gets it."""
        if self.contributors is None:
            return request
        own: dict[str, Any] = {"counted": self.contributors.counted(seat)}
        return replace(request, **own)

    def as_sent(self, model: Tensors) -> Tensors:
        """The tensors that go into a request to train from this model."""
        return self.known_model[1] if self.known_model is not None and self.known_model[0] is model else model

    async def release(self, node: Node, cohort: Cohort) -> None:
        """Let the clients of a cohort go that are started on demand."""
        await (self.dismiss(node, cohort.peers) if cohort.calls is None else cohort.calls.close())

    def _there(self, node: Node) -> Callable[[int], bool]:
        own = None if self.own is None else self.learner.seat
        return lambda seat: seat == own or node.members.would_wake(seat) or node.at(seat) is not None

    def _free(self, node: Node) -> Callable[[int], bool]:
        """`_there`, without the clients that still work on an overdue request, if the others are enough."""
        there = self._there(node)
        busy = self.overdue.by_seat.keys()
        if not busy or len(self.present(node) - busy) < self.rules.min_clients:
            return there
        return lambda seat: seat not in busy and there(seat)

    async def dismiss(self, node: Node, peers: Iterable[Peer]) -> None:
        """Let the clients sleep that are started on demand."""
        await node.dismiss(peer for peer in peers if peer.seat is not None and node.members.on_call(peer.seat))

    def must_repeat(self, node: Node, round: int, updates: int, failed: Mapping[Peer, Exception]) -> bool:
        """Whether a round has lost so many clients that it begins again."""
        if self._asks_absent and not self.rules.min_clients:  # the round itself has waited out the outage
            return False
        if updates < self.rules.enough(self.total) and self.absences.spoil(node, updates, failed):
            node.emit(RoundRepeated(round + 1, updates))
            return True
        return False

    def adapt(self, updates: int, enough: int, seconds: float, *, expired: bool) -> bool:
        """Fit an adaptive deadline to a round that took `seconds`. Returns whether the deadline has grown."""
        if (deadline := self._deadline) is None:
            return False
        if not self._too_few(updates, enough):
            deadline.met(seconds)
        elif expired:
            deadline.double()
        used, self.rules = self.rules.deadline_seconds, replace(self.rules, deadline_seconds=deadline.seconds)
        return deadline.seconds > used

    def _too_few(self, updates: int, enough: int) -> bool:
        """Whether an adaptive deadline is too short if it ends a round with so many updates."""
        return self._deadline is not None and updates < min(self.rules.min_clients, enough)

    async def _addressed(
        self, node: Node, peers: Iterable[Peer], request: Request[ReplyT], rejoin_seconds: float
    ) -> Asking[ReplyT]:
        asks_for_update = isinstance(request, Train)
        if asks_for_update and self.contributors is not None:
            return Replies(node, self.to_each(peers, request), rejoin_seconds)
        if self.address is None or not isinstance(request, Train | Evaluate | Finish):
            return node.ask_all(peers, request, rejoin_seconds=rejoin_seconds)
        seats = {peer: seat for peer in peers if (seat := seat_of(peer)) >= 0}
        own = await self.address(request, sorted(seats.values()))
        return Replies(node, {peer: own[seat] for peer, seat in seats.items()}, rejoin_seconds)

    async def gather(
        self,
        asking: Asking[ReplyT],
        node: Node,
        round: int,
        take: Callable[[Peer, ReplyT, float], Awaitable[None]],
        enough: int,
        first: Callable[[], Awaitable[int]] | None = None,
    ) -> bool:
        """Pass each answer to `take`, with the seconds that it took, until there are enough or the time is up.

        `take` raises AggregationAborted, RemoteProtocolError or ValueError if it cannot use an answer. Clients without
        a usable answer are reported as missing. `first` runs before any answer is read; it does the server's own
        part and returns the number of updates so far. If it misses the deadline, the answers until then still count.
        Returns whether the time ran out.
        """
        clock, came = asyncio.get_running_loop().time, 0
        began = clock()

        async def use(peer: Peer, reply: ReplyT) -> bool:
            try:
                await take(peer, reply, clock() - began)
            except (AggregationAborted, RemoteProtocolError, ValueError) as error:
                self.missed(node, round, peer, error, clock() - began)
                return False
            return seat_of(peer) not in self.abstained

        self.overdue.withdraw(map(seat_of, asking.waiting), before_round=round)
        watch = self._watch(node, round, asking, enough, asks_itself=first is not None)
        unread: Replies[ReplyT] | None = None
        with suppress(TimeoutError):
            async with asyncio.timeout(self._limit) as limit, self._stage(node, watch, asking, limit) as replies:
                if first is not None:
                    unread = replies
                    came = await self._own_part(node, round, watch, first)
                    unread = None
                async for peer, reply in replies:
                    watch.answered(peer)
                    if await use(peer, reply) and (came := came + 1) >= enough:
                        if not self.rules.grace_seconds:
                            break
                        _shorten(limit, self.rules.grace_seconds)
        if unread is not None:
            self.missed_own(node, round, TimeoutError(LATE))
            async for peer, reply in unread:
                watch.answered(peer)
                came += await use(peer, reply)
        for peer, failure in asking.failed.items():
            self.missed(node, round, peer, failure, clock() - began)
        outrun = () if self._too_few(came, enough) else asking.waiting  # too short a deadline is not their fault
        self._outrun(node, round, outrun, clock() - began, late=came < enough)
        _tell_late(node, outrun if limit.expired() else (), UpdateLate(round + 1, watch.seconds))
        return limit.expired()

    @asynccontextmanager
    async def _stage(
        self, node: Node, watch: StragglerWatch, asking: Asking[ReplyT], limit: asyncio.Timeout
    ) -> AsyncIterator[Replies[ReplyT]]:
        """`watch.over`. A client that it gives up keeps its request if it answers pings, and else loses its link."""
        if has_sleepers := self._has_sleepers(node):
            asking.call = ""  # they are too many to remember, and each is asked too rarely
        async with watch.over(asking, limit) as replies:
            try:
                yield replies
            finally:
                late = _by_seat(peer for peer in asking.waiting if peer.connected) if watch.is_over else []
                self.given_up |= dict.fromkeys(map(seat_of, late), watch.seconds)
                for peer in late:
                    if has_sleepers or self.pace.is_silent(peer):
                        hang_up([peer])
                    else:
                        self.overdue.add(peer, replies.leave_open(peer), watch)

    async def own_answer(self, node: Node, work: Coroutine[Any, Any, ReplyT]) -> ReplyT:
        """Run the server's own client within `first` of `gather`. If it is given up, it works on like any other."""
        self._own_work = node.spawn(work)
        return await asyncio.shield(self._own_work)

    async def _own_part(self, node: Node, round: int, watch: StragglerWatch, work: Callable[[], Awaitable[int]]) -> int:
        """The server's part of a stage. If that keeps hanging, it is asked less and less often, like any client."""
        own = Peer(node, node.id)
        self.overdue.withdraw([self.learner.seat], before_round=round)
        try:
            with watch.own_part(own):
                came = await work()
        finally:
            answer, self._own_work = self._own_work, None
            if watch.is_over:
                self._attendance.failed(self.learner.seat, round)
                self.given_up[self.learner.seat] = watch.seconds
            if answer is not None and watch.is_over:
                self.overdue.add(own, answer, watch)
            elif answer is not None:
                answer.cancel()
        if came:
            self.given_up.pop(self.learner.seat, None)  # in an earlier attempt
            self.welcome(node, own, round)
        return came

    @property
    def _limit(self) -> float | None:
        return self.rules.deadline_seconds or None

    def _watch(
        self, node: Node, round: int, asking: Asking[ReplyT], wanted: float = math.inf, *, asks_itself: bool = False
    ) -> StragglerWatch:
        """Ends the wait for the last answers, unless the course has a deadline of its own."""
        has_sleepers = self._has_sleepers(node)  # a missing link says nothing about those
        fewest = math.inf if self.strategy.needs_all or has_sleepers else self.rules.min_clients
        has_limit = not (self.rules.deadline_seconds or self.strategy.needs_all)
        reserve = self._reserve(node, round, asking.waiting, asks_itself=asks_itself)
        return StragglerWatch(
            node, self.pace, round, wanted=wanted, fewest=fewest, reserve=reserve, has_limit=has_limit
        )

    def _has_sleepers(self, node: Node) -> bool:
        return len(self.awake(node)) < len(self.seats)

    def _reserve(self, node: Node, round: int, asked: Iterable[Peer], *, asks_itself: bool) -> int:
        """The number of healthy peers that a stage does not ask, such as those that have done their part before.

        A fixed server counts none, since it gives each client the time for a restart.
        """
        if not self._is_among_peers:
            return 0
        unasked = set(self.present(node)) - set(map(seat_of, asked)) - self.missing.keys()
        unasked -= self.overdue.by_seat.keys()
        if asks_itself:
            unasked.discard(self.learner.seat)
        return sum(self._attendance.admits(seat, round) for seat in unasked)

    def patience(self, node: Node) -> float:
        """Seconds to wait for a client that is cut off; 0 for those on demand, which do not return by themselves."""
        return self.rules.rejoin_seconds if len(self.awake(node)) == len(self.seats) else 0.0

    def came(self, node: Node, peer: Peer, update: Update, seconds: float) -> None:
        """Record that a client has sent a usable update, `seconds` after the request."""
        self.note(seat_of(peer), update, seconds)
        self.welcome(node, peer, update.round)

    def note(self, seat: int, update: Update, seconds: float) -> None:
        """Tell the sampler of an update."""
        self.sampler.note(seat, ClientRecord(seconds, update.num_examples, number(update.loss), update.round))

    def welcome(self, node: Node, peer: Peer, round: int) -> None:
        """Record that a client has done what it was asked to do."""
        if self._attendance.came(seat_of(peer)):
            node.emit(ClientReadmitted(round + 1, peer.name))

    def missed(self, node: Node, round: int, peer: Peer, error: Exception, seconds: float) -> None:
        """Record that a client has sent nothing, or nothing usable, until `seconds` after the request."""
        seat = seat_of(peer)
        if isinstance(error, TimeoutError):  # an immediate failure says nothing about speed
            self.sampler.note(seat, ClientRecord(seconds, round=round))
        self._report(node, seat, UpdateMissing.because(round + 1, peer.name, error))
        if rounds := self._attendance.failed(seat, round):
            node.emit(ClientExcluded(round + 1, peer.name, rounds, str(error)))

    def blame(self, node: Node, seat: int, missing: UpdateMissing, *, must_stay_out: bool) -> None:
        """`missed`, for a proven fault of any seat. `must_stay_out`: whether this one fault is enough to exclude it."""
        self._report(node, seat, missing)
        record = self._attendance.exclude if must_stay_out else self._attendance.failed
        if rounds := record(seat, missing.round - 1):
            node.emit(ClientExcluded(missing.round, missing.peer, rounds, missing.reason))

    def missed_own(self, node: Node, round: int, error: Exception) -> None:
        """`missed`, for the server's own client."""
        self._report(node, self.learner.seat, UpdateMissing.because(round + 1, node.name, error))

    def _report(self, node: Node, seat: int, missing: UpdateMissing) -> None:
        """Emit a failure once, however often its round is tried."""
        self.missing[seat] = missing
        if self._reported.get(seat) != missing:
            self._reported[seat] = missing
            node.emit(missing)

    def _outrun(self, node: Node, round: int, peers: Iterable[Peer], seconds: float, *, late: bool) -> None:
        """Record that the round ended without these clients. They are late, unless the quorum ends a round at once."""
        for peer in _by_seat(peers):
            if late or self.rules.grace_seconds:
                self.missed(node, round, peer, TimeoutError(LATE), seconds)
            else:
                self.sampler.note(seat_of(peer), ClientRecord(seconds, round=round))

    async def metrics(self, node: Node, round: int, served: Tensors) -> dict[str, float]:
        """The metrics that clients measure after a round (from 0). Clients that never train are reported separately.

        Emits the metrics of each client as an event, if the settings ask for that.
        """
        wanted = self.learner.metrics.clients
        request = Evaluate(round, served, each=bool(wanted))
        scores = await self.evaluate(node, request)
        found, each = scores.metrics(CLIENT), scores.by_client
        self.evaluated_examples = {CLIENT: scores.num_examples}
        if self.unseen:
            scores = await self.evaluate(node, request, unseen=True)
            found, each = found | scores.metrics(UNSEEN), each | scores.by_client
            self.evaluated_examples[UNSEEN] = scores.num_examples
        if "each" in wanted:
            node.emit(ClientsEvaluated(round + 1, each))
        return found

    async def evaluate(self, node: Node, request: Evaluate, *, unseen: bool = False) -> ClientScores:
        """Let clients evaluate on their own examples: those that train, or with `unseen` those that never do."""
        if self._roll is None and not await self.assemble(node, at_least=0):
            await self.absences.outlast(node)
        there = filter(self._free(node), (seat for seat in self.seats if (seat in self.unseen) is unseen))
        scores = ClientScores(self.learner.metrics, self.learner.tables)
        with_own = self.own is not None and (self.learner.seat in self.unseen) is unseen
        if self.masked_rating is not None:
            cohort = replace(await self._call(node, list(there)), own=with_own)
            if rating := await self.masked_rating(node, cohort, request):
                scores.take(self.learner.seat, Score(rating, {}))
            return scores
        if self.own is not None and with_own:
            await self._score_too(node, self.own, request, scores)
        pulse, asked = Pulse(), 0
        while seats := list(islice(there, AT_ONCE)):
            if asked and pulse.is_due():
                pulse.report(TrainingBeat(request.round, "evaluation", asked, len(self.seats)))
            asked += len(seats)
            batch = await self._call(node, seats)
            await self._score(node, batch, request, scores)
            await self.release(node, batch)
        return scores

    async def finish(self, node: Node, request: Finish) -> None:
        """Send the result to all connected clients.

        Clients that are cut off at this moment get a short time to return for it, but not those that were given up.
        """
        self.overdue.close()
        self.count(node)
        linger = max(_LINGER_SECONDS, self.patience(node))
        seconds = linger + (request.params.nbytes or self.strategy.down.nbytes) * len(self.seats) / _SLOWEST
        since = asyncio.get_running_loop().time() - self.rules.rejoin_seconds
        lost = (peer for peer in self._known.values() if peer.lost_at is not None and peer.lost_at > since)
        peers = {*lost, *await node.meet(self.awake(node), at_least=0)}
        asking = await self._addressed(node, peers, request, linger)
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds), asking as replies:
                async for _ in replies:
                    pass

    async def _score_too(self, node: Node, own: Trainer, request: Evaluate, scores: ClientScores) -> None:
        """Evaluate on the server itself. If that fails, only its score is missing."""
        try:
            score = await own.outbox.score(request.round, request.params)
        except ComputeError as error:
            node.emit(UpdateMissing.because(request.round + 1, node.name, error))
        else:
            scores.take(self.learner.seat, score if self.rules.robust.plain else _once(score))

    async def _score(self, node: Node, clients: Cohort, request: Evaluate, scores: ClientScores) -> None:
        for peer, score in (await self.answers(node, clients, request, request.round)).items():
            if (claimed := max(score.rating.num_examples, score.rating.num_tested)) > self.rules.most_examples:
                reason = f"its score claims {claimed} examples; course.most_examples is {self.rules.most_examples}"
                node.emit(UpdateMissing(request.round + 1, peer.name, reason, "unusable"))
            else:
                scores.take(seat_of(peer), score if self.rules.robust.plain else _once(score))

    async def answers(self, node: Node, clients: Cohort, request: Request[ReplyT], round: int) -> dict[Peer, ReplyT]:
        """The answers in an evaluation that arrive before the deadline. All others are reported as missing."""
        asking, found = await self.asking(node, clients, request), {}
        watch = self._watch(node, round, asking)
        with suppress(TimeoutError):
            async with asyncio.timeout(self._limit) as limit, self._stage(node, watch, asking, limit) as replies:
                async for peer, reply in replies:
                    watch.answered(peer)
                    found[peer] = reply
        for peer, error in asking.failed.items():
            node.emit(UpdateMissing.because(round + 1, peer.name, error))
        for peer in _by_seat(asking.waiting):
            node.emit(UpdateMissing(round + 1, peer.name, LATE, "late"))
        return found


def unseen_seats(seats: Sequence[int], rules: RoundRules, seed: int) -> frozenset[int]:
    """The clients that never train, among all in the order of their seats."""
    count = rules.unseen_of(len(seats))
    return frozenset(Random(seed_of(seed, "unseen")).sample(seats, count) if count else ())


def group_numbers(seats: Iterable[int], rules: RoundRules, seed: int) -> dict[int, int]:
    """The group of each seat, under a robust rule over the sums of groups."""
    drawn = sorted(seats, key=lambda seat: seed_of(seed, "group", seat))
    return {seat: place % rules.robust.groups for place, seat in enumerate(drawn)}


def _once(score: Score) -> Score:
    """The same score with a weight of at most 1."""
    rating = replace(score.rating, num_examples=min(1, score.rating.num_examples))
    return Score(rating.with_tested(min(1, rating.num_tested)), score.clients)


def _tell_late(node: Node, peers: Iterable[Peer], news: UpdateLate) -> None:
    # In a simulation without pings, a further message would shift the jitter, and so change who meets a deadline.
    if math.isfinite(node.settings.session.silence_seconds) and (late := _by_seat(peers)):
        node.spawn(node.tell_all(late, news))  # their links may be congested


def _shorten(limit: asyncio.Timeout, seconds: float) -> None:
    """End the timeout in `seconds`, unless it ends earlier."""
    until = asyncio.get_running_loop().time() + seconds
    limit.reschedule(min(limit.when() or math.inf, until))


def _by_seat(peers: Iterable[Peer]) -> list[Peer]:
    return sorted(peers, key=lambda peer: (peer.seat is None, peer.seat, peer.id))
