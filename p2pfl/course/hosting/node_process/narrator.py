"""Tells people what happens at a node: a few calm lines by default, more in log.txt, and every event with -v."""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager, suppress

from p2pfl.consensus.events import LeaderElected, VotersChanged
from p2pfl.course.hosting.node_process.peer_lines import PeerLines
from p2pfl.course.progress.round_counts import only_counts_round
from p2pfl.course.progress.words import measured
from p2pfl.course.status.facts import CourseFacts
from p2pfl.course.status.turnover import NeighbourNews
from p2pfl.errors import LinkClosed, NotAdmitted
from p2pfl.host.monitoring.words import round_of, span
from p2pfl.node import events
from p2pfl.node.introductions import PeerRouted
from p2pfl.node.naming import called, with_name, without_ids
from p2pfl.node.node import Node
from p2pfl.node.outages import Outages
from p2pfl.node.overlay.events import NeighboursChanged
from p2pfl.node.waiting import Patience
from p2pfl.node.waits.pace import PeerPaceChanged
from p2pfl.rounds.client_events import ClientJoined, ClientLeft
from p2pfl.rounds.client_metrics import ClientsEvaluated
from p2pfl.rounds.durable import RoundCommitted
from p2pfl.rounds.election.peer_events import MeasuredLocally, SlowPeersChanged
from p2pfl.rounds.finish.events import FinalModelMeasured
from p2pfl.tables.sums.events import QuestionAnswered, ResultKnown
from p2pfl.terminal.console import Display

__all__ = ["Narrator"]

_ROUTINE = (
    events.PeerNamed, PeerRouted, events.RoundStarted, events.RoundAnswered, RoundCommitted, ClientsEvaluated,
    ClientJoined, ClientLeft,
)  # fmt: skip
_OF_PEERS = (LeaderElected, VotersChanged, SlowPeersChanged, PeerPaceChanged)  # the news about the peers tell of them
_QUIET_SECONDS = 30.0
_LINE_SECONDS = 1.0  # between the lines of two rounds in an endless course


class Narrator(events.Observer):
    """An observer of a node. `facts` returns those of its course. `stored`: addresses that may be dead for good."""

    def __init__(self, node: Node, display: Display, facts: Callable[[], CourseFacts], stored: Collection[str]) -> None:
        self.is_introduced = False
        """Whether an earlier node of this process has printed the same addresses. Then only the log gets them."""
        self._node = node
        self._display = display
        self._facts = facts
        self._peers = PeerLines(node, facts, lambda text: display.line(text), self._show)
        self._outages = Outages(node, lambda address: node.dialler.wants(address) and address not in stored)
        self._waited_at = -math.inf  # the time of the last line of a wait, on the loop's clock
        self._printed = -math.inf  # the time of the last line of a round, on the loop's clock
        self._began: float | None = None  # that of the first round
        self._patience = Patience()
        self._nameless: list[str] = []  # peers that have joined, and have neither a name nor a seat yet
        self._goodbyes: list[str] = []  # peers also leave just before a run ends, so these lines wait until it goes on
        self._over = False  # whether the run is over on this node, so that the loss of a peer is no news
        self._active = -math.inf  # the time of the last news of a round
        self._spent = False  # whether this node has stopped training, although it is still asked
        self._has_rounds = False  # whether this node has heard of a round
        self._ended = -1  # the last round whose end this node has reported

    def push(self, event: events.Event) -> None:
        """Called by the node."""
        display = self._display
        is_news = self._outages.tells(event)
        self._has_rounds |= isinstance(event, (events.RoundStarted, events.RoundAsked, events.RoundEnded))
        self._spent |= isinstance(event, events.BudgetSpent)
        if self._spent and isinstance(event, events.RoundAsked):
            self._active = time.monotonic()
            return
        only_counts = only_counts_round(event, has_metrics=self._facts().shape.kind.measures_rounds)
        is_due = self._patience.tells(event)
        is_repeated = not is_news or (isinstance(event, events.Waiting) and not is_due)
        line = self._line(event, is_due=is_due)
        if display.verbose or not (only_counts or is_repeated):
            display.log(line)
        if isinstance(event, (events.Trouble, events.Waiting)) and not self._over:
            self._tell_goodbyes()
        if not is_due or (self.is_introduced and isinstance(event, events.Listening)):
            return
        if display.verbose:
            display.line(line)
        elif is_news and not (self._is_busy(event) or self._is_upkeep(event)):
            self._greet()
            if isinstance(event, events.Waiting):
                self._tell_wait(event, line)
            elif self._facts().peers is None or not self._tell_as_peer(event):
                self._tell(event, only_counts=only_counts)
        if self._may_change_peers(event) and (news := self._peers.news()):
            self._tell_goodbyes()
            display.log(news)
            self._peers.line(news)

    def _line(self, event: events.Event, *, is_due: bool) -> str:
        if not isinstance(event, events.Waiting):
            return with_name(event, self._node.members)
        if is_due and event.kind != "end":
            return self._outages.line(event)
        return without_ids(event, self._node.members)

    def _tell_wait(self, wait: events.Waiting, line: str) -> None:
        """Peers that are too few for a sum are mostly too few for a leader, and one line is enough for both."""
        now = asyncio.get_running_loop().time()
        if wait.kind != "too_few" or now >= self._waited_at + _LINE_SECONDS:
            self._waited_at = now
            self._peers.line(line)

    def _may_change_peers(self, event: events.Event) -> bool:
        """Whether to look at the peers after this event. Not while they gather at the start, or leave at the end."""
        if self._over or not self._has_rounds or self._ended == self._facts().rounds:
            return False
        if isinstance(event, events.PeerLost):
            return not self._goodbyes
        if isinstance(event, events.RoundStarted):
            return not self._peers.has_told
        return isinstance(event, (events.RoundEnded, events.Waiting, *_OF_PEERS))

    @asynccontextmanager
    async def telling(self) -> AsyncIterator[None]:
        """The run lasts as long as this block. If it fails, the peers that have left are reported."""
        greeting = asyncio.create_task(self._keep_greeting())
        try:
            yield
        except NotAdmitted:
            raise  # the peers have not left; they have ended their links
        except Exception:
            self._tell_goodbyes()
            raise
        finally:
            self._over = True
            greeting.cancel()
            self._peers.close()

    async def _keep_greeting(self) -> None:
        """Report each peer that has joined, as soon as it has a name or a seat."""
        with suppress(LinkClosed):
            while True:
                self._greet()
                await self._node.change()

    def _tell_goodbyes(self) -> None:
        while self._goodbyes:
            self._peers.line(self._goodbyes.pop(0))

    def _greet(self) -> None:
        members = self._node.members
        for peer in tuple(self._nameless):
            member = members.get(peer)
            if member is not None and (member.name or members.seat_of(peer) is not None):
                self._nameless.remove(peer)
                self._tell_goodbyes()
                self._peers.line(f"{called(peer, members)} joined")

    def _is_busy(self, event: events.Event) -> bool:
        """Whether a client reports its wait for the end of the course, while a round or another wait tells more."""
        if not isinstance(event, events.Waiting) or event.kind != "end":
            return False
        has_other_wait = bool(self._node.waits(without=("end",)))
        return has_other_wait or time.monotonic() < self._active + _QUIET_SECONDS

    def _is_upkeep(self, event: events.Event) -> bool:
        """Whether an event is about the links of an overlay, which change all the time. NeighbourNews tells enough."""
        if isinstance(event, (NeighbourNews, events.PeerRefused)) and self._node.members.is_open:
            return self._over
        return self._node.members.is_open and isinstance(event, (events.PeerJoined, events.PeerLost, NeighboursChanged))

    def _tell_as_peer(self, event: events.Event) -> bool:
        """Returns whether the event is one that a peer tells in its own way."""
        match event:
            case events.RoundEnded(round):
                self._ended = round
                self._active = time.monotonic()
                if round != self._facts().rounds:
                    self._tell_goodbyes()
                self._peers.ended(event)
            case MeasuredLocally():
                self._peers.measured(event)
            case _:
                return isinstance(event, _OF_PEERS)
        return True

    def _tell(self, event: events.Event, *, only_counts: bool) -> None:
        members = self._node.members
        match event:
            case events.PeerJoined(peer):
                self._nameless.append(peer)
                self._greet()
            case events.PeerLost(peer) if peer in self._nameless:  # such as a dry run, or `p2pfl doctor`
                self._nameless.remove(peer)
            case events.PeerLost() if self._over:
                pass
            case events.PeerLost(peer) if self._node.peer(peer).has_left:
                self._goodbyes.append(f"{called(peer, members) or peer[:10]} has left")
            case events.RoundEnded(round, _, metrics):
                self._ended = round
                line = events.end_of_round(event, is_server=self._facts().view == "server")
                self._round(round, "", metrics, "" if only_counts else line)
            case events.RoundAsked(round) if self._ended != round - 1:  # else the end of the round gives its line
                self._round(round, "training for ", {})
            case QuestionAnswered(round):
                self._round(round, "answering ", {})
            case events.RoundAsked() | ResultKnown() | FinalModelMeasured():
                pass
            case _ if not isinstance(event, _ROUTINE):
                self._over |= isinstance(event, events.CourseEnded)
                self._peers.line(without_ids(event, members))

    def _round(self, round: int, verb: str, metrics: dict[str, float], line: str = "") -> None:
        """Show a round. Without a `line`, it gets one only after a long silence."""
        total, self._active = self._facts().rounds, time.monotonic()
        if verb or round < total or not total:
            self._tell_goodbyes()
        now = asyncio.get_running_loop().time()
        began = self._began = now if self._began is None else self._began
        has_own_line = (
            self._facts().peers is not None
        )  # and a peer may be asked before it hears of the last round's end
        if not line and not has_own_line and now >= max(began, self._printed) + _QUIET_SECONDS:
            line = f"{verb}round {round_of(round, total)}, after {span(now - began)}"
        self._show(round, line and f"{line}  {measured(metrics)}".rstrip(), measured(metrics, 2), verb)

    def _show(self, round: int, line: str, figures: str, verb: str = "") -> None:
        """Print the line of a round, if it has one, and advance the progress bar."""
        now = asyncio.get_running_loop().time()
        if line and (now >= self._printed + _LINE_SECONDS or not self._facts().shape.is_endless):
            self._printed = now
            self._display.progress(line)
        self._display.step(round, f"{verb}round {round}  {figures}".rstrip(), self._facts().rounds)
