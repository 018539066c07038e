"""Gets a script its seat before there is a course, and spreads the number of rounds and an early end.

A script reads `group.index` and pools numbers before it has a model. The course can begin only at `group.rounds`.
"""

import asyncio
import math
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import lru_cache

from p2pfl.bounds import ENDLESS
from p2pfl.consensus.founding import SETTLE_SECONDS
from p2pfl.course.hosting.joining.listed_seats import users_host_list
from p2pfl.course.hosting.joining.seats import Join, SeatAllocator
from p2pfl.course.hosting.options import NodeOptions
from p2pfl.errors import LinkError, RemoteError, RemoteProtocolError, RemoteUnready, require
from p2pfl.journal.journal import Journal
from p2pfl.node.connection import Connection
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import change_by, wait_while
from p2pfl.peer_protocol.status.notices import ScriptWarning
from p2pfl.remedy import Remedy, render
from p2pfl.script.course_backend.run.course import ScriptCourse
from p2pfl.script.course_backend.run.messages import RunNews, ScriptSeated, SeatScript
from p2pfl.script.course_backend.run.record import RunHome
from p2pfl.script.course_backend.run.roster import SiteRoster
from p2pfl.sums.absences.exchange import exchange_of
from p2pfl.text import plain
from p2pfl.wire.message import Message, Request

__all__ = ["ANEW", "ScriptMeeting", "keep_sent"]

_ASK_SECONDS = 1.0  # A peer is asked again after so long, since it may become the hub without any change of links.
_RUN_BYTES = 12  # The id of a run is so many random bytes, so that no two runs share one.
ANEW = t"begin a new run, with another {Remedy('run')} at all sites"
_SEAT = Remedy("seat")


async def keep_sent(node: Node, outgoing: Callable[[], Iterable[tuple[Peer, Message]]]) -> None:
    """Send each peer its message whenever that has changed, and again over a new link: the old one may have lost it.

    `outgoing` is called after each change at the node, so whoever changes its result must call `notify_change`.
    """
    told: dict[Peer, tuple[Connection | None, Message]] = {}
    while True:
        looked = node.changes
        before = told
        told = {peer: (peer.active, message) for peer, message in outgoing()}
        for peer, (link, message) in told.items():
            if before.get(peer) != (link, message):
                node.spawn(node.tell_all([peer], message))
        # The writers are `ProgressReporter.tell`, and the methods of `ScriptMeeting` under "news".
        await node.change(looked)


class ScriptMeeting:
    """The role that knows the facts of a run. The node in seat 0, the hub, decides them."""

    def __init__(
        self,
        node: Node,
        course: ScriptCourse,
        home: RunHome,
        options: NodeOptions,
        *,
        shown_folder: str,
        keeps_runs: bool,
    ) -> None:
        """Raises ConfigError if the folder has this run with another course. See `SeatOwner` for the keywords."""
        self.node = node
        self.course = course
        self.home = home
        self.shown_folder = shown_folder
        self.was_finished = home.facts.has_left
        """Whether this node had finished the run before it was started."""
        self.is_over = False
        """Whether the course has ended at this node."""
        self.is_over_at_hub = False
        """Whether the hub has said that its course has ended."""
        self.is_closed = False
        """Whether the server stops before the end, since all scripts have left."""
        self.patience = 0.0
        """The largest `patience` of any script in the run."""
        self.is_hub_elsewhere = False
        """Whether a server that keeps several runs has last told of another one than this."""
        self.seats: SeatAllocator | None = None
        """Only the hub has one, once it has its own seat."""
        self._keeps_runs = keeps_runs
        self._options = options
        self._links: dict[Peer, Connection | None] = {}  # Over this link, a peer has last shown that it is in this run.
        self._latest: dict[Peer, RunNews] = {}  # This is each peer's last news, of whichever run.
        self._members: tuple[str, ...] = ()  # The hub of gossip tells them to all; see ScriptFacts.
        self._heard: dict[Peer, RunNews] = {}  # News waits here for `spread`, which begins once this node has a seat.
        facts = home.facts
        if facts.run:
            if facts.seat or facts.rounds:  # Before the loop, the hub's own `sites` must take effect, or be refused.
                course.resume(facts.settings)
            said = course.differences(facts.settings, course.wording)
            require(not said, t"{home.path} has this run with other settings ({said}); restore them, or {ANEW}")
        is_same = not facts.run or options.seat in (None, facts.seat)
        require(is_same, t"{_SEAT} is {options.seat}, but this node has seat {facts.seat} in its run; leave it out")
        self.roster = SiteRoster(node, course, home, self._may_retire)

    @property
    def seat(self) -> int:
        return self.home.facts.seat

    @property
    def is_server(self) -> bool:
        return self.course.has_server and self.seat == 0

    def seat_of(self, peer: Peer) -> int | None:
        """The seat of a peer, if it is known. Until the course has begun, only the hub knows those of others."""
        if peer.id == self.node.id:
            return self.seat
        if self.seats is not None:
            return self.seats.seat_of(peer.id)
        if peer.seat is None:  # A node that restarts claims no seat until its script reaches the loop.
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

    def is_member(self, peer: Peer) -> bool:
        """Whether a peer is here, and has a seat. Any node can name a run."""
        return self.is_here(peer) and (peer.id == self.home.facts.hub or self.seat_of(peer) is not None)

    def news_of(self, peer: Peer) -> RunNews | None:
        return self._latest.get(peer)

    def is_at_work(self, peer: Peer) -> bool:
        """Whether a peer is here, and has not finished the run before."""
        news = self._latest.get(peer)
        has_left = news is not None and news.run == self.home.facts.run and news.has_left
        return self.is_here(peer) and not has_left

    @property
    def has_sites(self) -> bool:
        return any(self.is_here(peer) and self.seat_of(peer) in self.course.sites for peer in self._links)

    def _may_retire(self, peer: Peer) -> bool:
        """With patience, the scripts have asked to wait for a site that stops."""
        if self.patience or not self.course.shape.can_grow:
            return False
        exchange = exchange_of(self.node)
        if exchange is not None:
            return exchange.rule.excuses(peer.id)
        news = self._latest.get(peer)
        return self.home.facts.is_endless or (news is not None and news.may_be_left_out)

    def welcome(self, peer: Peer) -> None:
        """Count a peer as in this run, for as long as its present link lasts."""
        self._links[peer] = peer.active
        self.node.notify_change()

    async def ask_hub[ReplyT: Message](self, request: Request[ReplyT]) -> ReplyT:
        """The hub's answer, however often it restarts or the link breaks."""
        while True:
            looked = self.node.changes
            with suppress(LinkError, RemoteUnready):
                if self.is_here(self.hub):  # In another run, it would answer with the records and models of that one.
                    return await self.hub.ask(request)
            # `news` and `welcome` end this wait when the hub is back. An unready hub is simply asked again.
            await change_by(self.node, looked, asyncio.get_running_loop().time() + _ASK_SECONDS)

    # -- this node's seat --------------------------------------------------------------------------------------------

    async def take_seat(self, name: str | None) -> None:
        """Found the run or get a seat in it, unless the folder has one. Raises ConfigError.

        `name`: the run's name in this node's script, or None at a server.
        """
        node = self.node
        if not self.home.facts.run:
            wanted = await self._wanted_seat()
            if wanted == 0:
                self._found(name)
            else:
                former = self.home.former_seat()
                request = SeatScript(
                    self.course.settings, name, self._options.name, wanted, former, wording=self.course.wording
                )
                await self._ask_for_seat(request)
        if self.seat == 0:
            journal = Journal(self.home.disk, self.home.facts.run)
            self.seats = SeatAllocator("", self._seat_count, 0, {}, node.members, journal, self._options.gone)
            self.seats.linked = lambda peer_id: node.peer(peer_id).connected
            self.seats.warn_of_unknown_gone()
            self.roster.note_name(0, node.id)
            self._note_members()
            if self.course.has_server:
                node.is_passing = self._is_passing
        node.notify_change()

    @property
    def _seat_count(self) -> int:
        return len(self.course.coordinators) + len(self.course.site_seats)

    def _is_passing(self, peer: Peer, link: Connection) -> bool:
        """A site that restarts goes through its finished runs first, and says goodbye at the end of each."""
        return self.seat_of(peer) is not None and self._links.get(peer) is not link

    def _note_members(self) -> None:
        if not self.course.has_server:
            holders = self.home.holders()
            self._members = tuple(holders.get(seat, "") for seat in self.course.sites)

    async def _wanted_seat(self) -> int | None:
        """The seat that this node's options imply, the most explicit one first. None leaves the choice to the hub."""
        options = self._options
        if options.seat is not None:
            return options.seat
        for seat, name in self.course.names.items():
            if name == options.name:
                return seat
        if not options.peers:  # A node that has nobody to dial must be the hub.
            return None if options.is_invited else 0
        if self.course.coordinators:  # Only in gossip are the peers a list of the sites.
            return None
        hosts = users_host_list(self.node, options)

        def is_searching() -> bool:
            return hosts.position is None and not all(map(hosts.id_at, hosts.addresses))

        # The node finds itself by dialling. The dialler ends this wait, when it adds to its `own` or `answered`.
        # One without a port waits in vain, so that the others take their own seats before it takes any free one.
        await wait_while(self.node, is_searching, SETTLE_SECONDS)
        return hosts.position if self.node.addresses else None

    def _found(self, name: str | None) -> None:
        """Begin a new run with this node as its hub. Raises ConfigError if seat 0 is not for such a node."""
        if name is None:
            require(0 not in self.course.sites, "this course has no server; start the script on every host")
        else:
            require(
                0 in self.course.sites,
                t"seat 0 is the server's; give this script {Remedy('peers')} with its address, and no {_SEAT} 0",
            )
        signer = self.node.transport.signer
        assert signer is not None, "a host has a key"
        if name is not None:
            self.home.update(name=name)
        self.home.update(run=signer.draw(_RUN_BYTES).hex(), hub=self.node.id, settings=self.course.settings)

    async def _ask_for_seat(self, request: SeatScript) -> None:
        """Ask all linked peers until one gives a seat, since only that answer shows which of them is the hub."""
        node = self.node
        if not self.course.coordinators:
            hub = render(t"the first host in {Remedy('peers')}, which needs an open port", self.course.wording)
        elif self.course.wording == "arguments":
            hub = "the server"
        else:
            hub = 'the server, whose course must have model.name = "script"'
        with node.waiting(hub) as reword:
            while True:
                looked = node.changes
                for peer in node.peers:
                    with suppress(LinkError, RemoteError):  # That peer may be leaving, or have no script's course.
                        answer = await peer.ask(request)
                        require(not answer.refusal, plain(answer.refusal))
                        if answer.run and answer.seat in self.seats_for(request):
                            self._take_seat(answer, request, peer)
                            return
                        if answer.busy_with is not None:
                            reword(_busy(answer.busy_with))
                # `Node.linked_to` ends this wait early with a new peer.
                await change_by(node, looked, asyncio.get_running_loop().time() + _ASK_SECONDS)

    def _take_seat(self, answer: ScriptSeated, request: SeatScript, giver: Peer) -> None:
        if not answer.members:
            self.course.begin_with(answer.nodes)
            self.home.update(run=answer.run, hub=giver.id, seat=answer.seat, settings=self.course.settings)
            self.roster.note_seat(answer.seat)
            self.welcome(giver)
            return
        # The run has finished. This site trusts the giver as it would trust a hub, and takes the end from it.
        members = () if self.course.has_server else answer.members
        hub = members[0] if members else giver.id
        self.home.update(run=answer.run, hub=hub, seat=answer.seat, settings=request.settings, members=members)
        self.roster.note_seat(answer.seat)

    async def call_server(self, name: str | None, is_needless: Callable[[], bool]) -> None:
        """Ask a server that is in no run, or in another one, for this one. Raises ConfigError if it refuses.

        A site that has its final model may still need the server for a pooled call, unless that `is_needless`.
        """
        facts = self.home.facts
        request = SeatScript(
            self.course.settings, name, self._options.name, facts.seat, None, facts.run, self.course.wording
        )

        def is_due() -> bool:
            return self.hub.connected and not (self.is_here(self.hub) or is_needless() or self.home.facts.has_left)

        while True:
            # `Node.linked_to` ends this wait with a new link, over which the server has not named this run yet.
            await wait_while(self.node, lambda: not is_due(), None)
            with self.node.waiting("the server to come to this run") as reword:
                await asyncio.sleep(_ASK_SECONDS)  # A server in this run says so by itself, in its news.
                while is_due():
                    with suppress(LinkError, RemoteError):
                        answer = await self.hub.ask(request)
                        require(not answer.refusal, plain(answer.refusal))
                        if answer.run == facts.run:
                            self.welcome(self.hub)
                        elif answer.busy_with is not None:
                            reword(_busy(answer.busy_with))
                    await asyncio.sleep(_ASK_SECONDS)

    def seats_for(self, request: SeatScript) -> list[int]:
        """The seats that would satisfy a request. The node's former one comes first, so that it keeps its index."""
        seats = self.course.coordinators if request.run is None else self.course.site_seats
        allowed = (seat for seat in seats if seat and request.seat in (None, seat))
        former = request.former if request.former in range(self.course.shape.seats) else None  # It would leave a gap.
        return sorted(allowed, key=lambda seat: seat != former)

    def note_seated(self, seat: int, peer: Peer, run_name: str | None) -> None:
        """At the hub: store a seat that it has just given."""
        if run_name is not None:  # A server has no script, so it learns the run's name from its sites.
            self.home.update(name=run_name)
        self._note_members()
        self.roster.note_seat(seat)
        self.roster.note_name(seat, peer.id)
        self.welcome(peer)

    def warn_about(self, peer: Peer, predicate: str) -> None:
        """Warn of a peer, unless it has caused too many lines already; see `Peer.line_ending`."""
        ending = peer.line_ending()
        if ending is not None:
            self.node.emit(ScriptWarning(plain(f"{peer.label} {predicate}{ending}")))

    # -- news --------------------------------------------------------------------------------------------------------

    def note_over(self) -> None:
        """The course has ended at this node."""
        self.is_over = True
        self.node.notify_change()

    async def close(self) -> None:
        """Tell all that this node stops before the end. Without that, edge servers would wait for ever."""
        self.is_closed = True
        await self.node.tell_all(self.node.peers, self.own_news())  # The node stops next, so `spread` would be late.

    def begin(self, rounds: int) -> None:
        """Store the number of the course's rounds, which ends the wait in `ScriptSeat.planned`. The first one stays."""
        self.home.update(rounds=self.home.facts.rounds or rounds)
        self.node.notify_change()

    def drop_count(self) -> None:
        """Make the run endless. No news does that at a site, since its own script must want it too."""
        self.home.update(rounds=ENDLESS)
        self.node.notify_change()

    @property
    def has_no_count_at_hub(self) -> bool:
        news = self._latest.get(self.hub)
        return news is not None and news.run == self.home.facts.run and news.rounds == ENDLESS

    def end_after(self, rounds: int) -> None:
        """Let the loop end for all. The earliest end counts, so nodes agree in whatever order the news arrives."""
        end = self.home.facts.end
        if end is None or rounds < end:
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
        name = None
        if self._keeps_runs and self.seat == 0:  # Any name says that this hub can return to a run.
            name = facts.name or ""
        is_list_due = facts.rounds or all(self._members)  # Before that, all would get a new list for each seat.
        return RunNews(
            run=facts.run,
            rounds=facts.rounds,
            end=facts.end,
            patience=patience,
            is_over=self.is_over,
            is_closed=self.is_closed,
            name=name,
            has_left=facts.has_left,
            members=self._members if is_list_due else (),
            seat=facts.seat,
            size=0 if facts.seat else facts.size,
            outside=() if facts.seat else facts.outside,
            names=() if facts.seat else tuple(facts.names.items()),
            may_be_left_out=self._options.may_be_left_out,
        )

    async def spread(self) -> None:
        """Take news, and keep all peers informed."""

        # This runs after each change at the node, so the list is made anew only if the peers or the news differ.
        @lru_cache(maxsize=1)
        def to_all(relations: int, news: RunNews) -> list[tuple[Peer, Message]]:
            return [(peer, news) for peer in self.node.peers]

        def outgoing() -> list[tuple[Peer, Message]]:
            while self._heard:
                peer, news = self._heard.popitem()
                self._take(peer, news)
            return to_all(self.node.relations, self.own_news())

        await keep_sent(self.node, outgoing)

    def _take(self, peer: Peer, news: RunNews) -> None:
        """Adopt what a peer may decide: the hub everything, and any node with a seat the patience and an early end."""
        facts = self.home.facts
        is_hub = peer.id == facts.hub
        if is_hub and news.name is not None:
            self.is_hub_elsewhere = news.run != facts.run
            self.node.notify_change()
        if news.run != facts.run:
            return  # `call_server` and `EndWatch` find out whether the hub still has this run.
        seat = self.seat_of(peer)
        if is_hub:
            self.roster.adopt(news.size, news.outside)
            self.home.update(names={seat: plain(name) for seat, name in news.names})
            self.is_over_at_hub = news.is_over
            self.is_closed = news.is_closed
            if len(news.members) == len(self.course.sites):
                self._keep_members(news.members)
            if news.rounds is not None:
                self.begin(news.rounds)  # Its `notify_change` also wakes the waits for the two flags above.
        elif seat is None:
            if self.seats is not None and not facts.has_left and not peer.id.startswith(self._options.gone):
                self.node.spawn(self._restore_seat(self.seats, peer, news.seat))
            return
        elif self.seats is not None:
            self.roster.note_link(seat, peer)
            self.roster.note_name(seat, peer.id)  # A site may restart with another one.
        self.hear_patience(math.inf if news.patience is None else news.patience)
        if news.end is not None:
            self.end_after(max(0, news.end))

    def _keep_members(self, members: tuple[str, ...]) -> None:
        if members != self.home.facts.members:
            self.home.update(members=members)
            self.node.notify_change()  # A site with roles of its own waits for its neighbours.

    async def _restore_seat(self, seats: SeatAllocator, peer: Peer, seat: int) -> None:
        """Store a seat that this hub has given and forgotten. Its holder never asks again, so all would wait for it."""
        if not 0 < seat < self._seat_count:
            return
        answer = await seats.join(Join("", peer.name, seat), peer)
        if answer.seat is None:
            cure = render(ANEW, self.course.wording)
            self.warn_about(peer, f"has a seat in this run that is another node's now; {cure}")
        else:
            self.roster.note_seat(seat)
            self.roster.note_link(seat, peer)
        self._note_members()
        self.node.notify_change()

    @RunNews.handler
    def news(self, news: RunNews, peer: Peer) -> None:
        """Leave the news to `spread`. It replaces the peer's last news, since each message has all facts."""
        self._heard[peer] = news
        self._latest[peer] = news
        if news.run == self.home.facts.run:
            self._links[peer] = peer.active
        self.node.notify_change()


def _busy(name: str) -> str:
    return plain(f"the server to end the run {name!r:.110}, which other sites are in")
