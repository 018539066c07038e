"""Gets a host into a run: it starts a course from its file, joins the course of a peer, or resumes its own run.

A host that was killed resumes its run. It finds the run folder by the name of the run and by its own identity, and
keeps its seat.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from functools import cache, partial
from typing import TYPE_CHECKING, Any

from p2pfl.app.course.building.setup import Setup
from p2pfl.app.course.config import Config, course_hash, stored_course, to_mapping
from p2pfl.app.course.identity import stored_differences
from p2pfl.app.course.permission import bare_part, host_part
from p2pfl.app.course.shape import OWN_MODEL
from p2pfl.app.host.course_text import first_model, withheld_start
from p2pfl.app.host.founding import Founder
from p2pfl.app.host.joining.driver import OwnCode
from p2pfl.app.host.joining.first_model import FirstModelServer, has_first, stored_first
from p2pfl.app.host.joining.offers import CourseText, stored_text
from p2pfl.app.host.joining.policy_check import PolicyCheck
from p2pfl.app.host.joining.resume import StoredRun, begun, concluded
from p2pfl.app.host.joining.steps import Offered
from p2pfl.app.host.joining_sites import joining_site
from p2pfl.app.host.listed_hosts import STILL_RUNNING, ListedHosts
from p2pfl.app.host.options import LocalData, NodeOptions
from p2pfl.app.host.replaced_runs import following
from p2pfl.app.host.run_opening import Enrolled, RunOpener, as_begun, load_training
from p2pfl.app.host.service.contact import remembering
from p2pfl.app.host.service.interruption import interrupted_by
from p2pfl.app.host.service.newcomer_port import join_lines, open_port
from p2pfl.app.host.service.site_access import appoint_managers
from p2pfl.app.host.site_data import SiteData
from p2pfl.app.host.source_files import SourceServer, sources_of
from p2pfl.app.host.voters.handover import add_archive, offer_results
from p2pfl.app.host.voters.stored_runs import binding_run
from p2pfl.app.terminal.console import Display
from p2pfl.errors import ConfigError, require
from p2pfl.node.node import Node

if TYPE_CHECKING:
    from p2pfl.app.host.lost_run import LostRun

__all__ = ["Enrolled", "Enrolment"]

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
        policy: PolicyCheck | None = None,
        code: OwnCode | None = None,
    ) -> None:
        """`config`: its own course file, if it has one; `code`: its own code, if that trains."""
        self.node, self.options, self.config, self.data, self.display = node, options, config, data, display
        self.policy = policy or PolicyCheck(node, options, display)
        self.policy.own_train = data.train
        is_own = config is not None and data.of_job is None
        self.site = SiteData(options, data, display, own_course=is_own, own_code=code is not None)
        self.opener = RunOpener(self.policy, self.site, config, code)
        self.founder = Founder(self.opener)
        self.listed = ListedHosts(self.opener, config) if config is not None and is_own and options.peers else None

    async def enrol(self) -> Enrolled:
        """Become the hub of a course, or join or resume a run. Raises UserError, CourseError.

        If it fails or is cancelled, it leaves nothing open. Otherwise the caller closes the result.
        """
        try:
            await offer_results(self.node, self.options)
            enrolled = await self._enrol()
            if self.listed is not None:
                await self.listed.forget_vote()
            setup, allocator = enrolled.setup, self.founder.seat_allocator
            shape = setup.config.shape
            if shape.is_hubless or shape.settings.is_elected or shape.all_add:  # no link may need the author
                await open_port(self.node, self.options, enrolled.kept.journal, self.display.line)
            if shape.settings.is_elected:
                add_archive(self.node, self.options)
            if shape.is_hubless:
                self._admit_newcomers(enrolled)
            elif allocator and setup.kind.shares_model and setup.model.layout.numel:
                self._serve_first_model(setup, lambda peer: allocator.seat_of(peer) is not None)
        except BaseException:
            self.opener.files.close()
            raise
        return enrolled

    def unless_outvoted(self) -> AbstractAsyncContextManager[None]:
        """Raise RunReplaced in the block if most listed hosts, or this author's members, are in another run."""
        if self.listed is not None:
            return interrupted_by(self.listed.outvoted)
        return interrupted_by() if (lost := self._lost_run()) is None else interrupted_by(lost.found_later)

    def _lost_run(self) -> LostRun | None:
        """The search for a run whose folder is lost, if this node may be the author of an elected one."""
        if self.config is None or self.options.fresh or not self.config.shape.settings.is_elected:
            return None
        from p2pfl.app.host.lost_run import LostRun  # noqa: PLC0415 - loads the consensus

        return LostRun(self.founder, self.config)

    async def completed(self, enrolled: Enrolled) -> Enrolled:
        """Exchange FedGCN's sums with the other hosts, if the course has them. Raises UserError, CourseError."""
        if not enrolled.setup.config.partition.exchanges_sums:
            return enrolled
        from p2pfl.app.course.building.fedgcn import with_neighbour_sums  # noqa: PLC0415 - only graphs need it

        node, mark, journal = self.node, enrolled.kept.mark, enrolled.kept.journal
        if enrolled.courier not in node.roles:  # the sums need all sites, so these must get the course meanwhile
            node.add(enrolled.courier)
        await node.members.announce(seat=mark.seat, run=mark.run, grant=mark.grant)
        with remembering(node, mark, enrolled.kept.folder):
            async with following(node, mark.run, journal, ()):
                setup = await with_neighbour_sums(node, enrolled.setup, mark.seat, journal, self.options.floors)
        return replace(enrolled, setup=setup)

    def _serve_first_model(self, setup: Setup, may_have: Callable[[str], bool]) -> None:
        self.node.add(FirstModelServer(cache(partial(first_model, setup)), may_have, True, withheld_start(setup)))

    def _admit_newcomers(self, enrolled: Enrolled) -> None:
        """Let others join an open course through this node."""
        setup, say = enrolled.setup, self.display.line
        self._serve_first_model(setup, lambda peer: True)  # any node that may link may also claim a seat
        if self.founder.seat_allocator is None:  # the author has done the rest while it founded the run
            self.node.add(SourceServer({} if setup.has_external_model else sources_of(setup.config)))
            if setup.config.shape.all_give_seats:
                self.node.add(self.founder.allocator(setup.config, enrolled.courier.course, enrolled.kept))
            for command in join_lines(self.node, self.options, script=setup.config.model.name == OWN_MODEL):
                say(f"others join with: {command}")

    async def _enrol(self) -> Enrolled:
        own_hash = None if self.config is None else course_hash(self.config)
        if (binding := await asyncio.to_thread(binding_run, self.options, self.node.id)) is not None:
            self._refuse_other_course(binding)
        if self.config is not None and not self.options.peers:
            await self._restore_lost_run()
            return await self.founder.found(self.config)
        if (over := await asyncio.to_thread(concluded, self.options, self.node.id, own_hash)) is not None:
            return await self._conclude(over)
        left = begun(self.options, self.node.id, own_hash)
        if left is not None and left == binding:
            return await self._resume_vote(left)
        # The others may have finished, or be lost for good. With a fixed server, only the server has committed rounds.
        has_rounds = left is not None and await asyncio.to_thread(left.journal.last) is not None
        try:
            async with asyncio.timeout(_ALONE_SECONDS if has_rounds else None):
                course = await self._offered_course(left)
        except TimeoutError:
            assert left is not None, "there is no limit otherwise"
            self.display.line("no peer offers the course; this node resumes its own run")
            return await self.founder.found(self._stored(left))
        if course is None:
            assert self.config is not None, "only a host with the course can found a run"
            return await self.founder.found(self.config)
        before = begun(self.options, self.node.id, course.hash, course.run)
        if before is None and course.hub == self.node.id and course.terms.settings.is_elected:
            require(self.config is not None, "this node began the run, and lacks its run folder; give it its --course")
            if self.config is not None and await self._restore_lost_run():
                return await self.founder.found(self.config)
            raise ConfigError(STILL_RUNNING)
        if left is not None and before is None:
            self.display.line(f"note: the hub has begun another run, so this node leaves {left.path} unfinished")
        return await self._join(Offered(course, before))

    async def _join(self, offered: Offered) -> Enrolled:
        await load_training(offered.course.terms)
        return await self.opener.join(offered, partial(joining_site, self.opener))

    async def _resume_vote(self, left: StoredRun) -> Enrolled:
        """Resume an elected run, whatever peers offer. Its members then tell whether it lives or has ended."""
        course = stored_text(left.journal)
        if course is None or course.hub == self.node.id or course.hash != left.mark.course:  # as after an upgrade
            return await self.founder.found(self._stored(left))
        appoint_managers(self.node, course.hub, course.text, course.run)
        return await self._join(Offered(course, left))

    async def _restore_lost_run(self) -> bool:
        """Make a folder for the run that this author's members go on with. False: they show none."""
        if (lost := self._lost_run()) is None or (living := await lost.at_start()) is None:
            return False
        await lost.restore(living)
        return True

    def _refuse_other_course(self, binding: StoredRun) -> None:
        """Raise ConfigError if this host's course file would make it leave a run in which it votes."""
        if self.config is None or binding.mark.course == course_hash(self.config):
            return
        if binding.mark.may_be_at(self.options.peers) and (self.options.peers or not binding.mark.peers):
            said = stored_differences(binding.course, to_mapping(self.config))
            raise ConfigError(
                f"{binding.path} has an unfinished run among peers, whose course is different "
                f"({said or 'another version of p2pfl began it'}); restore that to resume it, or start all its nodes "
                "with --fresh to leave it"
            )

    async def _offered_course(self, left: StoredRun | None) -> CourseText | None:
        """Wait until a peer offers the course; None if the listed hosts have made this one their hub."""
        if self.listed is None:
            return (await self.opener.offer(left, chosen=self.config is not None)).course
        offered = await self.listed.offer(left)
        return None if offered is None else offered.course

    async def _conclude(self, before: StoredRun) -> Enrolled:
        """Resume a run that had finished its last round before this node was killed."""
        seat, (config, like) = before.mark.seat, as_begun(self._stored(before), before)
        if (first := await asyncio.to_thread(stored_first, before)) is not None:
            setup = await self.opener.bare(config, seat, first, like)
        else:
            setup = await self.site.read(config, seat, like, blank=self.site.is_absent(config, seat))
        return await self.opener.enrolled(await self.opener.seated(setup, before.mark.run, before.own, before), setup)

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
