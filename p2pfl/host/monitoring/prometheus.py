"""Prometheus metrics of a node: its current state, and counts of its events.

Names follow https://prometheus.io/docs/practices/naming/. Texts that a peer chooses never become labels. Every label
has a limited number of values during the life of a process, because a database stores each of them for months.
"""

import asyncio
import re
from collections import Counter
from collections.abc import Iterator, Mapping
from functools import cache
from importlib.metadata import version
from typing import Protocol, get_args

from prometheus_client import CONTENT_TYPE_LATEST, CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily as Total
from prometheus_client.core import GaugeMetricFamily as Gauge
from prometheus_client.core import InfoMetricFamily, Metric, SummaryMetricFamily

from p2pfl.host.monitoring.progress import CourseProgress
from p2pfl.host.monitoring.status import AbsenceReason, GroupSummary, MemberStatus, NodeStatus, PooledLoop
from p2pfl.node.diagnostics.loop_lag import LoopLag
from p2pfl.node.events import (
    Bystander,
    Cause,
    Event,
    PeerLost,
    PeerMisbehaved,
    PeerRefused,
    PeerUnreached,
    UpdateMissing,
)
from p2pfl.node.node import Node
from p2pfl.text import plain

__all__ = ["CONTENT_TYPE", "NodeMetrics", "StatusSource"]

CONTENT_TYPE = CONTENT_TYPE_LATEST
MAX_PEERS = 100  # peers with metrics of their own; the others count in the totals only
MAX_POOLED = 100  # numbers of a script; later names get no sample
MAX_WORDS = 30  # names of one kind that roles choose: metrics of a round, reasons to wait

_HAPPENED: Mapping[type[Event], tuple[str, str]] = {
    PeerLost: ("p2pfl_peers_lost", "Peers whose last link ended."),
    PeerRefused: ("p2pfl_links_refused", "Incoming links that were refused."),
    PeerUnreached: ("p2pfl_dials_failed", "Failed attempts to dial an address."),
}


class StatusSource(Protocol):
    """Makes the status of a node, in a course or in a group."""

    def status(self) -> NodeStatus:
        """The status now."""

    def times_round(self, status: NodeStatus) -> bool:
        """Whether the node will hear of the end of the current round."""

    def missing_updates(self) -> Counter[str]:
        """The number of updates that a script's means have lacked since the node's start, by cause."""


class NodeMetrics(Bystander):
    """The metrics of one node. They have their own registry, separate from other nodes and the embedding program.

    `exposition()` returns the page. Use `registry` to add metrics, or to serve them in another way.
    """

    def __init__(self, node: Node, lag: LoopLag, progress: CourseProgress, board: StatusSource | None = None) -> None:
        """Starts to observe `node`. `lag`: of the event loop on which it runs; `board`: adds its status."""
        self.registry = CollectorRegistry()
        self._node = node
        self._lag = lag
        self._board = board
        self._progress = progress
        self._names: dict[str, str] = {}  # the first name of each peer, so that it cannot make ever new series
        self._happened: Counter[type[Event]] = Counter()
        self._missing: Counter[Cause] = Counter(dict.fromkeys(get_args(Cause), 0))
        self._suspects: set[str] = set()  # ids of peers that may be in quarantine
        self._metric_names: dict[str, None] = {}
        self._pooled_names: dict[str, None] = {}
        self._waits: dict[str, None] = {}
        ProcessCollector(registry=self.registry)
        self.registry.register(self)
        node.observe(self)

    def exposition(self) -> bytes:
        """All metrics in Prometheus' text format. Call it, like all methods here, on the node's event loop."""
        return generate_latest(self.registry)

    # -- as an observer --------------------------------------------------------------------------------------------

    def push(self, event: Event) -> None:
        """Called by the node."""
        self._happened[type(event)] += 1 + (event.more if isinstance(event, PeerRefused) else 0)
        if isinstance(event, UpdateMissing):
            self._missing[event.cause] += 1
        elif isinstance(event, PeerMisbehaved):
            self._suspects.add(event.peer)

    def finish(self) -> None:
        """Called by the node after its last event."""

    # -- as a collector --------------------------------------------------------------------------------------------

    def collect(self) -> Iterator[Metric]:
        """Called by the registry for every scrape."""
        yield from self._of_node()
        yield from self._of_peers()
        yield from self._of_course()
        if self._board is not None:
            status = self._board.status()
            is_quiet = self._node.is_waiting("quiet")  # an endless loop may get no data for days
            yield from _of_status(status, is_due=not is_quiet and self._board.times_round(status))
            is_held_up = not is_quiet and (_waits_for_site(status) or self._node.is_waiting("too_few"))
            yield Gauge("p2pfl_waits_for_site", "1 while the run waits for a missing node.", is_held_up)
            yield self._of_pooled(status.pooled)
        waiting = Gauge("p2pfl_waiting_seconds", "Time since the node began to wait for something.", labels=["what"])
        for what, seconds in self._longest_waits().items():
            waiting.add_metric([what], seconds)
        yield waiting

    def _of_node(self) -> Iterator[Metric]:
        node, counts = self._node, self._node.statistics()
        about = {"peer_id": node.id, "name": node.name, "version": _version()}
        yield InfoMetricFamily("p2pfl_node", "Id, name and version of this node.", about)
        if node.seat is not None:
            yield Gauge("p2pfl_seat", "The node's place in the topology.", node.seat)
        yield Gauge("p2pfl_peers", "Peers with a link to this node.", counts.peers)
        yield Gauge("p2pfl_peers_quarantined", "Peers that are blocked for breaking the protocol.", self._quarantined())
        yield Total("p2pfl_sent_messages", "Messages sent to peers.", counts.messages_sent)
        yield Total("p2pfl_received_messages", "Messages received from peers.", counts.messages_received)
        yield Total("p2pfl_sent_bytes", "Bytes sent to peers, as on the wire.", counts.bytes_sent)
        yield Total("p2pfl_received_bytes", "Bytes received from peers, as on the wire.", counts.bytes_received)
        yield Total(
            "p2pfl_handler_failures", "Handlers of this node that raised an exception.", counts.handler_failures
        )
        yield Total("p2pfl_violations", "Messages from peers that broke the protocol.", counts.violations)
        for kind, (name, documentation) in _HAPPENED.items():
            yield Total(name, documentation, self._happened[kind])
        yield Gauge(
            "p2pfl_event_loop_lag_seconds",
            f"The longest delay of a timer in the last {self._lag.window_seconds:g} s.",
            self._lag.longest(),
        )

    def _of_peers(self) -> Iterator[Metric]:
        seat = Gauge("p2pfl_peer_seat", "A linked peer's place in the topology.", labels=["peer"])
        sent = Total("p2pfl_peer_sent_bytes", "Bytes sent to a peer.", labels=["peer"])
        received = Total("p2pfl_peer_received_bytes", "Bytes received from a peer.", labels=["peer"])
        rtt = Gauge("p2pfl_peer_rtt_seconds", "Round trip of the last ping.", labels=["peer"])
        named = Gauge("p2pfl_peer_info", "A linked peer's name.", labels=["peer", "name"])
        for peer in self._node.peers:
            if peer.seat is None or (peer.id not in self._names and len(self._names) >= MAX_PEERS):
                continue
            counts = peer.statistics()
            seat.add_metric([peer.id], peer.seat)
            named.add_metric([peer.id, self._names.setdefault(peer.id, plain(peer.name))], 1)
            sent.add_metric([peer.id], counts.bytes_sent)
            received.add_metric([peer.id], counts.bytes_received)
            if counts.rtt_seconds is not None:
                rtt.add_metric([peer.id], counts.rtt_seconds)
        yield from (seat, named, sent, received, rtt)

    def _of_course(self) -> Iterator[Metric]:
        progress = self._progress
        yield Gauge("p2pfl_round", "The round that began last; 0 before the first.", progress.round)
        yield Gauge("p2pfl_round_participants", "Clients that took part in that round.", progress.participants)
        yield SummaryMetricFamily(
            "p2pfl_round_duration_seconds", "Duration of the rounds.", progress.rounds_ended, progress.seconds
        )
        metrics = Gauge("p2pfl_round_figure", "A figure of the last round, by name.", labels=["figure"])
        for name, value in progress.metrics.items():
            if _admitted(self._metric_names, name, MAX_WORDS):
                metrics.add_metric([plain(name)], value)
        yield metrics
        missing = Total("p2pfl_updates_missing", "Updates that were missing in a round.", labels=["cause"])
        of_means = Counter[str]() if self._board is None else self._board.missing_updates()
        # Events and means may tell of the same update, so the larger count holds, and not their sum.
        for name, count in self._missing.items():
            missing.add_metric([name], max(count, of_means[name]))
        yield missing

    def _of_pooled(self, loops: list[PooledLoop]) -> Metric:
        pooled = Gauge("p2pfl_pooled", "The latest value of a number that a script has pooled.", labels=["name", "in"])
        for place, loop in enumerate(loops):
            if loop.loop is None or place == 0:  # only the latest loop counts
                for curve in loop.curves:
                    if _admitted(self._pooled_names, curve.name, MAX_POOLED):
                        pooled.add_metric([curve.name, "rounds" if loop.loop else "outside"], curve.points[-1].value)
        return pooled

    def _quarantined(self) -> int:
        outside = {peer_id for peer_id in self._suspects if self._node.peer(peer_id).quarantine_seconds}
        self._suspects = outside  # a peer is added again at its next violation
        return len(outside)

    def _longest_waits(self) -> dict[str, float]:
        now = asyncio.get_running_loop().time()
        longest: dict[str, float] = {}
        for what, since in self._node.waits(without=("end", "unfinished", "quiet")):  # these are ordinary
            words = re.sub(r"\d+", "N", re.split(r" from |\. ", plain(what))[0])  # advice may have local paths
            words = words if _admitted(self._waits, words, MAX_WORDS) else "something else"
            longest[words] = max(longest.get(words, 0.0), now - since)
        return longest


def _of_status(status: NodeStatus, *, is_due: bool) -> Iterator[Metric]:
    """The metrics from the node's status. One whose value is not known has no sample.

    `is_due`: whether this node expects to hear of the end of a round.
    """
    members, budget = [*filter(None, (status.coordinator, *status.members))], status.privacy.budget
    running = status.state in ("running", "waiting")
    gone = _gone(status)
    due = running and is_due
    for name, documentation, value in (
        ("rounds", "The number of rounds of the course.", status.rounds),
        ("round_start_timestamp_seconds", "When the latest round began.", status.round_started),
        ("round_end_timestamp_seconds", "When a round ended last.", status.last_round_ended),
        (
            "round_running_seconds",
            "Time since the current round began; 0 at a node that does not know when it did.",
            status.time - status.round_started if due and status.round_started else 0,
        ),
        ("members_missing", "Nodes to which this node needs a link and has none.", len(gone)),
        ("members_relayed", "Nodes whose link another node carries.", sum(each.link == "relayed" for each in members)),
        ("disk_free_bytes", "Free space for the run folder.", status.machine.disk_free_bytes),
        ("privacy_epsilon", "The privacy budget that is spent.", None if budget is None else budget.spent),
    ):
        yield Gauge(f"p2pfl_{name}", documentation, value)
    lost = Gauge("p2pfl_member_lost_timestamp_seconds", "When a missing node was lost.", labels=["seat"])
    for member in gone:
        if member.since is not None and member.seat <= MAX_PEERS:
            lost.add_metric([str(member.seat)], member.since)
    yield lost
    if status.group is not None:
        yield from _of_group(status, status.group)


def _gone(status: NodeStatus) -> list[MemberStatus]:
    members = filter(None, (status.coordinator, *status.members))
    return [member for member in members if member.state == "missing" and member.link == "none"]


def _waits_for_site(status: NodeStatus) -> bool:
    """A site that is linked does not count, since it may only be slow."""
    if status.group is not None or any(member.awaited for member in status.members):
        return any(member.awaited for member in _gone(status))
    return status.state in ("starting", "waiting") and bool(_gone(status))


def _of_group(status: NodeStatus, group: GroupSummary) -> Iterator[Metric]:
    yield Gauge("p2pfl_group_member", "Whether this node has entered its group.", group.is_member)
    yield Gauge("p2pfl_group_step", "The number of the group's sums and means.", group.step)
    yield Gauge("p2pfl_group_awaited", "Hosts that hold up the others.", len(group.waits_for))
    if status.peers is not None and group.is_member:
        yield Gauge("p2pfl_group_members", "This site and those that are linked with it.", status.peers.alive)
        yield Gauge(
            "p2pfl_group_may_fail", "Further sites that may fail; negative if too many have.", status.peers.may_fail
        )
        yield Gauge("p2pfl_group_leader_seat", "The seat of the leader; no sample without one.", status.peers.leader)
    awaited = Gauge("p2pfl_group_peer_awaited", "1 for a site that holds up the others.", labels=["peer"])
    for member in status.members:
        if member.awaited and member.id and 0 <= member.seat <= MAX_PEERS:
            awaited.add_metric([member.id], 1)
    yield awaited
    left_out = Gauge("p2pfl_group_left_out", "Hosts that the group goes on without.", labels=["reason"])
    for reason in get_args(AbsenceReason):
        left_out.add_metric([reason], sum(host.reason == reason for host in group.left_out))
    yield left_out


@cache
def _version() -> str:
    return version("p2pfl-aio")


def _admitted(known: dict[str, None], label: str, most: int) -> bool:
    """Whether a label may have this value: it is known already, or there is room for another one."""
    if label not in known and len(known) < most:
        known[label] = None
    return label in known
