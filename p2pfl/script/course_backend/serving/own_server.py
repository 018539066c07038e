"""The server of a course within an asyncio program: the work behind `Group.serve`."""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

from p2pfl.errors import CourseError, require, worded_for
from p2pfl.host.monitoring.progress import CourseProgress
from p2pfl.peer_protocol.member.options import GroupOptions
from p2pfl.privacy.gate import Gate
from p2pfl.script.course_backend.neighbours import Neighbours
from p2pfl.script.course_backend.place import CoursePlace
from p2pfl.script.course_backend.run.record import RunHome
from p2pfl.script.course_backend.seat import ScriptSeat
from p2pfl.script.course_backend.serving.coordinator import DESERTED, coordinate_trial
from p2pfl.script.loop.group_roles import GroupRoles
from p2pfl.script.loop.last_start import note_own_run
from p2pfl.script.loop.starts import ScriptStarts
from p2pfl.terminal.logs import add_to_json_lines

__all__ = ["serve"]

log = logging.getLogger("p2pfl.events")


async def serve(given: GroupOptions) -> None:
    """Raises UserError, ListenFailed and CourseError."""
    with worded_for(given.wording):
        await _serve(given)


async def _serve(given: GroupOptions) -> None:
    place = CoursePlace(given, trains=False)
    require(bool(place.course.coordinators), "this topology has no server; enter the group at every site instead")
    require(bool(given.node or given.listen or given.relays), "listen is missing; give one such as 0.0.0.0:7700")
    require(given.noise is None, "noise is given, but a server does not train; pass it at the sites")
    async with AsyncExitStack() as held:
        place.take_folder(held)
        options = place.node_options()
        if not given.peers:  # Without a name, the server would store the run of whichever site comes first.
            RunHome(options.runs).update(name=given.run)
        home = options.runs.resolve()
        # The run has an id only once a site has come, so its name stands for that.
        starts = await asyncio.to_thread(ScriptStarts, given.run, home, Gate(place.policy, home), log.warning)
        note_own_run(home)
        await coordinate_trial(
            place.course, options, place.process, partial(_with_own_roles, given), is_own_program=True
        )
        if not RunHome(options.runs).facts.has_left:
            raise CourseError(f"{DESERTED}; to resume the run, start the server and the sites again")
        starts.leave(is_finished=True)  # only now, since a second start may be meant for sites that lack the model


@asynccontextmanager
async def _with_own_roles(given: GroupOptions, seat: ScriptSeat) -> AsyncIterator[None]:
    progress = CourseProgress()
    seat.node.observe(progress)
    add_to_json_lines(lambda: {"node": seat.node.id, "seat": seat.node.seat, "round": progress.round})
    seat.meeting.hear_patience(given.patience)
    seat.node.members.index_of = Neighbours(seat.meeting).index_of
    roles = GroupRoles(given.roles)
    async with roles.on(seat.node):
        roles.start()
        yield
