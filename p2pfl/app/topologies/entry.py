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

_LINK_SECONDS = 3.0  # for a finished site of gossip to reach one that was started with it, and would wait for it
_REPLACEMENTS = {  # of what works only among peers: with a server, and in gossip
    "momentum": ("--course.name diloco with --course.server-momentum", "--course.name gossip-diloco"),
    "bits": ("--course.secagg.bits, or [compress] with --unmasked", "--course.secagg.packed or --course.name choco"),
    "overlap": ("--course.name fedbuff", "--course.name gossip-diloco"),
    "outliers": ("[course.robust]", "[course.robust]"),
    "gone": ("--gone at the server", "nothing, since gossip needs no majority"),
}


class CourseEntry(ProcessEntry[CourseProgram]):
    """See `GroupStay`."""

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
        if self._course.shape.noise.plain:
            checked_policy(self._policy, is_masked=self._course.is_masked, has_folder=True)
        self._folder = Path(options.folder or "").expanduser()
        self._seat: ScriptSeat  # once it is open
        self._backend: CourseLoop | None = None
        self._coordinators: list[asyncio.Event] = []

    def _tables(self) -> dict[str, Any]:
        options = self._options
        tables = chosen_tables(options.course, options.course_settings)
        if (launched := Launched.here()) is not None:
            return with_sites(tables, launched.size)
        return with_sites(tables, len(options.peers) if len(options.peers) > 1 else None, is_default=True)

    def _refuse(self, **given: object) -> None:
        for name in filter(given.get, given):
            other = _REPLACEMENTS[name][not self._course.has_server]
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
        known = {seat: member.id for seat in self._course.sites if (member := self.node.members.at(seat))}
        if self.program is not None:
            known[self._seat.meeting.seat] = self.node.id
        return tuple(known[seat] for seat in sorted(known))

    @property
    def leader(self) -> str | None:
        if self.program is None:
            return None
        return self.program.leader or (self.node.id if self.index == 0 else None)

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
        rules = {each.name: getattr(self._policy, each.name) for each in fields(Policy)}
        rules["min_rows"] = self._policy.min_rows or 1  # a weight need not be a number of rows
        options = NodeOptions(
            identity=folder / MEMBER_KEY, name=self._options.name, patience_seconds=0, **rules, **self._place()
        )
        options = at_home(options, course_home(folder, self._options.run))
        process = self._process(options)
        self._stack.callback(process.close)
        self._seat = ScriptSeat(self._course, options, process)
        self._seat.meeting.hear_patience(self._options.patience)
        self._seat.policy.has_own_noise = self._course.shape.noise.plain  # GroupNoise then keeps those rules
        await self._stack.enter_async_context(self._seat.running(trains=True))
        if self._options.masked and not self._course.is_masked:
            self._warn_of_plain_updates()
        self._start_coordinators()

    def _warn_of_plain_updates(self) -> None:
        """Somebody else may have written the course, and this site's user expects masks."""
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
        if (launched := Launched.here()) is not None:
            return _launched_place(launched, self._course.sites[launched.rank], self._course)
        is_lost = self._course.coordinators and not (given.peers or given.relays)
        require(
            not is_lost or bool(network_secret(given.securing.get("network_key"))[1]),
            "--peers is missing; give the server's address",
        )
        securing = {"network_key": None, **given.securing}
        addresses = given.peers or given.listen * (not given.relays)  # the first host of gossip needs no peers
        network = GroupNetwork.of(addresses, given.listen, relays=given.relays, advertise=given.advertise, **securing)
        allow = securing.pop("allow", ())
        return {
            **{name: value and Path(value).expanduser() for name, value in securing.items()},
            **({"allow_file": Path(allow)} if isinstance(allow, str | Path) else {"allow": tuple(allow)}),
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
        """`p2pfl launch` cannot tell whether a script needs them, so its first process runs them."""
        launched = Launched.here()
        if launched is None or launched.rank:
            return

        async def coordinate(seat: int, has_ended: asyncio.Event) -> None:
            name = coordinator_name(seat)
            folder = Path(launched.folder, name, self._folder.name)
            options = NodeOptions(
                name=name, identity=folder / MEMBER_KEY, **_launched_place(launched, seat, self._course)
            )
            await coordinate_trial(
                self._course, at_home(options, course_home(folder, self._options.run)), self._process
            )
            has_ended.set()
            self.node.notify_change()

        for seat in self._course.coordinators:
            self._coordinators.append(asyncio.Event())
            self._seat.start(partial(coordinate, seat, self._coordinators[-1]))

    async def _be_admitted(self) -> CourseProgram:
        seat = self._seat
        await seat.take_seat(self._options.run)
        # The script may pool numbers long before its course begins, which would say this too.
        seat.policy.tell_of_strangers(terms_of(self._course.config()), SiteFacts(seat=seat.meeting.seat))
        indexes: dict[int | None, int] = {each: index for index, each in enumerate(self._course.sites)}
        self.node.members.index_of = lambda peer_id: indexes.get(self.node.members.seat_of(peer_id))
        site = NoiseSite(
            node=seat.node,
            policy=self._policy if self._course.shape.noise.plain else Policy(),
            run=seat.home.facts.run,
            home=seat.home.path,
            seat_in_trial=lambda: None if Launched.here() is None else self.index,
            is_simulated=self._options.is_simulated,
            show_budget=partial(setattr, seat.process.board, "record_budget"),
        )
        self.program = CourseProgram(seat, GroupNoise(site))
        await self.program.noise.adopt(self._options.noise)
        self._track(seat.home.path, lambda: seat.home.facts.has_left)
        return self.program

    async def _leave(self, program: CourseProgram, error: type[BaseException] | None) -> None:
        if error is not None:
            return
        if self._backend is None or program.report.place.stage is not ScriptStage.AFTER:
            raise ConfigError("the topology has had no effect, since only group.rounds uses it; leave out its options")
        seat = self._seat
        report = program.report
        report.confirm_exit()
        with self.node.waiting(lambda: f"the other sites to leave the loop or go on{seat.advice()}"):
            await seat.until(lambda: seat.meeting.is_over or report.has_left_alone)
        if seat.home.facts.has_left and not self._course.has_server:
            await seat.until(lambda: self.node.peers, _LINK_SECONDS)
        await report.say_goodbye()
        if seat.meeting.is_over or seat.is_server:  # a server that trains must stay for the others
            await seat.leave()
        if seat.meeting.is_over:
            await self._backend.tell_if_behind()
        await self._seat.until(lambda: all(each.is_set() for each in self._coordinators))


def _launched_place(launched: Launched, seat: int, course: ScriptCourse) -> dict[str, Any]:
    own = () if course.has_server and seat in course.sites else ("127.0.0.1:0",)
    peers, listen = ((launched.hub,), own) if seat else ((), (launched.hub,))
    return {"seat": seat, "peers": peers, "listen": listen, "network_key": Path(launched.network_key)}
