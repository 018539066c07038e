"""Tells all members what only the leader sees: who holds up a step, and who stays out of the steps.

This is for people, and no step depends on it. A group whose members keep up sends nothing.
"""

import asyncio
import math
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Literal, NamedTuple

from p2pfl.errors import P2pflError
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.peer_protocol.calls.commits import Commits
from p2pfl.peer_protocol.calls.results import MAX_REASON
from p2pfl.peer_protocol.calls.step_messages import ReportStatus
from p2pfl.peer_protocol.calls.steps import StepLeader
from p2pfl.text import plain
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["AttendanceNoted", "GroupRollCall", "NoteRoll", "tell_quietly"]

_LASTING_SECONDS = 2.0  # members never call at the same moment, so a shorter delay is no news
_ANSWER_SECONDS = 10.0  # twice the silence that ends a link


class AttendanceNoted(Message, tag="group/attendance", reveals=Reveals.NOTHING):
    """The answer to NoteRoll and NoteExcuse. These are requests, so that their sender knows when they have arrived."""


class NoteRoll(Request[AttendanceNoted], tag="group/roll", reveals=Reveals.NODE):
    """The ids of the members that do not keep up. It replaces the leader's last one."""

    awaited: tuple[str, ...] = ()
    """The next step waits for them."""
    version: int = 0
    """That of the state on which this step builds; 0 if nobody is awaited."""
    idle: tuple[str, ...] = ()
    """The last sum was made without them, and they make no call."""
    strict: tuple[str, ...] = ()
    """Their policies ask for a larger sum."""
    held_for: str = ""
    """See `MaskedSteps.held_for`."""


class _Mark(NamedTuple):
    kind: Literal["awaited", "idle", "strict"]
    peer_id: str
    version: int = 0


async def tell_quietly(peer: Peer, request: Request[AttendanceNoted]) -> None:
    """Send a note to a peer that may be gone or frozen."""
    with suppress(P2pflError, TimeoutError):
        async with asyncio.timeout(_ANSWER_SECONDS):
            await peer.ask(request)


class GroupRollCall:
    """The role that makes the roll while its node leads, and otherwise keeps the leader's."""

    def __init__(self, node: Node, commits: Commits, steps: StepLeader) -> None:
        self._node = node
        self._commits = commits
        self._consensus = commits.consensus
        self._steps = steps
        self._known = steps.members
        self._masked = steps.maker.masked
        self._roll = NoteRoll()
        self._author: int | None = None  # the seat of the leader that has made it
        self._awaited_since: dict[str, float] = {}  # by id, in seconds since 1970
        self._marks: dict[_Mark, float] = {}  # when each was first seen, on the event loop's clock
        self._told: dict[str, tuple[object, NoteRoll]] = {}  # by id: the last roll, and the link that has carried it

    @property
    def roll(self) -> NoteRoll:
        """That of the present leader."""
        lead = self._consensus.leadership
        if lead is None or lead.seat != self._author:
            return NoteRoll()
        return self._roll

    @property
    def awaited(self) -> Mapping[str, float]:
        """The ids of the members for which the next step waits, each with the time since when."""
        roll = self.roll
        if not roll.awaited or roll.version != self._commits.state.version:
            return {}
        return self._awaited_since

    @property
    def is_due(self) -> bool:
        """Whether the roll can change without a change at the node."""
        return self._consensus.leads and (self._known.is_busy or bool(self._marks))

    @property
    def deadline(self) -> float:
        """The time at which the next mark has lasted long enough for the roll, on the event loop's clock."""
        now = asyncio.get_running_loop().time()
        recent = (since for since in self._marks.values() if now - since < _LASTING_SECONDS)
        return min(recent, default=math.inf) + _LASTING_SECONDS

    @NoteRoll.handler
    async def note(self, roll: NoteRoll, peer: Peer) -> AttendanceNoted:
        if self._consensus.is_leader(peer):
            self._keep(roll, peer.seat)
            self._node.notify_change()
        return AttendanceNoted()

    def _keep(self, roll: NoteRoll, author: int | None) -> None:
        known = self._awaited_since if roll.version == self._roll.version else {}
        began = time.time() - _LASTING_SECONDS
        seats = self._consensus.seats
        self._awaited_since = {each: known.get(each, began) for each in roll.awaited if each in seats}
        self._roll = replace(roll, held_for=plain(roll.held_for[:MAX_REASON]))
        self._author = author

    def look(self) -> None:
        """Make the roll if this node leads, and send it to those that have another one."""
        if not self._consensus.leads:
            self._marks = {}
            return
        others = [peer for peer in self._consensus.members() if peer.id in self._consensus.seats]
        now = asyncio.get_running_loop().time()
        self._marks = {mark: self._marks.get(mark, now) for mark in self._present_marks(others)}
        lasting = [mark for mark, since in self._marks.items() if now - since >= _LASTING_SECONDS]

        def marked(kind: str) -> tuple[str, ...]:
            return tuple(sorted(mark.peer_id for mark in lasting if mark.kind == kind))

        version = max((mark.version for mark in lasting), default=0)
        roll = NoteRoll(marked("awaited"), version, marked("idle"), marked("strict"), self._masked.held_for)
        self._keep(roll, self._node.seat)
        self._spread(others)

    def _spread(self, others: list[Peer]) -> None:
        self._told = {each: told for each, told in self._told.items() if each in self._consensus.seats}
        for peer in others:
            news = (peer.active, self._roll)
            is_needed = peer.id in self._told or self._roll != NoteRoll()
            if is_needed and self._told.get(peer.id) != news:
                self._told[peer.id] = news
                self._node.spawn(tell_quietly(peer, self._roll))

    def _present_marks(self, others: list[Peer]) -> Iterator[_Mark]:
        state = self._commits.state
        reports = {each: self._known.reports.get(each) for each in (self._node.id, *(peer.id for peer in others))}
        staying = {each: report for each, report in reports.items() if not report or report.status.phase != "leaving"}
        passed_over = self._passed_over(staying)
        silent = [each for each, report in staying.items() if not self._has_call(report)]
        strict = self._strict(staying, passed_over)
        for peer_id, report in staying.items():
            if peer_id in strict:
                yield _Mark("strict", peer_id)
            elif peer_id in passed_over and self._is_behind(report):
                yield _Mark("idle", peer_id)
        awaited: list[str] = []
        if self._known.is_busy:
            awaited = [peer.id for peer in others if _owes_answer(peer)]
        elif len(silent) < len(staying):  # while all train, nobody is waited for
            awaited = [each for each in silent if each not in passed_over] or silent
            awaited += self._steps.missing
        yield from (_Mark("awaited", each, state.version) for each in awaited)

    def _strict(self, reports: Mapping[str, ReportStatus | None], passed_over: set[str]) -> set[str]:
        """The members whose policies ask for a larger sum. If all do, they only wait for a further member."""
        newest = self._commits.state.newest
        strict = set()
        for peer_id, report in reports.items():
            largest = len(reports)
            if peer_id in passed_over and newest is not None:
                largest = len(newest.seats) + 1
            if report is not None and self._known.fewest > 1 and report.fewest > max(largest, self._known.fewest):
                strict.add(peer_id)
        return strict if len(strict) < len(reports) else set()

    def _passed_over(self, members: Mapping[str, object]) -> set[str]:
        """The members whose values are not in the last result, if that is a sum."""
        newest = self._commits.state.newest
        if newest is None or not newest.call.is_step:
            return set()
        return {each for each in members if self._consensus.seats.get(each) not in newest.seats}

    def _has_call(self, report: ReportStatus | None) -> bool:
        return report is not None and bool(report.status.ticket) and not self._is_behind(report)

    def _is_behind(self, report: ReportStatus | None) -> bool:
        return report is None or report.status.version < self._commits.state.version or report.status.phase == "away"


def _owes_answer(peer: Peer) -> bool:
    return any(task for connection in peer.connections for _, task, _ in connection.open_asks())
