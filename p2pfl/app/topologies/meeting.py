"""Gives a script its seat before there is a course, and spreads the number of rounds and an early end.

A script reads `group.index` and pools numbers before it has a model. The course can begin only at `group.rounds`.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import TypeVar

from p2pfl.app.host.joining.listed_seats import users_host_list
from p2pfl.app.host.joining.seats import Join, SeatAllocator
from p2pfl.app.host.options import NodeOptions
from p2pfl.app.topologies.course import ScriptCourse
from p2pfl.app.topologies.messages import PROTOCOL, RunNews, ScriptSeated, SeatScript
from p2pfl.app.topologies.record import RunHome
from p2pfl.consensus.founding import SETTLE_SECONDS
from p2pfl.consensus.settings import disagreement
from p2pfl.errors import ConfigError, LinkError, RemoteError, RemoteProtocolError, RemoteUnready, require
from p2pfl.journal.journal import Journal
from p2pfl.node.connection import Connection
from p2pfl.node.events import Trouble
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import change_by, wait_while
from p2pfl.text import plain
from p2pfl.wire.message import Message, Request

__all__ = ["ScriptMeeting", "ScriptWarning", "keep_told"]

ReplyT = TypeVar("ReplyT", bound=Message)
_ASK_SECONDS = 1.0  # before the peers are asked again, one of which may have become the hub
_RUN_BYTES = 12
_UPGRADE = "has an older release of p2pfl; upgrade it there, and start it again, and the run resumes"
_ANEW = "begin anew: the sites with another run= or --folder, and a server or `launch` with --fresh"


@dataclass(frozen=True, slots=True)
class ScriptWarning(Trouble):
    """Something that the user of a script in a course must know."""

    sentence: str

    def __str__(self) -> str:
        return f"WARNING: {self.sentence}"


async def keep_told(node: Node, letters: Callable[[], Iterable[tuple[Peer, Message]]]) -> None:
    """Send each peer its message whenever that has changed, and again over a new link. It looks after each change."""
    told: dict[Peer, tuple[Connection | None, Message]] = {}
    while True:
        looked = node.changes
        before, told = told, {peer: (peer.active, message) for peer, message in letters()}
        for peer, (link, message) in told.items():
            if before.get(peer) != (link, message):
                node.spawn(node.tell_all([peer], message))
        await node.change(looked)


class ScriptMeeting:
    """The role that knows the facts of a run. The node in seat 0, the hub, decides them."""

    def __init__(self, node: Node, course: ScriptCourse, home: RunHome, options: NodeOptions) -> None:
        """Raises ConfigError if the folder has this run with another course."""
        self.node = node
        self.course = course
        self.home = home
        self.is_over = False
        """Whether the course has ended at this node."""
        self.is_over_at_hub = False
        self.is_closed = False
        """Whether the server stops before the end, since all scripts have left."""
        self.patience = 0.0
        """The largest of any script."""
        self._options = options
        self._seats: SeatAllocator | None = None  # at the hub
        self._heard: dict[Peer, RunNews] = {}  # until `spread` takes it, which needs a seat
        facts = home.facts
        if facts.run and (said := disagreement(course.settings, facts.settings)):
            raise ConfigError(f"{home.path} has this run with other settings ({said}); restore them, or {_ANEW}")
        is_same = not facts.run or options.seat in (None, facts.seat)
        require(is_same, f"--seat is {options.seat}, but this node has seat {facts.seat} in its run; leave it out")

    @property
    def seat(self) -> int:
        return self.home.facts.seat

    def seat_of(self, peer: Peer) -> int | None:
        """Until the course has begun, only the hub knows the seats."""
        if peer.id == self.node.id:
            return self.seat
        if self._seats is not None:
            return self._seats.seat_of(peer.id)
        if peer.seat is None:  # a node that restarts claims no seat until its script reaches the loop
            return self.node.members.former_seat(peer.id)
        return peer.seat

    def site_of(self, peer: Peer) -> int:
        """The seat of a site that asks this node as its server. Raises RemoteProtocolError for any other question."""
        seat = self.seat_of(peer)
        if self.seat or not self.course.has_server or seat is None or seat not in self.course.sites:
            raise RemoteProtocolError("only the server answers this, and only to its sites")
        return seat

    async def ask_hub(self, request: Request[ReplyT]) -> ReplyT:
        """The hub's answer, however often it restarts or the link breaks."""
        while True:
            looked = self.node.changes
            with suppress(LinkError, RemoteUnready):
                return await self.node.peer(self.home.facts.hub).ask(request)
            await change_by(self.node, looked, asyncio.get_running_loop().time() + _ASK_SECONDS)

    async def take_seat(self, name: str | None) -> None:
        """`name`: that of the run in this node's script; None at a server. Raises ConfigError."""
        node = self.node
        if not self.home.facts.run:
            wanted = await self._wanted_seat()
            if wanted == 0:
                self._found(name)
            else:
                former = self.home.former_seat()
                request = SeatScript(self.course.settings, name, self._options.name, wanted, former, PROTOCOL)
                await self._ask_for_seat(request)
        if self.seat == 0:
            journal = Journal(self.home.disk, self.home.facts.run)
            self._seats = SeatAllocator("", self.course.shape.seats, 0, {}, node.members, journal, self._options.gone)
            self._seats.linked = lambda peer_id: node.peer(peer_id).connected
        node.notify_change()

    async def _wanted_seat(self) -> int | None:
        options = self._options
        named = [seat for seat, name in self.course.names.items() if name == options.name]
        if options.seat is not None or named:
            return named[0] if options.seat is None else options.seat
        if not options.peers:
            return None if options.is_invited else 0
        if self.course.coordinators or not self.node.addresses:
            return None
        hosts = users_host_list(self.node, options)
        await wait_while(  # it finds itself by dialling
            self.node, lambda: hosts.position is None and not all(map(hosts.id_at, hosts.addresses)), SETTLE_SECONDS
        )
        return hosts.position

    def _found(self, name: str | None) -> None:
        if name is None:
            require(0 not in self.course.sites, "this course has no server; start the script on every host")
        else:
            require(
                0 in self.course.sites,
                "seat 0 is the server's; give this script --peers with its address, and no --seat 0",
            )
        signer = self.node.transport.signer
        assert signer is not None, "a host has a key"
        self.home.update(run=signer.draw(_RUN_BYTES).hex(), hub=self.node.id, settings=self.course.settings, name=name)

    async def _ask_for_seat(self, request: SeatScript) -> None:
        node = self.node
        hub = 'a server whose course has model.name = "script"' if self.course.coordinators else "the first host"
        with node.waiting(f"a seat from {hub}"):
            while True:
                looked = node.changes
                for peer in node.peers:
                    with suppress(LinkError, RemoteError):
                        answer = await peer.ask(request)
                        require(not answer.refusal, plain(answer.refusal))
                        if answer.run and answer.seat in self._seats_for(request):
                            self.home.update(run=answer.run, hub=peer.id, seat=answer.seat, settings=request.settings)
                            return
                await change_by(node, looked, asyncio.get_running_loop().time() + _ASK_SECONDS)

    def _seats_for(self, request: SeatScript) -> list[int]:
        seats = self.course.coordinators if request.run is None else self.course.sites
        allowed = (seat for seat in seats if seat and request.seat in (None, seat))
        return sorted(allowed, key=lambda seat: seat != request.former)

    @SeatScript.handler
    async def seat_script(self, request: SeatScript, peer: Peer) -> ScriptSeated:
        answer = await self._seated(request, peer)
        if answer.refusal and (ending := peer.line_ending()) is not None:
            self.node.emit(ScriptWarning(plain(f"{peer.label} is told: {answer.refusal:.500}{ending}")))
        return answer

    async def _seated(self, request: SeatScript, peer: Peer) -> ScriptSeated:
        facts = self.home.facts
        is_other_run = None not in (request.run, facts.name) and request.run != facts.name
        if self._seats is None or (is_other_run and self.is_over):  # the hub of the script's next run follows
            return ScriptSeated()
        if request.protocol < PROTOCOL:
            return ScriptSeated(refusal=f"the host that asks for a seat {_UPGRADE}")
        if said := disagreement(request.settings, facts.settings):
            return ScriptSeated(
                refusal=f"the hub has another course ({said}); give all nodes the same settings and --unmasked"
            )
        if is_other_run:
            return ScriptSeated(
                refusal=f"run is {request.run!r}, but the hub is in {facts.name!r}; use that, or {_ANEW}"
            )
        sites = self.course.sites
        refusal = (
            f"the course has no such seat; sites with a script have {sites[0]} to {sites[-1]}, and servers the rest"
        )
        for seat in self._seats_for(request):
            answer = await self._seats.join(Join("", request.name, seat), peer)
            if answer.seat is not None:
                self.home.update(name=self.home.facts.name if request.run is None else request.run)
                return ScriptSeated(facts.run, answer.seat)
            refusal = answer.refusal if request.seat is not None else "all seats are taken; raise topology.n"
        return ScriptSeated(refusal=refusal)

    # -- news --------------------------------------------------------------------------------------------------------

    def begin(self, rounds: int) -> None:
        self.home.update(rounds=self.home.facts.rounds or rounds)
        self.node.notify_change()

    def end_after(self, rounds: int) -> None:
        """Let the loop end for all. The earliest end counts."""
        if (end := self.home.facts.end) is None or rounds < end:
            self.home.update(end=rounds)
            self.node.notify_change()

    def is_cut(self, round: int) -> bool:
        """Whether an early end leaves out this round, which counts from 0."""
        end = self.home.facts.end
        return end is not None and round >= end

    def hear_patience(self, patience: float) -> None:
        if patience > self.patience:
            self.patience = patience
            self.node.notify_change()

    def own_news(self) -> RunNews:
        facts = self.home.facts
        patience = None if math.isinf(self.patience) else self.patience
        return RunNews(facts.run, facts.rounds, facts.end, PROTOCOL, patience, self.is_over, self.is_closed)

    async def spread(self) -> None:
        """Take news, and keep all peers informed. Raises ConfigError if the hub has left this run."""

        @lru_cache(maxsize=1)
        def to_all(relations: int, news: RunNews) -> list[tuple[Peer, Message]]:
            return [(peer, news) for peer in self.node.peers]

        def letters() -> list[tuple[Peer, Message]]:
            while self._heard:
                self._take(*self._heard.popitem())
            return to_all(self.node.relations, self.own_news())

        await keep_told(self.node, letters)

    def _take(self, peer: Peer, news: RunNews) -> None:
        facts = self.home.facts
        if news.run != facts.run:
            is_needed = peer.id == facts.hub and not (self.is_over or facts.has_left)
            require(not is_needed, f"the hub has begun another run than that in {self.home.path}; {_ANEW}")
            return
        if news.protocol < PROTOCOL:
            if (ending := peer.line_ending()) is not None:
                self.node.emit(ScriptWarning(plain(f"{peer.label} {_UPGRADE}{ending}")))
            return
        if peer.id == facts.hub:
            self.is_over_at_hub = news.is_over
            self.is_closed = news.is_closed
            if news.rounds is not None:
                self.begin(news.rounds)
        elif self.seat_of(peer) is None:
            return
        self.hear_patience(math.inf if news.patience is None else news.patience)
        if news.end is not None:
            self.end_after(max(0, news.end))

    @RunNews.handler
    def news(self, news: RunNews, peer: Peer) -> None:
        self._heard[peer] = news
        self.node.notify_change()
