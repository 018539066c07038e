"""Answers for the finished runs in a node's folder, whichever run the node is in now; missed_end.py asks.

That a run is over stands on the disk, so a server or any site of gossip can tell it long afterwards. Only the sites
that a run had get its end, and those that it was still waiting for.
"""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from p2pfl.course.hosting.options import NodeOptions
from p2pfl.course.runs.script_folders import COURSE_RUN, course_home
from p2pfl.course.shape import CourseShape
from p2pfl.errors import JournalError, RequestOutdated
from p2pfl.host.launched import Launched
from p2pfl.journal.json_lines import object_of
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import change_by, wait_while
from p2pfl.rounds.finish.events import is_final
from p2pfl.rounds.secure.all_sites import allowed_nodes
from p2pfl.script.course_backend.run.contributors import MeanRecord, StoredContributors
from p2pfl.script.course_backend.run.course import ScriptCourse
from p2pfl.script.course_backend.run.meeting import ScriptMeeting
from p2pfl.script.course_backend.run.messages import ScriptSeated, SeatScript
from p2pfl.script.course_backend.run.model_store import ModelGiven, final_model_in
from p2pfl.script.course_backend.run.record import RunHome, homes_in
from p2pfl.script.course_backend.run.results import outcomes_in
from p2pfl.script.stored.course_end import agreed_members
from p2pfl.sums.exact.messages import bulk
from p2pfl.text import some
from p2pfl.wire.memory import release_idle
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = ["AskRunEnd", "EndTaken", "FetchFinal", "FetchRecord", "FetchResults", "FinishedRuns", "RunEnd"]

_SILENT_SECONDS = 600.0  # A late site's script may have to load its data, or to score a fold, before it asks again.


class RunEnd(Message, reveals=Reveals.NOTHING):
    """The answer to AskRunEnd."""

    is_known: bool
    """Whether the sender's folder has the run."""
    is_finished: bool = False
    """Whether the sender has done its part to the end, and hands that end to the asker."""
    rounds: int | None = None
    end: int | None = None
    """For these two, see ScriptFacts."""
    has_results: bool = False
    has_model: bool = False
    """Whether it has the run's final model. The own model of a site of gossip is none, and is never handed out."""
    agreed: int = 0
    """In gossip, the number of sites whose models are in that one."""
    is_abandoned: bool = False
    """Whether the sender has left the run before its end, and has gone on to another one."""


class AskRunEnd(Request[RunEnd], reveals=Reveals.NOTHING, task="say whether a run has ended"):
    """Has the receiver finished the run with this id?"""

    run: str


class StoredResults(Message, reveals=Reveals.POOLED):
    """The answer to FetchResults: a list of CallOutcome, as JSON."""

    outcomes: Tensors


class FetchResults(Request[StoredResults], reveals=Reveals.NOTHING, task="hand over the results"):
    """Send the stored results of the pooled calls of this finished run."""

    run: str


class FetchFinal(Request[ModelGiven], reveals=Reveals.NOTHING, task="send the final model"):
    """Send the final model of this run, with its tensors in the order of their names."""

    run: str = ""


class FetchRecord(Request[MeanRecord], reveals=Reveals.NOTHING, task="name the sites of a round"):
    """`AskRecord`, for a finished run of a server. The asker's last update may have been counted while it was away."""

    run: str
    round: int


class EndTaken(Message, reveals=Reveals.NOTHING):
    """The sender needs nothing more of this run."""

    run: str


class FinishedRuns:
    """The role that hands out the ends of a folder's runs."""

    def __init__(
        self, node: Node, course: ScriptCourse, folder: Path, options: NodeOptions, meeting: ScriptMeeting | None = None
    ) -> None:
        """`meeting`: that of the run which the node is in, if any."""
        self._node = node
        self._course = course
        self._folder = folder
        self._options = options
        self._meeting = meeting
        self._present = None if meeting is None else meeting.home  # It keeps its facts, so it is never opened again.
        self._clock = asyncio.get_running_loop().time
        self._late: dict[Peer, float] = {}  # the sites that are catching up, each with the time of its last question
        self._taken: dict[Peer, set[str]] = {}  # the ids of the runs that they have got
        self._reading = asyncio.Lock()

    # -- who gets an answer ------------------------------------------------------------------------------------------

    def _homes(self) -> Iterator[RunHome]:
        """All runs, the present one first. A damaged one must not keep the others from being answered."""
        if self._present is not None:
            yield self._present
        for path in homes_in(self._folder):
            if self._present is None or path != self._present.path:
                with suppress(JournalError):
                    yield RunHome(path)

    def _home_of(self, run: str) -> RunHome | None:
        return next((home for home in self._homes() if run and home.facts.run == run), None)

    def _seat_of(self, peer: Peer, home: RunHome) -> int | None:
        """The seat that a site had in a finished run, or that was left free for it; None if it gets nothing."""
        if not home.facts.has_left:
            return None
        holders = home.holders()
        own = next((seat for seat, holder in holders.items() if holder == peer.id), None)
        if own is not None:
            return own
        free = [seat for seat in range(1, _shape_of(home).seats) if seat not in holders and seat != home.facts.seat]
        return next((seat for seat in self._named_seats(peer, free) if seat in free), None)

    def _named_seats(self, peer: Peer, free: list[int]) -> Iterator[int]:
        """The seats for which this node knows a site by other means than its word."""
        for home in self._homes():
            yield from (seat for seat, holder in home.holders().items() if holder == peer.id)
        if self._is_trial or peer.id in allowed_nodes(self._node, self._options.gone):
            yield from free

    @property
    def _is_trial(self) -> bool:
        """Whether one user has started all nodes, so that they need no list."""
        return Launched.here() is not None or getattr(self._node.transport, "in_process", False)

    def _finished_for(self, peer: Peer, run: str) -> RunHome:
        home = self._home_of(run)
        if home is None or self._seat_of(peer, home) is None:
            raise RequestOutdated("this node has no end of that run for the asker")
        self._note_question(peer)
        return home

    def folder_for(self, peer: Peer, run: str) -> Path | None:
        """See `BestPlace.finished_home`."""
        home = self._home_of(run)
        return None if home is None or self._seat_of(peer, home) is None else home.path

    def _has_run_of(self, home: RunHome, request: SeatScript) -> bool:
        """Whether a finished run has the course of a site. It may lack settings that p2pfl has got since."""
        stored = home.facts.settings
        is_own = request.settings == self._course.settings and not self._course.differences(stored)
        return is_own or request.settings == stored

    def seat_for(self, request: SeatScript, peer: Peer) -> ScriptSeated | None:
        """The place of a site whose folder lacks a finished run; None if there is no such run for this site."""
        if request.run is None or request.resumes:
            return None
        path = course_home(self._folder, request.run)
        home = next((each for each in self._homes() if each.path == path), None)
        if home is None or not self._has_run_of(home, request):
            return None
        seat = self._seat_of(peer, home)
        if seat is None:
            return None
        holders = home.holders()
        wanted = request.former if request.seat is None else request.seat
        if seat not in holders and wanted is not None and wanted not in holders:  # Any free seat would do.
            seat = wanted
        self._note_question(peer)
        members = tuple(holders.get(each, "") for each in range(max(holders) + 1))
        return ScriptSeated(home.facts.run, seat, members=members)

    # -- the answers -------------------------------------------------------------------------------------------------

    @AskRunEnd.handler
    async def tell_end(self, request: AskRunEnd, peer: Peer) -> RunEnd:
        home = self._home_of(request.run)
        if home is None:
            return RunEnd(is_known=False)
        if self._seat_of(peer, home) is None:
            # A script that passes through a finished run after a restart is still on its way to the one in question.
            is_in_new_run = self._present is not None and self._present is not home and not self._present.facts.has_left
            return RunEnd(is_known=True, is_abandoned=is_in_new_run and not home.facts.has_left)
        self._note_question(peer)
        return await self._read_end(home)

    async def _read_end(self, home: RunHome) -> RunEnd:
        """In gossip, this reads the whole agreed model, and several sites ask at once."""
        async with self._reading:
            release_idle()
            return await asyncio.to_thread(_end_of, home)

    @FetchResults.handler
    async def give_results(self, request: FetchResults, peer: Peer) -> StoredResults:
        outcomes = await asyncio.to_thread(outcomes_in, self._finished_for(peer, request.run))
        return StoredResults(bulk(msgspec.json.encode(outcomes)))

    @FetchRecord.handler
    async def give_record(self, request: FetchRecord, peer: Peer) -> MeanRecord:
        home = self._finished_for(peer, request.run)
        seat = self._seat_of(peer, home)
        course = self._course
        if not (seat and course.has_server and not course.differences(course.at_own_size(home.facts.settings))):
            return MeanRecord()  # Only its own course can read the record, since that has the graph.
        means = await asyncio.to_thread(StoredContributors, self._course, home)
        return means.record_for(seat, request.round)

    @FetchFinal.handler
    async def give_model(self, request: FetchFinal, peer: Peer) -> ModelGiven:
        meeting = self._meeting
        if meeting is not None and request.run == meeting.home.facts.run and not meeting.home.facts.has_left:
            meeting.site_of(peer)
            # `ScriptSeat.run_course` ends this wait. A restarted server has to read its folder first.
            await wait_while(self._node, lambda: not meeting.is_over, None)
            return await final_model_in(meeting.home)
        home = self._finished_for(peer, request.run)
        end = await self._read_end(home)
        return await final_model_in(home) if end.has_model else ModelGiven(None)

    @EndTaken.handler
    def note_taken(self, message: EndTaken, peer: Peer) -> None:
        home = self._home_of(message.run)
        seat = None if home is None else self._seat_of(peer, home)
        if home is None or seat is None:
            return
        self._taken.setdefault(peer, set()).add(message.run)
        if home is not self._present:  # There, the server itself notes who has ended with the model.
            with suppress(JournalError):  # A later start then waits for that site, but for ten minutes at most.
                home.update(owed=tuple(each for each in home.facts.owed if each != seat))
        self._node.notify_change()

    def _note_question(self, peer: Peer) -> None:
        self._late[peer] = self._clock()

    # -- a script that was started again for a late site -------------------------------------------------------------

    async def see_late_sites_off(self) -> None:
        """Stay until the sites that have asked have the newest run. Call it in a run that had finished before.

        This script would rush through its other runs, and exit before a slower one has asked for them.
        """
        homes = list(self._homes())
        if not all(home.facts.has_left for home in homes):  # It goes on to that run, and answers from there.
            return
        newest = RunHome(homes_in(self._folder)[0]).facts.run
        with self._node.waiting("late sites to fetch what they lack") as reword:
            while True:
                looked = self._node.changes
                ends = {
                    peer: asked + _SILENT_SECONDS
                    for peer, asked in self._late.items()
                    if newest not in self._taken.get(peer, ()) and self._clock() < asked + _SILENT_SECONDS
                }
                if not ends:
                    return
                reword(f"{some([peer.name for peer in ends])} to fetch the finished runs, for up to ten minutes")
                await change_by(self._node, looked, min(ends.values()))  # `note_taken` ends this wait.


def _shape_of(home: RunHome) -> CourseShape:
    return CourseShape(object_of(home.path / COURSE_RUN / "course.json"))


def _end_of(home: RunHome) -> RunEnd:
    facts = home.facts
    shape = _shape_of(home)
    agreed = agreed_members(home.path / COURSE_RUN)
    is_server = shape.flow == "server" and facts.seat == 0
    has_model = is_server or is_final(agreed, shape.seats)
    return RunEnd(True, True, facts.rounds, facts.end, bool(outcomes_in(home)), has_model, agreed)
