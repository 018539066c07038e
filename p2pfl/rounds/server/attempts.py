"""Tries a round again until it has updates. An attempt without any uses up no round.

On hosts the leader waits as long as it takes, because somebody can mend a sick client. It gives a round up only if the
course itself is at fault: the model has diverged, or no client has ever been able to train. A simulation gives up any
round after a while, since nobody mends anything there. A script's round is never given up because its sites are away or
abstain: they return in a simulation too, and the program around the course decides when to stop waiting.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Set
from dataclasses import dataclass

from p2pfl.node.events import AggregationFailed, Event, Trouble, WaitKind
from p2pfl.node.node import Node
from p2pfl.node.waiting import missing_seats
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.rounds.script_hooks import script_of
from p2pfl.rounds.server.clients import Clients
from p2pfl.rounds.server.cohorts import Cohort
from p2pfl.rounds.server.collector import Collected
from p2pfl.rounds.server.script_sites import ScriptSites
from p2pfl.sums.retries import Retries
from p2pfl.text import some

__all__ = ["RoundAttempts", "RoundHeldUp", "RoundRetried"]

_MAX_PAUSE_SECONDS = 30.0
_HOPELESS_RETRIES = 2
_SIMULATED_RETRIES = 26  # their pauses take ten minutes


@dataclass(frozen=True, slots=True)
class RoundRetried(Event):
    """An attempt at a round has brought no sum, so the round is tried again. Rounds count from 1."""

    round: int
    reason: str

    def __str__(self) -> str:
        return f"round {self.round} is tried again: {self.reason}"


@dataclass(frozen=True, slots=True)
class RoundHeldUp(Trouble):
    """The attempts at a round keep failing. They go on until enough nodes are healthy. Rounds count from 1."""

    round: int
    reason: str

    def __str__(self) -> str:
        return f"WARNING: round {self.round} keeps failing, and is tried until it succeeds: {self.reason}"


Announce = Callable[[Node, RoundRetried | RoundHeldUp], Awaitable[None]]


class RoundAttempts:
    """The attempts of one leader."""

    def __init__(self, clients: Clients, fewest: int) -> None:
        """`fewest`: the updates that a sum needs."""
        self._clients = clients
        self._fewest = max(fewest, clients.rules.min_clients)
        self._retries: Retries[int] = Retries(_MAX_PAUSE_SECONDS)
        self.demanded = 0
        """See `Aggregation.demanded`."""
        self._excused = 0  # of the retries: those for which a script's sites were away or have abstained
        self._abstained = 0  # the sites that had abstained before the last attempt
        self._announced: set[Event] = set()
        self._spent: dict[int, str] = {}  # the names of clients without a privacy budget, by seat

    async def cohort(self, node: Node, round: int) -> Cohort:
        """The clients of a further attempt."""
        if not (self._retries.count or self._abstained):
            return await self._clients.cohort(node, round)
        return await self._clients.redraw(node, round, self._retries.count, but=self._retries.left_out)

    def note_spent(self, collected: Collected) -> None:
        """Remember the clients that have refused an attempt for their privacy budget."""
        self._spent |= {seat: each.peer for seat, each in self._clients.missing.items() if each.is_spent}
        for seat in self._spent.keys() & collected.senders:  # its host has raised the limit
            del self._spent[seat]

    def too_many_spent(self, needed: int) -> str:
        """The clients without a privacy budget, if the others are fewer than a sum needs; otherwise empty."""
        spent = [self._spent[seat] for seat in self._clients.trainers if seat in self._spent] if self._spent else []
        return some(spent) if self._clients.total - len(spent) < needed else ""

    async def go_on(
        self, node: Node, round: int, asked: Set[int], collected: Collected, announce: Announce, *, is_first: bool
    ) -> bool:
        """Whether to try a round again, after an attempt with these seats. If so, this returns after a pause.

        `is_first`: whether the course has had no update so far. `announce` gets each new reason for a retry. It is not
        kept, since a leader in a reference cycle would hold its models until a garbage collection.
        """
        sites = self._clients.sites
        has_failed = not collected.count and self._retries.count > 0  # one retry usually mends the loss of a site
        script_of(node).note_attempt(keeps_failing=has_failed)
        if collected.must_repeat:
            return True
        if collected.count:
            self._retries.reset()
            self._announced.clear()
            self._excused = 0
            self._abstained = 0
            return False
        missing = self._clients.missing
        abstained = self._clients.abstained
        has_new_abstentions = len(abstained) > self._abstained
        self._abstained = len(abstained)
        if has_new_abstentions and not missing and not self.lacks_sites():
            return True  # nothing has failed, and others can be drawn
        relinked = set() if sites is None else sites.relinked()  # others may wait for these in a pooled call
        failed = {seat for seat in missing.keys() - relinked if not self._clients.is_needed(seat)}
        self._retries.note(failed, set(self._clients.present(node)) - abstained, self._fewest)
        if sites is not None and self._is_excused(sites):
            self._excused += 1
        if self._retries.count > self._patience(asked - abstained, is_first=is_first):
            if collected.failure:
                node.emit(AggregationFailed(round + 1, collected.failure))
            return False
        names = some([missing[seat].peer for seat in sorted(missing)])
        reason = (collected.failure or "it has no update") + (f"; missing: {names}" if names else "")
        is_held_up = self._retries.is_lasting and bool(missing or not abstained)  # the weight 0 is not a failure
        event = (RoundHeldUp if is_held_up else RoundRetried)(round + 1, reason)
        if event not in self._announced:
            self._announced.add(event)
            await announce(node, event)
        awaited = f"{names or 'the cause'} to recover, to try round {round + 1} again"
        if sites is None:
            await self._pause(node, awaited)
        else:
            await self._await_sites(sites, round, awaited)
        return True

    @property
    def _needed(self) -> int:
        return max(self._fewest, self.demanded)

    def lacks_sites(self) -> bool:
        """Whether too few of a script's sites can be expected to give an update to a further attempt."""
        clients = self._clients
        assert clients.sites is not None, "only a script's course has sites"
        unable = {seat for seat in clients.seats if not clients.sites.is_expected(seat)}
        unable |= clients.abstained
        unable |= {seat for seat, each in clients.missing.items() if each.cause == "late"}
        if self._retries.is_lasting:
            unable |= clients.missing.keys() - clients.sites.relinked()
        return len(set(clients.trainers) - unable) < self._needed

    def _is_excused(self, sites: ScriptSites) -> bool:
        """Whether sites that were away, or have abstained, may be why an attempt has failed."""
        clients = self._clients
        is_any_away = clients.available(sites.node) < clients.total or bool(sites.relinked())
        is_any_late = any(each.cause == "late" for each in clients.missing.values())
        are_too_few = clients.total - len(sites.abstained) < self._needed
        return is_any_away or is_any_late or are_too_few or any(map(clients.is_needed, sites.abstained))

    def _patience(self, asked: Set[int], *, is_first: bool) -> float:
        """The number of retries after which a round is given up."""
        sites = self._clients.sites
        missing = self._clients.missing
        if sites is not None:  # a site that restarts fails the rest of its session, which says nothing about the course
            relinked = sites.relinked()
            missing = {seat: each for seat, each in missing.items() if each.cause != "late" and seat not in relinked}
        causes = [each.cause for each in missing.values() if each.cause != "lost"]
        has_diverged = 2 * causes.count("unusable") > len(asked)
        has_never_worked = is_first and len(causes) >= len(asked)
        if (has_diverged or has_never_worked) and (sites is None or causes):
            return _HOPELESS_RETRIES
        is_virtual = getattr(asyncio.get_running_loop(), "is_virtual", False)
        return _SIMULATED_RETRIES + self._excused if is_virtual else math.inf

    async def _await_sites(self, sites: ScriptSites, round: int, awaited: str) -> None:
        """The pause in a script's course. A site that returns ends it, since the others may wait for that site."""
        node, clients = sites.node, self._clients
        away = [seat for seat in clients.seats if node.at(seat) is None]
        lacking = min(self._needed - clients.available(node), len(away))
        seconds: float | None = self._retries.pause
        kind: WaitKind = "other"
        lacked_weights = sites.hooks.lacks_weights
        if lacking > 0 and not any(map(sites.is_expected, away)) and not clients.rules.min_clients:
            awaited = missing_seats(node, away, lacking)
            seconds = None
        elif sites.abstained and not clients.missing:
            awaited = f"more sites with a weight above 0 in round {round + 1}"
            kind = "quiet"
            if lacked_weights:  # each attempt sends the model to all sites, and a quiet spell may last for days
                seconds = None

        def is_unchanged() -> bool:
            has_new_weights = lacked_weights and not sites.hooks.lacks_weights
            return not (has_new_weights or sites.relinked())

        with node.waiting(awaited, kind=kind):
            await wait_while(node, is_unchanged, seconds)

    async def _pause(self, node: Node, awaited: str) -> None:
        """End a long pause early if a client comes or goes, as one does that is mended by a restart."""
        if not self._retries.is_lasting:
            await asyncio.sleep(self._retries.pause)
            return
        before = self._clients.available(node)
        with node.waiting(awaited):
            await wait_while(node, lambda: self._clients.available(node) == before, self._retries.pause)
