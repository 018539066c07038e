"""Checks and loads a course between the steps of joining, for a host with its own data or an external model."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from p2pfl.consensus.host_census import NEEDS_A_LIST
from p2pfl.course.building.seats import hides_statistics, image_scale
from p2pfl.course.building.setup import Setup
from p2pfl.course.config import Config, course_hash, from_mapping, seat_tables, to_mapping
from p2pfl.course.hosting.course_text import check_model, expected_by
from p2pfl.course.hosting.joining.description import DescribeData, describe_data
from p2pfl.course.hosting.joining.driver import JoiningSite
from p2pfl.course.hosting.joining.first_model import (
    ModelLayout,
    fetch_layout,
    fetch_weights,
    first_of_contact,
    offer_model,
    stored_first,
    with_own_weights,
)  # fmt: skip
from p2pfl.course.hosting.joining.listed_seats import users_host_list
from p2pfl.course.hosting.joining.offers import CourseText, contacts, fetch_course, later_state
from p2pfl.course.hosting.joining.pooled_statistics import JointPreparation, offer_data
from p2pfl.course.hosting.joining.resume import OpenRun
from p2pfl.course.hosting.joining.steps import Accepted, Offered, Seated
from p2pfl.course.hosting.node_process.contact import remembering
from p2pfl.course.hosting.run_opening import Enrolled, RunOpener
from p2pfl.course.hosting.site_data import holders_of, terms_of
from p2pfl.course.hosting.source_files import different_sources, sources_of
from p2pfl.course.identity import differences
from p2pfl.course.policy.rules import Breach, refuse
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.data.specs import is_table
from p2pfl.errors import CourseError
from p2pfl.learn.first_model import FirstModel
from p2pfl.rounds.privacy_names import PRIVACY

__all__ = ["joining_site"]


def joining_site(opener: RunOpener, offered: Offered) -> JoiningSite[Enrolled]:
    """Read an offered course. Raises NeedsPermission if it names code that the user has not allowed."""
    config = opener.own_part(offered.course, offered.before)
    return (_ExternalModelHost if opener.has_external_model(config) else _DataHost)(opener, offered, config)


class _Host(JoiningSite[Enrolled]):
    """The checks that both kinds of host make before they have a seat."""

    def __init__(self, opener: RunOpener, offered: Offered, config: Config[Any]) -> None:
        self.opener, self.offered, self.config, self.terms = opener, offered, config, terms_of(config)
        self.node, self.options, self.policy, self.site = opener.node, opener.options, opener.policy, opener.site

    def review(self) -> Sequence[Breach]:
        config, course, before, display = self.config, self.offered.course, self.offered.before, self.opener.display
        named = replace(config, topology=replace(config.topology, text=""))  # the text of the file may be long
        usual = from_mapping({"course": {"name": config.course.name}})
        shown = to_mapping(named)
        if config.shape.settings.is_elected and config.shape.settings.server_trains:  # as a course file spells it
            shown["course"]["coordinator"] = "peers"
            del shown["course"]["server_trains"]
        said = differences(shown, to_mapping(usual))
        display.line(
            f"course {config.course.name} {course_hash(config)[:8]}: {said or 'all settings at their defaults'}"
        )
        display.row("course", hash=course.hash, run=course.run, course=to_mapping(config))
        seat = self.options.seat if before is None else before.mark.seat
        found = self.policy.review(self.terms, self.site.before_reading(config, seat, course.columns), course)
        return [*found, Breach('require = "secure-sum"', NEEDS_A_LIST)] if self._lacks_host_list else found

    @property
    def _lacks_host_list(self) -> bool:
        """Whether the policy will refuse every sum. The site must know that before it helps to prepare the data."""
        options = self.options
        adds_among_peers = self.terms.settings.is_elected and self.terms.sums in PRIVACY and not options.without_data
        if not adds_among_peers or options.require != "secure-sum":
            return False
        return not (options.allow or options.allow_file) and len(users_host_list(self.node, options).addresses) <= 1

    async def _compare_code(self, course: CourseText, ours: Mapping[str, str]) -> None:
        """Stop if a file differs. No hash is stored, so a run resumes once all hosts have the same mended file."""
        other, whose = course.hub, "the hub"
        if course.terms.is_hubless and (linked := contacts(self.node, course.run)):
            other, whose = linked[0].id, linked[0].label
        if names := await different_sources(self.node, other, ours):
            cause = f"the code in {', '.join(names)} differs from that of {whose}, so they would train different things"
            self.policy.stop("other_code", cause, "start all hosts with the same code")


class _DataHost(_Host):
    """A host that builds the course's model, and reads its data unless it only aggregates."""

    _setup: Setup | None = None  # once it has read its data to complete a draft

    async def confirm(self, accepted: Accepted) -> None:
        config, course, options = self.config, accepted.course, self.options
        source = config.data.source
        limited = config.privacy.per_example and bool(options.example_epsilon_max) and not config.nodes
        alike = config.partition.scheme == "own" and is_table(Path(source)) and "{seat}" not in source
        reads = accepted.before is None and not (options.without_data or seat_tables(config).with_data)
        if reads and alike:  # a table is quick to read twice
            any_seat = holders_of(config)[0]
            setup = await self.site.read(config, any_seat, expected_by(course))
            facts = self.site.facts(setup, any_seat, describes=course.lacks_statistics)
            self.policy.check(self.terms, replace(facts, seat=options.seat))
            if limited:
                refuse(await asyncio.to_thread(self.opener.budget_breaches, setup, any_seat, course.run))

    async def complete(self, seated: Seated) -> CourseText:
        config, course, seat, holders = self.config, seated.course, seated.own.seat, holders_of(self.config)
        trains = seat in holders and not self.site.is_absent(config, seat)
        if course.lacks_description and trains and seat == holders[0]:
            setup = await self.opener.prepared(config, seat, ExpectedSchema.unknown(), seated.before, describes=True)
            ours = self.site.description(setup, seat)
            await self.opener.folder(seated, config)  # it records what leaves
            request = DescribeData(ours, self.site.lacks_statistics(setup), self.site.lacks_only_classes(setup))
            course = await describe_data(self.node, course, request)
            self._setup = setup if course.kind == ours else None  # before a restart it may have described other data
        kept = await self.opener.folder(seated, config)
        if course.lacks_description:
            told = await fetch_course(
                self.node, self.opener.display.line, self.options.peers, (course.run, course.hash)
            )
            course = await later_state(self.node, course, told)
        return await self._pool(course, kept, trains=trains) if course.lacks_statistics else course

    async def _pool(self, draft: CourseText, kept: OpenRun, *, trains: bool) -> CourseText:
        """Take part in the joint preparation. A node that does not train only waits."""
        config, seat, kind = self.config, kept.mark.seat, None
        if trains:
            raw = self._setup = self._setup or await self.opener.prepared(
                config, seat, expected_by(draft), self.offered.before, describes=True
            )
            can_answer = self.site.is_raw(raw) if draft.only_classes else self.site.lacks_statistics(raw)
            if not can_answer or draft.kind.image_scale != image_scale(raw.config, raw.dataset):
                raise CourseError("the hub asks to prepare the data together, but its course does not pool such data")
            pooling = JointPreparation(self.node, draft, self.options.rows, hides_statistics(config))
            await pooling.contribute(raw.dataset, kept.journal, self.policy.floors(self.terms, draft.run, draft.hub))
            kind = self.site.description(raw, seat)
            if draft.only_classes:  # the rest of its description stays here
                kind = replace(draft.kind, classes=kind.classes, item_list=kind.item_list, sizes=kind.sizes)
        self.opener.display.line("waiting for the other sites, to prepare the data together")
        with remembering(self.node, kept.mark, kept.folder):
            return await offer_data(self.node, draft, kind)

    async def load(self, seated: Seated) -> Enrolled:
        course, seat, setup, like = seated.course, seated.own.seat, self._setup, expected_by(seated.course)
        config = self.opener.own_part(course, seated.before)  # the hub may have settled what its draft left open
        if setup is None and self.site.is_absent(config, seat):
            setup = await self.site.read(config, seat, like, blank=True)
        elif setup is not None and self.site.is_raw(setup):
            setup = await self.site.read(config, seat, like, raw=setup)
        setup = setup or await self.opener.prepared(config, seat, like, seated.before)
        await self._compare_code(course, sources_of(config))
        await asyncio.to_thread(check_model, setup, course)
        return await self.opener.enrolled(seated, setup)


class _ExternalModelHost(_Host):
    """A host with the site's own code, or in a seat that only aggregates. The first model comes from a peer."""

    _first: FirstModel | ModelLayout  # a hub sends the weights only to a node with a seat

    @property
    def _own_first(self) -> Callable[[], FirstModel] | None:
        return None if self.opener.code is None else self.opener.code.first

    async def confirm(self, accepted: Accepted) -> None:
        seat = self.options.seat
        self.opener.check_external_model(self.config, trains=seat is None or seat in holders_of(self.config))

    async def complete(self, seated: Seated) -> CourseText:
        return await offer_model(self.policy, seated.course, self._own_first)

    async def check_model(self, course: CourseText) -> None:
        first = await asyncio.to_thread(stored_first, self.offered.before)
        if first is None and course.terms.is_hubless:
            self._first = await first_of_contact(self.node, course, partial(self._compare, course))
        else:
            self._first = first or await fetch_layout(self.node.peer(course.hub), is_hub=True)
            await self._compare(course, self._first)

    async def _compare(self, course: CourseText, told: FirstModel | ModelLayout) -> None:
        if (code := self.opener.code) is not None:
            with_model = replace(course, layout=told.layout, frozen=told.frozen, meanings=told.meanings)
            await asyncio.to_thread(code.check, with_model)

    def _needs_no_download(self, config: Config[Any], told: ModelLayout) -> bool:
        """Whether the first round brings the same weights."""
        return config.shape.sends_every_start and not told.withheld

    async def load(self, seated: Seated) -> Enrolled:
        course, seat, first = seated.course, seated.own.seat, self._first
        config = self.opener.own_part(course)
        self.policy.check(terms_of(config), self.site.before_reading(config, seat, course.columns))
        await self._compare_code(course, sources_of(config, is_bare=True))
        if isinstance(first, ModelLayout) and self._needs_no_download(config, first):
            first = await with_own_weights(first, self._own_first) or first
        if isinstance(first, ModelLayout):
            first = await fetch_weights(self.node.peer(course.hub), first, is_hub=True)
        del self._first  # the setup has its own copy
        return await self.opener.enrolled(seated, await self.opener.bare(config, seat, first, expected_by(course)))
