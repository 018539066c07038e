"""Gets a host into a run: it starts a course from its file, joins the course of a peer, or resumes its own run.

A host that was killed resumes its run. It finds the run folder by the name of the run and by its own identity, and
keeps its seat.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial
from typing import Any

from p2pfl.app.course.build import Setup
from p2pfl.app.course.config import Config, course_hash, stored_course
from p2pfl.app.course.own_code import OWN_MODEL
from p2pfl.app.course.permission import bare_part, host_part, refuse_foreign_code
from p2pfl.app.host.course_text import (
    first_model,
    withheld_start,
)
from p2pfl.app.host.entering import Joiner
from p2pfl.app.host.founding import Founder
from p2pfl.app.host.joining import OwnSeat
from p2pfl.app.host.offers import course_to_play
from p2pfl.app.host.options import LocalData, NodeOptions
from p2pfl.app.host.own_code import (
    FirstModelServer,
    OwnCode,
    has_first,
    stored_first,
)
from p2pfl.app.host.replaced_runs import following
from p2pfl.app.host.resume import StoredRun, begun, concluded
from p2pfl.app.host.run_opening import Enrolled, RunOpener, as_begun
from p2pfl.app.host.service.contact import remember
from p2pfl.app.host.service.newcomer_port import join_lines, open_port
from p2pfl.app.host.site_data import SiteData, terms_of
from p2pfl.app.host.source_files import SourceServer, sources_of
from p2pfl.app.host.vetting import PolicyCheck
from p2pfl.app.terminal.console import Display
from p2pfl.data.schema import DataSchema
from p2pfl.errors import ConfigError
from p2pfl.node.node import Node

__all__ = ["Enrolled", "Enrolment", "refuse_foreign_code"]

_ALONE_SECONDS = 15.0  # for nodes that are restarted at the same time as this one


class Enrolment:
    """Gets one host into a run."""

    def __init__(
        self,
        node: Node,
        options: NodeOptions,
        config: Config[Any] | None,
        data: LocalData,
        display: Display,
        vetting: PolicyCheck | None = None,
        code: OwnCode | None = None,
    ) -> None:
        """`config`: its own course file, if it has one; `code`: its own code, if that trains."""
        self.node, self.options, self.config, self.data, self.display = node, options, config, data, display
        self.vetting = vetting or PolicyCheck(node, options, display)
        self.vetting.own_train = data.train
        self.site = SiteData(options, data, display, own_course=config is not None, own_code=code is not None)
        self.opener = RunOpener(node, options, display, self.vetting, self.site, config, data, code)
        self.founder, self.joiner = Founder(self.opener), Joiner(self.opener)

    async def enrol(self) -> Enrolled:
        """Become the hub of a course, or join or resume a run. Raises UserError, CourseError."""
        enrolled = await self._enrol()
        setup, seat_allocator = enrolled.setup, self.founder.seat_allocator
        if terms_of(setup.config).is_hubless:
            try:
                await self._admit_newcomers(enrolled)
            except BaseException:
                enrolled.close()
                raise
        elif seat_allocator is not None and setup.model.layout.numel and not setup.parts:
            self._serve_first_model(setup, lambda peer: seat_allocator.seat_of(peer) is not None)
        return enrolled

    async def completed(self, enrolled: Enrolled) -> Enrolled:
        """Exchange FedGCN's sums with the other hosts, if the course has them. Raises UserError, CourseError."""
        if not enrolled.setup.config.partition.exchanges_sums:
            return enrolled
        from p2pfl.app.course.building.fedgcn import with_neighbour_sums  # noqa: PLC0415 - only graphs need it

        node, mark = self.node, enrolled.kept.mark
        if enrolled.courier not in node.roles:  # the sums need all sites, so these must get the course meanwhile
            node.add(enrolled.courier)
        await node.members.announce(seat=mark.seat, run=mark.run, grant=mark.grant)
        remembering = asyncio.create_task(remember(node, mark, enrolled.kept.folder))
        try:
            async with following(node, mark.run, enrolled.kept.journal, ()):
                setup = await with_neighbour_sums(
                    node, enrolled.setup, mark.seat, enrolled.kept.journal, self.options.floors
                )
        finally:
            remembering.cancel()
        return replace(enrolled, setup=setup)

    def _serve_first_model(self, setup: Setup, may_have: Callable[[str], bool]) -> None:
        self.node.add(FirstModelServer(cache(partial(first_model, setup)), may_have, True, withheld_start(setup)))

    async def _admit_newcomers(self, enrolled: Enrolled) -> None:
        """Let others join an open course through this node."""
        setup, say = enrolled.setup, self.display.line
        self._serve_first_model(setup, lambda peer: True)  # any node that may link may also claim a seat
        if self.founder.seat_allocator is None:  # the author has done the rest while it founded the run
            self.node.add(SourceServer({} if setup.has_external_model else sources_of(setup.config)))
            await open_port(self.node, self.options, enrolled.kept.journal, say)
            for command in join_lines(self.node, self.options, script=setup.config.model.name == OWN_MODEL):
                say(f"others join with: {command}")

    async def _enrol(self) -> Enrolled:
        if self.config is not None and not self.options.peers:
            return await self.founder.found(self.config)
        if (over := await self._conclude()) is not None:
            return over
        before = begun(self.options, self.node.id, self._own_hash)
        left = await asyncio.to_thread(self._resumable, before)  # needs no permission yet: a new run may replace it
        try:
            async with asyncio.timeout(None if left is None else _ALONE_SECONDS):
                course = await course_to_play(
                    self.node, self.options, self.display.line, before, drafts=True, chosen=self.config is not None
                )
        except TimeoutError:
            assert left is not None, "there is no limit otherwise"
            self.display.line("no peer offers the course; this node resumes its own run")
            return await self.founder.found(self._stored(left))
        return await self.joiner.join(course)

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
        mark, (config, like) = before.mark, as_begun(self._stored(before), before)
        if (first := await asyncio.to_thread(stored_first, before)) is not None:
            setup = await self.opener.bare(config, mark.seat, first, DataSchema() if like is None else like.kind)
        else:
            setup = await self.site.read(config, mark.seat, like, blank=self.site.is_absent(config, mark.seat))
        own = OwnSeat(mark.seat, mark.grant)
        return await self.opener.opened(setup, await self.opener.told(setup, mark.run, own, before), own, before)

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
