"""`python -m p2pfl.node`: runs one node of a course on this host.

The hub has the course file and gives seats. Other nodes get its address, or that of any other node, and ask
there for the course. Hosts that all have the file vote for their hub. Data and model code always come from
this host itself.
"""

import logging
import time
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, ExitStack
from functools import partial
from operator import call
from typing import TYPE_CHECKING, Any

from p2pfl.compute.inline import Inline
from p2pfl.course.compute_options import make_compute
from p2pfl.course.config import Config, course_hash
from p2pfl.course.hosting.dry_run import review_course
from p2pfl.course.hosting.enrolment import Enrolled, Enrolment
from p2pfl.course.hosting.joining.policy_check import PolicyCheck
from p2pfl.course.hosting.node_process.newcomer_port import join_lines
from p2pfl.course.hosting.node_process.process import NodeProcess
from p2pfl.course.hosting.options import LocalData, NodeOptions
from p2pfl.course.hosting.run_opening import load_training
from p2pfl.course.hosting.running import print_saved_report
from p2pfl.course.hosting.seat_run import SeatRun
from p2pfl.course.hosting.site_data import terms_of
from p2pfl.course.hosting.stored_settings import hash_in_run, with_stored_defaults
from p2pfl.course.policy.rules import SiteFacts, breaches
from p2pfl.course.runs.run_folder import RunFolder, all_unfinished
from p2pfl.course.runs.tracker_processes import tracked
from p2pfl.course.shape import CourseShape
from p2pfl.course.status.of_setup import facts_of
from p2pfl.errors import CourseError, NoUpdates, PolicyError
from p2pfl.journal.json_lines import object_of
from p2pfl.terminal.exit_codes import at_last

if TYPE_CHECKING:
    from p2pfl.compute.job import Compute
    from p2pfl.course.hosting.joining.driver import OwnCode

__all__ = ["TrainerNode"]

log = logging.getLogger("p2pfl.app")
Saving = Callable[[Callable[[], Awaitable[None]]], Awaitable[None]]


class TrainerNode:
    """One run of a node on this host."""

    def __init__(
        self,
        options: NodeOptions,
        config: Config[Any] | None,
        data: LocalData,
        code: OwnCode | None = None,
        vetting: PolicyCheck | None = None,
        process: NodeProcess | None = None,
    ) -> None:
        """`code`: the site's own code, if that trains; `vetting`, `process`: those of a client that has them already.

        Raises UserError for keys, trust policies and certificates that cannot work.
        """
        self._compute: Compute = make_compute(options.compute, auto="threads") if code is None else Inline()
        self._own_compute: Compute = self._compute  # A model of the site's own code brings another one.
        self._code = code
        self._started_ns = time.time_ns()
        self._options = options
        self._config = config
        self._data = data
        source = data.source or (config.data.source if config and options.peers else "")
        self._process = process or NodeProcess(options, data=source)
        self.node, self._display = self._process.node, self._process.display
        self._vetting = vetting or PolicyCheck(self.node, options, self._display, self._process.board.sent)

    async def preview(self) -> None:
        """Print the terms of the course, without joining it. Raises PolicyError if this site would refuse it."""
        try:
            async with self._process.up():
                review = await review_course(self._enrolment(self._config))
        finally:
            await self._compute.close()
        self._vetting.show(*review)

    def _enrolment(self, config: Config[Any] | None) -> Enrolment:
        return Enrolment(self.node, self._options, config, self._data, self._display, self._vetting, self._code)

    async def run(self, up: AbstractAsyncContextManager[object] | None = None, saving: Saving = call) -> RunFolder:
        """Run the course to its end. Returns the run folder. `up`: ends the node, if it has been started already.

        `saving`: calls the function that writes the final model and the report. It may do so again after a failure.
        """
        node = self.node
        with ExitStack() as held:
            try:
                async with up or self._process.up():
                    config = await self._own_course()
                    course = None if config is None else hash_in_run(self._options, node.id, config)
                    if (told := print_saved_report(self._options, node.id, self._display, course)) is not None:
                        return told
                    if config is not None and self._data.lacks_privacy:
                        self._refuse_unmasked(config)
                    self._show_command()
                    enrolment = self._enrolment(config)
                    async with enrolment.unless_outvoted():
                        enrolled = await enrolment.enrol()
                        held.callback(enrolled.close)
                        self._vetting.record_words(enrolled.kept.folder.path)
                        held.enter_context(tracked(enrolled.kept.folder.path, self._options.track, self._display.line))
                        enrolled = await enrolment.completed(enrolled)
                        seat_run = self._seat_run(enrolled)
                        with seat_run.keeping_absences():
                            await seat_run.prepare()
                            self._begin_status(enrolled, seat_run.roles)
                            ran = await seat_run.run(enrolment.site)
                await seat_run.judge()
            except NoUpdates:
                if self._options.trial is None:
                    raise
                return enrolled.kept.folder  # the search counts it as a failed trial
            finally:
                await self._compute.close()
                if self._own_compute is not self._compute:
                    await self._own_compute.close()
            await saving(partial(seat_run.report, ran))
        for failure in seat_run.failures():
            if enrolled.kept.mark.search:  # the next trial has other settings
                log.warning("%s", failure)
                continue
            at_last(enrolled.kept.folder.end)
            raise CourseError(failure)
        return enrolled.kept.folder

    async def _own_course(self) -> Config[Any] | None:
        """The course of this host's file, as its unfinished run has it."""
        options, peer = self._options, self.node.id
        for path, _ in () if options.fresh else list(all_unfinished(options.runs, peer, options.run)):
            await load_training(CourseShape(object_of(path / "course.json")))  # reading a course imports its algorithm
        if self._config is None:
            return None
        return with_stored_defaults(options, peer, self._config, self._display, options.code, self._data)

    def _refuse_unmasked(self, config: Config[Any]) -> None:
        """Raise PolicyError if a course that names no privacy is plain. Even a hub without data learns that first."""
        found = breaches(self._options, terms_of(config), SiteFacts(own_course=True))
        if not any(breach.rule == "unmasked" for breach in found):
            return
        cause = "the unfinished run of this course has no secure aggregation"
        cure = "to resume it, add --unmasked at each site; --fresh begins a masked run"
        if reason := self._data.why_unmasked:
            cause = f"this course cannot have secure aggregation ({reason})"
            cure = "to let others see each site's update, add --unmasked at each site"
        raise PolicyError(f"{cause}; {cure}", ("unmasked",))

    def _seat_run(self, enrolled: Enrolled) -> SeatRun:
        setup, probed = enrolled.setup, self._process.probed
        parts = (self._process, self._options, enrolled, self._vetting, self._compute)
        probed.course = course_hash(setup.config)
        probed.model_bytes = 4 * setup.model.layout.numel if setup.kind.trains else 0  # float32
        if not setup.kind.trains:
            return SeatRun(*parts)
        from p2pfl.course.hosting.model_run import ModelRun  # noqa: PLC0415 - loads torch
        from p2pfl.course.hosting.server_memory import check_server_memory  # noqa: PLC0415 - loads torch

        check_server_memory(setup, enrolled.kept.mark.seat, self._vetting.warn)
        seat_run = ModelRun(*parts, self._code, self._config, self._started_ns)
        self._own_compute = seat_run.compute
        return seat_run

    def _begin_status(self, enrolled: Enrolled, roles: tuple[object, ...]) -> None:
        self._process.board.begin(facts_of(enrolled.setup, enrolled.kept.mark.seat, roles), enrolled.kept.folder)
        if terms_of(config := enrolled.setup.config).is_hubless and not self._options.invite:
            commands = join_lines(self.node, self._options, config.shape)
            self._process.board.command = next(iter(commands), "")

    def _show_command(self) -> None:
        """Show on the page how others join. A hub may wait for them before its course is complete."""
        board, node, options = self._process.board, self.node, self._options
        if not options.shows_command:
            return
        if options.invite:  # the invitation itself contains the network key
            board.command = "p2pfl join INVITATION"
        elif node.addresses and not options.peers:
            board.command = f"python -m p2pfl.node --peers {node.addresses[0]}{options.for_others(node.id)}"
