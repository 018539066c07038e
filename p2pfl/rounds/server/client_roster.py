"""The server's roster of clients: which ones there are, which can be asked now, and the waits for the others."""

import asyncio
import math
from collections.abc import Callable, Iterable, Sequence, Set
from contextlib import suppress
from dataclasses import replace
from random import Random

from p2pfl.errors import require
from p2pfl.node.events import UpdateMissing
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.waiting import missing_seats
from p2pfl.node.waits.lateness import PATIENT_SECONDS
from p2pfl.node.waits.pace import Pace
from p2pfl.rounds.algorithm import RoleState
from p2pfl.rounds.learner import Learner, seed_of
from p2pfl.rounds.script_hooks import script_of
from p2pfl.rounds.server.absences import Absences
from p2pfl.rounds.server.client import Trainer
from p2pfl.rounds.server.deadline import AdaptiveDeadline
from p2pfl.rounds.server.exclusion import Attendance
from p2pfl.rounds.server.founders import Founders
from p2pfl.rounds.server.overdue import OverdueRequests
from p2pfl.rounds.server.roll_call import Opening, RollCall
from p2pfl.rounds.server.round_rules import RoundRules
from p2pfl.rounds.server.script_sites import ScriptSites
from p2pfl.rounds.server.strategy import Strategy, averaging
from p2pfl.rounds.server.summed_state import Contributors

__all__ = ["ClientRoster", "unseen_seats"]


class ClientRoster:
    """The clients of one server, by seat. It is the lowest layer of `Clients`; see clients.py."""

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
        self._is_among_peers = pace is not None
        self._roll: RollCall | None = None
        if isinstance(seats, Opening):
            self._roll = RollCall(rules, self._known, trains, opening=seats, pace=self.pace)
        self.absences = self._roll or Absences(rules, self._known, trains, self.unseen, pace=self.pace)
        self._attendance = Attendance(rules.exclude_after)
        self.sampler = rules.sampling.sampler()
        self.contributors = Contributors() if self.strategy.summed else None
        """The clients whose states the server's half has added up, or None if the algorithm adds no states."""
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
        self.founders: Founders | None = None
        """Only with masked sums, in a run that has the rule on absences."""

    def is_needed(self, seat: int) -> bool:
        """Whether the others refuse a sum without this client. Then it is asked, however often it has failed."""
        return self.founders is not None and self.founders.needs_seat(seat)

    def follow_script(self, node: Node, nested_waits: int) -> None:
        """In a script's course, treat the clients as a group treats its members. Call it before the first round.

        `nested_waits`: see Pace.
        """
        script = script_of(node)
        if not script.traits.waits_like_peers:
            return
        if "exclude_after" in script.traits.lifted_limits:
            self._attendance = Attendance(after=0)
        if "most_examples" in script.traits.lifted_limits:
            self.rules = replace(self.rules, most_examples=math.inf)
        self.sites = ScriptSites(node, script, self.seats, self.pace, self.rules.rejoin_seconds)
        self.pace.nested_waits = nested_waits
        self.overdue.on_free = node.notify_change
        self.follow_sites()
        node.spawn(self.sites.follow())

    def follow_sites(self) -> None:
        """Take in the sites of a script that have joined, and forget those that have retired."""
        if self.sites is not None and self.sites.seats != self.seats:
            self._take_seats(self.sites.seats)
            self._awake = None

    def _take_seats(self, seats: tuple[int, ...]) -> None:
        self.seats = seats
        self.trainers = seats if self.own is None else tuple(sorted((*seats, self.learner.seat)))
        self.total = len(self.trainers)

    def present_trainers(self) -> tuple[int, ...]:
        """`trainers`, also while a round waits."""
        self.follow_sites()
        return self.trainers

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

    def begin_attempt(self, round: int) -> None:
        """See `ScriptSites.begin_attempt`."""
        if self.sites is not None:
            self.sites.begin_attempt(round)
            self.follow_sites()

    def state(self) -> RoleState:
        """An adaptive deadline, and the clients of an open course. A restarted server gives them time to return."""
        deadline = {} if self._deadline is None else self._deadline.state()
        if self._roll is None:
            return deadline
        return {"seats": " ".join(map(str, self.seats)), **deadline}

    def resume(self, state: RoleState) -> None:
        """Restore a state."""
        if self._roll is not None:
            self.seats = tuple(map(int, str(state["seats"]).split()))
        if self._deadline is not None:
            self._deadline.resume(state)
            self.rules = replace(self.rules, deadline_seconds=self._deadline.seconds)

    def count(self, node: Node) -> None:
        """In an open course, take the clients that are linked now as all clients."""
        self.follow_sites()
        if self._roll is not None:
            self._take_seats(self._roll.call(node))
            self._awake = self.seats

    def awake(self, node: Node) -> tuple[int, ...]:
        """Seats that stay connected. All others are started on demand; see Membership.on_call."""
        if self._awake is None:
            self._awake = tuple(seat for seat in self.seats if not node.members.on_call(seat))
            self.absences.awake = self._awake
            self.absences.asleep = len(self.seats) - len(self._awake)
            require(
                self.sampler.lazy or len(self._awake) == len(self.seats),
                f"course.sampler is {self.rules.sampling.name!r}, which needs all clients in memory, but here they "
                "are started on demand; set it to 'uniform', or simulate fewer clients",
            )
        return self._awake

    def _has_sleepers(self, node: Node) -> bool:
        """Whether any client is started on demand."""
        return len(self.awake(node)) < len(self.seats)

    def patience(self, node: Node) -> float:
        """Seconds to wait for a client that is cut off; 0 for those on demand, which do not return by themselves."""
        return self.rules.rejoin_seconds if len(self.awake(node)) == len(self.seats) else 0.0

    def available(self, node: Node) -> int:
        """The number of clients that train and can be asked now."""
        self.count(node)
        return len(self.present(node))

    def present(self, node: Node) -> list[int]:
        """The seats that train and can be asked now."""
        return list(filter(self._there(node), self.trainers))

    def _there(self, node: Node) -> Callable[[int], bool]:
        """A test of whether a seat can be asked now: it is the server's own, can be woken, or is linked."""
        own = None if self.own is None else self.learner.seat
        return lambda seat: seat == own or node.members.would_wake(seat) or node.at(seat) is not None

    def _free(self, node: Node) -> Callable[[int], bool]:
        """`_there`, without the clients that still work on an overdue request, if the others are enough."""
        there = self._there(node)
        busy = self.overdue.by_seat.keys()
        if not busy or len(self.present(node) - busy) < self.rules.min_clients:
            return there
        return lambda seat: (seat not in busy or self.is_needed(seat)) and there(seat)

    async def assemble(self, node: Node, at_least: int) -> bool:
        """Wait until `at_least` clients are available: linked, or asleep. Returns whether all are."""
        awake = self.awake(node)
        asleep = len(self.seats) - len(awake)
        linked = await node.meet(awake, at_least=at_least - asleep)
        self._known |= {peer.seat: peer for peer in linked if peer.seat is not None}
        return len(linked) == len(awake)

    async def begin(self, node: Node) -> None:
        """Wait for the clients with which a course begins."""
        if self._roll is not None:
            await self._roll.begin(node)
        elif self.sites is not None and not self.rules.min_clients:
            # All scripts have reached their loops, so a site that stays away for this long has died since.
            await self.reassemble(node)
            if not script_of(node).has_later_sites:  # a restored server has begun long ago
                await self.reassemble(node, PATIENT_SECONDS - self.rules.rejoin_seconds)
        else:
            await self.assemble(node, self._needed_to_begin)

    @property
    def _needed_to_begin(self) -> int:
        """The number of other nodes that the first round needs. A server that trains counts towards `min_clients`."""
        if not self.rules.min_clients:
            return len(self.seats)
        return self.rules.min_clients if self.own is None else self.rules.min_clients - 1

    async def reassemble(self, node: Node, seconds: float = 0.0) -> None:
        """Wait for the clients after a restart, for at most `rejoin_seconds`, or `seconds` if that is longer."""
        with suppress(TimeoutError):
            async with asyncio.timeout(max(seconds, self.rules.rejoin_seconds)):
                if self._roll is None:
                    await self.assemble(node, len(self.seats))
                else:
                    await node.meet(self.seats)

    async def await_another(self, node: Node, why: str) -> None:
        """Wait until one more client is available."""
        before = self.available(node)
        with node.waiting(f"one more peer, as {why}", kind="too_few") as reword:
            while (now := self.available(node)) <= before:
                before = now  # a client that restarts may ask for fewer
                node.want(self.seats)
                if away := [seat for seat in self.seats if node.at(seat) is None]:
                    reword(f"{missing_seats(node, away, 1)}, as {why}")
                # `Node.linked_to` usually ends this wait.
                await node.change()

    async def _attend(self, node: Node) -> None:
        """Wait until a round can begin, and note which clients are there."""
        if self._roll is not None:
            await self.absences.wait(node)
            self.count(node)
        elif not await self.assemble(node, at_least=0):
            await self.absences.wait(node)
            await self.assemble(node, at_least=0)  # notes those that have come


def unseen_seats(seats: Sequence[int], rules: RoundRules, seed: int) -> frozenset[int]:
    """The clients that never train, among all in the order of their seats."""
    count = rules.unseen_of(len(seats))
    return frozenset(Random(seed_of(seed, "unseen")).sample(seats, count) if count else ())
