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

__all__ = ["ANEW", "ScriptMeeting", "ScriptWarning", "keep_told", "objection_to"]

ReplyT = TypeVar("ReplyT", bound=Message)
_ASK_SECONDS = 1.0  # before the peers are asked again, one of which may have become the hub
_RUN_BYTES = 12
_UPGRADE = "has an older release of p2pfl; upgrade it there, and start it again, and the run resumes"
ANEW = "begin a new run, with another --run at all sites"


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


def objection_to(request: SeatScript, settings: dict[str, str]) -> str:
    """The reason why a node can have no seat in any run with these settings; empty if it can."""
    if request.protocol < PROTOCOL:
        return f"the host that asks for a seat {_UPGRADE}"
    if said := disagreement(request.settings, settings):
        return f"the hub has another course ({said}); give all nodes the same settings and --unmasked"
    return ""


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
        self.ask_for_other_run: Callable[[SeatScript, Peer], ScriptSeated] | None = None
        """Answers a site of another run, at a server that keeps several."""
        self.is_hub_elsewhere = False
        """Whether such a server has last told of another run than this one."""
        self._options = options
        self._links: dict[Peer, Connection | None] = {}  # over which each peer has last shown that it is in this run
        self._seats: SeatAllocator | None = None  # at the hub
        self._heard: dict[Peer, RunNews] = {}  # until `spread` takes it, which needs a seat
        facts = home.facts
        if facts.run and (said := disagreement(course.settings, facts.settings)):
            raise ConfigError(f"{home.path} has this run with other settings ({said}); restore them, or {ANEW}")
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

    @property
    def hub(self) -> Peer:
        return self.node.peer(self.home.facts.hub)

    def is_here(self, peer: Peer) -> bool:
        """Whether a peer is linked and in this run. A node keeps its id over runs, but not its links."""
        return peer.connected and self._links.get(peer) is peer.active

    @property
    def has_sites(self) -> bool:
        return any(self.is_here(peer) and self.seat_of(peer) in self.course.sites for peer in self._links)

    def _welcome(self, peer: Peer) -> None:
        self._links[peer] = peer.active
        self.node.notify_change()

    async def ask_hub(self, request: Request[ReplyT]) -> ReplyT:
        """The hub's answer, however often it restarts or the link breaks."""
        while True:
            looked = self.node.changes
            with suppress(LinkError, RemoteUnready):
                if self.is_here(self.hub):  # in another run, it would answer with the records and models of that one
                    return await self.hub.ask(request)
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
        if name is not None:
            self.home.update(name=name)
        self.home.update(run=signer.draw(_RUN_BYTES).hex(), hub=self.node.id, settings=self.course.settings)

    async def _ask_for_seat(self, request: SeatScript) -> None:
        node = self.node
        hub = 'a server whose course has model.name = "script"' if self.course.coordinators else "the first host"
        with node.waiting(f"a seat from {hub}") as reword:
            while True:
                looked = node.changes
                for peer in node.peers:
                    with suppress(LinkError, RemoteError):
                        answer = await peer.ask(request)
                        require(not answer.refusal, plain(answer.refusal))
                        if answer.run and answer.seat in self._seats_for(request):
                            self.home.update(run=answer.run, hub=peer.id, seat=answer.seat, settings=request.settings)
                            self._welcome(peer)
                            return
                        if answer.busy_with is not None:
                            reword(_busy(answer.busy_with))
                await change_by(node, looked, asyncio.get_running_loop().time() + _ASK_SECONDS)

    async def call_server(self, name: str | None) -> None:
        """Ask a server that is in no run, or in another one, for this one. Raises ConfigError if it refuses."""
        facts = self.home.facts
        request = SeatScript(facts.settings, name, self._options.name, facts.seat, None, PROTOCOL, facts.run)

        def is_due() -> bool:
            return self.hub.connected and not (self.is_here(self.hub) or self.is_over or self.home.facts.has_left)

        while True:
            await wait_while(self.node, lambda: not is_due(), None)  # a new link ends this wait
            with self.node.waiting("the server to come to this run") as reword:
                await asyncio.sleep(_ASK_SECONDS)  # a server in this run says so by itself
                while is_due():
                    with suppress(LinkError, RemoteError):
                        answer = await self.hub.ask(request)
                        require(not answer.refusal, plain(answer.refusal))
                        if answer.run == facts.run:
                            self._welcome(self.hub)
                        elif answer.busy_with is not None:
                            reword(_busy(answer.busy_with))
                    await asyncio.sleep(_ASK_SECONDS)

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
        if self._seats is None:
            return ScriptSeated()
        if request.resumes == facts.run:
            self._welcome(peer)
            return ScriptSeated(facts.run, request.seat or 0)
        if self.ask_for_other_run is not None and (is_other_run or request.resumes):
            return self.ask_for_other_run(request, peer)
        if request.resumes or (is_other_run and self.is_over):  # the hub of the script's next run follows
            return ScriptSeated()
        if objection := objection_to(request, facts.settings):
            return ScriptSeated(refusal=objection)
        if is_other_run:
            return ScriptSeated(
                refusal=f"run is {request.run!r}, but the hub is in {facts.name!r}; use that, or {ANEW}"
            )
        sites = self.course.sites
        refusal = (
            f"the course has no such seat; sites with a script have {sites[0]} to {sites[-1]}, and servers the rest"
        )
        for seat in self._seats_for(request):
            answer = await self._seats.join(Join("", request.name, seat), peer)
            if answer.seat is not None:
                self.home.update(name=self.home.facts.name if request.run is None else request.run)
                self._welcome(peer)
                return ScriptSeated(facts.run, answer.seat)
            refusal = self._why_seatless(request, answer.refusal)
        return ScriptSeated(refusal=refusal)

    def _why_seatless(self, request: SeatScript, refusal: str) -> str:
        """A site that has lost its folder has a new id, and so looks like one site too many."""
        assert self._seats is not None, "only the hub refuses"
        if self.ask_for_other_run is None:  # only a server's command takes --gone
            lost = f"if this site has lost its folder, {ANEW}"
        elif away := self._seats.away():
            choices = ", or ".join(f"--gone {holder[:10]} for seat {seat}" for seat, holder in away.items())
            lost = f"if this site has lost its folder, start the server again with {choices}, and then this site"
        else:
            lost = "each has a linked node"
        if request.seat is None:
            return f"all seats are taken; {lost}; for a further site, raise topology.n in a run with another --run"
        return refusal if self.ask_for_other_run is not None else f"seat {request.seat} is taken; {lost}"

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
        name = None if self.ask_for_other_run is None or self.seat else facts.name or ""
        return RunNews(facts.run, facts.rounds, facts.end, PROTOCOL, patience, self.is_over, self.is_closed, name)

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
        if peer.id == facts.hub and news.name is not None:  # `call_server` brings it back
            self.is_hub_elsewhere = news.run != facts.run
            self.node.notify_change()
        if news.run != facts.run:
            is_needed = peer.id == facts.hub and news.name is None and not (self.is_over or facts.has_left)
            require(not is_needed, f"the hub has begun another run than that in {self.home.path}; {ANEW}")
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
        if news.run == self.home.facts.run:
            self._links[peer] = peer.active
        self.node.notify_change()


def _busy(name: str) -> str:
    return plain(f"the server to end the run {name!r:.110}, which other sites are in")
