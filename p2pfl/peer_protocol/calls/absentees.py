"""Keeps the leader from choosing who is in a sum: a member asks the hosts that are left out.

If the others pass the same values as before, one sum without a host shows that host's value. The rule on absences
protects those that have not consented to that. One that has consented should still be in each sum that it can be in.
"""

import asyncio
import math
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Literal

from p2pfl.errors import P2pflError
from p2pfl.node.events import Trouble
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.spread.grid import Runs, check_runs
from p2pfl.node.waits.lateness import MemberPace, allowed_seconds
from p2pfl.peer_protocol.calls.identity import CallId
from p2pfl.peer_protocol.calls.own_pace import WorkTimer
from p2pfl.sums.absences.late_sites import late_sites_of
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["Absentees", "AskIntent", "CallIgnored", "Intent", "IntentAnswer"]

Intent = Literal["calls", "works", "is hindered", "stays out", "sits out", "cannot add", "has given", "is silent"]
"""A host `calls`, or `works` towards the call. It `is hindered` if it calls, but has failed in a sum or has no leader.

It `stays out` of this one sum. It `cannot add` if it has the weight 0, or has left the group or this loop.
It `sits out` if it has withdrawn as an outlier. A leader can cause each of these, so none leads to a fallback.
It `has given` its first weights, if the call is a start. It `is silent` if no answer comes in time.
"""

_EXCUSES = ("stays out", "sits out", "cannot add")
_ANSWER_SECONDS = 2.0
_BRIEF_SECONDS = 0.5  # for a host that was not in the last sum either; a download may fill its link
_HINDERED_SECONDS = 30.0  # enough for several attempts


class IntentAnswer(Message, tag="group/intends", reveals=Reveals.CALL):
    """The answer to AskIntent."""

    intent: Intent
    pace: MemberPace = field(default_factory=MemberPace)


class AskIntent(Request[IntentAnswer], tag="group/intent", reveals=Reveals.CALL):
    """The leader makes this call with so many members, and without the receiver. Does that mean to take part?"""

    call: CallId
    version: int
    """That of the state on which the sum builds."""
    members: int
    seats: Runs = field(default_factory=list)
    """Those of the members."""

    def __post_init__(self) -> None:
        check_runs(self.seats)


@dataclass(frozen=True, slots=True)
class CallIgnored(Trouble):
    """Another member has asked about a sum that lacks this one, although it makes that call."""

    leader: str
    call: str

    def __str__(self) -> str:
        return (
            f"WARNING: the leader {self.leader} has begun {self.call} without this site, which makes that call too; "
            "the others wait for it. If this repeats, check the code on the leader's host"
        )


class Absentees:
    """The linked hosts that a sum lacks, as one member sees them."""

    def __init__(self, node: Node, timer: WorkTimer) -> None:
        self._node = node
        self._timer = timer
        self._clock = asyncio.get_running_loop().time
        self._excused: dict[str, int] = {}
        """For this session, since an objection after others have revealed would lose the sum. An excuse holds up to the
        size of the sum that its host was asked about: its policy may accept a larger one."""
        self._sitting_out: set[str] = set()  # by their answers in this session; the next sum expects them again
        self._expected: set[str] | None = None  # the members of this one's last sum; at first, all are expected
        self._given_up: set[str] = set()  # since that sum
        self._work_began = self._clock()
        self._first_attempt = math.inf
        self._questions: dict[Peer, asyncio.Task[IntentAnswer]] = {}  # unanswered ones, which no later step waits for

    def begin_session(self) -> None:
        self._sitting_out = set()
        self._excused = {}
        self._first_attempt = min(self._first_attempt, self._clock())

    def note_result(self, members: set[str] | None) -> None:
        """Begin the next wait. `members`: those of the last result, if that is a sum with this member."""
        self._work_began = self._clock()
        self._first_attempt = math.inf
        if (late := late_sites_of(self._node)) is not None:
            late.show_note()
        if members is not None:
            self._expected = members | self._sitting_out
            self._given_up.clear()

    async def awaited(
        self, request: AskIntent, absent: Collection[str], linked: Collection[Peer]
    ) -> dict[Peer, Intent]:
        """Those of the absent hosts without which this member does not go on yet."""
        excused = self._excused  # another session may begin during the wait
        unexcused = {each for each in absent if excused.get(each, -1) < request.members}
        answers = await self.ask([peer for peer in linked if peer.id in unexcused], request)
        self._sitting_out.update(peer.id for peer, answer in answers.items() if answer.intent == "sits out")
        willing = {peer: each for peer, each in answers.items() if each.intent not in _EXCUSES}
        ends = {peer: self._deadline(peer, answer, request.call) for peer, answer in willing.items()}
        if awaited := {peer: willing[peer].intent for peer, end in ends.items() if self._clock() < end}:
            return awaited
        self._given_up.update(peer.id for peer in willing)
        excused.update(dict.fromkeys(unexcused, request.members))
        return {}

    async def ask(self, hosts: Collection[Peer], request: AskIntent) -> dict[Peer, IntentAnswer]:
        """The answers of the hosts that are still linked afterwards."""
        self._questions = {host: task for host, task in self._questions.items() if not task.done()}
        asked = [host for host in hosts if self._is_expected(host) or host not in self._questions]
        tasks = {host: self._node.spawn(_answer_of(host, request)) for host in asked}
        if tasks:
            is_urgent = request.call.is_start or any(map(self._is_expected, tasks))
            await asyncio.wait(tasks.values(), timeout=_ANSWER_SECONDS if is_urgent else _BRIEF_SECONDS)
        self._questions |= tasks
        answers = {host: task.result() for host, task in tasks.items() if task.done()}
        return {host: answers.get(host, IntentAnswer("is silent")) for host in hosts if host.connected}

    def _is_expected(self, host: Peer) -> bool:
        """Only the first sum without a host is waited out. Further ones show nothing new."""
        return host.id not in self._given_up and (self._expected is None or host.id in self._expected)

    def _deadline(self, host: Peer, answer: IntentAnswer, call: CallId) -> float:
        if answer.intent == "calls":
            return math.inf
        if answer.intent == "is silent" or not self._is_expected(host):
            return -math.inf
        if (late := late_sites_of(self._node)) is not None and late.confirms(host):
            return -math.inf
        if answer.intent == "works":  # from the start of the work, so it ends before the wait of an honest leader
            return self._work_began + allowed_seconds(answer.pace, call.key, self._timer.worked_seconds)
        return self._first_attempt + _HINDERED_SECONDS


async def _answer_of(host: Peer, request: AskIntent) -> IntentAnswer:
    try:
        return await host.ask(request)
    except P2pflError:
        return IntentAnswer("is silent")
