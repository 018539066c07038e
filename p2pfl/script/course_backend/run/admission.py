"""Answers the nodes that ask for a seat; `ScriptMeeting.take_seat` asks."""

from collections.abc import Callable
from string.templatelib import Template

from p2pfl.course.hosting.joining.seats import Join, SeatAllocator
from p2pfl.node.peer import Peer
from p2pfl.remedy import Remedy, Wording, render
from p2pfl.script.course_backend.run.course import ScriptCourse, worded_differences
from p2pfl.script.course_backend.run.finished_runs import FinishedRuns
from p2pfl.script.course_backend.run.meeting import ANEW, ScriptMeeting
from p2pfl.script.course_backend.run.messages import ScriptSeated, SeatScript

__all__ = ["SeatAdmission", "objection_to"]

_SEAT = Remedy("seat")


def objection_to(request: SeatScript, course: ScriptCourse, *, has_begun: bool) -> str:
    """The reason why a node can have no seat in a run of this course; empty if it can."""
    settings = course.at_own_size(request.settings) if has_begun else request.settings
    said = worded_differences(settings, course.settings, request.wording)
    if said:
        masks = "--unmasked" if request.wording == "command" else "masked="
        return f"the hub has another course ({said}); give all nodes the same settings and {masks}"
    return ""


class SeatAdmission:
    """The role that gives seats, at the hub. Any other node gives only those of the runs that it has finished."""

    def __init__(
        self,
        meeting: ScriptMeeting,
        finished: FinishedRuns | None,
        other_runs: Callable[[SeatScript, Peer], ScriptSeated] | None,
        *,
        has_host_list: bool,
    ) -> None:
        """`finished`: answers a site that has missed a whole run. `other_runs`: see `SeatOwner`."""
        self._meeting = meeting
        self._finished = finished
        self._other_runs = other_runs
        self._has_host_list = has_host_list
        self._home = meeting.home
        self._course = meeting.course

    @SeatScript.handler
    async def seat_script(self, request: SeatScript, peer: Peer) -> ScriptSeated:
        answer = await self._seated(request, peer)
        if answer.refusal:
            self._meeting.warn_about(peer, f"is told: {answer.refusal:.500}")
        return answer

    async def _seated(self, request: SeatScript, peer: Peer) -> ScriptSeated:
        """The answer to a request for a seat. An empty one lets the peer ask again, here or elsewhere."""
        facts = self._home.facts
        late = None if self._finished is None else self._finished.seat_for(request, peer)
        if late is not None:
            return late
        seats = self._meeting.seats
        if seats is None:  # This node is not the hub, or not yet.
            return ScriptSeated()
        if request.resumes == facts.run:  # The peer has its seat, so it has passed the checks below before.
            self._meeting.welcome(peer)
            return ScriptSeated(facts.run, request.seat or 0)
        # A server that keeps several runs decides about any other one, since it may go there.
        is_other_run = None not in (request.run, facts.name) and request.run != facts.name
        if self._other_runs is not None and (is_other_run or request.resumes):
            return self._other_runs(request, peer)
        # The hub of the script's next run follows at this address, so the peer must wait instead of being refused.
        # A site of this run may ask a moment before the course has ended here.
        if request.resumes or (is_other_run and (self._meeting.is_over or self._meeting.seat_of(peer) is not None)):
            return ScriptSeated()
        is_full = len(seats.taken) >= self._course.shape.seats
        objection = objection_to(request, self._course, has_begun=is_full or facts.rounds is not None)
        if objection:
            return ScriptSeated(refusal=objection)
        if is_other_run:
            refusal = t"run is {request.run!r}, but the hub is in {facts.name!r}; use that, or {ANEW}"
            return ScriptSeated(refusal=render(refusal, request.wording))
        return await self._give_seat(seats, request, peer)

    async def _give_seat(self, seats: SeatAllocator, request: SeatScript, peer: Peer) -> ScriptSeated:
        """Give a peer of this run the first free seat that would satisfy it, or say why there is none."""
        sites = self._course.site_seats
        refusal = (
            f"the course has no such seat; sites with a script have {sites[0]} to {sites[-1]}, and servers the rest"
        )
        for seat in self._meeting.seats_for(request):
            answer = await seats.join(Join("", request.name, seat), peer)
            if answer.seat is not None:
                self._meeting.note_seated(answer.seat, peer, request.run)
                return ScriptSeated(self._home.facts.run, answer.seat, nodes=self._course.shape.seats)
            refusal = render(self._why_seatless(seats, request, answer.refusal), request.wording)
        return ScriptSeated(refusal=refusal)

    def _why_seatless(self, seats: SeatAllocator, request: SeatScript, refusal: str) -> str | Template:
        """The words for a node whose seat is taken. `refusal`: those of the allocator."""
        if request.seat is None and request.run is not None and self._course.shape.can_grow:
            return (
                t"all {len(self._course.site_seats)} seats are taken, and a site that has retired keeps its own; to "
                t"free one, start the server again with {Remedy('gone')} and the id of such a site"
            )
        lost = self._advice_for_lost_folder(seats, request.wording)
        if request.seat is None:
            more = t"raise {Remedy('topology.n')} in a run with another {Remedy('run')}"
            return t"all seats are taken; {lost}; for a further site, {more}"
        if self._other_runs is not None:
            return refusal
        if not self._course.has_server and self._has_host_list:
            lost += t"; if a site without an open port has taken it, do the same, and give that site its own {_SEAT}"
        return t"seat {request.seat} is taken; {lost}"

    def _advice_for_lost_folder(self, seats: SeatAllocator, wording: Wording) -> Template:
        """A site that has lost its folder has a new id, and so looks like one site too many."""
        if self._other_runs is None:  # Only a server's command takes --gone.
            return t"if this site has lost its folder, {ANEW}"
        away = seats.away()
        if not away:
            return t"each has a linked node"
        ways = (t"{Remedy('gone', holder[:10])} for seat {seat}" for seat, holder in away.items())
        choices = ", or ".join(render(way, wording) for way in ways)
        return t"if this site has lost its folder, start the server again with {choices}, and then this site"
