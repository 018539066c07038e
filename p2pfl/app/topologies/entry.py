"""The stay of a script in a course: the work behind `Group` if the command names a topology."""

from __future__ import annotations

import asyncio
from dataclasses import fields
from functools import partial
from pathlib import Path
from typing import Any

from p2pfl.app.course.building.script_tables import chosen_tables, with_sites
from p2pfl.app.host.options import NodeOptions
from p2pfl.app.host.service.process import NodeProcess
from p2pfl.app.host.site_data import terms_of
from p2pfl.app.runs.script_folders import MEMBER_KEY, course_home
from p2pfl.app.site.rules import SiteFacts
from p2pfl.app.topologies.coordinator import coordinate_trial
from p2pfl.app.topologies.course import ScriptCourse
from p2pfl.app.topologies.loop import CourseLoop
from p2pfl.app.topologies.messages import ScriptStage
from p2pfl.app.topologies.program import CourseProgram
from p2pfl.app.topologies.seat import ScriptSeat, at_home
from p2pfl.errors import ConfigError, UserError, require
from p2pfl.group.loop.noise import GroupNoise, NoiseSite
from p2pfl.group.loop.settings import LoopSettings
from p2pfl.group.loop.stay import ProcessEntry
from p2pfl.group.member.own_node import GroupNetwork
from p2pfl.group.member.site import GroupOptions
from p2pfl.group.member.site_rules import checked_policy, given_policy
from p2pfl.host.launched import Launched, coordinator_name
from p2pfl.host.status.status_file import is_of_group
from p2pfl.modules.launch import has_other_ranks
from p2pfl.node.credentials.invitation import network_secret
from p2pfl.node.node import Node
from p2pfl.privacy.policy import Policy
from p2pfl.sums.narrow import WIDE_BITS

__all__ = ["CourseEntry"]

# A finished site of gossip has so long to reach one that was started with it, and would wait for its goodbye.
_LINK_SECONDS = 3.0
_REPLACEMENTS = {  # These replace the arguments that work only among peers: with a server, and in gossip.
    "momentum": ("--course.name diloco with --course.server-momentum", "--course.name gossip-diloco"),
    "bits": ("--course.secagg.bits, or [compress] with --unmasked", "--course.secagg.packed or --course.name choco"),
    "overlap": ("--course.name fedbuff", "--course.name gossip-diloco"),
    "outliers": ("[course.robust]", "[course.robust]"),
    "gone": ("--gone at the server", "nothing, since gossip needs no majority"),
}


class CourseEntry(ProcessEntry[CourseProgram]):
    """The `GroupStay` of a site in a course.

    `ProcessEntry` calls its stages in this order: `_open_site`, `_be_admitted`, `backend` for the loop, and `_leave`.
    """

    def __init__(self, options: GroupOptions) -> None:
        """Raises UserError."""
        super().__init__(options)
        require(options.node is None, "a course cannot use a node of your own; let the Group make its node")
        self._course = ScriptCourse(self._tables(), masked=options.masked)
        self._policy = given_policy(options.policy)
        self._refuse(gone=options.gone and self._policy.require != "all-sites")
        require(
            not options.patience or self._course.can_be_patient,
            "patience is given, but this course waits for nobody, by its algorithm, deadline or quorum; leave it out",
        )
        if self._course.shape.noise.plain:  # With the course's own noise, only `ScriptSeat.running` checks the policy.
            checked_policy(self._policy, is_masked=self._course.is_masked, has_folder=True)
        self._folder = Path(options.folder or "").expanduser()
        self._seat: ScriptSeat  # `_open_site` makes it.
        self._backend: CourseLoop | None = None
        self._coordinators: list[asyncio.Event] = []  # Each is set when a server in this process has ended.

    def _tables(self) -> dict[str, Any]:
        """The tables of the course, with the number of sites that the launcher or a list of hosts implies."""
        options = self._options
        tables = chosen_tables(options.course, options.course_settings)
        launched = Launched.here()
        if launched is not None:
            return with_sites(tables, launched.size)
        listed = len(options.peers) if len(options.peers) > 1 else None  # A single address is only a place to meet.
        return with_sites(tables, listed, is_default=True)

    def _refuse(self, **given: object) -> None:
        """Raise ConfigError for the first of these arguments that is true, and name its replacement."""
        for name, value in given.items():
            if value:
                with_server, in_gossip = _REPLACEMENTS[name]
                other = with_server if self._course.has_server else in_gossip
                raise ConfigError(f"{name} works only among peers; leave it out, and in this topology use {other}")

    # -- what a member knows -----------------------------------------------------------------------------------------

    @property
    def node(self) -> Node:
        return self._seat.node

    @property
    def index(self) -> int:
        require(self.program is not None, "group.index is known once this host is a member; call `group.ready()` first")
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

    def checked_bits(self, bits: int) -> int:
        self._refuse(bits=bits != WIDE_BITS)
        return WIDE_BITS

    async def backend(self, settings: LoopSettings) -> CourseLoop:
        self._refuse(momentum=settings.momentum, overlap=settings.overlap, outliers=settings.outliers != "warn")
        shape = self._course.shape
        require(
            not (has_other_ranks() and (shape.corrects_gradients or shape.entry.counts_steps)),
            f"{shape.algorithm} hooks into the optimizer, which a Group cannot on several ranks; use p2pfl.join",
        )
        program = await self.admitted()
        is_first = program.report.place.stage is ScriptStage.BEFORE
        require(is_first, "a run in this topology has one loop of rounds; give each loop a Group with its own run=")
        self._backend = CourseLoop(program, settings)
        return self._backend

    # -- life --------------------------------------------------------------------------------------------------------

    async def _open_site(self) -> None:
        folder = self._folder
        require(not is_of_group(folder), f"folder: {folder} has runs among peers; name another one with --folder")
        options = self._node_options()
        process = self._process(options)
        self._stack.callback(process.close)
        self._seat = ScriptSeat(self._course, options, process)
        self._seat.meeting.hear_patience(self._options.patience)
        # Unless the course adds noise, `GroupNoise` keeps the policy's rules about noise, as among peers.
        self._seat.policy.has_own_noise = self._course.shape.noise.plain
        await self._stack.enter_async_context(self._seat.running(trains=True))
        if self._options.masked and not self._course.is_masked:
            self._warn_of_plain_updates()
        self._start_coordinators()

    def _node_options(self) -> NodeOptions:
        """The options of a host with this site's policy, in the folder of this run. Raises ConfigError."""
        rules = {each.name: getattr(self._policy, each.name) for each in fields(Policy)}
        rules["min_rows"] = self._policy.min_rows or 1  # A weight need not be a number of rows.
        options = NodeOptions(
            identity=self._folder / MEMBER_KEY,
            name=self._options.name,
            patience_seconds=0,  # A host exits after some time without any link, but a script waits.
            **rules,
            **self._place(),
        )
        return at_home(options, course_home(self._folder, self._options.run))

    def _warn_of_plain_updates(self) -> None:
        """Warn that the course turns masks off. Somebody else may have written it, and this user expects masks."""
        readers = "the server sees" if self._course.has_server else "the other sites see"
        self._seat.policy.warn(
            f'course.privacy = "plain" turns masks off, so {readers} this site\'s updates and pooled numbers; to '
            "accept that, add --unmasked, or else remove that setting from the course at all nodes"
        )

    def _process(self, options: NodeOptions) -> NodeProcess:
        return NodeProcess(options, is_embedded=True)

    def _place(self) -> dict[str, Any]:
        """The options for this node's seat and links."""
        given = self._options
        launched = Launched.here()
        if launched is not None:
            return _launched_place(launched, self._course.sites[launched.rank], self._course)
        if self._course.coordinators and not (given.peers or given.relays):
            _, invitation = network_secret(given.securing.get("network_key"))
            require(bool(invitation), "--peers is missing; give the server's address")
        addresses = given.peers
        if not addresses and not given.relays:  # The first host of gossip needs no peers, so it stands for the list.
            addresses = given.listen
        securing = {"network_key": None, **given.securing}
        network = GroupNetwork.of(addresses, given.listen, relays=given.relays, advertise=given.advertise, **securing)
        return {
            **_securing_options(securing),
            "peers": given.peers if addresses else network.hosts,
            "listen": network.listen,
            "advertise": given.advertise,
            "relay": given.relays,
            "dial_only": given.dial_only,
            "monitor": given.monitor,
            "seat": given.seat,
            "gone": tuple(given.gone),
        }

    def _start_coordinators(self) -> None:
        """Run the servers in the first process of `p2pfl launch`, which cannot tell whether a script needs any."""
        launched = Launched.here()
        if launched is None or launched.rank:
            return
        for seat in self._course.coordinators:
            has_ended = asyncio.Event()
            self._coordinators.append(has_ended)
            self._seat.start(partial(self._coordinate, launched, seat, has_ended))

    async def _coordinate(self, launched: Launched, seat: int, has_ended: asyncio.Event) -> None:
        name = coordinator_name(seat)
        folder = Path(launched.folder, name, self._folder.name)
        options = NodeOptions(name=name, identity=folder / MEMBER_KEY, **_launched_place(launched, seat, self._course))
        options = at_home(options, course_home(folder, self._options.run))
        await coordinate_trial(self._course, options, self._process)
        has_ended.set()
        self.node.notify_change()  # This wakes the last wait of `_leave`.

    async def _be_admitted(self) -> CourseProgram:
        seat = self._seat
        await seat.take_seat(self._options.run)
        # The script may pool numbers long before its course begins, which would say this too.
        seat.policy.tell_of_strangers(terms_of(self._course.config()), SiteFacts(seat=seat.meeting.seat))
        indexes: dict[int | None, int] = {each: index for index, each in enumerate(self._course.sites)}
        self.node.members.index_of = lambda peer_id: indexes.get(self.node.members.seat_of(peer_id))
        self.program = CourseProgram(seat, GroupNoise(self._noise_site()))
        await self.program.noise.adopt(self._options.noise)
        self._track(seat.home.path, lambda: seat.home.facts.has_left)
        return self.program

    def _noise_site(self) -> NoiseSite:
        seat = self._seat
        return NoiseSite(
            node=seat.node,
            # A course with noise of its own keeps the policy's rules about noise itself; see `_open_site`.
            policy=self._policy if self._course.shape.noise.plain else Policy(),
            run=seat.home.facts.run,
            home=seat.home.path,
            seat_in_trial=lambda: None if Launched.here() is None else self.index,
            is_simulated=self._options.is_simulated,
            show_budget=partial(setattr, seat.process.board, "record_budget"),
        )

    async def _leave(self, program: CourseProgram, error: type[BaseException] | None) -> None:
        if error is not None:  # A failed script says no goodbye, so the others expect it back as after a crash.
            return
        if self._backend is None or program.report.place.stage is not ScriptStage.AFTER:
            raise ConfigError("the topology has had no effect, since only group.rounds uses it; leave out its options")
        seat = self._seat
        # The node stays until its exit is judged, since the run may end by that exit, and then has a final model.
        await self._await_verdict(program)
        if seat.home.facts.has_left and not self._course.has_server:
            await seat.until(lambda: self.node.peers, _LINK_SECONDS)  # `Node.linked_to` ends this wait.
        await program.report.say_goodbye()
        if seat.meeting.is_over or seat.is_server:  # A server that trains must stay for the others.
            await seat.leave()
        if seat.meeting.is_over:
            await self._backend.tell_if_behind()
        await seat.until(lambda: all(each.is_set() for each in self._coordinators))  # `_coordinate` sets each.

    async def _await_verdict(self, program: CourseProgram) -> None:
        """Wait until the course is over, or it is known that the others go on without this script."""
        seat = self._seat
        report = program.report
        report.confirm_exit()
        with self.node.waiting(lambda: f"the other sites to leave the loop or go on{seat.advice()}"):
            # `ScriptSeat.run_course` sets `is_over`, and `OwnReport._take` settles the exit for the verdict "alone".
            await seat.until(lambda: seat.meeting.is_over or report.has_left_alone)


def _securing_options(securing: dict[str, Any]) -> dict[str, Any]:
    """A host's options for the keys, certificates and allow list that a `Group` was given."""
    options: dict[str, Any] = {}
    for name, value in securing.items():
        if name != "allow":
            options[name] = Path(value).expanduser() if value else value
    allow = securing.get("allow", ())
    if isinstance(allow, str | Path):
        options["allow_file"] = Path(allow)
    else:
        options["allow"] = tuple(allow)
    return options


def _launched_place(launched: Launched, seat: int, course: ScriptCourse) -> dict[str, Any]:
    """The options for the seat and links of a node that `p2pfl launch` has started."""
    peers: tuple[str, ...] = (launched.hub,)
    listen: tuple[str, ...] = ("127.0.0.1:0",)
    if seat == 0:
        peers = ()
        listen = (launched.hub,)
    elif course.has_server and seat in course.sites:  # Nobody dials a site that has a server.
        listen = ()
    return {"seat": seat, "peers": peers, "listen": listen, "network_key": Path(launched.network_key)}
