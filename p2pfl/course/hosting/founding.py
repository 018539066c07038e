"""Founds a run from a course file, or resumes a run that this host has founded. The founder is the hub.

A hub that can prepare the course from its own data does so, and then gives seats. Otherwise it first gives seats for
a *draft* of the course, and completes that once others have described their data or brought the model.
"""

import asyncio
import shlex
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from p2pfl.course.build import check_without_data
from p2pfl.course.building.notes import topology_notes
from p2pfl.course.building.seats import build_topology, hides_statistics, may_pool
from p2pfl.course.building.setup import Setup
from p2pfl.course.config import Config, check_config, check_new_run, default_tables, seat_tables, to_mapping
from p2pfl.course.hosting.course_text import draft_of
from p2pfl.course.hosting.joining.description import DescribeData, DraftServer
from p2pfl.course.hosting.joining.first_model import first_from_last_round, first_of_client, stored_first
from p2pfl.course.hosting.joining.given_buffers import with_checked_buffers
from p2pfl.course.hosting.joining.listed_seats import ListedSeats
from p2pfl.course.hosting.joining.offers import CourseServer, CourseText, store_course
from p2pfl.course.hosting.joining.pooled_statistics import DataOffers, JointPreparation, Offer
from p2pfl.course.hosting.joining.resume import OpenRun, StoredRun, left_behind
from p2pfl.course.hosting.joining.seats import SeatAllocator, claim_seat, hub_seat
from p2pfl.course.hosting.joining.steps import Seated
from p2pfl.course.hosting.node_process.network_access import directions, offer
from p2pfl.course.hosting.node_process.newcomer_port import join_lines, open_port
from p2pfl.course.hosting.node_process.site_access import appoint_managers, new_run
from p2pfl.course.hosting.run_opening import Enrolled, RunOpener, as_begun, load_training
from p2pfl.course.hosting.site_data import holders_of, terms_of
from p2pfl.course.hosting.source_files import SourceServer, common_code, sources_of
from p2pfl.course.permission import reaches
from p2pfl.course.policy.rules import breaches, refuse
from p2pfl.course.run_files import store_host_train
from p2pfl.course.runs.agreement import Agreement
from p2pfl.course.shape import OWN_MODEL
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.data.schema import DataSchema
from p2pfl.data.specs import is_import_path, is_named
from p2pfl.errors import ConfigError, require
from p2pfl.learn.first_model import FirstModel
from p2pfl.rounds.script_hooks import script_of
from p2pfl.sums.trees.digits import MOST_MEMBERS
from p2pfl.topology.file import Member, loads

__all__ = ["Founder"]


class Founder:
    """Makes a host the hub of a run."""

    def __init__(self, opener: RunOpener) -> None:
        self.opener = opener
        self.policy = opener.policy
        self.site = opener.site
        self.node = opener.node
        self.options = opener.options
        self.display = opener.display
        self.seat_allocator: SeatAllocator | None = None
        """The role that gives the seats, once this node does that."""
        self.name_run = new_run
        """Gives the name of a new run. A simulation needs the same ones each time."""

    async def found(self, config: Config[Any], before: StoredRun | None) -> Enrolled:
        """Be the hub, which passes on the course and gives seats. `before`: the run to resume, if any.

        The other nodes of a run come here only if they have not stored its offer.
        """
        self.policy.trial = self.options.trial
        if before is None:
            await asyncio.to_thread(check_new_run, config)
            tables = to_mapping(config), default_tables(config)
            sentence = await asyncio.to_thread(left_behind, self.options, self.node.id, *tables)
            if sentence:
                self.policy.warn(sentence)

        # Choose the seat. It comes first, since it decides which data this host reads.
        seat = self.first_seat(config) if before is None else before.mark.seat
        config, like = as_begun(config, before)
        hubless = config.shape.is_hubless
        _check_seat(config, seat, is_any=hubless)
        is_first = not (config.shape.all_give_seats and before is None and seat)
        require(is_first, f"--seat is {seat}, but the author of an open course with an elected leader has seat 0")

        # Prepare the course. Only a new run may still change the scaling; a resumed one keeps what was agreed.
        setup = await self._own_setup(config, seat, like, before)
        if before is None and setup is not None and await asyncio.to_thread(_keeps_raw_data, setup):
            config = replace(config, data=replace(config.data, standardise=False))
            setup = await self._own_setup(config, seat, like, before)

        # Open the run, and give seats.
        run = self.name_run() if before is None else before.mark.run
        if before is not None:
            own = before.own
        elif hubless:
            own = claim_seat(run, self.node.id, seat)
        else:
            own = hub_seat(run, seat, self.node.transport.signer)
        if setup is None or (like is None and not setup.has_external_model and self.site.is_raw(setup)):
            draft = draft_of(config, own.hub or self.node.id, run, "" if before is None else before.mark.course)
            draft = replace(draft, trial=self.options.trial)
            return await self._found_with_others(config, setup, Seated(draft, own, before))
        seated = await self.opener.seated(setup, run, own, before)
        enrolled = await self.opener.enrolled(seated, setup)
        if hubless or self.site.data.of_job is not None:
            await store_course(enrolled.kept.journal, seated.course)
        await self._receive(config, seated.course, enrolled.kept)
        return enrolled

    async def check_before_vote(self, config: Config[Any]) -> None:
        """Raise the UserError with which `found` would refuse a course that this host cannot join either.

        It reads no examples, prints nothing, and leaves out what only a founder needs.
        """
        await load_training(config.shape)
        seat = self._wanted_seat(config)
        code = self.opener.code
        _check_seat(config, seat, is_any=config.topology.open)
        facts = replace(self.site.before_reading(config, seat), columns=())  # the founder's data decide the columns
        refuse(breaches(self.options, terms_of(config).with_train(self.policy.own_train), facts))
        is_external = self.opener.has_external_model(config)
        if is_external:
            self.opener.check_external_model(config, trains=seat in holders_of(config))
        if code is not None and code.first is not None:
            await self.opener.bare(config, seat, await asyncio.to_thread(code.first))
        else:
            await asyncio.to_thread(check_config if is_external else check_without_data, config)
        check_new_run(config)

    def _wanted_seat(self, config: Config[Any]) -> int:
        """The first seat that is named by `--seat`, by the topology file or by the list of peers; otherwise 0."""
        kept = _kept_seats(config)
        ours = [member.seat for member in kept if member.id == self.node.id or member.name == self.options.name]
        choices = (self.options.seat, *ours, ListedSeats(self.node, self.options, config.shape).own, 0)
        return next(each for each in choices if each is not None)

    def first_seat(self, config: Config[Any]) -> int:
        """The seat of the hub, from its options, the topology file or its place in the list of peers."""
        seat = self._wanted_seat(config)
        owner = next((member.id for member in _kept_seats(config) if member.seat == seat), None)
        require(
            owner in (None, self.node.id),
            f"the topology file gives seat {seat} to the node {str(owner)[:10]}, but this node is {self.node.id[:10]}; "
            "correct the member's id, or use that node's --identity",
        )
        return seat

    async def _own_setup(
        self, config: Config[Any], seat: int, like: ExpectedSchema | None, before: StoredRun | None
    ) -> Setup | None:
        """Prepare the course from what this host has. None if a client must describe its data or bring the model.

        `like`: the description of the data that a resumed run has agreed on. The policy is checked first, so that a
        course which it refuses reads no examples and builds no model.
        """
        blank = self.site.is_absent(config, seat)  # whether this host has no data
        code = self.opener.code
        holders = holders_of(config)
        describer = holders[0] if blank and config.nodes else seat
        require(
            like is not None or not seat_tables(config).has_data(describer),
            f"seat {describer} describes the data of [data] to the other hosts, but has its own in [nodes]; let it use "
            "[data], and give the other seats tables instead",
        )
        facts = self.site.before_reading(config, seat)
        self.policy.check(terms_of(config), replace(facts, columns=()) if blank else facts)
        if self.opener.has_external_model(config):
            self.opener.check_external_model(config, trains=seat in holders)

        # A model that the run has stored, or that the user's code gives, needs no data to be built.
        first = await asyncio.to_thread(stored_first, before)
        if first is None and before is not None and code is None and config.model.name == OWN_MODEL:
            first = await asyncio.to_thread(first_from_last_round, before)
        if first is None and code is not None and code.first is not None:
            first = with_checked_buffers(await asyncio.to_thread(code.first), self.policy)
        if first is not None:
            return await self.opener.bare(config, seat, first, like)
        require(
            config.model.name != OWN_MODEL or script_of(self.node).traits.owns_training,
            f"model.name is {OWN_MODEL!r}, but no site can bring this node a model; name one, or for scripts with a "
            "p2pfl.Group, start their server with p2pfl node SCRIPT",
        )
        if blank:
            return None if like is None else await self.site.read(config, seat, like, blank=True)
        if before is not None or not (self.site.data.unnamed and is_import_path(config.model.name)):
            expected = like or ExpectedSchema.unknown()
            return await self.opener.prepared(config, seat, expected, before, describes=like is None)

        # A new course has the user's own model and no data. That works only for a hub that needs no examples itself.
        lack = f"the course has the model {config.model.name} and no [data]"
        needs_data = seat in holders or seat_tables(config).varied
        if not needs_data:
            first = await asyncio.to_thread(_named_model, config)
        if first is None:
            server = "" if needs_data else ", or give --without-data"
            raise ConfigError(f"{lack}; set data.source to your examples or to 'digits'{server}")
        self.display.line(f"{lack}: sites bring their own, and this node tests nothing")
        return await self.opener.bare(config, seat, first)

    async def _found_with_others(self, config: Config[Any], raw: Setup | None, seated: Seated) -> Enrolled:
        """Be the hub and give seats before there is a model, because others must tell of their data first.

        `raw`: this host's data before the joint preparation; None if it has none, and a client gives the outline.
        """
        kept = await self.opener.folder(seated, config)
        draft = seated.course
        seat, grant = seated.own
        signer = self.node.transport.signer
        holders = holders_of(config)
        told = draft
        if raw is not None:
            told = draft.describing(self.site.description(raw, seat))
            told = replace(told, only_classes=self.site.lacks_only_classes(raw))
        enrolled: Enrolled | None = None

        async def finish(kind: DataSchema, whose: str, setup: Setup | None = None) -> CourseText:
            """Complete the course for data of this kind, enrol this host in it, and store it."""
            nonlocal enrolled
            setup = setup or await self.site.read(config, seat, ExpectedSchema(kind, whose), blank=raw is None, raw=raw)
            course = await self.opener.announced(setup, draft.hub, draft.run, kind, seated.before)
            ready = await self.opener.enrolled(seated.completed(course), setup)
            await store_course(kept.journal, course)
            enrolled = ready
            return course

        async def adopt(first: DescribeData) -> CourseText:
            """Answer the first client's description: with another draft if the sites pool, else with the course."""
            if (first.pools or first.only_classes) and may_pool(config, len(holders)):
                return replace(draft.describing(first.kind), only_classes=first.only_classes).signed(signer)
            return await finish(replace(first.kind, class_values=False, image_scale=""), "the first site")

        await Agreement(DataSchema(), config.data.standardise, config.data.prepare).keep(kept.journal)
        signed = told.signed(signer)
        allocator = await self._receive(config, draft, kept)
        drafts = DraftServer(signed, holders, allocator.seat_of, adopt)
        collected = DataOffers(drafts)
        self.node.add(drafts, collected)
        try:
            # Nodes that were refused the course ask again, and those of an earlier run see that it is replaced.
            await self.node.members.announce(seat=seat, run=draft.run, grant=grant)
            first = await first_of_client(self.node, collected, partial(_named_or_asked, config), self.display.line)
            if first is not None:
                setup = await self.opener.bare(config, seat, first)
                drafts.course = await finish(DataSchema(), "the first site", setup)
            if enrolled is not None:  # `finish` has run, above or in `adopt`
                return enrolled

            # The sites prepare their data together. They fetch the draft from `courier` for that, and later the course.
            courier = CourseServer(drafts.course)
            self.node.add(courier)
            await self.node.members.announce(seat=seat, run=draft.run, grant=grant)
            kind = await self._pooled(config, collected, raw, kept)
            course = await finish(kind, "the course")
            courier.course = course
            drafts.course = course
            assert enrolled is not None, "`finish` has made it"
            return replace(enrolled, courier=courier)
        finally:
            collected.ended.set()

    async def _pooled(self, config: Config[Any], collected: DataOffers, raw: Setup | None, kept: OpenRun) -> DataSchema:
        """Prepare the data with the sites that begin the course."""
        draft = collected.drafts.course
        seat = kept.mark.seat
        pooling = JointPreparation(self.node, draft, self.options.rows, hides_statistics(config))
        if raw is not None and seat in collected.drafts.holders:
            floors = self.policy.floors(terms_of(raw.config), draft.run, draft.hub)
            await pooling.contribute(raw.dataset, kept.journal, floors)
            collected.offers[seat] = Offer(self.node.id, draft.kind)
        return await pooling.agree(config, collected, None if raw is None else raw.dataset)

    def allocator(self, config: Config[Any], course: CourseText, opened: OpenRun) -> SeatAllocator:
        """The role that gives seats."""
        node = self.node
        mark = opened.mark
        kept = _kept_seats(config)
        n = holders_of(config)[0] + MOST_MEMBERS if config.shape.can_grow else build_topology(config).n
        named = {member.name: member.seat for member in kept}
        ids = {member.seat: member.id for member in kept if member.id}
        signing = None if mark.grant is None else node.transport.signer  # None: the seats are not signed
        make: Callable[..., SeatAllocator]
        make = partial(SeatAllocator, gone=self.options.gone, removed=lambda peer_id: node.peer(peer_id).removed)
        if config.shape.all_give_seats:
            from p2pfl.course.hosting.joining.leader_seats import LeaderSeats  # noqa: PLC0415 - loads the consensus

            make = partial(LeaderSeats, author=course.hub, parts=holders_of(config))
        return make(
            course.hash, n, mark.seat, named, node.members, opened.journal, ids=ids, run_name=course.run,
            signer=signing, linked=lambda peer_id: node.peer(peer_id).connected, is_open=config.topology.open,
            listed=ListedSeats(node, self.options, config.shape).count,
        )  # fmt: skip

    async def _receive(self, config: Config[Any], course: CourseText, opened: OpenRun) -> SeatAllocator:
        """Give seats to others, if this node began the run, and print the command with which others join."""
        node = self.node
        allocator = self.allocator(config, course, opened)
        may_set = config.shape.settings.hosts_may_set
        if may_set:
            allocator.may_set = may_set
            allocator.record = partial(store_host_train, opened.folder.path)
        appoint_managers(node, course.hub, course.text, course.run)
        if config.shape.is_hubless:
            if course.hub != node.id:
                return allocator  # this node only resumes its run, and is like any that has joined
            await open_port(node, self.options, opened.journal, self.display.line)
        if course.hub == node.id:
            node.add(allocator, SourceServer(sources_of(config)))
            node.members.given_up = allocator.given_up
            self.seat_allocator = allocator
            has_warned = script_of(node).traits.owns_run  # a script's server gives its seats before the course begins
            takes_addresses = config.shape.settings.is_elected  # among peers, --gone may also name hosts
            if not has_warned and not takes_addresses:
                allocator.warn_of_unknown_gone()
        else:
            self.display.line(f"note: only node {course.hub[:10]}, which began this run, can give seats to new nodes")
        self.display.lines(topology_notes(config), "note: ")
        if self.options.shows_command:
            self._tell_others(config)
        code = common_code(config)
        if code:
            words = " ".join(map(shlex.quote, code))
            self.display.line(f"others need copies of this course's code, and allow it with --code {words}")
        return allocator

    def _tell_others(self, config: Config[Any]) -> None:
        """Print how other nodes join."""
        addresses = self.node.given_addresses
        commands = join_lines(self.node, self.options, config.shape)
        lines = [f"others join with: {command}" for command in commands]
        if self.options.invite and (addresses or self.options.relay):
            invitation = offer(self.options, self.node.id, addresses)
            lines = ["others join with the invitation that `p2pfl invite` prints in this folder"]
            if self.display.is_terminal:  # other output may be stored, and the invitation has the network's key
                lines = directions(invitation, _join_options(config))
        self.display.lines(lines)


def _join_options(config: Config[Any]) -> tuple[str, ...]:
    """The options with which an invited site names its own data, and accepts what the course needs."""
    options: list[str] = []
    if not is_named(config.data.source):
        options += ["--data", Path(config.data.source).name]
    named = dict.fromkeys(reach.value for reach in reaches(config) if not reach.is_source)
    if named:
        options += ["--code", *named]
    if config.shape.absence_cause:
        options.append("--may-be-left-out")
    return tuple(options)


def _check_seat(config: Config[Any], seat: int, *, is_any: bool) -> None:
    seats = build_topology(config).n
    require(is_any or 0 <= seat < seats, f"--seat is {seat}; the course has seats 0 to {seats - 1}")


def _keeps_raw_data(setup: Setup) -> bool:
    """Whether the hub tells all sites not to scale, because the first weights were trained on data as they are."""
    if not setup.kind.shares_model or setup.has_external_model:
        return False
    from p2pfl.course.building.trained_start import is_trained_on_raw_data  # noqa: PLC0415 - loads torch

    return is_trained_on_raw_data(setup)


def _named_model(config: Config[Any]) -> FirstModel | None:
    from p2pfl.course.building.bare import named_model  # noqa: PLC0415 - loads torch

    return named_model(config)


def _named_or_asked(config: Config[Any]) -> FirstModel | None:
    """The model that the course names, or None if a client must bring it.

    Raises ConfigError in that case if the course has weights for it.
    """
    first = _named_model(config)
    seat = holders_of(config)[0]
    unnamed = f"model.start is set, but the model comes from the site in seat {seat}; load them there"
    require(first is not None or not config.model.start, unnamed)
    return first


def _kept_seats(config: Config[Any]) -> tuple[Member, ...]:
    """The members for which the topology file reserves seats."""
    return loads(config.topology.text).members if config.topology.file else ()
