"""Collects the status of one node, and keeps it in the run folder. Nothing here needs torch."""

import asyncio
import copy
import threading
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress

import msgspec

from p2pfl.course.policy.readers import who_can_read
from p2pfl.course.runs.run_folder import RunFolder
from p2pfl.course.runs.script_folders import is_course_run, run_title
from p2pfl.course.runs.verdict_lines import OWN_MODELS
from p2pfl.course.status.budget import budget_answer, budget_status, spent_epsilon
from p2pfl.course.status.curve import MetricCurve, add_pooled, expected_metric
from p2pfl.course.status.facts import CourseFacts
from p2pfl.course.status.peers import MemberTable
from p2pfl.course.status.rounds import RoundTracker
from p2pfl.course.status.sent import SentRecord
from p2pfl.course.status.sentences import add_sentences, waits_sentence
from p2pfl.course.status.slow_peers import SlowPeers
from p2pfl.course.status.stored import saved_status
from p2pfl.course.status.troubles import TroubleList
from p2pfl.errors import JournalError
from p2pfl.host.monitoring.machine import machine_status
from p2pfl.host.monitoring.saving import keep_saving
from p2pfl.host.monitoring.seat_history import SeatHistory
from p2pfl.host.monitoring.status import (
    BudgetStatus,
    MemberStatus,
    NodeStatus,
    PooledLoop,
    PrivacyAnswer,
    PrivacyStatus,
    RunState,
)
from p2pfl.node.events import Event, PeerLost, PeerNamed
from p2pfl.node.naming import with_name
from p2pfl.node.node import Node
from p2pfl.peer_protocol.status.curves import PooledCurves
from p2pfl.peer_protocol.status.site_wait import add_absences
from p2pfl.privacy.record_budget import RecordBudget
from p2pfl.wire.packet import Body, Incoming

__all__ = ["StatusBoard"]

_PAUSE_SECONDS = 1.0  # a longer time between two rounds counts as waiting
_TOLD_WAIT_SECONDS = 2.0  # shorter waits are the round trips of a healthy run


class StatusBoard:
    """Watches the events and messages of a node. Call its methods on the node's event loop."""

    def __init__(self, node: Node, *, simulated: bool = False) -> None:
        self.tracker = RoundTracker(node)
        self.folder: RunFolder | None = None
        self.command = ""
        """What others type to join."""
        self.record_budget: RecordBudget | None = None
        """That of a script with RecordNoise."""
        self.curves = PooledCurves()
        """Those of a script's run."""
        self._simulated = simulated
        self._slow: SlowPeers | None = None
        self._table = MemberTable(self.tracker)
        self._troubles = TroubleList(self.tracker, self._table)
        self.sent = SentRecord(simulated=simulated)
        self._budget: tuple[object, BudgetStatus | None] = (None, None)  # with the state that it was computed for
        self._last: NodeStatus | None = None  # once the run has ended
        self._saving = threading.Lock()
        self.watch(node)

    def watch(self, node: Node) -> None:
        """Follow this node. A simulation makes a new one after each checkpoint."""
        self.tracker.node, node.dispatch.tap = node, self
        self._table.changes.clear()
        node.observe(self)
        if self.folder is not None:
            node.add(self._troubles.disks)

    def begin(self, facts: CourseFacts, folder: RunFolder) -> None:
        """Begin or resume a run."""
        tracker = self.tracker
        tracker.facts, self.folder = facts, folder
        facts.is_of_script = is_course_run(folder.path)
        tracker.node.add(self._troubles.disks)
        tracker.curve = MetricCurve(is_local=facts.measures_here, of_clients=facts.shape.is_judged_by_clients)
        if facts.peers is not None and not self._simulated:  # a board must not change the traffic of a simulation
            self._slow = facts.peers.slow
            tracker.node.add(self._slow)
        self.sent.open(folder)
        if (before := saved_status(folder.path)) is not None:
            tracker.last_ended = before.last_round_ended
            tracker.curve.metric, tracker.curve.points = before.metric if before.curve else "", before.curve
            tracker.round = before.round if facts.above is not None else 0
            for member in before.members:
                tracker.histories[member.seat] = SeatHistory(member.took_part, member.missed, member.weight)
        for row in folder.earlier:
            tracker.round = row["round"]
            tracker.measure(row["round"], row.get("metrics", {}))

    def end(self, state: RunState, reason: str = "") -> None:
        """Make and save the last status. Only the first call counts."""
        if self._last is None:
            self.sent.flush()
            self._last = self._status(state, reason or self.tracker.reason)
            self.save(self._last)

    async def keep_saved(self) -> None:
        """Save the status again and again, until this is cancelled. See `keep_saving` for the pace."""

        async def save() -> None:
            if self.folder is not None:
                await asyncio.to_thread(self.save, self.status())

        await keep_saving(self.tracker.node, save)

    def save(self, status: NodeStatus) -> None:
        """Write status.json, on any thread. On a full disk the older one stays, and readers see its age."""
        with self._saving, suppress(JournalError):
            if self.folder is not None:
                self.folder.status(msgspec.json.encode(self._last or status))

    # -- as an observer and a MessageTap ---------------------------------------------------------------------------

    def push(self, event: Event) -> None:
        """Called by the node."""
        self.tracker.push(event)
        self._table.push(event)
        self._troubles.push(event)
        if self._slow is not None:
            self._slow.push(self.tracker.node, event)
        if isinstance(event, PeerLost) and not (
            self._simulated or self.tracker.reason or self.tracker.turnover.changes
        ):
            self.tracker.say(with_name(event, self.tracker.node.members))

    def finish(self) -> None:
        """Called by the node after its last event."""
        self.sent.flush()

    def sending(self, peer: str, body: Body) -> None:
        """Called by the node."""
        tracker, facts = self.tracker, self.tracker.facts
        seat = tracker.node.members.seat_of(peer)

        def name() -> str:
            return tracker.node.peer(peer).stable_name if seat is None else tracker.name(seat)

        self.sent.add(tracker.round, body, name, lambda: spent_epsilon(facts.account))
        if seat is not None:
            tracker.sending(seat, body)

    def received(self, peer: str, content: Incoming) -> None:
        """Called by the node."""
        members = self.tracker.node.members
        if (seat := members.seat_of(peer)) is not None:
            self.tracker.received(seat, content)
        elif content.tag == "Roster" and members.get(peer) is None:
            asyncio.get_running_loop().call_soon(self._introduce, peer)

    def _introduce(self, peer: str) -> None:
        member = self.tracker.node.members.get(peer)
        if member is not None and member.name:
            self.tracker.node.emit(PeerNamed(peer, member.name))

    # -- the status ------------------------------------------------------------------------------------------------

    def status(self) -> NodeStatus:
        """The status now."""
        status = self._last or self._status("finished" if self.tracker.reason else None, self.tracker.reason)
        status = copy.copy(status)  # the last one stays as it is
        if self._last is not None:  # a script may pool numbers after the course's end
            status.pooled = self._pooled()
        if waits := self._long_waits():
            status.detail = f"{status.detail} {waits_sentence(waits)}".lstrip()
        if self.tracker.node.is_running:  # a script's call may wait after the course's end
            add_absences(status, self.tracker.node)
        return status

    def _pooled(self) -> list[PooledLoop]:
        return self.curves.shown(OWN_MODELS if self.tracker.facts.view == "gossip" else "")

    def _long_waits(self) -> list[str]:
        """The rounds do not show whom a script's call waits for, and that call may come after the course's end."""
        node = self.tracker.node
        if not (self.tracker.facts.is_of_script and node.is_running):
            return []
        now = asyncio.get_running_loop().time()
        return [what for what, since in node.waits(without=("end",)) if now - since >= _TOLD_WAIT_SECONDS]

    def _status(self, ended: RunState | None, reason: str) -> NodeStatus:
        tracker, facts, status = self.tracker, self.tracker.facts, self._values()
        add_pooled(status, self._pooled())
        done = ended == "finished" or (0 < tracker.round == facts.rounds and not tracker.open and facts.above is None)
        absent = set() if done else set(tracker.absent())
        if not ended:
            absent |= tracker.dead()
        everybody = [*filter(None, (status.coordinator, *status.members))]
        lost = [member for member in everybody if member.seat in absent]
        gone = [member for member in lost if member.distance == 1]  # a round does not wait for the others
        for member in everybody:
            if done and member.state == "missing" and member.seat not in absent:
                member.state = "idle"  # they leave at the end
        status.state = ended or self._state(status, gone)
        status.ends = status.time if ended else tracker.expected_end() if status.state == "running" else None
        status.troubles = [] if ended else self._troubles.rows(status, lost)
        if status.state == "starting" or (facts.is_open and not ended):
            status.command = self.command
        needs_enough = facts.is_open or facts.shape.settings.is_elected
        if status.state == "starting" or (needs_enough and status.state == "waiting"):
            waits = tracker.node.waits(without=("end",))  # clients always wait for that
            reason = next((f"it waits for {what}" for what, _ in waits), "")
        add_sentences(status, facts, gone, reason, tracker.census())
        return status

    def _values(self) -> NodeStatus:
        tracker, facts, node = self.tracker, self.tracker.facts, self.tracker.node
        counted = facts.rules is not None and facts.in_step and tracker.asked
        census = tracker.census()
        return NodeStatus(
            time=time.time(),
            utc_offset_seconds=time.localtime().tm_gmtoff,
            run="" if self.folder is None else run_title(self.folder.path),
            name=node.name if node.seat is None else tracker.name(node.seat),
            id=node.id,
            seat=node.seat,
            view=facts.view,
            simulated=self._simulated,
            round=tracker.round,
            rounds=facts.rounds or None,
            round_started=tracker.started,
            last_round_ended=tracker.last_ended,
            here=len(tracker.arrived),
            expected=len(tracker.asked | tracker.arrived) if tracker.asked else len(facts.below),
            needed=min(facts.rules.enough(len(facts.below)), len(tracker.asked)) if facts.rules and counted else None,
            coordinator=self._table.coordinator(),
            members=self._table.members(),
            peers=None if census is None else census.summary(),
            turnover=self._table.turnover(),
            spectral_gap=tracker.spectral_gap,
            metric=tracker.curve.metric or ("loss" if facts.measures_here else expected_metric(facts.shape)),
            curve=[*tracker.curve.points],
            result=tracker.result,
            privacy=self._privacy(),
            machine=machine_status(node, None if self.folder is None else self.folder.path),
            latest=tracker.latest[0],
            latest_time=tracker.latest[1],
        )

    def _state(self, status: NodeStatus, gone: Sequence[MemberStatus]) -> RunState:
        tracker = self.tracker
        if tracker.started is None:
            return "starting"
        is_among_peers = tracker.facts.shape.settings.is_elected or status.view == "gossip"
        if status.coordinator in gone or (is_among_peers and tracker.node.is_waiting("too_few")):
            return "waiting"
        if status.peers is not None:
            return "waiting" if status.peers.may_fail < 0 or status.peers.leader is None else "running"
        if tracker.facts.is_open and status.view == "server" and not (gone or tracker.open):
            return "waiting" if status.time - (tracker.last_ended or 0) > _PAUSE_SECONDS else "running"
        if not gone:
            return "running"
        at_work = any(member.state in ("training", "sending") for member in status.members)
        if status.view == "gossip":
            waits = tracker.facts.in_step and not at_work and tracker.node.is_waiting("models")
        elif tracker.open:
            waits = not at_work and status.here < (status.needed or 0)
        else:
            waits = status.view == "server" and status.time - (tracker.last_ended or 0) > _PAUSE_SECONDS
        return "waiting" if waits else "running"

    def _privacy(self) -> PrivacyStatus:
        facts, round, sent = self.tracker.facts, self.tracker.round, self.sent
        if facts.account is not None and (key := (round, len(facts.account.ledger.charges))) != self._budget[0]:
            self._budget = key, budget_status(facts.account, round, facts.rounds)
        only_noisy_sums = facts.shape.kind.answers_questions and facts.account is not None
        left = sent.answer(may_show_rows=not (facts.only_models or only_noisy_sums))
        if self._simulated:
            left = PrivacyAnswer("Nothing: this is a simulation", f"From seat 0: {left.answer.lower()}. {left.detail}")
        spent, budget = budget_answer(facts, self._budget[1]), self._budget[1]
        readers = who_can_read(facts.tables, facts.view)
        if self.record_budget is not None and budget is None:
            spent, budget = self.record_budget.status()
            if not (self.record_budget.uncovered or self.record_budget.is_simulated):
                readers = PrivacyAnswer(readers.answer, "The script's noise limits what they learn about each record.")
        if unlisted := self._troubles.unlisted:  # a finished run shows no troubles
            readers = PrivacyAnswer(readers.answer, f"{unlisted} {readers.detail}".rstrip())
        return PrivacyStatus(
            left=left,
            readers=readers,
            spent=spent,
            budget=budget,
            sent=[*sent.latest],
            sent_count=sent.count,
            sent_since=sent.since,
        )

    def missing_updates(self) -> Counter[str]:
        """See `StatusSource`."""
        return self.curves.missing

    def times_round(self, status: NodeStatus) -> bool:
        """Whether this node leads the round. Others do not hear when a round ends without them."""
        tracker = self.tracker
        return status.view == "server" or (status.view == "gossip" and tracker.open and not tracker.facts.rotates)
