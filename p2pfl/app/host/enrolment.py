"""Gets a host into a run: it starts a course from its file, joins the course of a peer, or resumes its own run.

A host that was killed resumes its run. It finds the run folder by the name of the run and by its own identity, and
keeps its seat.
"""

from __future__ import annotations

import asyncio
import secrets
import shlex
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from typing import Any, TypeVar

from p2pfl.app.course.bare import check_own_model, named_model, prepare_bare
from p2pfl.app.course.build import Setup, build_topology, topology_notes
from p2pfl.app.course.catalogue import ALGORITHMS
from p2pfl.app.course.config import Config, course_hash, from_mapping, stored_course, to_mapping
from p2pfl.app.course.identity import differences
from p2pfl.app.course.own_code import OWN_MODEL, refuse_own_code
from p2pfl.app.course.permission import bare_part, host_part, reaches, refuse_foreign_code, refuse_other_course
from p2pfl.app.course.preparation import may_pool
from p2pfl.app.course.references import seal_code
from p2pfl.app.course.seat_data import told_kind
from p2pfl.app.host.course_text import (
    check_model,
    draft_of,
    first_model,
    likeness_of,
    read_course,
    text_of,
    withheld_start,
)
from p2pfl.app.host.inquiry import DescribeData, Inquiry, Offer
from p2pfl.app.host.joining import OwnSeat, ask_registrar, fetch_course, offer_data, take_seat
from p2pfl.app.host.offers import course_to_play, store_course, stored_text, vouched
from p2pfl.app.host.options import LocalData, NodeOptions
from p2pfl.app.host.own_code import (
    FirstModelServer,
    OwnCode,
    complete_draft,
    fetch_layout,
    fetch_weights,
    has_first,
    store_first,
    stored_first,
)
from p2pfl.app.host.pooling import JointPreparation
from p2pfl.app.host.registrar import CourseServer, CourseText, Join, Registrar, next_number
from p2pfl.app.host.resume import OpenRun, StoredRun, begin, begun, concluded, left_behind, resume_run
from p2pfl.app.host.service.contact import remember
from p2pfl.app.host.service.network_access import by_ip_address, directions, offer
from p2pfl.app.host.site_data import SiteData, holders_of, terms_of
from p2pfl.app.host.source_files import SourceServer, common_code, different_sources, sources_of
from p2pfl.app.host.vetting import Vetting
from p2pfl.app.runs.agreement import Agreement
from p2pfl.app.runs.run_folder import RunMark
from p2pfl.app.status.budget import budget_warning
from p2pfl.app.terminal.console import Display
from p2pfl.data.likeness import Likeness
from p2pfl.data.schema import DataKind, is_withheld
from p2pfl.data.sources import SOURCES
from p2pfl.data.specs import OwnExport, is_table
from p2pfl.errors import ConfigError, CourseError, LinkError, PolicyError, RunReplaced, require
from p2pfl.journal.journal import Journal
from p2pfl.learn.first_model import FirstModel
from p2pfl.node.node import Node
from p2pfl.node.records import Grant
from p2pfl.topology.file import Member, loads

__all__ = ["Enrolled", "Enrolment", "refuse_foreign_code"]

OpenT = TypeVar("OpenT")

_ALONE_SECONDS = 15.0  # for nodes that are restarted at the same time as this one
_NO_FILE = "./no-data"  # the source of a node without data; the hash of the course treats it like any local file


@dataclass(frozen=True, slots=True)
class Enrolled:
    """A host that is ready for a run: its course, the role that passes the course on, and its stored run."""

    setup: Setup
    courier: CourseServer
    kept: OpenRun
    export: OwnExport = field(default_factory=OwnExport)
    """The differences between this host's table and the course's."""

    def close(self) -> None:
        """Close the run folder and the privacy ledgers."""
        self.kept.folder.close()
        _close_ledgers(self.setup)


class Enrolment:
    """Gets one host into a run."""

    def __init__(
        self,
        node: Node,
        options: NodeOptions,
        config: Config[Any] | None,
        data: LocalData,
        display: Display,
        vetting: Vetting | None = None,
        code: OwnCode | None = None,
    ) -> None:
        """`config`: its own course file, if it has one; `code`: its own code, if that trains."""
        self.node, self.options, self.config, self.data, self.display = node, options, config, data, display
        self.vetting = vetting or Vetting(node, options, display)
        self.site = SiteData(options, data, display, own_course=config is not None, own_code=code is not None)
        self._code = code
        self._office: Registrar | None = None  # of a hub

    async def enrol(self) -> Enrolled:
        """Become the hub of a course, or join or resume a run. Raises UserError, CourseError."""
        enrolled = await self._enrol()
        if (office := self._office) is not None and enrolled.setup.model.layout.numel and not enrolled.setup.parts:
            first, withheld = cache(partial(first_model, enrolled.setup)), withheld_start(enrolled.setup)
            self.node.add(FirstModelServer(first, lambda peer: office.seat_of(peer) is not None, True, withheld))
        return enrolled

    async def _enrol(self) -> Enrolled:
        if self.config is not None and not self.options.peers:
            return await self._found(self.config)
        if (over := await self._conclude()) is not None:
            return over
        before = begun(self.options, self.node.id, self._own_hash)
        left = await asyncio.to_thread(self._resumable, before)  # needs no permission yet: a new run may replace it
        try:
            async with asyncio.timeout(None if left is None else _ALONE_SECONDS):
                course = await course_to_play(self.node, self.options, self.display.line, before, drafts=True)
        except TimeoutError:
            assert left is not None, "there is no limit otherwise"
            self.display.line("no peer offers the course; this node resumes its own run")
            return await self._found(self._stored(left))
        return await self._join(course)

    async def _found(self, config: Config[Any]) -> Enrolled:
        """Be the hub, which passes on the course and gives seats. Or resume a run without its hub."""
        before = begun(self.options, self.node.id, course_hash(config))
        if before is None and (
            sentence := await asyncio.to_thread(left_behind, self.options, self.node.id, to_mapping(config))
        ):
            self.display.line(f"WARNING: {sentence}")
            self.display.row("warning", text=sentence)
        own = self.first_seat(config) if before is None else OwnSeat(before.mark.seat, before.mark.grant)
        config, like = _as_begun(config, before)
        seats = build_topology(config.topology, ALGORITHMS[config.course.name]).n
        if not 0 <= own.seat < seats:
            raise ConfigError(f"--seat is {own.seat}; the course has seats 0 to {seats - 1}")
        blank = self.site.is_absent(config, own.seat)
        facts = self.site.before_reading(config, own.seat)
        self.vetting.check(terms_of(config), replace(facts, columns=()) if blank else facts)
        if (first := await self._first_at_hand(config, own.seat, before)) is not None:
            setup: Setup | None = await self._bare(config, own.seat, first, DataKind() if like is None else like.kind)
        elif not blank:
            setup = await self._of_hub(config, own.seat, like)
        else:
            setup = None if like is None else await self.site.read(config, own.seat, like, blank=True)
        signer, run = self.node.transport.signer, secrets.token_hex(8) if before is None else before.mark.run
        if before is None and signer is not None:
            grant = Grant.signed(signer, next_number(), run=run, seat=own.seat, holder=self.node.id)
            own = OwnSeat(own.seat, grant)
        if setup is None or (like is None and not setup.is_bare and self.site.is_raw(setup)):
            return await self._found_with_others(config, setup, run, own, before)
        course = await self._told(setup, run, own, before)
        enrolled = await self._opened(setup, course, own, before)
        self._receive(config, course, own, enrolled.kept.journal)
        return enrolled

    async def _first_at_hand(self, config: Config[Any], seat: int, before: StoredRun | None) -> FirstModel | None:
        """The first model of a run without data, if this host has it: from its stored run, or from its own code."""
        if config.model.name == OWN_MODEL:
            check_own_model(config, trains=seat in holders_of(config) and self._code is None)
        stored = await asyncio.to_thread(stored_first, before)
        if stored is None and self._code is not None and self._code.first is not None:
            refuse_own_code(to_mapping(config), hooks=self._code.hooks)
            return await asyncio.to_thread(self._code.first)
        return stored

    async def _of_hub(self, config: Config[Any], seat: int, like: Likeness | None) -> Setup:
        """Read the hub's data. A server does without the default data set if the model is not made for it."""
        try:
            return await self._prepared(config, seat, like or Likeness.unknown(), describes=like is None)
        except ConfigError as error:
            may = self.data.unnamed and seat not in holders_of(config) and not isinstance(error, PolicyError)
            if not may or (first := await asyncio.to_thread(named_model, config)) is None:
                raise
        setup = await self._bare(config, seat, first, DataKind())
        self.display.line(f"the course has no [data], and {config.model.name} is not for digits: sites bring their own")
        return setup

    async def _bare(self, config: Config[Any], seat: int, first: FirstModel, kind: DataKind) -> Setup:
        return await asyncio.to_thread(prepare_bare, config, seat, first, kind)

    async def _first_of_client(self, config: Config[Any], inquiry: Inquiry) -> FirstModel | None:
        """Wait for the first seat that trains. Returns the course's model if own code sits there, and tells no data."""
        seat = inquiry.holders[0]
        with self.node.waiting(f"the client in seat {seat}, which describes its data or brings the model"):
            while True:
                while not (inquiry.is_outlined or seat in inquiry.offers):
                    await self.node.change()
                if inquiry.is_outlined:
                    return None
                if (named := await asyncio.to_thread(named_model, config)) is not None:
                    return named
                unnamed = f"model.start is set, but the model comes from the client in seat {seat}; load them there"
                require(not config.model.start, unnamed)
                client = self.node.peer(inquiry.offers.pop(seat).peer)
                with suppress(LinkError):  # it offers again over its next link
                    first = await fetch_weights(client, await fetch_layout(client, is_hub=False), is_hub=False)
                    self.display.line(f"the course begins with the model of the client in seat {seat}")
                    return first

    async def _found_with_others(
        self, config: Config[Any], raw: Setup | None, run: str, own: OwnSeat, before: StoredRun | None
    ) -> Enrolled:
        """Be the hub and give seats before there is a model, because others must tell of their data first.

        `raw`: this host's data before the joint preparation; None if it has none, and a client gives the outline.
        """
        kept = await self._folder(config, run, own, before)
        signer, holders = self.node.transport.signer, holders_of(config)
        draft = draft_of(config, self.node.id if own.grant is None else own.grant.registrar, run)
        outline = None if raw is None else self.site.description(raw, own.seat)
        enrolled: Enrolled | None = None
        ended = asyncio.Event()

        async def finish(kind: DataKind, whose: str, setup: Setup | None = None) -> CourseText:
            nonlocal enrolled
            setup = setup or await self.site.read(config, own.seat, Likeness(kind, whose), blank=raw is None, raw=raw)
            course = (await asyncio.to_thread(text_of, setup, draft.registrar, run, kind)).signed(signer)
            enrolled = await self._enrolled(await self._bounded(setup, own.seat, run), course, kept, received=True)
            return course

        async def adopt(kind: DataKind, pools: bool) -> CourseText:
            pools = pools and may_pool(config, len(holders))
            return draft.describing(kind).signed(signer) if pools else await finish(kind, "the first client")

        try:
            await Agreement(DataKind(), config.data.standardise, config.data.prepare).keep(kept.journal)
            office = self._receive(config, draft, own, kept.journal)
            told = (draft if outline is None else draft.describing(outline)).signed(signer)
            self.node.add(inquiry := Inquiry(told, holders, office.seat_of, adopt, ended=ended))
            # Nodes that were refused the course ask again, and those of an earlier run see that it is replaced.
            await self.node.members.announce(seat=own.seat, run=run, grant=own.grant)
            if (first := await self._first_of_client(config, inquiry)) is not None:
                bare = await self._bare(config, own.seat, first, DataKind())
                inquiry.course = await finish(DataKind(), "the first client", bare)
            if enrolled is not None:
                return enrolled
            self.node.add(courier := CourseServer(inquiry.course))
            await self.node.members.announce(seat=own.seat, run=run, grant=own.grant)
            kind = await self._pooled(config, inquiry, raw, own.seat, kept.journal)
            courier.course = inquiry.course = await finish(kind, "the course")
            assert enrolled is not None, "`finish` has made it"
            return replace(enrolled, courier=courier)
        except BaseException:
            kept.folder.close()
            raise
        finally:
            ended.set()

    async def _pooled(
        self, config: Config[Any], inquiry: Inquiry, raw: Setup | None, seat: int, journal: Journal
    ) -> DataKind:
        """Wait for the sites that begin the course, and prepare the data with them."""
        pooling, offers = JointPreparation(self.node, config, self.options, inquiry.course), inquiry.offers
        if raw is not None and seat in inquiry.holders:
            await pooling.contribute(raw.dataset, journal)
            offers[seat] = Offer(self.node.id, inquiry.course.kind)
        present = await pooling.present(offers, len(inquiry.holders))
        return await pooling.agree(present, None if raw is None else raw.dataset)

    def _receive(self, config: Config[Any], course: CourseText, own: OwnSeat, journal: Journal) -> Registrar:
        """Give seats to others, if this node began the run, and print the command with which others join."""
        kept = _kept_seats(config)
        named, ids = {member.name: member.seat for member in kept}, {each.seat: each.id for each in kept if each.id}
        seats = build_topology(config.topology, ALGORITHMS[config.course.name]).n
        signing = None if own.grant is None else self.node.transport.signer  # None: an older p2pfl began the run
        registrar = Registrar(
            course.hash, seats, own.seat, named, self.node.members, journal, self.options.gone, ids, course.run, signing
        )
        registrar.linked = lambda peer_id: self.node.peer(peer_id).connected
        if course.registrar == self.node.id:
            self.node.add(registrar, SourceServer(sources_of(config)))
            self.node.members.given_up = registrar.given_up
            self._office = registrar
        else:
            first = course.registrar[:10]
            self.display.line(f"note: only node {first}, which began this run, can give seats to new nodes")
        for note in topology_notes(config):
            self.display.line(f"note: {note}")
        self._tell_others(config)
        if code := common_code(config):
            words = " ".join(map(shlex.quote, code))
            self.display.line(f"others need copies of this course's code, and allow it with --code {words}")
        return registrar

    def _tell_others(self, config: Config[Any]) -> None:
        """Print how other nodes join."""
        addresses, options = self.node.given_addresses, self.options.for_others(self.node.id)
        shown = self.options.advertise or map(by_ip_address, addresses)
        if config.model.name == OWN_MODEL:
            lines = [f"others join with: p2pfl.join({address!r}, model)" for address in shown]
        else:
            lines = [f"others join with: python -m p2pfl.node --peers {address}{options}" for address in shown]
        if self.options.invite and addresses:
            invitation = offer(self.options, self.node.id, addresses)
            lines = ["others join with the invitation that `p2pfl invite` prints in this folder"]
            if self.display.is_terminal:  # other output may be stored, and the invitation has the network's key
                own = () if config.data.source in SOURCES else ("--data", Path(config.data.source).name)
                named = tuple(dict.fromkeys(reach.value for reach in reaches(config) if reach.field != "data.source"))
                lines = directions(invitation, (*own, *(("--code", *named) if named else ())))
        for line in lines:
            self.display.line(line)

    async def _prepared(
        self, config: Config[Any], seat: int, like: Likeness | None, *, describes: bool = False
    ) -> Setup:
        """Read this host's data, and check the course against them. Raises PolicyError, and other UserErrors."""
        setup = await self.site.read(config, seat, like)
        self.vetting.check(terms_of(config), await asyncio.to_thread(self.site.facts, setup, seat, describes=describes))
        return setup

    def first_seat(self, config: Config[Any]) -> OwnSeat:
        """The seat of the hub, from its options or the topology file."""
        kept = _kept_seats(config)
        ours = [member.seat for member in kept if member.id == self.node.id or member.name == self.options.name]
        seat = self.options.seat if self.options.seat is not None else next(iter(ours), 0)
        owner = next((member.id for member in kept if member.seat == seat), None)
        require(
            owner in (None, self.node.id),
            f"the topology file gives seat {seat} to the node {str(owner)[:10]}, but this node is {self.node.id[:10]}; "
            "correct the member's id, or use that node's --identity",
        )
        return OwnSeat(seat, None)

    async def _join(self, course: CourseText) -> Enrolled:
        """Join a peer's course. A new node gets a seat from the hub; a restarted one keeps its seat."""
        before = begun(self.options, self.node.id, course.hash, course.run)
        async with self.vetting.declining(course.registrar, new=before is None):
            config = self.own_part(course)
            self._show(config, course)
            await self._vet(config, course, before)
            if self._is_bare(config):
                return await self._join_bare(course, config, before)
            own = await self._seat(course, before)
            if course.draft:
                return await self._join_draft(course, config, own, before)
            return await self._opened(await self._fitted(course, own.seat), course, own, before, received=True)

    async def _seat(self, course: CourseText, before: StoredRun | None) -> OwnSeat:
        if before is not None:
            return OwnSeat(before.mark.seat, before.mark.grant)
        wish = Join(course.hash, self.options.name, self.options.seat)
        return await take_seat(self.node, course.registrar, course.run, wish)

    def _is_bare(self, config: Config[Any]) -> bool:
        """Whether this host joins a course without building its model and reading its data."""
        return self._code is not None or config.model.name == OWN_MODEL

    async def _join_bare(self, course: CourseText, config: Config[Any], before: StoredRun | None) -> Enrolled:
        """Join with the site's own code, or in a seat that only aggregates. The first model comes from the hub."""
        code, hub, holders = self._code, self.node.peer(course.registrar), holders_of(config)
        own_first = None if code is None else code.first
        if code is None:
            check_own_model(config, trains=self.options.seat is None or self.options.seat in holders)
        else:
            refuse_own_code(to_mapping(config), hooks=code.hooks)
        if course.draft:
            giving = replace(self.site.before_reading(config, self.options.seat), gives_model=True)
            await self._seat(course, before)
            allow = partial(self.vetting.check, terms_of(config), giving)
            with self.vetting.sent.written_to(self.options.runs):  # the run has no folder yet
                course = await complete_draft(self.node, course, own_first, allow)
            config = self.own_part(course)
        first = await asyncio.to_thread(stored_first, before)
        told = first or await fetch_layout(hub, is_hub=True)
        if code is not None:
            await asyncio.to_thread(code.check, replace(course, layout=told.layout, frozen=told.frozen))
        own = await self._seat(course, before)
        self.vetting.check(terms_of(config), self.site.before_reading(config, own.seat, course.columns))
        first = told if isinstance(told, FirstModel) else await fetch_weights(hub, told, own_first, is_hub=True)
        setup = await self._bare(config, own.seat, first, course.kind)
        return await self._opened(setup, course, own, before, received=True)

    async def _vet(self, config: Config[Any], course: CourseText, before: StoredRun | None) -> None:
        """Check all that can be known without a seat. Raises PolicyError."""
        terms, seat = terms_of(config), self.options.seat if before is None else before.mark.seat
        self.vetting.check_change(terms, course)
        self.vetting.check(terms, self.site.before_reading(config, seat, course.columns))
        source, counts = config.data.source, bool(terms.sums) or self.options.min_rows is not None or course.draft
        alike = config.partition.scheme == "own" and is_table(Path(source)) and "{seat}" not in source
        reads = not (self.options.without_data or self._is_bare(config))
        if before is None and counts and alike and reads:  # a table is quick to read twice
            any_seat = holders_of(config)[0]
            setup = await self.site.read(config, any_seat, likeness_of(course))
            facts = self.site.facts(setup, any_seat, describes=course.draft and course.data is not None)
            self.vetting.check(terms, replace(facts, seat=seat))

    async def _fitted(self, course: CourseText, seat: int, setup: Setup | None = None) -> Setup:
        """Prepare the hub's complete course, unless `setup` is ready for it. Raises UserError if it does not fit."""
        config = self.own_part(course)
        if setup is None and self.site.is_absent(config, seat):
            setup = await self.site.read(config, seat, likeness_of(course), blank=True)
        elif setup is not None and self.site.is_raw(setup):
            setup = await self.site.read(config, seat, likeness_of(course), raw=setup)
        setup = setup or await self._prepared(config, seat, likeness_of(course))
        for name in await different_sources(self.node, course.registrar, config):
            sentence = f"{name} differs from that of the hub, so results may differ; use the same file on all"
            self.display.line(f"WARNING: {sentence}")
            self.display.row("warning", text=sentence)
        await asyncio.to_thread(check_model, setup, course)
        return setup

    async def _join_draft(
        self, draft: CourseText, config: Config[Any], own: OwnSeat, before: StoredRun | None
    ) -> Enrolled:
        """Join a course that is not complete. If it has no outline, the first seat that trains describes its data.

        Raises RunReplaced if the hub has another course by then.
        """
        setup, holders = None, holders_of(config)
        trains = own.seat in holders and not self.site.is_absent(config, own.seat)
        if trains and own.seat == holders[0] and draft.data is None:
            setup = await self._prepared(config, own.seat, Likeness.unknown(), describes=True)
            ours = self.site.description(setup, own.seat)
            signs = bool(draft.signature) or self.node.transport.signer is None
            older = "this site withholds rare values, but the hub's p2pfl is too old to pass that on; upgrade the hub"
            require(signs or not any(map(is_withheld, (*ours.features, *ours.classes))), older)
        kept, course = await self._folder(config, draft.run, own, before), draft
        try:
            if setup is not None:
                course = await ask_registrar(self.node, draft.registrar, DescribeData(ours, self.site.is_raw(setup)))
                setup = setup if course.kind == ours else None  # before a restart it may have described other data
            elif draft.data is None:
                course = await fetch_course(self.node, self.display.line, self.options.peers, (draft.run, draft.hash))
            course = await self._of_run(course, draft)
            if course.draft and course.data is not None:
                setup, course = await self._pool(config, course, own.seat if trains else None, setup, kept)
            if course.draft:
                raise RunReplaced("the hub has begun another run")
            setup = await self._bounded(await self._fitted(course, own.seat, setup), own.seat, course.run)
            return await self._enrolled(setup, course, kept, received=True)
        except BaseException as error:
            if before is None and isinstance(error, PolicyError):
                kept.folder.end()  # the hub gives the seat to another node
            kept.folder.close()
            raise

    async def _pool(
        self, config: Config[Any], draft: CourseText, seat: int | None, raw: Setup | None, kept: OpenRun
    ) -> tuple[Setup | None, CourseText]:
        """Take part in the joint preparation. `seat`: None if this node does not train, and only waits."""
        kind = None
        if seat is not None:
            raw = raw or await self._prepared(config, seat, likeness_of(draft), describes=True)
            if not self.site.is_raw(raw):
                raise CourseError("the hub asks for pooled statistics, but its course does not pool such data")
            await JointPreparation(self.node, config, self.options, draft).contribute(raw.dataset, kept.journal)
            kind = self.site.description(raw, seat)
        self.display.line(f"seat {kept.mark.seat} waits for the other sites, to prepare the data together")
        remembering = asyncio.create_task(remember(self.node, kept.mark, kept.folder))
        try:
            return raw, await self._of_run(await offer_data(self.node, draft, kind), draft)
        finally:
            remembering.cancel()

    async def _of_run(self, course: CourseText, draft: CourseText) -> CourseText:
        """The course, if the hub vouches for it as a later state of its draft. Raises RunReplaced."""
        if course.run == draft.run:
            course = await vouched(self.node, course, draft.registrar)
        if (course.run, course.hash) != (draft.run, draft.hash):
            raise RunReplaced("the hub has begun another run")
        return course

    @property
    def _own_hash(self) -> str | None:
        """The hash of this host's own course file, if it has one."""
        return None if self.config is None else course_hash(self.config)

    def _resumable(self, before: StoredRun | None) -> StoredRun | None:
        """The unfinished run of this node, if it can resume even though no peer offers its course.

        The others may have finished, or be lost for good. With a fixed server, only the server has committed rounds.
        """
        return None if before is None or before.journal.last() is None else before

    async def _conclude(self) -> Enrolled | None:
        """Resume a run that had finished its last round before this node was killed."""
        before = await asyncio.to_thread(concluded, self.options, self.node.id, self._own_hash)
        if before is None:
            return None
        mark, (config, like) = before.mark, _as_begun(self._stored(before), before)
        if (first := await asyncio.to_thread(stored_first, before)) is not None:
            setup = await self._bare(config, mark.seat, first, DataKind() if like is None else like.kind)
        else:
            setup = await self.site.read(config, mark.seat, like, blank=self.site.is_absent(config, mark.seat))
        own = OwnSeat(mark.seat, mark.grant)
        return await self._opened(setup, await self._told(setup, mark.run, own, before), own, before)

    async def _told(self, setup: Setup, run: str, own: OwnSeat, before: StoredRun | None = None) -> CourseText:
        """The course as this node sends it to peers: the hub's own text, if this node has stored it."""
        if before is not None and (stored := stored_text(before.journal)) is not None:
            return stored
        hub = self.node.id if own.grant is None else own.grant.registrar
        blank = not len(setup.dataset.test_indices)  # a client has described the data
        kind = (
            told_kind(setup.config, setup.dataset) if blank or setup.parts else self.site.description(setup, own.seat)
        )
        return (await asyncio.to_thread(text_of, setup, hub, run, kind)).signed(self.node.transport.signer)

    def own_part(self, course: CourseText) -> Config[Any]:
        """The peers' course, with this host's own data source and code."""
        allowed = self.options.code
        if self.config is not None:
            refuse_other_course(self.config, course.hash, course.text)
            allowed = (*allowed, self.config.course.name)
        agreed, source = read_course(course, allowed), self.data.source
        if self._is_bare(agreed):
            config = bare_part(agreed, self.config, self.options.code)
            return replace(config, data=agreed.data)
        if (self.options.without_data or self.options.dry_run) and not source and agreed.data.source not in SOURCES:
            source = _NO_FILE
        config = host_part(agreed, self.config, source, self.options.code, self.data.start)
        return replace(
            config, data=replace(config.data, standardise=agreed.data.standardise, prepare=agreed.data.prepare)
        )

    def _show(self, config: Config[Any], course: CourseText) -> None:
        named = replace(
            config, topology=replace(config.topology, text="")
        )  # show the name of the file only: its text may be long
        usual = from_mapping({"course": {"name": config.course.name}})
        said = differences(to_mapping(named), to_mapping(usual))
        self.display.line(f"course {config.course.name} {course.hash[:8]}: {said or 'all settings at their defaults'}")
        self.display.row("course", hash=course.hash, run=course.run, course=to_mapping(config))

    def _stored(self, before: StoredRun) -> Config[Any]:
        """The course of this host's stored run. It may come from a peer, so it needs the same permission again."""
        if self.config is not None:
            return self.config
        try:
            stored = stored_course(before.path, self.options.code)
            if has_first(before):
                return bare_part(stored, None, self.options.code)
            return host_part(stored, None, self.data.source, self.options.code, self.data.start)
        except ConfigError as error:
            raise ConfigError(f"cannot resume {before.path}: {error}; or start a new run with --fresh") from error

    async def _opened(
        self, setup: Setup, course: CourseText, own: OwnSeat, before: StoredRun | None, *, received: bool = False
    ) -> Enrolled:
        """Open the folder of a new or resumed run; see `_enrolled`."""
        setup = await self._bounded(setup, own.seat, course.run)
        try:
            kept = await self._folder(setup.config, course.run, own, before)
        except BaseException:
            _close_ledgers(setup)
            raise
        return await self._enrolled(setup, course, kept, received=received)

    async def _enrolled(self, setup: Setup, course: CourseText, kept: OpenRun, *, received: bool) -> Enrolled:
        """Store the hosts' agreement about their data. `received`: others have shaped the course, so it is stored."""
        export = await asyncio.to_thread(self.site.export, setup.config, None if setup.is_bare else kept.mark.seat)
        enrolled, kind = Enrolled(setup, CourseServer(course), kept, export), course.kind
        if not setup.parts:  # with this host's own values in place of withheld ones
            kind = replace(kind, features=setup.dataset.features, classes=setup.dataset.classes)
        try:
            if setup.is_bare and not has_first(kept):
                await store_first(kept.journal, first_model(setup))
            await Agreement(kind, setup.config.data.standardise, setup.config.data.prepare).keep(kept.journal)
            if received:
                await store_course(kept.journal, course)
        except BaseException:
            enrolled.close()
            raise
        return enrolled

    async def _folder(self, config: Config[Any], run: str, own: OwnSeat, before: StoredRun | None) -> OpenRun:
        """Open the folder of a resumed run, or make a new one."""

        def opened() -> OpenRun:
            if before is not None:
                return resume_run(self.display, before)
            mark = RunMark(run, course_hash(config), self.node.id, own.seat, grant=own.grant)
            kept = begin(self.options, mark, to_mapping(config))
            if self.config is not None:
                seal_code(kept.folder.path, to_mapping(config))
            return kept

        kept = await _unless_cancelled(opened, lambda kept: kept.folder.close())
        try:
            self.vetting.sent.open(kept.folder)  # before any data leave
        except BaseException:
            kept.folder.close()
            raise
        return kept

    async def _bounded(self, setup: Setup, seat: int, run: str) -> Setup:
        """Connect the course to the privacy ledger of this host's data."""
        if (budgets := setup.budgets) is None:
            return setup

        def opened() -> Setup:
            kept = budgets.kept(self.options.ledgers)
            for sentence in self.options.ledgers.adopt_older():
                self.display.line(sentence)
            if sentence := budget_warning(kept.account(seat, setup.shards.get(seat), run), setup.config.course.rounds):
                self.display.line(f"WARNING: {sentence}")
                self.display.row("warning", text=sentence)
            return replace(setup, budgets=kept)

        return await _unless_cancelled(opened, _close_ledgers)


def _close_ledgers(setup: Setup) -> None:
    if setup.budgets is not None:
        setup.budgets.close()


async def _unless_cancelled(work: Callable[[], OpenT], close: Callable[[OpenT], None]) -> OpenT:
    """Open something on another thread. If this task is cancelled meanwhile, close what the thread has opened."""
    opening = asyncio.create_task(asyncio.to_thread(work))
    try:
        return await asyncio.shield(opening)
    except asyncio.CancelledError:
        close(await opening)
        raise


def _as_begun(config: Config[Any], before: StoredRun | None) -> tuple[Config[Any], Likeness | None]:
    """The course with the hosts' agreement from the start of the run, and the description of their data, if known."""
    if before is None:
        return config, None
    agreement = Agreement.of(before.journal)
    if agreement is None:  # begun by an older p2pfl, which standardised only if data.standardise was true
        return replace(
            config, data=replace(config.data, standardise=config.data.standardise is True, prepare="alone")
        ), None
    like = Likeness(agreement.kind, "the hub") if agreement.kind.shape else None
    return replace(
        config, data=replace(config.data, standardise=agreement.standardise, prepare=agreement.prepare)
    ), like


def _kept_seats(config: Config[Any]) -> tuple[Member, ...]:
    """The members for which the topology file reserves seats."""
    return loads(config.topology.text).members if config.topology.file else ()
