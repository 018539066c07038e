"""Gets a host into a run: it starts a course from its file, joins the course of a peer, or resumes its own run.

A host that was killed resumes its run. It finds the run folder by the name of the run and by its own identity, and
keeps its seat.
"""

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from functools import cache, partial
from typing import TYPE_CHECKING, Any, NamedTuple

from p2pfl.course.building.setup import Setup
from p2pfl.course.config import Config, default_tables, is_course_of, stored_course, to_mapping
from p2pfl.course.hosting.course_text import first_model, withheld_start
from p2pfl.course.hosting.founding import Founder
from p2pfl.course.hosting.joining.driver import OwnCode
from p2pfl.course.hosting.joining.first_model import FirstModelServer, ModelLayout, has_first
from p2pfl.course.hosting.joining.offers import CourseText, stored_text
from p2pfl.course.hosting.joining.policy_check import PolicyCheck
from p2pfl.course.hosting.joining.resume import StoredRun, begun, concluded
from p2pfl.course.hosting.joining.steps import Offered
from p2pfl.course.hosting.joining_sites import joining_site
from p2pfl.course.hosting.listed_hosts import STILL_RUNNING, ListedHosts
from p2pfl.course.hosting.node_process.contact import remembering
from p2pfl.course.hosting.node_process.newcomer_port import join_lines, open_port
from p2pfl.course.hosting.node_process.site_access import appoint_managers
from p2pfl.course.hosting.options import LocalData, NodeOptions
from p2pfl.course.hosting.replaced_runs import following
from p2pfl.course.hosting.run_opening import Enrolled, RunOpener, load_training
from p2pfl.course.hosting.site_data import SiteData
from p2pfl.course.hosting.source_files import SourceServer, sources_of
from p2pfl.course.hosting.stored_settings import hash_in_run
from p2pfl.course.hosting.voters.handover import add_archive, offer_results
from p2pfl.course.hosting.voters.stored_runs import binding_run
from p2pfl.course.identity import completed, stored_differences
from p2pfl.course.permission import bare_part, host_part
from p2pfl.errors import ConfigError, require
from p2pfl.host.interruption import interrupted_by
from p2pfl.learn.first_model import FirstModel
from p2pfl.node.node import Node
from p2pfl.terminal.console import Display

if TYPE_CHECKING:
    from p2pfl.course.hosting.lost_run import LostRun

__all__ = ["Enrolled", "Enrolment"]

_ALONE_SECONDS = 15.0  # for nodes that are restarted at the same time as this one


class _OwnRun(NamedTuple):
    """A run that no peer's offer describes. `before`: its folder, unless it is new."""

    config: Config[Any]
    before: StoredRun | None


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
        self.listed: ListedHosts | None = None
        if config is not None and is_own and options.peers:
            self.listed = ListedHosts(self.opener, config, partial(self.founder.check_before_vote, config))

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
        from p2pfl.course.hosting.lost_run import LostRun  # noqa: PLC0415 - loads the consensus

        return LostRun(self.founder, self.config)

    async def completed(self, enrolled: Enrolled) -> Enrolled:
        """Exchange FedGCN's sums with the other hosts, if the course has them. Raises UserError, CourseError."""
        if not enrolled.setup.config.partition.exchanges_sums:
            return enrolled
        from p2pfl.course.building.fedgcn import with_neighbour_sums  # noqa: PLC0415 - only graphs need it

        node, mark, journal = self.node, enrolled.kept.mark, enrolled.kept.journal
        if enrolled.courier not in node.roles:  # the sums need all sites, so these must get the course meanwhile
            node.add(enrolled.courier)
        await node.members.announce(seat=mark.seat, run=mark.run, grant=mark.grant)
        with remembering(node, mark, enrolled.kept.folder):
            async with following(node, mark.run, journal, ()):
                setup = await with_neighbour_sums(node, enrolled.setup, mark.seat, journal, self.options.floors)
        return replace(enrolled, setup=setup)

    def _serve_first_model(self, setup: Setup, may_have: Callable[[str], bool]) -> None:
        layout = cache(lambda: ModelLayout.of(first_model(setup)))

        def first() -> FirstModel:  # cached weights would stay in memory after `Model.move_to_disk`
            return layout().with_weights(setup.model.initial.numpy())

        self.node.add(FirstModelServer(first, may_have, True, withheld_start(setup)))

    def _admit_newcomers(self, enrolled: Enrolled) -> None:
        """Let others join an open course through this node."""
        setup, say = enrolled.setup, self.display.line
        self._serve_first_model(setup, lambda peer: True)  # any node that may link may also claim a seat
        if self.founder.seat_allocator is None:  # the author has done the rest while it founded the run
            self.node.add(SourceServer(sources_of(setup.config, is_bare=setup.has_external_model)))
            if setup.config.shape.all_give_seats:
                self.node.add(self.founder.allocator(setup.config, enrolled.courier.course, enrolled.kept))
            for command in join_lines(self.node, self.options, setup.config.shape):
                say(f"others join with: {command}")

    async def _enrol(self) -> Enrolled:
        """Listen, find the run, and load it. A first start and a restart differ only in where they find the run."""
        if (binding := await asyncio.to_thread(binding_run, self.options, self.node.id)) is not None:
            self._refuse_other_course(binding)
        if self.listed is not None:
            await self.listed.listen()
        run = await self._find_run(binding)
        if isinstance(run, _OwnRun):
            return await self.founder.found(run.config, run.before)
        await load_training(run.course.terms)
        return await self.opener.join(run, partial(joining_site, self.opener))

    async def _find_run(self, binding: StoredRun | None) -> Offered | _OwnRun:
        """The run that this host takes part in. `binding`: see `binding_run`."""
        if self.config is not None and not self.options.peers:
            await self._restore_lost_run()
            return self._own_run()
        own_hash = None if self.config is None else hash_in_run(self.options, self.node.id, self.config)
        if (over := await asyncio.to_thread(concluded, self.options, self.node.id, own_hash)) is not None:
            return self._stored_run(over)  # it needs no other node to end
        left = begun(self.options, self.node.id, own_hash)
        if left is not None and left == binding:
            return self._stored_run(left)  # whatever peers offer; its members tell whether it lives or has ended
        # The others may have finished, or be lost for good. With a fixed server, only the server has committed rounds.
        has_rounds = left is not None and await asyncio.to_thread(left.journal.last) is not None
        try:
            async with asyncio.timeout(_ALONE_SECONDS if has_rounds else None):
                course = await self._offered_course(left)
        except TimeoutError:
            assert left is not None, "there is no limit otherwise"
            self.display.line("no peer offers the course; this node resumes its own run")
            return self._stored_run(left)
        if course is None:
            return self._own_run()
        before = begun(self.options, self.node.id, course.hash, course.run)
        if before is None and course.hub == self.node.id and course.terms.settings.is_elected:
            require(self.config is not None, "this node began the run, and lacks its run folder; give it its --course")
            require(await self._restore_lost_run(), STILL_RUNNING)
            return self._own_run()
        if left is not None and before is None:
            self.display.line(f"note: the hub has begun another run, so this node leaves {left.path} unfinished")
        return Offered(course, before)

    def _own_run(self) -> _OwnRun:
        """The run of this host's course file, with this host as its hub."""
        assert self.config is not None, "only a host with the course can found a run"
        own_hash = hash_in_run(self.options, self.node.id, self.config)
        return _OwnRun(self.config, begun(self.options, self.node.id, own_hash))

    def _stored_run(self, before: StoredRun) -> Offered | _OwnRun:
        """The run in a folder. The offer that this host has stored takes the place of a peer's."""
        course = stored_text(before.journal)
        if course is None or course.hash != before.mark.course:
            return _OwnRun(self._stored(before), before)
        if course.hub == self.node.id:
            return _OwnRun(self._stored(before), before)
        appoint_managers(self.node, course.hub, course.text, course.run)
        return Offered(course, before)

    async def _restore_lost_run(self) -> bool:
        """Make a folder for the run that this author's members go on with. False: they show none."""
        if (lost := self._lost_run()) is None or (living := await lost.at_start()) is None:
            return False
        await lost.restore(living)
        return True

    def _refuse_other_course(self, binding: StoredRun) -> None:
        """Raise ConfigError if this host's course file would make it leave a run in which it votes."""
        if self.config is None or is_course_of(self.config, binding.course):
            return
        if binding.mark.may_be_at(self.options.peers) and (self.options.peers or not binding.mark.peers):
            stored = completed(binding.course, default_tables(self.config))
            said = stored_differences(stored, to_mapping(self.config)) if binding.course else ""
            raise ConfigError(
                f"{binding.path} has an unfinished run among peers, whose course is different "
                f"({said or 'its course.json is damaged'}); restore that to resume it, or start all its nodes "
                "with --fresh to leave it"
            )

    async def _offered_course(self, left: StoredRun | None) -> CourseText | None:
        """Wait until a peer offers the course; None if the listed hosts have made this one their hub."""
        if self.listed is None:
            return (await self.opener.offer(left, chosen=self.config is not None)).course
        offered = await self.listed.offer(left)
        return None if offered is None else offered.course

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
