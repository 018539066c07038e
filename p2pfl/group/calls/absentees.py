"""Keeps the leader from choosing who is in a sum: a member asks the hosts that are left out.

If the others pass the same values as before, one sum without a host shows that host's value.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Literal

from p2pfl.group.calls.identity import CallId
from p2pfl.group.calls.own_pace import WorkTimer
from p2pfl.node.events import Trouble
from p2pfl.node.lateness import MemberPace, allowed_seconds
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["Absentees", "AskIntent", "CallIgnored", "HostNotAwaited", "Intent", "IntentAnswer"]

Intent = Literal["calls", "works", "is hindered", "stays out", "cannot add", "has given"]
"""A host `calls`, or `works` towards the call. It `is hindered` if it calls, but has failed in a sum or has no leader.

It `stays out` of this one sum. It `cannot add` if it has the weight 0, or has left the group or this loop.
It `has given` its first weights, if the call is a start.
"""

_ANSWER_SECONDS = 3.0
_HINDERED_SECONDS = 30.0  # enough for a few more attempts, and for the link of a silent host to end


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


@dataclass(frozen=True, slots=True)
class HostNotAwaited(Trouble):
    """This member adds without a linked host that has not said that it stays out."""

    host: str

    def __str__(self) -> str:
        return (
            f"WARNING: this member goes on without {self.host}, which is linked, but late or failing; if the members "
            "pass the same values as to a sum with it, the difference shows its value"
        )


@dataclass(frozen=True, slots=True)
class CallIgnored(Trouble):
    """Another member has asked about a sum that lacks this one, although it makes that call."""

    leader: str
    call: str

    def __str__(self) -> str:
        return (
            f"WARNING: the leader {self.leader} has begun {self.call} without this member, which makes that call too; "
            "the others wait for it. If this repeats, check the code on the leader's host"
        )


class Absentees:
    """The linked hosts that a sum lacks, as one member sees them."""

    def __init__(self, node: Node, timer: WorkTimer) -> None:
        self._node = node
        self._timer = timer
        self._clock = asyncio.get_running_loop().time
        self._excused: set[str] = set()  # for this session; an objection after others have revealed would lose the sum
        self._unable: set[str] = set()  # by their answers in this session
        self._hung: set[str] = set()  # they have worked beyond the deadline, and were in no sum since
        self._hindered_since: dict[str, float] = {}
        self._given_up: set[str] = set()  # until they are in a sum again, so that only one step waits for them

    @property
    def unable(self) -> set[str]:
        """The ids of the hosts that will not add, by their own word."""
        return self._unable | self._hung

    def begin_session(self) -> None:
        self._unable = set()
        self._excused = set()

    def note_counted(self, members: Collection[str]) -> None:
        """Record the members of a result."""
        self._given_up.difference_update(members)
        self._hung.difference_update(members)
        self._hindered_since.clear()

    async def awaited(
        self, request: AskIntent, absent: Collection[str], linked: Collection[Peer]
    ) -> dict[Peer, Intent]:
        """Those of the absent hosts without which this member does not go on yet."""
        excused = self._excused  # another session may begin during the wait
        answers = await self.ask([peer for peer in linked if peer.id in absent and peer.id not in excused], request)
        self._unable.update(peer.id for peer, answer in answers.items() if answer.intent == "cannot add")
        willing = {peer: each for peer, each in answers.items() if each.intent not in ("stays out", "cannot add")}
        ends = {peer: self._deadline(peer, answer, request.call) for peer, answer in willing.items()}
        if awaited := {peer: willing[peer].intent for peer, end in ends.items() if self._clock() < end}:
            return awaited
        for peer, answer in willing.items():
            if peer.id not in self._given_up:
                self._give_up(peer, answer.intent)
        excused.update(absent)
        return {}

    def _give_up(self, host: Peer, intent: Intent) -> None:
        self._given_up.add(host.id)
        if intent == "works":
            self._hung.add(host.id)
        self._node.emit(HostNotAwaited(host.name))

    async def ask(self, hosts: Collection[Peer], request: AskIntent) -> dict[Peer, IntentAnswer]:
        """The answers of the hosts that are still linked afterwards. A silent one is hindered."""
        answers = dict.fromkeys(hosts, IntentAnswer("is hindered"))
        if hosts:
            with suppress(TimeoutError):
                async with asyncio.timeout(_ANSWER_SECONDS), self._node.ask_all(hosts, request) as replies:
                    async for peer, answer in replies:
                        answers[peer] = answer
        return {peer: answer for peer, answer in answers.items() if peer.connected}

    def _deadline(self, host: Peer, answer: IntentAnswer, call: CallId) -> float:
        if answer.intent == "calls":
            return math.inf
        if host.id in self._given_up:
            return -math.inf
        if answer.intent == "works":  # from the start of the work, so it ends before the wait of an honest leader
            began = self._clock() - self._timer.seconds(is_calling=False)
            return began + allowed_seconds(answer.pace, call.key, self._timer.worked_seconds)
        return self._hindered_since.setdefault(host.id, self._clock()) + _HINDERED_SECONDS
