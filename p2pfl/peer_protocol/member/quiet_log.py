"""Logs the events of a group's own node, so that a healthy run prints nothing, and a stuck one says why."""

import asyncio
import logging
import sys
from collections.abc import Callable, Collection

from p2pfl.node.events import (
    Event,
    HandlerFailed,
    Note,
    Observer,
    PeerJoined,
    PeerLost,
    PeerRefused,
    PeerUnreached,
    UpdateMissing,
    Waiting,
)
from p2pfl.node.naming import called, without_ids
from p2pfl.node.node import Node
from p2pfl.node.outages import Outages
from p2pfl.node.waiting import Patience
from p2pfl.peer_protocol.status.notices import ModelShared
from p2pfl.text import log_line, log_note

__all__ = ["QuietLog"]

log = logging.getLogger("p2pfl.events")
_JOINING_SECONDS = 9.5  # after which a wait is told; the node reports every five seconds
_STEP_SECONDS = 59.5  # the same for a member, which waits for the slowest one in every step
_UNUSUAL_SECONDS = 9.5  # a wait is unusual if it is so much longer than twice the longest recent one
_RECENT_WAITS = 20  # a wait is forgotten after so many times its length
_STUCK_SECONDS = 599.5  # hosts start and train at different speeds, so a shorter wait for a live one is no warning
_MAX_REFUSALS = 100


class QuietLog(Observer):
    """Hosts start, die and return at any time, so a failed dial is a warning only once a wait has become long.

    Python prints warnings even if a program has not set up logging. If they go to a terminal, somebody is watching:
    then a wait for a missing host is told at once, and so are an unusually long wait, the loss of a peer and its
    return. A wait is only a note, unless a peer is lost or silent, or it has lasted ten minutes. A terminal also gets
    the line that says what a loop shares. All other events keep their levels.
    """

    def __init__(
        self,
        node: Node,
        listed: Collection[str],
        is_member: Callable[[], bool],
        is_vacant: Callable[[str], bool] = lambda address: False,
    ) -> None:
        self._is_member = is_member
        self._node = node
        self._listed = listed
        self._is_expected: Callable[[str], bool] = lambda address: address in listed and not is_vacant(address)
        self._is_terminal = sys.stderr is not None and sys.stderr.isatty()
        self._patience = Patience()
        self._told_patience = Patience()
        self._outages = Outages(node, self._is_expected)
        self._waits: list[Waiting] = []  # those of one report, which share a line
        self._wait_seconds = 0.0  # the length of the present wait, as it was last reported
        self._reported_at = 0.0  # on the event loop's clock
        self._usual_seconds = 0.0  # the length of the longest recent wait before it
        self._usual_until = 0.0  # the time at which that one is forgotten
        self._untold: dict[str, PeerUnreached] = {}  # by listed address: causes that are told with the next long wait
        self._gone: set[str] = set()  # the ids of the peers whose loss was a warning
        self._refusals: set[str] = set()

    def push(self, event: Event) -> None:
        is_news = self._outages.tells(event)
        match event:
            case HandlerFailed() | Waiting(kind="end"):  # one is logged anyway, the other lasts for a whole course
                pass
            case PeerUnreached() | PeerRefused() if not is_news:
                self._log(logging.DEBUG, event)
            case PeerUnreached():
                self._unreached(event)
            case PeerRefused():
                self._refused(event)
            case PeerLost():
                self._lost(event)
            case PeerJoined(peer) if peer in self._gone:
                self._gone.remove(peer)
                log.warning("%s is back", called(peer, self._node.members) or peer[:10])
            case UpdateMissing(cause="lost"):
                self._log(logging.INFO, event)
            case Waiting(kind=kind) if kind != "quiet":  # a healthy service may get no data for a whole night
                self._collect(event)
            case _ if self._patience.tells(event):
                self._log(event.level, event)
            case _:
                self._log(logging.DEBUG, event)

    def _log(self, level: int, event: Event) -> None:
        if isinstance(event, Note):
            log_note(log, event)
        elif log.isEnabledFor(level):
            log_line(log, level, without_ids(event, self._node.members), event=type(event).__name__)
        elif isinstance(event, ModelShared) and self._is_terminal and not log.hasHandlers():
            sys.stderr.write(f"{event}\n")  # without logging, Python shows only warnings

    def _unreached(self, event: PeerUnreached) -> None:
        if event.fault == "protocol":  # it may never show in a wait, since a run can go on without that host
            self._log(logging.WARNING, event)
            return
        # A host that answers with a wrong key is worth a line even where none was expected.
        is_listed = event.address in self._listed if event.fault == "other" else self._is_expected(event.address)
        if is_listed and self._is_terminal:
            self._log(logging.WARNING, event)
            return
        self._log(logging.INFO, event)
        if is_listed and event.fault == "other":  # the line of the wait has the other causes
            self._untold[event.address] = event

    def _refused(self, event: PeerRefused) -> None:
        """A refused host keeps dialling, so each reason is a warning once."""
        is_new = event.reason not in self._refusals and len(self._refusals) < _MAX_REFUSALS
        if is_new:
            self._refusals.add(event.reason)
        self._log(logging.WARNING if is_new else logging.INFO, event)

    def _lost(self, event: PeerLost) -> None:
        node = self._node
        for address, answered in node.dialler.answered.items():
            if answered == event.peer:  # it has been linked since that failure
                self._untold.pop(address, None)
        is_member = node.members.seat_of(event.peer) is not None
        has_died = node.is_running and not node.peer(event.peer).has_left
        if self._is_terminal and is_member and has_died:
            self._gone.add(event.peer)
            self._log(logging.WARNING, event)
            return
        self._log(event.level, event)
        if is_member and has_died:
            asyncio.get_running_loop().call_later(
                _STEP_SECONDS, self._tell_if_gone, event, node.peer(event.peer).lost_at
            )

    def _tell_if_gone(self, event: PeerLost, lost_at: float | None) -> None:
        """Outside a terminal, a death is worth a line only if no restart follows."""
        node = self._node
        peer = node.peer(event.peer)
        if node.is_running and node.seat is not None and not peer.connected and peer.lost_at == lost_at:
            self._gone.add(event.peer)
            self._log(logging.WARNING, event)

    def _collect(self, wait: Waiting) -> None:
        if not self._waits:
            asyncio.get_running_loop().call_soon(self._tell_waits)
        self._waits.append(wait)

    def _tell_waits(self) -> None:
        """Tell all waits in one line. The latest comes first, since the earlier ones usually follow from it."""
        waits = sorted(self._waits, key=lambda wait: wait.seconds)
        self._waits = []
        longest = waits[-1]  # it sets the pace of the lines, since the others come and go
        wait = Waiting(_joined_waits([wait.what for wait in waits]), longest.seconds)
        self._time_wait(longest.seconds)
        if not self._is_worth_a_line(longest.seconds):
            self._log(logging.INFO if self._patience.tells(longest) else logging.DEBUG, wait)
        elif self._told_patience.tells(longest):
            line = self._outages.line(wait)
            if wait.seconds >= _STUCK_SECONDS or self._lacks_a_peer(wait.seconds):
                log.warning("%s", line)
            else:
                log_note(log, line)
            self._tell_causes()

    def _time_wait(self, seconds: float) -> None:
        now = asyncio.get_running_loop().time()
        began = now - seconds
        if began > self._reported_at:
            if self._wait_seconds >= self._usual_seconds or began >= self._usual_until:
                self._usual_seconds = self._wait_seconds
                self._usual_until = self._reported_at + _RECENT_WAITS * self._wait_seconds
            if began >= self._usual_until:
                self._usual_seconds = 0.0
        self._wait_seconds = seconds
        self._reported_at = now

    def _is_worth_a_line(self, seconds: float) -> bool:
        if not self._is_member():
            return self._is_terminal or seconds >= _JOINING_SECONDS
        if seconds < _STEP_SECONDS and not self._is_terminal:
            return False
        if seconds >= 2 * self._usual_seconds + _UNUSUAL_SECONDS:  # a member that is always slower is named once
            return True
        return self._lacks_a_peer(seconds)

    def _lacks_a_peer(self, seconds: float) -> bool:
        """Whether a peer is silent, or was lost during a wait of this length or shortly before."""
        return bool(self._outages.silent()) or self._outages.has_lost_peer(seconds + _STEP_SECONDS)

    def _tell_causes(self) -> None:
        answered = self._node.dialler.answered
        linked = {peer.id for peer in self._node.peers}
        for address, failure in self._untold.items():
            if answered.get(address) not in linked:
                self._log(logging.WARNING, failure)
        self._untold.clear()


def _joined_waits(waits: list[str]) -> str:
    """The words of several waits in one line. Advice in brackets that they share is given once, after the last.

    >>> _joined_waits(["the model (start north)", "a leader", "another site (start north)"])
    'the model, and for a leader, and for another site (start north)'
    """
    parts = [wait.partition(" (") for wait in dict.fromkeys(waits)]
    words = []
    for place, (awaited, bracket, advice) in enumerate(parts):
        is_repeated = any(advice == later for _, _, later in parts[place + 1 :])
        words.append(awaited if is_repeated else awaited + bracket + advice)
    return ", and for ".join(words)
