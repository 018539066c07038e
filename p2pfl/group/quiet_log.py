"""Logs the events of a group's own node, so that a healthy run prints nothing, and a stuck one says why."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection

from p2pfl.link.ways import shown
from p2pfl.node.events import (
    Event,
    HandlerFailed,
    Observer,
    PeerLost,
    PeerRefused,
    PeerUnreached,
    UpdateMissing,
    Waiting,
)
from p2pfl.node.node import Node
from p2pfl.node.waiting import Patience

__all__ = ["QuietLog"]

log = logging.getLogger("p2pfl.events")
_JOINING_SECONDS = 9.5  # after which a wait is a warning; the node reports every five seconds
_STEP_SECONDS = 59.5  # the same for a member, which waits for the slowest one in every step
_MAX_REFUSALS = 100


class QuietLog(Observer):
    """Hosts start, die and return at any time, so a failed dial is a warning only once a wait has become long.

    Python prints warnings even if a program has not set up logging. All other events keep their levels.
    """

    def __init__(self, node: Node, listed: Collection[str], is_member: Callable[[], bool]) -> None:
        self._is_member = is_member
        self._node = node
        self._listed = listed
        self._patience = Patience()
        self._unreached: dict[str, str] = {}  # the latest reason, by listed address
        self._warned_of: dict[str, str] = {}  # the same, as it was logged
        self._refusals: set[str] = set()

    def push(self, event: Event) -> None:
        match event:
            case HandlerFailed():  # it is logged anyway, with its traceback
                pass
            case PeerUnreached():
                log.info("%s", event)
                if event.address in self._listed:
                    self._unreached[event.address] = event.reason
            case UpdateMissing(cause="lost"):
                log.info("%s", event)
            case PeerRefused():
                self._refused(event)
            case Waiting() if event.seconds >= (_STEP_SECONDS if self._is_member() else _JOINING_SECONDS):
                self._warn(event)
            case Waiting():
                log.log(event.level, "%s", event)
            case _:
                log.log(event.level if self._patience.tells(event) else logging.DEBUG, "%s", event)
        if isinstance(event, PeerLost):
            self._forget(event.peer)

    def _refused(self, event: PeerRefused) -> None:
        """A refused host keeps dialling, so each reason is a warning once."""
        is_new = event.reason not in self._refusals and len(self._refusals) < _MAX_REFUSALS
        if is_new:
            self._refusals.add(event.reason)
        log.log(logging.WARNING if is_new else logging.INFO, "%s", event)

    def _warn(self, wait: Waiting) -> None:
        if not self._patience.tells(wait):
            return
        log.warning("%s", wait)
        answered = self._node.dialler.answered
        linked = {peer.id for peer in self._node.peers}
        for address, reason in self._unreached.items():
            if answered.get(address) not in linked and self._warned_of.get(address) != reason:
                self._warned_of[address] = reason
                log.warning("no link to %s: %s", shown(address), reason)

    def _forget(self, peer_id: str) -> None:
        """The earlier reasons are outdated, since this peer has been linked."""
        for address, answered in self._node.dialler.answered.items():
            if answered == peer_id:
                self._unreached.pop(address, None)
                self._warned_of.pop(address, None)
