"""Draws the clients that a round asks, wakes those that are started on demand, and lets them go again."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from random import Random

from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.replies import Calls
from p2pfl.node.seats import seat_of
from p2pfl.rounds.learner import seed_of
from p2pfl.rounds.messages import Evaluate, Rating
from p2pfl.rounds.server.absences import RoundRepeated
from p2pfl.rounds.server.client_roster import ClientRoster
from p2pfl.rounds.server.profiles import ProfileCollector
from p2pfl.rounds.server.round_rules import RoundRules
from p2pfl.sums.trees.digits import MOST_MEMBERS

__all__ = ["Cohort", "CohortDraws", "group_numbers"]

_PAUSE_SECONDS = 1.0  # between two draws that find nobody, since nothing signals the return of a sleeping client
_OUTRUN_TURNS = 0.125  # small, since a quorum outruns somebody in every round, and each new sum of states costs rounds


@dataclass(frozen=True, slots=True)
class Cohort:
    """The clients that a round asks."""

    peers: tuple[Peer, ...]  # by seat
    own: bool = False  # whether the server also trains in this round
    calls: Calls | None = None  # the links to `peers`, if these are on call and can be asked only once
    absent: tuple[int, ...] = ()  # the seats of a script's sites that are asked as soon as they can be

    def __len__(self) -> int:
        return len(self.peers) + self.own + len(self.absent)


class CohortDraws(ClientRoster):
    """Draws cohorts from the roster. Each draw is seeded by its round, so that it can be repeated."""

    profiles: ProfileCollector | None = None
    """Asks clients before they are first drawn, in a course with `course.ask`."""
    masked_rating: Callable[[Node, Cohort, Evaluate], Awaitable[Rating | None]] | None = None
    """With masked sums: gets the mean metrics of a cohort."""

    async def cohort(self, node: Node, round: int, *salt: object, many: int | None = None) -> Cohort:
        """Draw the clients that this round asks, among those that are available. Waits while there are too few.

        `salt`: further seeds for the draw; `many`: how many clients, instead of the number in the rules.

        Waits for clients that were cut off a short time ago. Leaves out clients that keep failing, if there are others.
        """
        self.follow_sites()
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

    async def draw(self, node: Node, round: int, many: int, *salt: object, but: Collection[int] = ()) -> Cohort:
        """Draw `many` available clients that are not excluded, or all if there are fewer. Never draws `but`."""
        if self.profiles is not None:
            new = [seat for seat in self.seats if seat not in self.sampler.told]
            if new:
                self.sampler.told |= await self.profiles.ask(node, new, self.rules)
        there = self._free(node)

        def admits(seat: int) -> bool:
            return there(seat) and self._attendance.admits(seat, round) and seat not in but

        rng = Random(seed_of(self.learner.seed, "cohort", *salt, round))
        return await self._call(node, self.sampler.draw(self.trainers, admits, many, rng))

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

    async def _call(self, node: Node, drawn: Collection[int]) -> Cohort:
        """The cohort of these seats. Clients that are started on demand are woken."""
        own = self.own is not None and self.learner.seat in drawn
        seats = [seat for seat in drawn if not own or seat != self.learner.seat]
        calls = None if node.caller is None else node.caller(seats)
        if calls is not None:
            return Cohort(calls.peers, own, calls)
        return Cohort(tuple(await node.call(seats)), own)

    async def release(self, node: Node, cohort: Cohort) -> None:
        """Let the clients of a cohort go that are started on demand."""
        if cohort.calls is None:
            await self.dismiss(node, cohort.peers)
        else:
            await cohort.calls.close()

    async def dismiss(self, node: Node, peers: Iterable[Peer]) -> None:
        """Let the clients sleep that are started on demand."""
        await node.dismiss(peer for peer in peers if peer.seat is not None and node.members.on_call(peer.seat))

    def ranks_in(self, cohort: Cohort) -> list[int]:
        """The seats of a cohort, in the order in which their updates are added.

        Sites that are no longer expected come last, since all updates behind a missing one wait in memory.
        """
        own = [self.learner.seat] if cohort.own else []
        expected = [] if self.sites is None else list(filter(self.sites.is_expected, cohort.absent))
        unexpected = [seat for seat in cohort.absent if seat not in expected]
        ranks = sorted([*map(seat_of, cohort.peers), *own, *expected]) + unexpected
        if self.sites is not None and self.sites.hooks.traits.can_grow:  # a newcomer may enter the round
            ranks += sorted(set(range(MOST_MEMBERS + 1)).difference(ranks))
        return ranks

    def seats_in(self, cohort: Cohort) -> set[int]:
        """The seats of a cohort, with the server's own if it trains in it."""
        return {*map(seat_of, cohort.peers), *([self.learner.seat] if cohort.own else [])}

    def missed_turns(self, node: Node, cohort: Cohort, senders: Collection[int]) -> dict[int, float]:
        """By seat, the turns that the clients in a sum of states have missed in a round with these senders.

        One that is away misses its chance of being drawn. Being outrun in a round with enough updates counts little.
        """
        assert self.contributors is not None, "only a sum of states counts turns"
        is_full = len(senders) >= self.rules.enough(self.total)
        missed = dict.fromkeys(self.seats_in(cohort), _OUTRUN_TURNS if is_full else 1.0)
        missed |= dict.fromkeys(self.contributors.absent(self.present(node)), self.rules.asked(self.total) / self.total)
        return {seat: turns for seat, turns in missed.items() if seat not in senders}

    def must_repeat(self, node: Node, round: int, updates: int, failed: Mapping[Peer, Exception]) -> bool:
        """Whether a round has lost so many clients that it begins again."""
        if self._asks_absent and not self.rules.min_clients:  # the round itself has waited out the outage
            return False
        if updates < self.rules.enough(self.total) and self.absences.spoil(node, updates, failed):
            node.emit(RoundRepeated(round + 1, updates))
            return True
        return False


def group_numbers(seats: Iterable[int], rules: RoundRules, seed: int) -> dict[int, int]:
    """The group of each seat, under a robust rule over the sums of groups."""
    drawn = sorted(seats, key=lambda seat: seed_of(seed, "group", seat))
    return {seat: place % rules.robust.groups for place, seat in enumerate(drawn)}
