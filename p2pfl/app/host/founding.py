"""Founds a run from a course file, or resumes a run without the help of peers. The founder is the hub."""

from __future__ import annotations

import asyncio
import shlex
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from p2pfl.app.course.build import Setup
from p2pfl.app.course.building.bare import check_own_model, named_model
from p2pfl.app.course.building.notes import topology_notes
from p2pfl.app.course.building.seats import build_topology, may_pool
from p2pfl.app.course.catalogue import ALGORITHMS
from p2pfl.app.course.config import Config, course_hash, seat_tables, to_mapping
from p2pfl.app.course.own_code import OWN_MODEL, refuse_own_code
from p2pfl.app.course.permission import reaches
from p2pfl.app.course.run_files import store_host_train
from p2pfl.app.host.course_text import (
    draft_of,
    text_of,
)
from p2pfl.app.host.inquiry import DraftServer, Offer
from p2pfl.app.host.joining import OwnSeat
from p2pfl.app.host.open_entry import claim_seat
from p2pfl.app.host.own_code import (
    fetch_layout,
    fetch_weights,
    stored_first,
)
from p2pfl.app.host.pooling import JointPreparation
from p2pfl.app.host.registrar import CourseServer, CourseText, Registrar, next_number
from p2pfl.app.host.resume import OpenRun, StoredRun, begun, left_behind
from p2pfl.app.host.run_opening import Enrolled, RunOpener, as_begun
from p2pfl.app.host.service.network_access import directions, offer
from p2pfl.app.host.service.newcomer_port import join_lines, open_port
from p2pfl.app.host.service.site_access import appoint_managers, new_run
from p2pfl.app.host.site_data import holders_of, terms_of
from p2pfl.app.host.source_files import SourceServer, common_code, sources_of
from p2pfl.app.runs.agreement import Agreement
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.data.schema import DataSchema
from p2pfl.data.sources import SOURCES
from p2pfl.errors import ConfigError, LinkError, PolicyError, require
from p2pfl.journal.journal import Journal
from p2pfl.learn.first_model import FirstModel
from p2pfl.node.records import Grant
from p2pfl.topology.file import Member, loads

__all__ = ["Founder"]


class Founder:
    """Makes a host the hub of a run."""

    def __init__(self, opener: RunOpener) -> None:
        self.opener, self.data, self._code = opener, opener.data, opener.code
        self.node, self.options, self.display = opener.node, opener.options, opener.display
        self.vetting, self.site = opener.vetting, opener.site
        self.seat_allocator: Registrar | None = None
        """The role that gives the seats, once this node does that."""

    async def found(self, config: Config[Any]) -> Enrolled:
        """Be the hub, which passes on the course and gives seats. Or resume a run without its hub."""
        before, self.vetting.trial = begun(self.options, self.node.id, course_hash(config)), self.options.trial
        if before is None and (
            sentence := await asyncio.to_thread(left_behind, self.options, self.node.id, to_mapping(config))
        ):
            self.display.line(f"WARNING: {sentence}")
            self.display.row("warning", text=sentence)
        own = self.first_seat(config) if before is None else OwnSeat(before.mark.seat, before.mark.grant)
        config, like = as_begun(config, before)
        seats = build_topology(config.topology, ALGORITHMS[config.course.name]).n
        hubless = terms_of(config).is_hubless
        if not (hubless or 0 <= own.seat < seats):
            raise ConfigError(f"--seat is {own.seat}; the course has seats 0 to {seats - 1}")
        blank = self.site.is_absent(config, own.seat)
        describer = holders_of(config)[0] if blank and config.nodes else own.seat
        require(
            like is not None or not seat_tables(config).has_data(describer),
            f"seat {describer} describes the data of [data] to the other hosts, but has its own in [nodes]; let it use "
            "[data], and give the other seats tables instead",
        )
        facts = self.site.before_reading(config, own.seat)
        self.vetting.check(terms_of(config), replace(facts, columns=()) if blank else facts)
        if (first := await self._first_at_hand(config, own.seat, before)) is not None:
            setup: Setup | None = await self.opener.bare(
                config, own.seat, first, DataSchema() if like is None else like.kind
            )
        elif not blank:
            setup = await self._of_hub(config, own.seat, like)
        else:
            setup = None if like is None else await self.site.read(config, own.seat, like, blank=True)
        signer, run = self.node.transport.signer, new_run() if before is None else before.mark.run
        if before is None and hubless:
            own = claim_seat(self.node, run, own.seat)
        elif before is None and signer is not None:
            grant = Grant.signed(signer, next_number(), run=run, seat=own.seat, holder=self.node.id)
            own = OwnSeat(own.seat, grant)
        if setup is None or (like is None and not setup.has_external_model and self.site.is_raw(setup)):
            return await self._found_with_others(config, setup, run, own, before)
        course = await self.opener.told(setup, run, own, before)
        enrolled = await self.opener.opened(setup, course, own, before, received=hubless)
        try:
            await self._receive(config, course, own, enrolled.kept)
        except BaseException:
            enrolled.close()
            raise
        return enrolled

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

    async def _first_at_hand(self, config: Config[Any], seat: int, before: StoredRun | None) -> FirstModel | None:
        """The first model of a run without data, if this host has it: from its stored run, or from its own code."""
        if config.model.name == OWN_MODEL:
            check_own_model(config, trains=seat in holders_of(config) and self._code is None)
        stored = await asyncio.to_thread(stored_first, before)
        if stored is None and self._code is not None and self._code.first is not None:
            refuse_own_code(to_mapping(config), hooks=self._code.hooks)
            return await asyncio.to_thread(self._code.first)
        return stored

    async def _of_hub(self, config: Config[Any], seat: int, like: ExpectedSchema | None) -> Setup:
        """Read the hub's data. A server does without the default data set if the model is not made for it."""
        try:
            return await self.opener.prepared(config, seat, like or ExpectedSchema.unknown(), describes=like is None)
        except ConfigError as error:
            may = self.data.unnamed and seat not in holders_of(config) and not isinstance(error, PolicyError)
            if not may or seat_tables(config).varied or (first := await asyncio.to_thread(named_model, config)) is None:
                raise
        setup = await self.opener.bare(config, seat, first, DataSchema())
        self.display.line(f"the course has no [data], and {config.model.name} is not for digits: sites bring their own")
        return setup

    async def _first_of_client(self, config: Config[Any], inquiry: DraftServer) -> FirstModel | None:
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
        kept = await self.opener.folder(config, run, own, before)
        signer, holders = self.node.transport.signer, holders_of(config)
        hub = self.node.id if own.grant is None else own.grant.registrar
        draft = replace(draft_of(config, hub, run), trial=self.options.trial)
        outline = None if raw is None else self.site.description(raw, own.seat)
        enrolled: Enrolled | None = None
        ended = asyncio.Event()

        async def finish(kind: DataSchema, whose: str, setup: Setup | None = None) -> CourseText:
            nonlocal enrolled
            setup = setup or await self.site.read(
                config, own.seat, ExpectedSchema(kind, whose), blank=raw is None, raw=raw
            )
            course = self.opener.announced(await asyncio.to_thread(text_of, setup, draft.registrar, run, kind))
            enrolled = await self.opener.enrolled(
                await self.opener.bounded(setup, own.seat, run, new=before is None), course, kept, received=True
            )
            return course

        async def adopt(kind: DataSchema, pools: bool) -> CourseText:
            pools = pools and may_pool(config, len(holders))
            return draft.describing(kind).signed(signer) if pools else await finish(kind, "the first client")

        try:
            await Agreement(DataSchema(), config.data.standardise, config.data.prepare).keep(kept.journal)
            seat_allocator = await self._receive(config, draft, own, kept)
            told = (draft if outline is None else draft.describing(outline)).signed(signer)
            self.node.add(inquiry := DraftServer(told, holders, seat_allocator.seat_of, adopt, ended=ended))
            # Nodes that were refused the course ask again, and those of an earlier run see that it is replaced.
            await self.node.members.announce(seat=own.seat, run=run, grant=own.grant)
            if (first := await self._first_of_client(config, inquiry)) is not None:
                bare = await self.opener.bare(config, own.seat, first, DataSchema())
                inquiry.course = await finish(DataSchema(), "the first client", bare)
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
        self, config: Config[Any], inquiry: DraftServer, raw: Setup | None, seat: int, journal: Journal
    ) -> DataSchema:
        """Wait for the sites that begin the course, and prepare the data with them."""
        pooling, offers = JointPreparation(self.node, config, self.options, inquiry.course), inquiry.offers
        if raw is not None and seat in inquiry.holders:
            await pooling.contribute(raw.dataset, journal, self.vetting.floors(terms_of(raw.config), journal.run))
            offers[seat] = Offer(self.node.id, inquiry.course.kind)
        present = await pooling.present(offers, len(inquiry.holders))
        return await pooling.agree(present, None if raw is None else raw.dataset)

    async def _receive(self, config: Config[Any], course: CourseText, own: OwnSeat, opened: OpenRun) -> Registrar:
        """Give seats to others, if this node began the run, and print the command with which others join."""
        kept, journal = _kept_seats(config), opened.journal
        named, ids = {member.name: member.seat for member in kept}, {each.seat: each.id for each in kept if each.id}
        seats = build_topology(config.topology, ALGORITHMS[config.course.name]).n
        signing = None if own.grant is None else self.node.transport.signer  # None: the seats are not signed
        registrar = Registrar(
            course.hash, seats, own.seat, named, self.node.members, journal, self.options.gone, ids, course.run,
            signing, is_open=config.topology.open,
        )  # fmt: skip
        registrar.linked = lambda peer_id: self.node.peer(peer_id).connected
        registrar.removed = lambda peer_id: self.node.peer(peer_id).removed
        if may_set := terms_of(config).hosts_may_set:
            registrar.may_set, registrar.record = may_set, partial(store_host_train, opened.folder.path)
        appoint_managers(self.node, course.registrar, course.text, course.run)
        if terms_of(config).is_hubless:
            if course.registrar != self.node.id:
                return registrar  # this node only resumes its run, and is like any that has joined
            await open_port(self.node, self.options, journal, self.display.line)
        if course.registrar == self.node.id:
            self.node.add(registrar, SourceServer(sources_of(config)))
            self.node.members.given_up = registrar.given_up
            self.seat_allocator = registrar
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
        addresses, script = self.node.given_addresses, config.model.name == OWN_MODEL
        lines = [f"others join with: {command}" for command in join_lines(self.node, self.options, script=script)]
        if self.options.invite and addresses:
            invitation = offer(self.options, self.node.id, addresses)
            lines = ["others join with the invitation that `p2pfl invite` prints in this folder"]
            if self.display.is_terminal:  # other output may be stored, and the invitation has the network's key
                own = () if config.data.source in SOURCES else ("--data", Path(config.data.source).name)
                named = tuple(dict.fromkeys(reach.value for reach in reaches(config) if not reach.is_source))
                lines = directions(invitation, (*own, *(("--code", *named) if named else ())))
        for line in lines:
            self.display.line(line)


def _kept_seats(config: Config[Any]) -> tuple[Member, ...]:
    """The members for which the topology file reserves seats."""
    return loads(config.topology.text).members if config.topology.file else ()
