"""Finds out that a site's run has finished without it, and fetches the end; finished_runs.py answers.

A site with a server asks only that. In gossip it asks any site, and has to trust the one whose model it takes.
"""

import asyncio
import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

import msgspec

from p2pfl.errors import LinkError, RemoteError, RemoteProtocolError, RemoteUnready, UnknownRequest, require
from p2pfl.node.connection import Connection
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import change_by, wait_while
from p2pfl.peer_protocol.status.notices import ScriptWarning
from p2pfl.script.course_backend.run.contributors import MeanRecord
from p2pfl.script.course_backend.run.finished_runs import (
    AskRunEnd,
    EndTaken,
    FetchFinal,
    FetchRecord,
    FetchResults,
    RunEnd,
)
from p2pfl.script.course_backend.run.meeting import ANEW, ScriptMeeting
from p2pfl.script.course_backend.run.messages import CallOutcome
from p2pfl.script.course_backend.run.model_store import FetchedModel
from p2pfl.script.course_backend.run.progress import ProgressTable
from p2pfl.script.course_backend.run.results import ScriptResults, unpacked
from p2pfl.sums.exact.messages import bulk, bytes_of
from p2pfl.sums.thresholds import FEWEST_MASKED
from p2pfl.text import plain
from p2pfl.wire.message import Message, Request

__all__ = ["EndWatch"]

_ANSWER_SECONDS = 30.0  # A frozen peer must not keep the others from being asked.
_RETRY_SECONDS = 2.0  # A peer that has just started may not have its roles yet.
_START_ANY = "if the others have finished, start any one of their scripts again"


class EndWatch:
    """One site's knowledge of the nodes that have finished its run."""

    def __init__(self, meeting: ScriptMeeting, progress: ProgressTable, results: ScriptResults) -> None:
        self.has_results = False
        """Whether this site has taken the stored results. No call of the run can get another one then."""
        self._meeting = meeting
        self._progress = progress
        self._results = results
        self._node = meeting.node
        self._course = meeting.course
        self._clock = asyncio.get_running_loop().time
        self._ends: dict[Peer, RunEnd] = {}  # of the nodes that have finished
        self._asked: dict[Peer, object] = {}  # A peer is asked again once its link or its news is another one.
        self._leavers: dict[Peer, Connection | None] = {}  # Over this link, a peer has said that it has gone on.
        self._failed: set[Peer] = set()  # The user has been warned of these.

    # -- what follows for the script ---------------------------------------------------------------------------------

    @property
    def is_alone(self) -> bool:
        """Whether a site of gossip has too few others to train with. Its rounds would have only its own data."""
        if self._course.has_server or len(self._course.sites) == 1:
            return False
        # After a site has left early, the rest may go on however few they are, unless others have finished the run.
        if self._progress.has_anyone_left_early and not (self._progress.has_anyone_finished or self._ends):
            return False
        # A site that hangs is linked too, but sends no model.
        awake = [peer for peer in self._node.peers if peer.id not in self._node.dismissed]
        company = sum(map(self._meeting.is_at_work, awake))
        # Two masked sites can make no sum, and would wait for each other instead of for the end.
        needed = min(FEWEST_MASKED, len(self._course.sites)) if self._course.is_masked else 2
        return 1 + company < needed

    @property
    def is_over(self) -> bool:
        """Whether the run has ended for this site too, whatever its own course says.

        Sites of gossip that agree on no model end one by one, so the end of one says nothing while others are at work.
        """
        if any(map(self._offers_model, self._ends.values())):
            return True
        has_anyone_finished = bool(self._ends) or (self._progress.has_anyone_finished and not self._awaits_agreed_model)
        return has_anyone_finished and self.is_alone

    @property
    def is_left_behind(self) -> bool:
        """Whether the others have finished and gone before this site of gossip was done."""
        lacks_end = not self._meeting.is_over or self._meeting.home.facts.lacks_final_model
        return lacks_end and self._progress.has_anyone_finished and self.is_alone

    def advice(self) -> str:
        """The end of a sentence about a wait, if the run may have ended without this site; otherwise empty."""
        if self._course.has_server and self._progress.adder() is None:
            return " (if the server has finished meanwhile, start it again, and this site gets the final model)"
        if self.is_alone:
            return f" ({_START_ANY})"
        return ""

    async def await_company(self) -> None:
        """Wait while a site of gossip is alone. If the others have finished, the course is cancelled."""
        if self.is_alone:
            with self._node.waiting(f"another site of this run ({_START_ANY})"):
                await wait_while(self._node, lambda: self.is_alone, None)  # `ScriptMeeting.news` ends this wait.

    def has_gone_on(self, peer: Peer) -> bool:
        """Whether a peer has left this run early, and is in another one now."""
        return peer in self._leavers and self._leavers[peer] is peer.active

    @property
    def has_server_finished(self) -> bool:
        return self._course.has_server and bool(self._ends)

    @property
    def _awaits_agreed_model(self) -> bool:
        return self._course.shape.settings.finish == "agree"

    def _offers_model(self, end: RunEnd) -> bool:
        """With a robust rule, a site of gossip takes no model on the word of a single site."""
        return end.has_model and (self._course.has_server or self._course.shape.settings.takes_plain_mean)

    # -- asking ------------------------------------------------------------------------------------------------------

    async def watch(self) -> None:
        """Ask until this site has left the run. Raises ConfigError if the hub has lost the run."""
        while not self._meeting.home.facts.has_left:
            looked = self._node.changes
            await self._ask_due()
            # The results come only now, since those of later rounds would pass for this site's own before.
            if self._ends and not self.has_results and (self.is_over or self._meeting.is_over):
                await self._take_results()
            # `Node.linked_to` and `ScriptMeeting.news` end this wait, and `ScriptSeat.run_course` when it is over.
            await change_by(self._node, looked, self._clock() + _RETRY_SECONDS if self._due() else math.inf)

    async def tell_taken(self) -> None:
        """Let the nodes that stay for this site go."""
        holders = [peer for peer in self._ends if peer.connected]
        await self._node.tell_all(holders, EndTaken(self._meeting.home.facts.run))

    async def _ask_due(self) -> None:
        for peer in self._due():
            with self._surviving(peer):
                await self._ask(peer)

    def _due(self) -> list[Peer]:
        """The peers that may have finished, and have not answered since they have changed."""
        peers = [self._meeting.hub] if self._course.has_server else self._node.peers
        idle = [peer for peer in peers if peer.connected and not self._meeting.is_at_work(peer)]
        return [peer for peer in idle if self._asked.get(peer) != self._state_of(peer)]

    def _state_of(self, peer: Peer) -> object:
        return peer.active, self._meeting.news_of(peer)

    async def _ask(self, peer: Peer) -> None:
        meeting = self._meeting
        state = self._state_of(peer)
        async with asyncio.timeout(_ANSWER_SECONDS):
            end = await peer.ask(AskRunEnd(meeting.home.facts.run))
        self._asked[peer] = state
        if end.is_abandoned:
            self._leavers[peer] = peer.active
            self._node.notify_change()  # This wakes the agreement on the final model, which waits for linked sites.
        # A server that keeps several runs says so itself, when `ScriptMeeting.call_server` asks for this one.
        news = meeting.news_of(peer)
        is_elsewhere = news is not None and news.name is None and news.run != meeting.home.facts.run
        is_lost = peer is meeting.hub and is_elsewhere and not (end.is_known or meeting.is_over)
        require(not is_lost, t"the hub has begun another run than that in {meeting.home.path}; {ANEW}")
        if end.is_finished and self._may_believe(peer):
            self._ends[peer] = end
            if end.rounds is not None:
                meeting.begin(end.rounds)
            if end.end is not None:
                meeting.end_after(max(0, end.end))
            self._node.notify_change()

    def _may_believe(self, peer: Peer) -> bool:
        """Any holder of the network key could claim a model otherwise."""
        return peer is self._meeting.hub or peer.id in self._meeting.home.holders().values()

    async def _take_results(self) -> None:
        """Raises RemoteProtocolError."""
        if any(end.has_results for end in self._ends.values()):
            _, stored = await self._ask_any(self._ends.copy, FetchResults(self._meeting.home.facts.run))
            try:
                outcomes = msgspec.json.decode(bytes_of(stored.outcomes), type=list[CallOutcome])
            except ValueError as error:
                raise RemoteProtocolError(f"the stored results cannot be read ({error})") from error
            for outcome in sorted(outcomes, key=lambda each: each.place):
                await self._results.keep(unpacked(outcome, bulk(outcome.content)))
        self.has_results = True
        self._node.notify_change()

    async def fetch_model(self) -> FetchedModel | None:
        """The final model; None if no node that has finished offers one."""
        offers = self._offers()
        if not offers:
            return None
        peer, given = await self._ask_any(self._offers, FetchFinal(self._meeting.home.facts.run))
        return FetchedModel(given, self._offers()[peer])

    def _offers(self) -> dict[Peer, int]:
        """The nodes that have the final model, each with `RunEnd.agreed`."""
        if self._course.has_server:  # It may not have left yet, since it still serves the others' last calls.
            return {self._meeting.hub: 0}
        return {peer: end.agreed for peer, end in self._ends.items() if self._offers_model(end)}

    async def fetch_record(self, round: int) -> MeanRecord:
        """The record of a mean, once `has_server_finished`."""
        _, record = await self._ask_any(self._offers, FetchRecord(self._meeting.home.facts.run, round))
        return record

    async def _ask_any[ReplyT: Message](
        self, holders: Callable[[], Iterable[Peer]], request: Request[ReplyT]
    ) -> tuple[Peer, ReplyT]:
        """The first answer, however often a link breaks or a holder restarts."""
        while True:
            looked = self._node.changes
            for peer in holders():
                if peer.connected:
                    with self._surviving(peer):
                        return peer, await peer.ask(request)
            await self._ask_due()  # Those may be gone for good, and `watch` looks for no others while it waits here.
            await change_by(self._node, looked, self._clock() + _RETRY_SECONDS)  # `Node.linked_to` ends it early.

    @contextmanager
    def _surviving(self, peer: Peer) -> Iterator[None]:
        """End the block if a peer gives no answer. Warn once of a failure that will not pass by itself."""
        try:
            yield
        except RemoteUnready, UnknownRequest, TimeoutError:  # It is starting, is frozen, or has no script's course.
            pass
        except (LinkError, RemoteError) as error:
            is_lasting = isinstance(error, RemoteError | RemoteProtocolError)
            if is_lasting and peer not in self._failed:
                self._failed.add(peer)
                self._node.emit(ScriptWarning(plain(f"the end of this run cannot be taken from {peer.name}: {error}")))
