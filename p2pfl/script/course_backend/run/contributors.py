"""The record of who is in each round's mean. The node that makes a mean writes it, and a site can ask again and again.

Edge servers report to the hub, which alone knows whether their means have reached the global model.
"""

import asyncio
from contextlib import closing, suppress
from copy import deepcopy
from dataclasses import dataclass, field, replace

import msgspec

from p2pfl.bounds import ENDLESS
from p2pfl.course.building.seats import build_topology
from p2pfl.errors import JournalError, RemoteProtocolError
from p2pfl.journal.json_lines import Lines
from p2pfl.node.peer import Peer
from p2pfl.rounds.durable import NotDurable
from p2pfl.rounds.script_hooks import MadeMean
from p2pfl.script.course_backend.run.course import ScriptCourse
from p2pfl.script.course_backend.run.meeting import ScriptMeeting
from p2pfl.script.course_backend.run.messages import NewsTaken
from p2pfl.script.course_backend.run.record import RunHome
from p2pfl.script.course_backend.run.results import ScriptResults
from p2pfl.system.atomic import sync_descriptor
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["ContributorLog", "MeanRecord", "MissTally", "StoredContributors"]

_MEANS = "means.jsonl"
_KEPT = 500  # entries of an endless run. A site asks for that of its own round, which is seldom behind at all.
_SLACK = 100  # further ones, so that the file is seldom written anew


@dataclass(frozen=True, slots=True)
class _Entry:
    """One mean. Its `round` counts from 0, as the node in the seat `maker` counts."""

    maker: int
    round: int
    seats: tuple[int, ...]
    ids: tuple[str, ...]
    weight: float


@dataclass(frozen=True, slots=True)
class MissTally:
    """The means that lack a site, up to some round. It covers the sites whose means one node makes."""

    total: int = 0
    """The number of all means."""
    misses: tuple[tuple[int, int], ...] = ()
    """The seats that any mean lacks, each with the number of those means."""
    streak: int = 0
    """The number of the latest means in a row that lack the site which has asked."""


@dataclass(slots=True)
class _Count:
    """The same for all those sites, as it grows round by round."""

    rounds: int = 0
    total: int = 0
    misses: dict[int, int] = field(default_factory=dict)
    streaks: dict[int, int] = field(default_factory=dict)
    seen: set[int] = field(default_factory=set)  # A newcomer has missed nothing before its first mean.


@dataclass(frozen=True, slots=True)
class _Earlier:
    """The first line of an endless run's file: the count of the means whose entries are gone."""

    earlier: _Count


class ReportMean(Request[NewsTaken], reveals=Reveals.RANGES, task="record a round"):
    """An edge server has made this mean, and passes it on once it is recorded."""

    entry: _Entry


class MeanRecord(Message, reveals=Reveals.RANGES):
    """The sites whose updates of a round have reached a site's model through its own server, or from its neighbours."""

    seats: tuple[int, ...] = ()
    ids: tuple[str, ...] = ()
    members: int = 0
    """The number of sites in that model's mean, also below other edges."""
    weight: float = 0.0
    """Their total weight; 0 if it is unknown."""
    rounds: int = 0
    """The number of the scripts' rounds that have a mean so far."""
    tally: MissTally | None = None
    """Up to this round. None if the course has none; see `ScriptCourse.has_tally`."""
    lost: int = 0
    """The number of the mean's absent sites that have no link to the server."""
    last_counted: int = 0
    """The latest round up to this one, from 1, whose mean has the seat that has asked; 0 if none is on record."""

    def without(self, idle: set[int]) -> MeanRecord:
        """The same without these seats, whose models have been mixed, but not changed."""
        kept = {seat: peer_id for seat, peer_id in zip(self.seats, self.ids, strict=False) if seat not in idle}
        return replace(self, seats=tuple(kept), ids=tuple(kept.values()))


class AskRecord(Request[MeanRecord], reveals=Reveals.NOTHING, task="name the sites of a round"):
    """Name the sites in the mean of this round of the sender's script."""

    round: int


class StoredContributors:
    """The record in the folder of a run."""

    def __init__(self, course: ScriptCourse, home: RunHome) -> None:
        """Raises JournalError."""
        self.rounds = 0
        """See MeanRecord."""
        self._course = course
        self._home = home
        self._topology = build_topology(course.config())
        self._tree = self._topology.union
        self._edge_rounds = course.shape.settings.edge_rounds or 1
        self._entries: dict[tuple[int, int], _Entry] = {}  # by maker and round
        self._counts: dict[int, _Count] = {}  # by maker; with these, no request has to go through all rounds
        self._earlier = _Count()
        lines = bytes(home.disk.read(_MEANS) or b"").splitlines()
        with suppress(ValueError, IndexError):
            self._earlier = msgspec.json.decode(lines[0], type=_Earlier).earlier
        for line in lines:
            with suppress(ValueError):  # a line that a crash has cut belongs to a round that was not committed
                self._remember(msgspec.json.decode(line, type=_Entry))

    def server_of(self, seat: int) -> int:
        """The seat that makes the means of this one."""
        if not self._course.has_server:
            return seat
        if len(self._course.coordinators) <= 1:
            return 0
        return self._tree.parent(seat) or 0

    def sites_beside(self, seat: int) -> list[int]:
        """The sites whose means are made by the same node as those of this seat. In gossip, that is the seat alone."""
        maker = self.server_of(seat)
        return [each for each in self._course.first_sites if self.server_of(each) == maker]

    def record_for(self, seat: int, round: int) -> MeanRecord:
        # The number comes from a peer, which must not keep this node searching.
        earlier = range(min(round, self.rounds + self._edge_rounds), self._earlier.rounds - 1, -1)
        last_counted = next((each + 1 for each in earlier if seat in self._mean_of(seat, each).seats), 0)
        return replace(self._mean_of(seat, round), tally=self._tally_for(seat, round + 1), last_counted=last_counted)

    def _tally_for(self, seat: int, rounds: int) -> MissTally | None:
        # Some algorithms of gossip record no mean at all, and their sites have missed nothing.
        if not self._course.has_tally or not self._entries:
            return None
        # The number comes from a peer, which must not keep this node counting.
        rounds = min(rounds, (self._home.facts.rounds or 0) * self._course.trainings)
        maker = self.server_of(seat)
        if rounds < self._earlier.rounds:
            return None
        count = self._counts.get(maker) or self._counts.setdefault(maker, deepcopy(self._earlier))
        if count.rounds > rounds:  # a straggler asks
            count = deepcopy(self._earlier)
        while count.rounds < rounds:
            self._count_round(count, seat)
        return MissTally(count.total, tuple(sorted(count.misses.items())), count.streaks.get(seat, 0))

    def _count_round(self, count: _Count, seat: int) -> None:
        inside = self._mean_of(seat, count.rounds).seats
        count.rounds += 1
        # A star that has no site in a round has made no mean. Elsewhere, the other edges or sites have made theirs.
        if not inside and self._course.has_server and self.server_of(seat) == 0:
            count.streaks = {}
            return
        if self._course.shape.can_grow:
            count.seen.update(inside)
        missing = count.seen.union(self.sites_beside(seat)).difference(inside)
        count.total += 1
        count.misses |= {each: count.misses.get(each, 0) + 1 for each in missing}
        count.streaks = {each: count.streaks.get(each, 0) + 1 for each in missing}

    def _mean_of(self, seat: int, round: int) -> MeanRecord:
        empty = MeanRecord(rounds=self.rounds)
        if (own := self._entries.get((self.server_of(seat), round))) is None:
            return empty
        top = own
        while self._course.has_server and top.maker and (top.round + 1) % self._edge_rounds == 0:
            above = self._entries.get((self.server_of(top.maker), top.round // self._edge_rounds))
            if above is None or top.maker not in above.seats:
                return empty
            top = above
        return MeanRecord(own.seats, own.ids, self._sites_in(top), top.weight, self.rounds)

    def _sites_in(self, entry: _Entry) -> int:
        last_of_edges = (entry.round + 1) * self._edge_rounds - 1
        count = 0
        for seat in entry.seats:
            if seat in self._course.site_seats:
                count += 1
            elif (below := self._entries.get((seat, last_of_edges))) is not None:
                count += self._sites_in(below)
        return count

    def _forget_oldest(self) -> bytes:
        """Add the oldest means of a star to the count of the earlier ones. Returns the new content of the file."""
        while len(self._entries) > _KEPT:
            round = self._earlier.rounds
            self._count_round(self._earlier, self._course.sites[0])
            self._entries.pop((0, round), None)
        self._counts = {}
        return msgspec.json.Encoder().encode_lines([_Earlier(self._earlier), *self._entries.values()])

    def _remember(self, entry: _Entry) -> None:
        """A round that is made again after a crash replaces its entry."""
        self._entries[entry.maker, entry.round] = entry
        # A count that has this round already is outdated. The hub's own entry concerns those of all its edges.
        if entry.round < self._earlier.rounds:  # The server has lost all its later rounds.
            self._earlier = _Count(entry.round)
        if entry.maker == self._home.facts.seat:
            self.rounds = (entry.round + 1) * self._course.trainings
            self._counts = {maker: count for maker, count in self._counts.items() if count.rounds < self.rounds}
        elif entry.maker in self._counts and self._counts[entry.maker].rounds > entry.round:
            del self._counts[entry.maker]


class ContributorLog(StoredContributors):
    """The role that keeps the record: at the hub, and in gossip at each site."""

    def __init__(self, meeting: ScriptMeeting, results: ScriptResults) -> None:
        """Raises JournalError."""
        super().__init__(meeting.course, meeting.home)
        self._meeting = meeting
        self._results = results
        self._node = meeting.node

    def skip_to(self, rounds: int) -> None:
        """The server goes on after so many rounds, although it has lost the records of some."""
        self.rounds = rounds

    def is_reachable(self, seat: int) -> bool:
        """Whether this hub has links to all edge servers above a site."""
        edge = self.server_of(seat)
        return edge == 0 or (self._node.at(edge) is not None and self.is_reachable(edge))

    async def note(self, mean: MadeMean) -> None:
        """Record a mean of this node, before anybody gets its model."""
        seats = tuple(sorted(mean.seats))
        weight = mean.weight if self._course.shape.noise.plain else 0.0  # sites get it, and no noise covers it
        entry = _Entry(self._meeting.seat, mean.round, seats, self._ids_at(seats), weight)
        if self._course.has_server and entry.maker:
            await self._meeting.ask_hub(ReportMean(entry))
        else:
            await self._write(entry)
        self._meeting.roster.note_mean(seats)
        if seats and entry.maker not in self._course.sites and set(seats) <= set(self._course.sites):
            self._results.note_mean(mean.round, seats, self.absent_from(mean.round, seats))
            self._results.curves.missing["lost"] += self._lost_in(mean.round, seats)

    def _lost_in(self, round: int, seats: tuple[int, ...]) -> int:
        """A site that is linked may only have had no weight. If it was late, an UpdateMissing has said so."""
        own = self._meeting.seat
        absent = self.absent_from(round, seats) - {own} if seats else ()
        return sum(self.server_of(seat) == own and self._node.at(seat) is None for seat in absent)

    def _record_with_losses(self, seat: int, round: int) -> MeanRecord:
        record = self.record_for(seat, round)
        return replace(record, lost=self._lost_in(round, record.seats))

    def absent_from(self, round: int, seats: tuple[int, ...]) -> set[int]:
        """The sites that belong in a mean with these seats, and are not in it. A retired one belongs in none."""
        if not self._course.has_tally:
            return set()
        if self._course.has_server:
            maker = self.server_of(seats[0])
            others = set(self._meeting.roster.expected).difference(seats)  # usually none; each site asks in each round
            return {seat for seat in others if self.server_of(seat) == maker}
        own = self._meeting.seat
        neighbours = self._topology.at(round).senders(own) if self._course.is_in_step else ()
        return {own, *neighbours}.difference(seats)

    async def fetch(self, round: int) -> MeanRecord:
        """The record for this site's script. Call it with a later model in hand, so that the round is committed."""
        if self._course.has_server and self._meeting.seat:
            return await self._meeting.ask_hub(AskRecord(round))
        return self._record_with_losses(self._meeting.seat, round)

    def _ids_at(self, seats: tuple[int, ...]) -> tuple[str, ...]:
        return tuple(member.id for member in map(self._node.members.last_at, seats) if member is not None)

    async def _write(self, entry: _Entry) -> None:
        def append() -> None:
            with closing(Lines(self._meeting.home.path / _MEANS, "a")) as lines:
                lines.add(msgspec.json.encode(entry).decode())
                sync_descriptor(lines.fileno())

        try:
            await asyncio.to_thread(append)
        except OSError as error:  # like the round itself, it then lives only in memory
            self._node.emit(NotDurable(f"the record of round {entry.round + 1}", str(error)))
        self._remember(entry)
        if self._home.facts.rounds == ENDLESS and len(self._entries) >= _KEPT + _SLACK:
            with suppress(JournalError):  # the file is then only longer, and the next line reports the disk
                await self._home.disk.write(_MEANS, self._forget_oldest())

    @ReportMean.handler
    async def take_report(self, report: ReportMean, peer: Peer) -> NewsTaken:
        entry = report.entry
        is_edge = entry.maker == self._meeting.seat_of(peer) and entry.maker in self._course.coordinators
        if self._meeting.seat or not is_edge or not set(entry.seats) <= set(self._tree.children(entry.maker)):
            raise RemoteProtocolError("only an edge server reports means, and only those of its own sites")
        await self._write(entry)
        return NewsTaken()

    @AskRecord.handler
    async def give_record(self, request: AskRecord, peer: Peer) -> MeanRecord:
        return self._record_with_losses(self._meeting.site_of(peer), request.round)
