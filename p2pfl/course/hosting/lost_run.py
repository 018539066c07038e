"""Brings an author that has lost its run folder back into its run, so that it founds no second one.

It has lost the members' addresses too. So it cannot know at its start whether any will dial it, and begins a new run.
It gives that up, as long as it has no round, once a member shows the run that lives.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from p2pfl.course.config import Config, is_course_of, to_mapping
from p2pfl.course.hosting.course_text import read_course
from p2pfl.course.hosting.founding import Founder
from p2pfl.course.hosting.joining.offers import CourseText, FetchCourse, ask_member, store_course
from p2pfl.course.hosting.joining.resume import StoredRun, begin, begun, forget_votes
from p2pfl.course.hosting.joining.seats import OwnSeat, hub_seat, store_holders
from p2pfl.course.hosting.joining.steps import Accepted
from p2pfl.course.hosting.node_process.contact import with_addresses
from p2pfl.course.hosting.node_process.site_access import appoint_managers
from p2pfl.course.hosting.stored_settings import hash_in_run
from p2pfl.course.hosting.voters.archive import AskRun
from p2pfl.course.hosting.voters.stored_runs import GrantedSeat, elected_runs, genuine_seats, has_rounds, store_seats
from p2pfl.course.runs.agreement import Agreement
from p2pfl.course.runs.run_folder import RunMark, write_mark
from p2pfl.errors import JournalError, LinkError, RemoteError, RunReplaced
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import change_by

__all__ = ["LivingRun", "LostRun"]

_DIAL_SECONDS = 5.0  # for the first link to a stored address
_ANSWER_SECONDS = 10.0
_RETRY_SECONDS = 2.0


@dataclass(frozen=True, slots=True)
class LivingRun:
    """A run with committed rounds that this node has founded, as a member has shown it."""

    course: CourseText
    seats: tuple[GrantedSeat, ...]


class LostRun:
    """The search of an author for an elected run of its course of which it has no folder."""

    def __init__(self, founder: Founder, config: Config[Any]) -> None:
        self._founder = founder
        self._config = config
        self._node = founder.node
        self._options = founder.options

    async def at_start(self) -> LivingRun | None:
        """Ask the linked peers. If this node has begun a run without a round, its stored addresses get time to link."""
        own = begun(self._options, self._node.id, hash_in_run(self._options, self._node.id, self._config))
        if own is not None and has_rounds(own):
            return None
        clock = asyncio.get_running_loop().time
        end = clock() + (_DIAL_SECONDS if own is not None and own.mark.addresses else 0.0)
        while True:
            looked = self._node.changes
            if (living := await self._ask_peers()) is not None or clock() >= end:
                return living
            await change_by(self._node, looked, end)

    async def found_later(self) -> RunReplaced | None:
        """Wait until a member shows the living run; None once the new run has a round. See `interrupted_by`."""
        node, opener = self._node, self._founder.opener
        while True:
            looked = node.changes
            if (kept := opener.kept) is not None and node.members.own.run:
                own = StoredRun(kept.folder.path, kept.mark)
                living = await self._ask_peers()
                if has_rounds(own):
                    return None
                if living is not None:
                    with suppress(JournalError):  # then the next start waits to be dialled again
                        kept.folder.mark(with_addresses(node, kept.mark))
                    return RunReplaced("the sites go on with a run of which this node has lost the folder")
            await change_by(node, looked, asyncio.get_running_loop().time() + _RETRY_SECONDS)

    async def _ask_peers(self) -> LivingRun | None:
        node = self._node
        runs = {peer: member.run for peer in node.peers if (member := node.members.get(peer.id)) is not None}
        others = {peer: run for peer, run in runs.items() if run not in ("", node.members.own.run)}
        if not others:
            return None
        known = {run.mark.run for run in await asyncio.to_thread(elected_runs, self._options, node.id)}
        for peer, run in others.items():
            with suppress(LinkError, RemoteError, TimeoutError):
                async with asyncio.timeout(_ANSWER_SECONDS):
                    if run not in known and (living := await self._ask(peer, run)) is not None:
                        return living
        return None

    async def _ask(self, peer: Peer, run: str) -> LivingRun | None:
        standing = await peer.ask(AskRun(run))
        if not standing.has_rounds:
            return None
        course = await peer.ask(FetchCourse())
        signer = self._node.transport.signer
        is_ours = (course.run, course.hub) == (run, self._node.id) and is_course_of(self._config, course.terms.tables)
        if signer is None or not is_ours or not course.is_genuine(signer.verifies):
            return None
        return LivingRun(course, genuine_seats(standing.seats, run, course.hub, signer.verifies))

    async def restore(self, living: LivingRun) -> None:
        """Make a folder from which this node resumes the living run. Raises UserError and JournalError."""
        node, options, course = self._node, self._options, living.course
        self._founder.display.line("the sites go on with a run that this node has begun; it joins them again")
        appoint_managers(node, course.hub, course.text, course.run)
        seat, grant = await self._seat_in(living)
        if (empty := begun(options, node.id, hash_in_run(options, node.id, self._config))) is not None:
            write_mark(empty.path, replace(empty.mark, ended=True))
        is_closed = not course.terms.all_give_seats
        mark = RunMark(course.run, course.hash, node.id, seat, grant=grant, lost_votes=is_closed)
        kept = begin(options, with_addresses(node, self._founder.policy.marked(mark)), to_mapping(self._config))
        agreed = read_course(course, (*options.code, self._config.course.name)).data
        with kept.folder:
            await forget_votes(kept)
            await store_seats(kept.journal, living.seats)
            await store_holders(kept.journal, {each.seat: each.holder for each in living.seats})
            await Agreement(course.kind, agreed.standardise, agreed.prepare).keep(kept.journal)
            await store_course(kept.journal, course)

    async def _seat_in(self, living: LivingRun) -> OwnSeat:
        """The former seat in a closed course. In an open one, the leader gives a new seat and votes the old one out."""
        node, course = self._node, living.course
        if course.terms.all_give_seats:
            accepted = Accepted(course, None)
            request = accepted.seat_request(self._options.name, None, {})
            answer = await ask_member(node, course.run, lambda peer: peer.ask(request))
            return accepted.seated(answer, node.transport.signer).own
        former = (each.seat for each in living.seats if each.holder == node.id)
        return hub_seat(course.run, next(former, self._founder.first_seat(self._config)), node.transport.signer)
