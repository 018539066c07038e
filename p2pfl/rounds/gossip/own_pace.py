"""Ends a run whose nodes run at their own pace: all of them continue until each has run its rounds.

If a node left after its own rounds, slower nodes would have to train alone, on only their own examples. So a node that
has run its rounds repeats the last one: it trains and exchanges models as before. It tells its neighbours that it
has finished, and they forward this, because not all nodes are linked to each other. The run is over for a node when
every other node that it can reach over links has finished, too. Each node signs its note, so nobody can claim that
another has finished.

With this news, each node also sends the list of its linked neighbours. So each side of a partition ends by itself, and
no node waits without limit for one that is gone. A neighbour that was cut off counts as linked for a while, because it
may return: at most until it would have run its rounds, and `course.rejoin_seconds` more. A neighbour that has ended no
longer counts, because it neither trains nor exchanges models.
"""

import asyncio
import math
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace

from torch import Tensor

from p2pfl.errors import ImpossibleValue, LinkClosed
from p2pfl.journal.entries import JournalEntry
from p2pfl.learn.training.train import FitResult
from p2pfl.node.connection import Connection
from p2pfl.node.events import RoundEnded, RoundStarted, Trouble
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import change_by
from p2pfl.rounds.algorithm import RoleState, as_tensor
from p2pfl.rounds.gossip.authorship import Claim, is_signed, signature_of
from p2pfl.rounds.gossip.catch_up import NeighbourRounds, links
from p2pfl.rounds.gossip.group_pace import SURE_ROUNDS, brief_outage
from p2pfl.rounds.gossip.node import Gossiping, awaited_until
from p2pfl.rounds.gossip.robust import ModelScreen
from p2pfl.wire.message import Message
from p2pfl.wire.reveals import Reveals

__all__ = ["FinishLine", "FinishNews", "FinishNote", "ForgedNote", "OwnPace", "packed"]

_REPEAT_SECONDS = 0.01  # the shortest repetition, so that it does not fill the links if training takes no time
_REPEATS_A_ROUND = 4  # repetitions per round of the slowest node; more would not help it
_IDLE_SECONDS = 10.0  # the shortest repetition if the node fails to train, so that it does not fill the log
_MAX_SEATS = 10_000
_MAX_VERSIONS = 1 << 53
_MAX_SIGNATURE = 128
_NOTES_AT_ONCE = 100  # per message; this fits into its head even if the notes name all seats


def packed(seats: Iterable[int]) -> bytes:
    """Encode a set of seats with one bit per seat.

    >>> packed([0, 2, 8])
    b'\\x05\\x01'
    """
    bits = _bits(seats)
    return bits.to_bytes((bits.bit_length() + 7) // 8, "little")


def _bits(seats: Iterable[int]) -> int:
    return sum(1 << seat for seat in set(seats))


@dataclass(frozen=True, slots=True)
class FinishNote:
    """The statement of a node that it has run its rounds. A higher version replaces a lower one."""

    seat: int
    version: int
    linked: bytes
    """The neighbours that it is linked to, or was a short while ago; see `packed`."""
    signature: str = ""
    """By its author, who adds it when it sends the note."""

    @property
    def claim(self) -> Claim:
        """The statement that the author signs."""
        return "finished", self.version, self.linked

    def __post_init__(self) -> None:
        if not 0 <= self.seat < _MAX_SEATS or len(self.linked) > _MAX_SEATS // 8:
            raise ImpossibleValue(f"seat {self.seat}, or one that it is linked to, is not below {_MAX_SEATS}")
        if len(self.signature) > _MAX_SIGNATURE:
            raise ImpossibleValue(f"signature has {len(self.signature)} characters; the limit is {_MAX_SIGNATURE}")
        if not 0 < self.version < _MAX_VERSIONS:
            raise ImpossibleValue(f"version is {self.version}; it must lie in 1 to below {_MAX_VERSIONS}")


class FinishNews(Message, reveals=Reveals.NOTHING):
    """Notes that are new to the receiver, written by the sender or by other nodes."""

    notes: tuple[FinishNote, ...]


@dataclass(frozen=True, slots=True)
class ForgedNote(Trouble):
    """A neighbour has claimed that other nodes have finished, without their signatures."""

    peer: str

    def __str__(self) -> str:
        return f"{self.peer} says that other nodes have finished, but lacks their signatures; this is ignored"


class FinishLine:
    """The notes that one node knows. No clock, no I/O.

    >>> line = FinishLine(0)
    >>> line.learn(FinishNote(1, 1, linked=packed([0, 2])))
    True
    >>> line.crossed_by_all({1})
    False
    >>> line.learn(FinishNote(2, 1, linked=packed([1])))
    True
    >>> line.crossed_by_all({1})
    True
    """

    def __init__(self, own: int) -> None:
        self.news = 0
        """The number of the latest note."""
        self._own = own
        self._notes: dict[int, tuple[int, FinishNote]] = {}  # by author, oldest first, each with its number
        self._finished = 0  # the authors, as bits

    def __contains__(self, seat: int) -> bool:
        return seat in self._notes

    def say(self, linked: Iterable[int]) -> bool:
        """Record that this node has finished and is linked to these neighbours. Returns whether that is news."""
        _, known = self._notes.get(self._own, (0, None))
        seats = packed(linked)
        if known is not None and known.linked == seats:
            return False
        version = 1 if known is None else min(known.version + 1, _MAX_VERSIONS - 1)
        self._enter(FinishNote(self._own, version, seats))
        return True

    def learn(self, note: FinishNote) -> bool:
        """Record a note from any sender. Returns whether it is news.

        An unknown note of this node was written before a restart. The next own note gets a higher version.
        """
        if not self.is_news(note):
            return False
        self._enter(note)
        return True

    def is_news(self, note: FinishNote) -> bool:
        """Whether `learn` would record this note."""
        _, known = self._notes.get(note.seat, (0, None))
        if known is None or note.version > known.version:
            return True
        return note.version == known.version and note.seat == self._own and note.linked != known.linked

    def since(self, number: int, receiver: int) -> Iterator[FinishNote]:
        """The notes after `number` that a neighbour needs, newest first. It gets notes of its own neighbours directly.

        Over a new link, `number` is 0, and the neighbour also gets its own note, because it may have restarted.
        """
        for at, note in reversed(self._notes.values()):
            if at <= number:
                return
            if note.seat == receiver:
                wanted = not number
            else:
                wanted = note.seat == self._own or not int.from_bytes(note.linked, "little") >> receiver & 1
            if wanted:
                yield note

    def crossed_by_all(self, linked: Iterable[int], ended: Iterable[int] = ()) -> bool:
        """Whether every node that can be reached over links has finished, starting from the neighbours `linked`.

        Nodes that have `ended` do not connect others.
        """
        seen = _bits((self._own, *ended))
        ahead = _bits(linked) & ~seen
        while ahead:
            if ahead & ~self._finished:
                return False
            seen |= ahead
            beyond = 0
            for seat, (_, note) in self._notes.items():
                if ahead >> seat & 1:
                    beyond |= int.from_bytes(note.linked, "little")
            ahead = beyond & ~seen
        return True

    def _enter(self, note: FinishNote) -> None:
        self.news += 1
        self._notes.pop(note.seat, None)
        self._notes[note.seat] = self.news, note
        self._finished |= 1 << note.seat


class _TimedRounds(NeighbourRounds):
    """Also remembers how fast each neighbour runs its rounds."""

    def __init__(self, liars: int) -> None:
        super().__init__(liars)
        self.progress: dict[int, tuple[int, float]] = {}
        """By seat: the number of rounds that a neighbour has run, and the time at which that became known."""

    def note(self, seat: int, round: int) -> None:
        super().note(seat, round)
        if round >= self.run_by(seat):
            self.progress[seat] = round + 1, asyncio.get_running_loop().time()

    def estimate(self, seat: int, rounds: int) -> None:
        """Record a count of a neighbour's rounds that holds until the next one, however late that comes."""
        self.progress[seat] = rounds, math.inf

    def run_by(self, seat: int) -> int:
        """The number of rounds that a neighbour is known to have run."""
        return self.progress[seat][0] if seat in self.progress else 0


class OwnPace(Gossiping):
    """A node that never waits for others within a round, and repeats its last round until all nodes have finished."""

    _kept_as = JournalEntry.REPEATED
    """The name under which the journal keeps the state after a repetition."""

    _at_own_pace = True
    """False for nodes that run their rounds in step; these need no repetitions."""

    _pace: _TimedRounds

    def _set_up(self) -> None:
        self._pace = _TimedRounds(self._settings.defence.liars)
        self._line = FinishLine(self._learner.seat)
        self._screen = None if self._settings.defence.plain else ModelScreen(self._learner, self._settings)
        self._finished = False  # it has run its rounds
        self._parted = False  # it runs no more rounds and has sent all its news
        # by neighbour: the link, and the last note that was sent over it
        self._informed: dict[int, tuple[Connection, int]] = {}
        self._informing: set[int] = set()  # neighbours that are being sent news
        self._early: dict[int, dict[int, FinishNote]] = {}  # by sender and author: notes of unknown nodes
        self._began = 0.0  # start of the current round or repetition, on the event loop's clock
        self._first_began = math.inf
        self._begun = 0  # rounds, without repetitions

    @property
    def repeats(self) -> int:
        """The number of repetitions of the last round so far."""
        return self._training.repeats

    @property
    def _rounds_run(self) -> int:
        """The number of rounds run so far, including repetitions."""
        return self._round + self.repeats

    async def _screened(self, node: Node, own: Tensor, arrived: dict[int, Tensor]) -> dict[int, Tensor]:
        """The models that may be mixed with ours, by seat: all of them, unless there is a robust rule."""
        if self._screen is None:
            return arrived
        return await self._screen.passed(node, self._round, own, arrived, self._neighbors)

    def _stretch(self) -> float:
        """Repetitions use up no rounds."""
        return 0.0 if self._finished else super()._stretch()

    def _start(self, node: Node, round: int) -> None:
        """Begin a round (from 0), or a repetition of the last one."""
        self._began = asyncio.get_running_loop().time()
        if not self._finished:
            self._first_began = self._first_began if self._begun else self._began
            self._begun += 1
            self._count_if_cut_off(node)
            node.emit(RoundStarted(round + 1, 1))

    async def _end_round(
        self, node: Node, round: int, fitted: FitResult | None, distance: float | None, members: int, **more: float
    ) -> None:
        """Measure, save and report a round (from 0) that has mixed so many models. `more`: further metrics."""
        self._round = round + 1
        metrics = await self._settings.measure(self._learner, self.params, round, fitted, distance) | more
        await self._durable.commit(node, self._round, self.state(), metrics, final=self._round == self._settings.rounds)
        node.emit(RoundEnded(round + 1, members, metrics))

    async def _repeats(self, node: Node, round: int) -> bool:
        """Whether to repeat this round (from 0): it is the last one, and other nodes still have rounds to run.

        Before the first repetition, the node waits as long as its last round took. So nodes of equal speed end
        together, without repetitions.
        """
        if round + 1 < self._stop or not self._at_own_pace:
            return False
        now = asyncio.get_running_loop().time()
        # average time of a round; the slowest node takes at least this long
        slowest = (now - self._first_began) / self._begun
        least = max(_REPEAT_SECONDS, slowest / _REPEATS_A_ROUND)
        until = self._began + (_IDLE_SECONDS if self._training.fails else least)
        if not self._finished:
            self._finish(node)
            until = max(until, now + now - self._began)
        with node.waiting("nodes that have rounds to run", kind="unfinished"):
            if await self._all_finished(node, until):
                return False
        self._round = round
        self._training.repeats += 1
        await self._durable.keep(node, self._kept_as, self.state())
        return True

    async def _all_finished(self, node: Node, until: float) -> bool:
        """Wait until all nodes have finished, at most until `until` on the event loop's clock.

        Returns whether they have.

        A node without any link waits longer, because alone it would learn only from its own examples.
        """
        if self._overlay is not None:
            return await self._neighbors_finished(node, until)
        while True:
            for sender in list(self._early):
                self._learn(node, sender, self._early.pop(sender).values())
            linked, changes_at = self._linked(node)
            if self._line.crossed_by_all(linked, self._ended):
                return True
            if self._line.say(linked):
                node.notify_change()
            looked, last = node.changes, changes_at
            if links(node, linked):
                if asyncio.get_running_loop().time() >= until:
                    return False
                last = min(until, changes_at)
            await change_by(node, looked, last)

    async def _neighbors_finished(self, node: Node, until: float) -> bool:
        """`_all_finished` in an open course, where a node knows only its neighbours."""
        while True:
            now, needed = asyncio.get_running_loop().time(), self._former_needed_until(node)
            if needed <= now and all(self._pace.reached(seat, self._stop - 1) for seat in self._neighbors):
                return True
            if not self._neighbors:
                await change_by(node, node.changes, needed)
            elif now < until:
                await change_by(node, node.changes, until)
            else:
                return False

    def _former_needed_until(self, node: Node) -> float:
        """The time until which lost neighbours that nobody has replaced may return with rounds to run."""
        self._group_pace.look(node, self._neighbors)
        lost, heard = self._group_pace.lost, len(self._neighbors)
        if heard > len(lost):  # in an open course, a node may leave at any time
            return -math.inf
        unfinished = {seat: at for seat, at in lost.items() if self._pace.run_by(seat) < self._stop}
        ends = (self._needed_until(seat, at, heard, len(lost)) for seat, at in unfinished.items())
        return max(ends, default=-math.inf)

    def _forget(self, seat: int) -> None:
        super()._forget(seat)
        known = {*self._neighbors, *self._group_pace.seats}
        self._pace.progress = {other: found for other, found in self._pace.progress.items() if other in known}

    def _linked(self, node: Node) -> tuple[set[int], float]:
        """The neighbours that still run and are linked or may return.

        Also returns the time when the first of them stops counting.
        """
        now, found, changes_at = asyncio.get_running_loop().time(), set[int](), math.inf
        members = {seat: node.members.last_at(seat) for seat in self._neighbors if seat not in self._ended}
        peers = {seat: node.peer(member.id) for seat, member in members.items() if member is not None}
        heard = sum(peer.connected for peer in peers.values())
        lost = sum(not peer.connected and peer.lost_at is not None for peer in peers.values())
        for seat, peer in peers.items():
            end = awaited_until(peer, self._settings.rejoin_seconds)
            if not peer.connected and peer.lost_at is not None and seat not in self._line:
                end = max(end, self._needed_until(seat, peer.lost_at, heard, lost))
            if end > now:
                found.add(seat)
                changes_at = min(changes_at, end)
        return found, changes_at

    def _needed_until(self, seat: int, lost_at: float, heard: int, lost: int) -> float:
        """The time until which a lost neighbour may return with rounds to run, if so many are heard and lost.

        The rules are those of GroupPace, with the pace of that neighbour.
        """
        rejoin_seconds = self._settings.rejoin_seconds
        progress = self._pace.progress.get(seat)
        if progress is None or heard > lost:
            return lost_at + brief_outage(rejoin_seconds)
        rounds, at = progress[0], min(progress[1], lost_at)
        round_seconds = max(0.0, at - self._first_began) / rounds
        end = at + round_seconds * (self._stop - rounds) + rejoin_seconds
        if not heard or rounds >= SURE_ROUNDS:
            return end
        return min(end, lost_at + brief_outage(rejoin_seconds, round_seconds))

    def state(self) -> RoleState:
        """The state to remember between rounds, or between repetitions of the last one."""
        counts = {"round": self._round, "repeats": self._training.repeats, "alone": self._lone}
        return {"params": self.params, **counts, **self._learner.client_state.state()}

    def resume(self, state: RoleState) -> None:
        """Restore the last committed round, or a later repetition from the journal."""
        journal = self._durable.journal
        kept = None if journal is None else journal.kept(self._kept_as)
        self._restore(state if kept is None or int(kept["round"]) < int(state["round"]) else kept)

    def _restore(self, state: RoleState) -> None:
        """Restore exactly this state."""
        self.params, self._round = as_tensor(state["params"]), int(state["round"])
        self._training.repeats, self._lone = int(state.get("repeats", 0)), int(state.get("alone", 0))
        self._learner.client_state.resume(state)

    # -- news of finished nodes ------------------------------------------------------------------------------------

    def _finish(self, node: Node) -> None:
        """Announce that this node has finished. From now on, it also forwards the news of others."""
        self._finished = True
        if self._overlay is not None:
            node.spawn(self._tell_neighbors(node))
            return
        self._line.say(self._linked(node)[0])
        node.spawn(self._tell(node))

    async def _part(self, node: Node) -> None:
        if self._at_own_pace and not self._finished:  # it was behind, and continues where the others have ended
            self._finish(node)
        if self._durable.journal is not None:
            await self._durable.journal.drop(OwnPace._kept_as)  # the last round is committed
        there = links(node, self._neighbors)
        gone = {seat for seat in self._neighbors if seat in self._line and seat not in there}
        self._ended |= gone  # they can end without us
        await super()._part(node)
        self._parted = True
        node.notify_change()

    async def _tell_neighbors(self, node: Node) -> None:
        with suppress(LinkClosed):  # the node has stopped
            await self._greet(node, self._stop - 1, asyncio.Event())

    async def _tell(self, node: Node) -> None:
        with suppress(LinkClosed):  # the node has stopped
            while True:
                looked, parted = node.changes, self._parted
                for seat, link in links(node, self._neighbors).items():
                    if seat not in self._informing and self._informed.get(seat) != (link, self._line.news):
                        self._informing.add(seat)
                        node.spawn(self._inform(node, seat))
                if parted:
                    break
                await node.change(looked)

    async def _inform(self, node: Node, seat: int) -> None:
        """Send a neighbour all news until there is no more. Over a new link, send everything."""
        while (peer := node.at(seat)) is not None and (link := peer.active) is not None:
            before, number = self._informed.get(seat, (None, 0))
            if before is not link:
                number = 0
            if number == self._line.news:
                break
            self._informed[seat] = link, self._line.news
            notes = tuple(self._signed(node, note) for note in self._line.since(number, seat))
            for first in range(0, len(notes), _NOTES_AT_ONCE):
                await node.tell_all([peer], FinishNews(notes[first : first + _NOTES_AT_ONCE]))
        self._informing.discard(seat)

    def _signed(self, node: Node, note: FinishNote) -> FinishNote:
        own = self._learner.seat
        return replace(note, signature=signature_of(node, own, note.claim)) if note.seat == own else note

    def _learn(self, node: Node, sender: int, notes: Iterable[FinishNote]) -> bool:
        """Record the notes that their authors have signed, or sent themselves. Returns whether all were genuine."""
        before, genuine = self._line.news, True
        for note in filter(self._line.is_news, notes):
            if (note.seat == sender and not note.signature) or is_signed(node, note.seat, note.claim, note.signature):
                self._line.learn(note)
            elif node.members.last_at(note.seat) is None:
                self._early.setdefault(sender, {})[note.seat] = note
            else:
                genuine = False
        if self._line.news > before and self._finished:
            node.notify_change()
        return genuine

    @FinishNews.handler
    def finish_news(self, message: FinishNews, peer: Peer) -> None:
        if not self._learn(peer.node, self._neighbor(peer), message.notes):
            peer.node.emit(ForgedNote(peer.name))
