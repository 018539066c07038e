"""The stay of a script in a course: the work behind `Group` if it or its command names a topology."""

import asyncio
from functools import partial
from pathlib import Path

from p2pfl.course.hosting.options import NodeOptions
from p2pfl.course.hosting.site_data import terms_of
from p2pfl.course.policy.rules import SiteFacts
from p2pfl.course.runs.script_folders import MEMBER_KEY, course_home
from p2pfl.errors import ConfigError, PolicyError, UserError, require
from p2pfl.host.launched import Launched, coordinator_name
from p2pfl.host.own_port import announce_as_listed
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.peer_protocol.member.options import GroupOptions
from p2pfl.peer_protocol.member.site_rules import checked_policy
from p2pfl.privacy.gate import Gate
from p2pfl.privacy.policy import Policy
from p2pfl.remedy import Remedy, render
from p2pfl.script.backend.noise import GroupNoise, NoiseSite
from p2pfl.script.backend.settings import LoopSettings
from p2pfl.script.course_backend.neighbours import Neighbours
from p2pfl.script.course_backend.place import CoursePlace, launched_links
from p2pfl.script.course_backend.pooling.program import CourseProgram
from p2pfl.script.course_backend.run.messages import ScriptStage
from p2pfl.script.course_backend.run.record import upgrade_runs
from p2pfl.script.course_backend.seat import ScriptSeat, SeatOwner, at_home
from p2pfl.script.course_backend.serving.coordinator import coordinate_trial
from p2pfl.script.course_backend.site.lost_neighbours import LostNeighbours
from p2pfl.script.course_backend.site.opening import CourseOpener
from p2pfl.script.loop.stay import ProcessEntry
from p2pfl.sums.narrow import WIDE_BITS
from p2pfl.system.launcher import has_other_ranks

__all__ = ["CourseEntry"]

# A finished site of gossip has so long to reach one that was started with it, and would wait for its goodbye.
_LINK_SECONDS = 3.0
_GOSSIP_DILOCO = Remedy("course.name", "gossip-diloco")
_REPLACEMENTS = {  # These replace the arguments that work only among peers: with a server, and in gossip.
    "momentum": (t"{Remedy('course.name', 'diloco')} with course.server_momentum", _GOSSIP_DILOCO),
    "bits": (
        t"course.secagg.bits, or [compress] with {Remedy('unmasked')}",
        t"course.secagg.packed or {Remedy('course.name', 'choco')}",
    ),
    "overlap": (Remedy("course.name", "fedbuff"), _GOSSIP_DILOCO),
    "outliers": ("[course.robust]", "[course.robust]"),
    "gone": (t"{Remedy('gone')} at the server", "nothing, since gossip needs no majority"),
}


class CourseEntry(ProcessEntry[CourseProgram]):
    """The `GroupStay` of a site in a course.

    `ProcessEntry` calls its stages in this order: `_open_site`, `_be_admitted`, `opener` for the loop, and `_leave`.
    """

    def __init__(self, options: GroupOptions, place: CoursePlace | None = None) -> None:
        """Raises UserError."""
        super().__init__(options)
        self._place = place or CoursePlace(options)
        self._course = self._place.course
        self._policy = self._place.policy
        self._refuse(gone=options.gone and not self._course.shape.waits_for_sites)
        require(
            not options.patience or self._course.can_be_patient,
            "patience is given, but this course waits for nobody, by its algorithm, deadline or quorum; leave it out",
        )
        if options.masked and not (self._course.is_masked or self._policy.unmasked):
            self._refuse_plain_updates()
        if self._course.shape.noise.plain:  # With the course's own noise, only `ScriptSeat.running` checks the policy.
            checked_policy(self._policy, is_masked=self._course.is_masked, has_folder=options.folder is not None)
        self._seat: ScriptSeat  # `_open_site` makes it, and the next two.
        self._gate: Gate
        self._neighbours: Neighbours
        self._opener: CourseOpener | None = None
        self._coordinators: list[asyncio.Event] = []  # Each is set when a server in this process has ended.

    def _refuse(self, **given: object) -> None:
        """Raise ConfigError for the first of these arguments that is true, and name its replacement."""
        for name, value in given.items():
            if value:
                with_server, in_gossip = _REPLACEMENTS[name]
                other = with_server if self._course.has_server else in_gossip
                cure = render(t"leave it out, and in this topology use {other}", self._course.wording)
                raise ConfigError(f"{name} works only among peers", remedy=cure)

    # -- what a member knows -----------------------------------------------------------------------------------------

    @property
    def node(self) -> Node:
        return self._seat.node

    @property
    def index(self) -> int:
        require(self.program is not None, "group.index is known once this site has joined; call `group.ready()` first")
        return self._course.sites.index(self._seat.meeting.seat)

    @property
    def size(self) -> int:
        return len(self._course.sites)

    @property
    def members(self) -> tuple[str, ...]:
        known = {}
        for seat in self._course.sites:
            member = self.node.members.at(seat)
            if member:
                known[seat] = member.id
        if self.program is not None:  # A node claims its seat in that table only once the course has begun.
            known[self._seat.meeting.seat] = self.node.id
        return tuple(known[seat] for seat in sorted(known))

    @property
    def neighbours(self) -> list[Peer]:
        return [] if self.program is None else self._neighbours.linked

    @property
    def leader(self) -> str | None:
        """The first site of the last pooled result, since a course elects nobody. Before any result, it is site 0."""
        if self.program is None:
            return None
        if self.program.leader:
            return self.program.leader
        return self.node.id if self.index == 0 else None

    def invitation(self) -> str:
        raise UserError("a site of a course cannot invite; start the server with `p2pfl host`, which does")

    # -- calls -------------------------------------------------------------------------------------------------------

    @property
    def needs_weights(self) -> bool:
        return self._course.is_masked or self._options.is_trial_of_masked_run

    def checked_bits(self, bits: int) -> int:
        self._refuse(bits=bits != WIDE_BITS)
        return WIDE_BITS

    def check_endless(self) -> None:
        super().check_endless()
        course = self._course
        require(course.is_star, "a loop without a count runs only among peers and on a star; pass group.rounds a count")
        require(course.shape.noise.plain, "each round spends the budget of [privacy], so pass group.rounds a count")

    async def _new_opener(self, settings: LoopSettings) -> CourseOpener:
        self._refuse(momentum=settings.momentum, overlap=settings.overlap, outliers=settings.outliers != "warn")
        shape = self._course.shape
        require(
            not (has_other_ranks() and (shape.corrects_gradients or shape.entry.counts_steps)),
            f"{shape.algorithm} hooks into the optimizer, which a Group cannot on several ranks; use one rank, or "
            "an algorithm such as fedavg",
        )
        program = await self.admitted()
        is_first = program.report.place.stage is ScriptStage.BEFORE
        require(is_first, "a run in this topology has one loop of rounds; give each loop a Group with its own run=")
        self._opener = CourseOpener(self._seat, program, settings, self._starts)
        return self._opener

    # -- life --------------------------------------------------------------------------------------------------------

    async def _open_site(self) -> None:
        self._place.take_folder(self._stack)
        options = self._place.node_options()
        process = self._place.process(options)
        self._stack.callback(process.close)
        self._gate = Gate(self._policy, options.runs)
        shown_folder = "" if self._options.folder is None else str(self._options.folder)
        self._seat = ScriptSeat(self._course, options, process, SeatOwner(gate=self._gate, shown_folder=shown_folder))
        self._neighbours = Neighbours(self._seat.meeting)
        self.node.members.index_of = self._neighbours.index_of
        self._seat.meeting.hear_patience(self._options.patience)
        await self._stack.enter_async_context(self._seat.running(trains=True))
        self._start_coordinators()

    def _refuse_plain_updates(self) -> None:
        """Refuse a course that turns masks off. Somebody else may have written it, and this user expects masks."""
        readers = "the server" if self._course.has_server else "the other sites"
        raise PolicyError(
            f'course.privacy = "plain" turns masks off, so {readers} would see this site\'s updates and pooled '
            "numbers; remove that setting from the course at all nodes, or accept it with --unmasked or masked=False",
            ("unmasked",),
        )

    def _start_coordinators(self) -> None:
        """Run the servers in the first process of `p2pfl launch`, which cannot tell whether a script needs any."""
        launched = Launched.here()
        if launched is None or launched.rank:
            return
        for seat in self._course.coordinators:
            has_ended = asyncio.Event()
            self._coordinators.append(has_ended)
            self._seat.tasks.start(partial(self._coordinate, launched, seat, has_ended))

    async def _coordinate(self, launched: Launched, seat: int, has_ended: asyncio.Event) -> None:
        name = coordinator_name(seat)
        folder = Path(launched.folder, name, self._place.folder.name)
        upgrade_runs(folder)  # The lock of this site's folder covers those of its servers.
        options = NodeOptions(name=name, identity=folder / MEMBER_KEY, **launched_links(launched, seat, self._course))
        options = at_home(options, course_home(folder, self._options.run))
        await coordinate_trial(self._course, options, self._place.process)
        has_ended.set()
        self.node.notify_change()  # This wakes the last wait of `_leave`.

    async def _be_admitted(self) -> CourseProgram:
        seat = self._seat
        await self._find_own_address()
        await seat.take_seat(self._options.run)
        # The script may pool numbers long before its course begins, which would say this too.
        seat.policy.tell_of_strangers(terms_of(self._course.config()), SiteFacts(seat=seat.meeting.seat))
        if self._options.roles:  # The program may write to its neighbours at once, and no run begins without them.
            with self.node.waiting("the neighbours of this site"):
                # `Node.linked_to` ends this wait, and so do the hub's news and the records of other nodes.
                await seat.tasks.until(lambda: not self._neighbours.dial_missing())
        self.program = CourseProgram(
            meeting=seat.meeting,
            progress=seat.progress,
            stored=seat.results,
            missed=seat.missed,
            tasks=seat.tasks,
            floors=seat.floors,
            noise=GroupNoise(self._noise_site()),
            stop=seat.stop,
            best=seat.best,
        )
        if not self._course.has_server:
            self.node.observe(LostNeighbours(self.node, self._course, seat.tasks))
        seat.tasks.start(seat.stop.raise_once_stopped)
        await self._compare_start(seat.home.facts.run, seat.home.path, self.program.noise.gate)
        await self.program.noise.adopt(self._options.noise)
        self._track(seat.home.path)
        return self.program

    async def _find_own_address(self) -> None:
        """A node in a web application knows no address of its own, and its place in the list is its seat."""
        peers = self._options.peers
        if self._options.node is not None and len(peers) == self.size and not self._course.coordinators:
            with self.node.waiting("its own answer at one of the addresses in peers"):
                await self._seat.tasks.result_of(announce_as_listed(self.node, peers))

    def _noise_site(self) -> NoiseSite:
        seat = self._seat
        return NoiseSite(
            node=seat.node,
            # A course with noise of its own keeps the policy's rules about noise itself; see `ScriptSeat`.
            policy=self._policy if self._course.shape.noise.plain else Policy(),
            gate=self._gate,
            run=seat.home.facts.run,
            home=seat.home.path,
            seat_in_trial=lambda: None if Launched.here() is None else self.index,
            is_simulated=self._options.is_simulated,
            show_budget=partial(setattr, seat.process.board, "record_budget"),
        )

    @property
    def _is_run_finished(self) -> bool:
        return self._seat.home.facts.has_left

    @property
    def _has_left_before(self) -> bool:
        return self._seat.meeting.was_finished

    async def _leave(self, program: CourseProgram, error: type[BaseException] | None) -> None:
        if error is not None:  # A failed script says no goodbye, so the others expect it back as after a crash.
            return
        # A program may use the topology only for its own messages, or shut down before it has made any call.
        if self._opener is None and (self._options.roles or (self._options.is_course_own and not self.step)):
            return
        loop = None if self._opener is None else self._opener.loop
        if loop is None or program.report.place.stage is not ScriptStage.AFTER:
            raise ConfigError("the topology has had no effect, since only group.rounds uses it; leave out its options")
        loop.forget_unended()
        seat = self._seat
        # The node stays until its exit is judged, since the run may end by that exit, and then has a final model.
        await self._await_verdict(program)
        if seat.home.facts.has_left and not self._course.has_server:
            await seat.tasks.until(lambda: self.node.peers, _LINK_SECONDS)  # `Node.linked_to` ends this wait.
        last_place = program.report.place
        await program.report.say_goodbye()
        if seat.meeting.is_over or seat.meeting.is_server:  # A server that trains must stay for the others.
            await seat.leave(last_place)
        if seat.meeting.is_over:
            await loop.tell_if_behind()
        await seat.tasks.until(lambda: all(each.is_set() for each in self._coordinators))  # `_coordinate` sets each.

    async def _await_verdict(self, program: CourseProgram) -> None:
        """Wait until the course is over, or it is known that the others go on without this script."""
        seat = self._seat
        report = program.report
        report.confirm_exit()
        with self.node.waiting(lambda: f"the other sites to leave the loop or go on{seat.missed.advice()}"):
            # `ScriptMeeting.note_over` ends this wait, or `ProgressReporter.hear_verdict` with the verdict "alone".
            await seat.tasks.until(lambda: seat.meeting.is_over or report.has_left_alone)
