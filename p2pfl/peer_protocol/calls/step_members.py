"""Keeps the members' reports for the leader, sends them its requests, and notes who fails in an attempt."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace

from p2pfl.consensus.quorums import majority
from p2pfl.consensus.spread_sums import spread_stage
from p2pfl.errors import AggregationAborted, P2pflError, RemoteError
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.replies import Replies
from p2pfl.node.waits.pace import Pace
from p2pfl.node.waits.relinking import RelinkedReplies
from p2pfl.node.waits.stragglers import StragglerWatch
from p2pfl.peer_protocol.calls.commits import Commits
from p2pfl.peer_protocol.calls.departures import Departures
from p2pfl.peer_protocol.calls.identity import CallId
from p2pfl.peer_protocol.calls.results import LoopTerms
from p2pfl.peer_protocol.calls.step_messages import EndCall, ReportStatus, StateVersion
from p2pfl.peer_protocol.calls.wait_rule import Activity
from p2pfl.sums.absences.exchange import exchange_of
from p2pfl.sums.masked.member import MaskingMember
from p2pfl.sums.masked.messages import Mask
from p2pfl.sums.retries import Retries
from p2pfl.sums.thresholds import FEWEST_MASKED
from p2pfl.sums.trees.layout import TreeLayout
from p2pfl.text import with_pronoun
from p2pfl.wire.message import Message, Request

__all__ = ["GroupStep", "Reports", "StepMembers", "StepSurvey", "report_again"]

Reports = Mapping[Peer, ReportStatus]

_MAX_PAUSE_SECONDS = 8.0  # between two attempts; no less, or `Retries.is_lasting` would never lead to a warning
_PATIENT_ATTEMPTS = 3  # so a member that crashes in every sum cannot stretch a limited patience for ever


@dataclass(frozen=True, slots=True)
class StepSurvey:
    """The members as one pass sees them. All reports are for the present term and state, in the order of the seats."""

    calls: Reports
    """The open calls of the earliest stage that has any. Only these are served."""
    beyond: Reports
    """The members in later stages of the program, with or without a call."""
    heeded: Reports
    """The members that have a say in where a loop goes on."""
    awaited: Mapping[Peer, Activity]
    """The members that the next step waits for."""
    have_all_reported: bool
    """Whether each awaited member that works or downloads has reported."""

    @property
    def summing(self) -> list[Peer]:
        """The members whose calls need a sum, now or in the round that they ask for."""
        return [peer for peer, each in self.calls.items() if each.status.call and not each.status.call.is_start]


@dataclass(frozen=True, slots=True)
class GroupStep:
    """The calls that go into one step."""

    call: CallId
    layout: TreeLayout
    calls: dict[Peer, str]  # their tickets, in the order of the seats
    terms: LoopTerms | None = None  # of the loop that they begin
    is_repeated: bool = False
    """Whether its members have promised to add only among themselves; see repeats.py."""


class StepMembers:
    """The members as their leader knows them. Its own member is asked like any other."""

    def __init__(self, node: Node, commits: Commits, departures: Departures, member: MaskingMember, pace: Pace) -> None:
        self.fewest = FEWEST_MASKED if commits.is_masked else 1
        """The members that any step needs."""
        self.own = Peer(node, node.id)
        """Stands for this node among the members."""
        self.is_busy = False
        """Whether a step is under way. `attempt` wakes those that wait for its end."""
        self.reports: dict[str, ReportStatus] = {}
        """The last report of each member, by id. It is dropped when the member's call is ended."""
        self.retries: Retries[str] = Retries(_MAX_PAUSE_SECONDS)
        """Knows the ids of the members that the next attempt should do without."""
        self.failures: dict[str, str] = {}
        """Words for the failures of members in this attempt, by id."""
        self._node = node
        self._commits = commits
        self._departures = departures
        self._member = member
        self._pace = pace
        self._links: dict[Peer, object] = {}  # the members of this attempt, each with the link of its report
        self._report_links: dict[str, object] = {}  # the link on which each last report has come, by id
        self._withdrawn: dict[str, str] = {}  # the ticket of the last call that each outlier has withdrawn, by id

    def note_report(self, member: Peer, report: ReportStatus) -> None:
        """Keep a report with its link. Once the member has another link, the report may be that of a dead process."""
        self.reports[member.id] = report
        self._report_links[member.id] = member.active
        self._mark_if_withdrawn(member)

    def note_withdrawal(self, member: Peer, ticket: str) -> None:
        """Record that an outlier has withdrawn the call with this ticket."""
        self._withdrawn[member.id] = ticket
        self._mark_if_withdrawn(member)

    def _mark_if_withdrawn(self, member: Peer) -> None:
        """Correct the report of an outlier that has withdrawn this call.

        The next attempt begins at once, and must not invite it because of a report from before.
        """
        report = self.reports.get(member.id)
        if report is not None and report.status.ticket == self._withdrawn.get(member.id):
            self.reports[member.id] = replace(report, status=replace(report.status, phase="withdrawn"))

    def seat_of(self, member: Peer) -> int:
        """The committed seat of a member. One that restarts claims none for a moment."""
        return self._commits.consensus.seats[member.id]

    def linked(self) -> list[Peer]:
        """This node and the linked members, by seat."""
        linked = (self.own, *self._commits.consensus.members())
        return sorted((peer for peer in linked if peer.id in self._commits.consensus.seats), key=self.seat_of)

    def leaving(self) -> set[str]:
        """The ids of the members that have left, and of the linked ones whose programs have ended."""
        linked = {member.id for member in self.linked()}
        reported = {peer for peer, each in self.reports.items() if each.status.phase == "leaving"}
        return self._departures.left | (reported & linked)

    @property
    def lacks_needed_site(self) -> bool:
        """Whether the rule on absences allows no sum until a site is linked again."""
        exchange = exchange_of(self._node)
        linked = {peer.id for peer in (self.own, *self._commits.consensus.members())}
        return exchange is not None and not exchange.plan(linked).members

    def is_accepted(self, members: Collection[str]) -> bool:
        """Whether the rule on absences allows a sum of only these members. The first sum needs all."""
        exchange = exchange_of(self._node)
        if exchange is None:
            return True
        return bool(exchange.rule.stance.founders) and exchange.plan(members).members == set(members)

    @contextmanager
    def attempt(self, step: GroupStep) -> Iterator[None]:
        """Follow the links and the failures of a step's members during one attempt."""
        self.is_busy = True
        self.failures = {}
        self._links = {peer: self._report_links.get(peer.id) for peer in step.calls}
        try:
            yield
        finally:
            self.is_busy = False
            self._links = {}
            self._node.notify_change()  # `StateDownloads.begin` and `GroupMember.take_leave` wait for this

    @property
    def has_new_link(self) -> bool:
        """Whether a member of this attempt is linked again, after the link of its report has broken."""
        return any(peer.connected and peer.active is not link for peer, link in self._links.items())

    def is_busy_without(self, member: Peer) -> bool:
        """Whether a step is under way that needs neither the value nor the vote of a member."""
        if not self.is_busy or member in self._links:
            return False
        voters = self._commits.consensus.voters
        linked = {self.own, *(peer for peer in self._links if peer.connected)}
        return sum(self.seat_of(peer) in voters for peer in linked) >= majority(len(voters))

    def worth_waiting_for(self) -> set[str]:
        """The ids of the members that have lost their links since they called, if the group has patience for them."""
        patience = self._pace.patience
        if not patience:
            return set()
        if math.isfinite(patience) and self.retries.count >= _PATIENT_ATTEMPTS:
            return set()
        return {peer.id for peer, link in self._links.items() if peer.active is not link}

    def check_attendance(self, senders: Collection[str]) -> None:
        """Raise AggregationAborted before anything is revealed, so that the step waits for a member that was lost."""
        if self.worth_waiting_for().difference(senders):
            raise AggregationAborted("a site was lost, and the group has patience for it")

    async def dismiss(self, requests: Mapping[Peer, Request[StateVersion]]) -> bool:
        """End or change some calls. Their members then report again. Returns whether there were any."""
        if not requests:
            return False
        # The reports go first, so that no call is answered twice. Afterwards a new report might be dropped instead,
        # since it can arrive before the answer to the request.
        for peer in requests:
            self.reports.pop(peer.id, None)
        unanswered = dict(requests)

        async def take(peer: Peer, version: StateVersion) -> None:
            del unanswered[peer]

        await self.ask(requests, take)
        for peer in unanswered:
            if peer is not self.own and peer.id not in self.reports:
                self._node.spawn(_ask_for_report(peer))
        return True

    async def ask_stage[ReplyT: Message](
        self, requests: Mapping[Peer, Request[ReplyT]], take: Callable[[Peer, ReplyT], Awaitable[None]]
    ) -> None:
        """Send the requests of one stage of a masked sum. In a large group, the members pass long ones on."""
        with spread_stage(self._commits.consensus.spreader, requests) as sent:
            errors = await self.ask(sent, take)
        is_masking = any(isinstance(request, Mask) for request in requests.values())
        if is_masking and any(isinstance(error, RemoteError | AggregationAborted) for error in errors):
            # It may have withdrawn because it has nearly all the weight, for which the others have rounded.
            raise AggregationAborted("a site has withdrawn after the ranges were found")

    async def ask[ReplyT: Message](
        self, requests: Mapping[Peer, Request[ReplyT]], take: Callable[[Peer, ReplyT], Awaitable[None]]
    ) -> list[Exception]:
        """Send each member its request, and give each reply to `take`; see AskMembers. Returns the members' errors.

        A member that fails or is late raises nothing here, since the caller may be able to go on without it.
        node/waits/pace.py says how long a member is waited for, also the one on this node.
        """
        errors: list[Exception] = []
        others = {peer: request for peer, request in requests.items() if peer is not self.own}

        async def use(peer: Peer, reply: Awaitable[ReplyT] | ReplyT) -> None:
            try:
                if isinstance(reply, Awaitable):  # this node's own answer, which may fail like any other
                    await take(peer, await reply)
                else:
                    await take(peer, reply)
            except (P2pflError, ValueError) as error:
                errors.append(error)
                self.failures[peer.id] = f"{peer.name}: {with_pronoun(peer.name, str(error))}"

        idle = max(0, len(self._commits.consensus.members()) + 1 - len(requests))  # linked, and not asked
        watch = StragglerWatch(self._node, self._pace, self._commits.state.version, fewest=self.fewest, idle=idle)
        # A broken link may cost a step its member or its sum, whereas a new link brings a new report anyway.
        kind = RelinkedReplies if self.is_busy else Replies
        replies = kind(self._node, others)
        replies.call = ""  # the same request may be for one number or a whole model, so its pace would say nothing
        # This wait ends when each member has answered or failed, or when the watch lets `limit` expire because the rest
        # are late. The requests are sent before this node works on its own, so that all work at once.
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as limit, watch.over(replies, limit):
                if self.own in requests:
                    with watch.own_part(self.own):
                        await use(self.own, self._member.answer(requests[self.own], self.own))
                async for peer, reply in replies:
                    watch.answered(peer)
                    await use(peer, reply)
        async for peer, reply in replies:  # they have come while this node's own part hung
            await use(peer, reply)
        for peer in sorted(watch.waiting(replies), key=lambda peer: peer.id):
            self.failures[peer.id] = f"{peer.name}: no answer in time"
        for peer, error in replies.failed.items():
            self.failures[peer.id] = f"{peer.name}: {with_pronoun(peer.name, str(error))}"
        return [*errors, *replies.failed.values()]


async def _ask_for_report(member: Peer) -> None:
    """Have a member report again, however long it is frozen.

    A request that is given up is cancelled, so its member may never learn that its report was dropped. Each would then
    wait for the other. This request names no call, since the leader must decide anew when the member is back.
    """
    with suppress(P2pflError):  # a new link or a new leader gets a new report anyway
        await member.ask(report_again())


def report_again() -> EndCall:
    """Makes a member send its report. It names no call, and so ends none."""
    return EndCall("", "passed")
