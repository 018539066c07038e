"""The leader's wait for the members' calls. node/pace.py says how long each member has."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from p2pfl.group.calls.step_messages import ReportStatus
from p2pfl.node.node import Node
from p2pfl.node.pace import Pace
from p2pfl.node.peer import Peer
from p2pfl.node.stragglers import StragglerWatch

__all__ = ["CallWait"]


class CallWait:
    """Leaves out a member that holds up the others, until it shows a sign of progress."""

    def __init__(self, node: Node, pace: Pace, fewest: int) -> None:
        """`fewest`: the calls that any step needs."""
        self.next_look = math.inf
        """The time at which `awaited` must be called again, on the event loop's clock."""
        self._node = node
        self._pace = pace
        self._fewest = fewest
        self._watch: StragglerWatch | None = None
        self._version = -1  # of the state on which the calls build
        self._called: set[Peer] = set()
        self._left_out: dict[Peer, int] = {}  # with the version at which that happened

    def is_left_out(self, member: Peer) -> bool:
        """Whether steps are made without waiting for this member."""
        return member in self._left_out

    def awaited(self, members: Sequence[Peer], reports: Mapping[Peer, ReportStatus], version: int) -> list[Peer]:
        """The members whose calls the step waits for. `reports`: those for this version of the state."""
        for peer, report in reports.items():
            if report.status.ticket or self._left_out.get(peer, version) < version:
                self._left_out.pop(peer, None)
        self._left_out = {peer: since for peer, since in self._left_out.items() if peer in members}
        idle = [peer for peer in members if peer not in reports or reports[peer].status.phase == "working"]
        working = [peer for peer in idle if peer not in self._left_out]
        calls = {peer: report for peer, report in reports.items() if report.status.ticket}
        if all(peer in reports for peer in members):  # those that join get their round now, and have yet to train
            calls = {peer: report for peer, report in calls.items() if not report.status.is_joining}
        if not calls and self._called:
            self.restart()
        watch = self._watch_of(version)
        for peer in calls:
            if peer not in self._called:
                self._called.add(peer)
                watch.answered(peer)
        self.next_look = math.inf
        if working and len(calls) >= self._needed(calls):  # with fewer, no step could be made without the others
            watch.look(len(calls), working)
            self.next_look = watch.next_look
        if watch.is_over:
            self._left_out |= dict.fromkeys(working, version)
            self.next_look = math.inf
            working = []
        if not working:
            self.restart()
        return working

    def restart(self) -> None:
        """Begin another wait."""
        self._watch = None

    def _needed(self, calls: Mapping[Peer, ReportStatus]) -> int:
        wishes = [report.fewest for report in calls.values()] if self._fewest > 1 else []
        return max(self._fewest, min(wishes, default=0))

    def _watch_of(self, version: int) -> StragglerWatch:
        if self._watch is None or version != self._version:
            self._watch = StragglerWatch(self._node, self._pace, version)
            self._version = version
            self._called = set()
        return self._watch
