"""Enters a run that another node has founded: checks its course, takes a seat, and fits the host's data to it."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from p2pfl.app.course.build import Setup
from p2pfl.app.course.building.bare import check_own_model
from p2pfl.app.course.config import Config, from_mapping, seat_tables, to_mapping, with_host_trains
from p2pfl.app.course.identity import differences, has_former_split
from p2pfl.app.course.own_code import OWN_MODEL, refuse_own_code
from p2pfl.app.course.permission import NO_FILE, bare_part, host_part, refuse_other_course
from p2pfl.app.host.course_text import (
    check_model,
    likeness_of,
    read_course,
)
from p2pfl.app.host.inquiry import DescribeData
from p2pfl.app.host.joining import OwnSeat, ask_registrar, fetch_course, offer_data, take_seat
from p2pfl.app.host.offers import is_hubless, vouched
from p2pfl.app.host.open_entry import ask_contact, claim_seat, contacts
from p2pfl.app.host.own_code import (
    complete_draft,
    fetch_layout,
    fetch_weights,
    stored_first,
)
from p2pfl.app.host.pooling import JointPreparation
from p2pfl.app.host.registrar import CourseText, Join
from p2pfl.app.host.resume import OpenRun, StoredRun, begun
from p2pfl.app.host.run_opening import Enrolled, RunOpener
from p2pfl.app.host.service.contact import remember
from p2pfl.app.host.site_data import holders_of, terms_of
from p2pfl.app.host.source_files import different_sources
from p2pfl.app.status.budget import refuse_spent
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.data.schema import is_withheld
from p2pfl.data.sources import SOURCES
from p2pfl.data.specs import is_table
from p2pfl.errors import CourseError, PolicyError, RunReplaced, require
from p2pfl.learn.arrays import vector_hash
from p2pfl.learn.first_model import FirstModel
from p2pfl.node.peer import Peer
from p2pfl.privacy.account import Account

__all__ = ["Joiner"]


class Joiner:
    """Gets a host into the run of a peer."""

    def __init__(self, opener: RunOpener) -> None:
        self.opener, self.config, self.data, self._code = opener, opener.config, opener.data, opener.code
        self.node, self.options, self.display = opener.node, opener.options, opener.display
        self.vetting, self.site = opener.vetting, opener.site
        self._former_split = False  # whether the run that this host resumes has it

    async def join(self, course: CourseText) -> Enrolled:
        """Join a peer's course. A new node gets a seat from the hub; a restarted one keeps its seat."""
        before = begun(self.options, self.node.id, course.hash, course.run)
        self._former_split = before is not None and has_former_split(before.course)
        async with self.vetting.declining(course.registrar, new=before is None, if_linked=is_hubless(course)):
            config = self.own_part(course)
            self._show(config, course)
            await self._vet(config, course, before)
            if before is None:
                await self.vetting.ask_user(terms_of(config), self.site.before_reading(config, self.options.seat))
            if self._has_external_model(config):
                return await self._join_bare(course, config, before)
            own = await self._seat(course, before)
            if course.draft:
                return await self._join_draft(course, config, own, before)
            return await self.opener.opened(await self._fitted(course, own.seat), course, own, before, received=True)

    def own_part(self, course: CourseText) -> Config[Any]:
        """The peers' course, with this host's own data source and code."""
        allowed = self.options.code
        if self.config is not None:
            refuse_other_course(self.config, course.hash, course.text)
            allowed = (*allowed, self.config.course.name)
        agreed, source = read_course(course, allowed), self.data.source
        with_host_trains(agreed, {holders_of(agreed)[0]: self.data.train} if self.data.train else {})  # only checks
        if self._has_external_model(agreed):
            config = bare_part(agreed, self.config, self.options.code)
            return replace(config, data=agreed.data)
        if (self.options.without_data or self.options.dry_run) and not source and agreed.data.source not in SOURCES:
            source = NO_FILE
        config = host_part(agreed, self.config, source, self.options.code, self.data.start)
        data = replace(config.data, standardise=agreed.data.standardise, prepare=agreed.data.prepare)
        return replace(config, data=replace(data, former_split=self._former_split))

    def _show(self, config: Config[Any], course: CourseText) -> None:
        named = replace(
            config, topology=replace(config.topology, text="")
        )  # show the name of the file only: its text may be long
        usual = from_mapping({"course": {"name": config.course.name}})
        said = differences(to_mapping(named), to_mapping(usual))
        self.display.line(f"course {config.course.name} {course.hash[:8]}: {said or 'all settings at their defaults'}")
        self.display.row("course", hash=course.hash, run=course.run, course=to_mapping(config))

    async def _seat(self, course: CourseText, before: StoredRun | None) -> OwnSeat:
        if before is not None:
            return OwnSeat(before.mark.seat, before.mark.grant)
        if is_hubless(course) and not course.draft:
            return claim_seat(self.node, course.run, self.options.seat)
        wish = Join(course.hash, self.options.name, self.vetting.wanted_seat(), self.data.train)
        return await take_seat(self.node, course.registrar, course.run, wish)

    def _has_external_model(self, config: Config[Any]) -> bool:
        """Whether this host joins a course without building its model and reading its data."""
        return self._code is not None or config.model.name == OWN_MODEL

    async def _join_bare(self, course: CourseText, config: Config[Any], before: StoredRun | None) -> Enrolled:
        """Join with the site's own code, or in a seat that only aggregates. The first model comes from a peer."""
        code, holders = self._code, holders_of(config)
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
        first, hub = await asyncio.to_thread(stored_first, before), self.node.peer(course.registrar)
        if first is None and is_hubless(course):
            first = await ask_contact(self.node, course.run, partial(self._first_from, course))
        told = first or await fetch_layout(hub, is_hub=True)
        if code is not None:
            await asyncio.to_thread(code.check, replace(course, layout=told.layout, frozen=told.frozen))
        own = await self._seat(course, before)
        self.vetting.check(terms_of(config), self.site.before_reading(config, own.seat, course.columns))
        first = told if isinstance(told, FirstModel) else await fetch_weights(hub, told, own_first, is_hub=True)
        setup = await self.opener.bare(config, own.seat, first, course.kind)
        return await self.opener.opened(setup, course, own, before, received=True)

    async def _first_from(self, course: CourseText, peer: Peer) -> FirstModel:
        """Fetch the first model of an open course from any of its nodes. Raises CourseError and LinkError."""
        assert self._code is not None, "every seat trains there"
        told = await fetch_layout(peer, is_hub=False)
        await asyncio.to_thread(self._code.check, replace(course, layout=told.layout, frozen=told.frozen))
        first = await fetch_weights(peer, told, self._code.first, is_hub=False)
        if await asyncio.to_thread(vector_hash, first.params) != course.first:
            signed = f"the first weights of {peer.label} are not those that the course's author has signed"
            raise CourseError(f"{signed}; name another node with --peers")
        return first

    async def _vet(self, config: Config[Any], course: CourseText, before: StoredRun | None) -> None:
        """Check all that can be known without a seat. Raises PolicyError."""
        terms, seat = terms_of(config), self.options.seat if before is None else before.mark.seat
        self.vetting.check_change(terms, course)
        self.vetting.check(terms, self.site.before_reading(config, seat, course.columns))
        source, counts = config.data.source, bool(terms.sums) or self.options.min_rows is not None or course.draft
        limited = config.privacy.per_example and bool(self.options.example_epsilon_max) and not config.nodes
        alike = config.partition.scheme == "own" and is_table(Path(source)) and "{seat}" not in source
        reads = not (self.options.without_data or self._has_external_model(config))
        if (
            before is None and (counts or limited) and alike and reads and not seat_tables(config).with_data
        ):  # a table is quick to read twice
            any_seat = holders_of(config)[0]
            setup = await self.site.read(config, any_seat, likeness_of(course))
            facts = self.site.facts(setup, any_seat, describes=course.draft and course.data is not None)
            self.vetting.check(terms, replace(facts, seat=seat))
            if limited:
                await asyncio.to_thread(self._check_budget, setup, any_seat, course.run)

    def _check_budget(self, setup: Setup, seat: int, run: str) -> None:
        """Raise PolicyError if the budget of this host's examples allows no round."""
        assert setup.budgets is not None, "the course has noise"
        with self.options.ledgers.of_data(seat, create=False, unit="example") as ledger:
            refuse_spent(Account(ledger, setup.budgets.plan(seat), run), setup.config.course.rounds)

    async def _fitted(self, course: CourseText, seat: int, setup: Setup | None = None) -> Setup:
        """Prepare the hub's complete course, unless `setup` is ready for it. Raises UserError if it does not fit."""
        config = self.own_part(course)
        if setup is None and self.site.is_absent(config, seat):
            setup = await self.site.read(config, seat, likeness_of(course), blank=True)
        elif setup is not None and self.site.is_raw(setup):
            setup = await self.site.read(config, seat, likeness_of(course), raw=setup)
        setup = setup or await self.opener.prepared(config, seat, likeness_of(course))
        other, whose = course.registrar, "the hub"
        if is_hubless(course) and (linked := contacts(self.node, course.run)):
            other, whose = linked[0].id, linked[0].label
        for name in await different_sources(self.node, other, config):
            sentence = f"{name} differs from that of {whose}, so results may differ; use the same file on all"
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
            setup = await self.opener.prepared(config, own.seat, ExpectedSchema.unknown(), describes=True)
            ours = self.site.description(setup, own.seat)
            signs = bool(draft.signature) or self.node.transport.signer is None
            older = "this site withholds rare values, but the hub's p2pfl is too old to pass that on; upgrade the hub"
            require(signs or not any(map(is_withheld, (*ours.features, *ours.classes))), older)
        kept, course = await self.opener.folder(config, draft.run, own, before), draft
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
            setup = await self._fitted(course, own.seat, setup)
            setup = await self.opener.bounded(setup, own.seat, course.run, new=before is None)
            return await self.opener.enrolled(setup, course, kept, received=True)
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
            raw = raw or await self.opener.prepared(config, seat, likeness_of(draft), describes=True)
            if not self.site.is_raw(raw):
                raise CourseError("the hub asks for pooled statistics, but its course does not pool such data")
            floors = self.vetting.floors(terms_of(config), draft.run)
            await JointPreparation(self.node, config, self.options, draft).contribute(raw.dataset, kept.journal, floors)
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
