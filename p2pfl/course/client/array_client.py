"""A client on this host that trains with a function over numpy arrays, which reads the training data itself.

The client gets the course from its peers, like any host. If clients only train the model that a server sends, it needs
no torch. In all other courses it becomes an ordinary node, whose roles hand their trainings to the function.
"""

import asyncio
import importlib.util
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, closing, suppress
from dataclasses import dataclass, fields, replace
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from p2pfl.course.hosting.joining.driver import Joiner, JoiningSite, OwnCode
from p2pfl.course.hosting.joining.first_model import has_first, offer_model
from p2pfl.course.hosting.joining.offers import CourseText, checked_tables, readable, stored_text
from p2pfl.course.hosting.joining.policy_check import PolicyCheck
from p2pfl.course.hosting.joining.resume import OpenRun, StoredRun, begun, concluded
from p2pfl.course.hosting.joining.steps import Accepted, Offered, Ready, Seated
from p2pfl.course.hosting.node_process.process import NodeProcess
from p2pfl.course.hosting.node_process.process_options import SiteOptions
from p2pfl.course.hosting.running import RunResult, print_saved_report, report, run_roles
from p2pfl.course.hosting.voters.handover import offer_results
from p2pfl.course.identity import agreed_hash, differences
from p2pfl.course.own_code import refuse_own_code, why_not_own_code
from p2pfl.course.policy.rules import Breach, SiteFacts, columns_of, protection_of
from p2pfl.course.policy.terms import Terms
from p2pfl.course.runs.divergence import TrainingWatch
from p2pfl.course.runs.run_folder import RunFolder
from p2pfl.course.runs.tracker_processes import tracked
from p2pfl.course.shape import CourseShape
from p2pfl.course.status.facts import CourseFacts
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError, CourseError, require
from p2pfl.learn.arrays import ArrayLayout, Floats
from p2pfl.learn.specs import ModelSpec, TrainSpec
from p2pfl.learn.state_entries import StateEntry
from p2pfl.rounds.open_seats import OpenSeats
from p2pfl.rounds.server.allowed_requests import AllowedRequests
from p2pfl.rounds.server.numpy_client import ArrayTrainer, Bfloat16ArrayTrainer
from p2pfl.terminal.exit_codes import at_last

if TYPE_CHECKING:
    from p2pfl.course.hosting.trainer_node import TrainerNode

__all__ = ["ArrayClient", "JoinedCourse"]


@dataclass(frozen=True, slots=True)
class JoinedCourse:
    """What a client knows once it has a seat in a course."""

    seat: int
    trainers: Sequence[int]
    """All seats that train."""
    state: tuple[StateEntry, ...] = ()
    """The state dict of the course's model; empty if it has just the arrays of the vector."""


class ArrayClient:
    """One run of a client that trains with a function over numpy arrays."""

    def __init__(
        self,
        options: SiteOptions,
        fit: Callable[..., Any],
        score: Callable[..., Any] | None,
        *,
        entered: Callable[[JoinedCourse], None] | None = None,
        path: str = "",
    ) -> None:
        """`fit`, `score`: see ArrayTrainer. `entered`: called when the client has a seat. `path`: the import path of
        `fit`, if it has one.

        Raises UserError for invalid keys and trust policies.
        """
        self.trainer: ArrayTrainer | None = None
        self._options = options
        self._entered = entered
        self._code = OwnCode(fit=fit, score=score, check=self._show_layout, entered=self._enter, path=path)
        self._process = NodeProcess(options, bar=False)  # the user's functions may print
        self.node, self._display = self._process.node, self._process.display
        self.node.announce_pauses()  # they may hold the GIL
        self._policy = PolicyCheck(self.node, options, self._display, self._process.board.sent)
        self._joiner = Joiner(self._policy)

    async def preview(self) -> None:
        """Print the terms of the course, without joining it. Raises PolicyError if this site would refuse it."""
        async with self._process.up():
            course = (await self._offer()).course
        with readable():
            terms = Terms(checked_tables(course))
            self._policy.show(terms, _facts(course, self._options), self._policy.changes(terms, course))

    async def run(self) -> RunFolder:
        """Run the course to its end. Returns the run folder."""
        with closing(self._joiner.files), ExitStack() as held:
            async with AsyncExitStack() as up:
                node = await up.enter_async_context(self._process.up())
                await offer_results(node, self._options)
                left = begun(self._options, node.id)
                if left is not None and _has_torch() and has_first(left):
                    _refuse_run_of_module(left)
                    return await self._run_with_roles(up)
                if (told := print_saved_report(self._options, node.id, self._display)) is not None:
                    return told
                if (ready := await self._conclude() or await self._join()) is None:
                    return await self._run_with_roles(up)
                course, kept = ready.courier.course, ready.kept
                held.enter_context(tracked(kept.folder.path, self._options.track, self._display.line))
                trainer = self.trainer = self._trainer(course, kept)
                self._display.line(f"seat {kept.mark.seat}")
                self._process.board.begin(CourseFacts.of_client(checked_tables(course), kept.mark.seat), kept.folder)
                watch = TrainingWatch(trainer.layout)
                trainer.observe(watch.observe)
                reporting = partial(self._report, kept, watch, course.terms)
                stopped = partial(self._report_newest, trainer, reporting)
                ran = await run_roles(node, kept, self._display, (ready.courier, trainer), stopped=stopped)
            if trainer.params is None:
                raise CourseError("this node stopped before the course had a result; start it again")
            failure = reporting(ran, trainer.params)
            if trainer.failure is not None:
                failure = f"training failed on this node in every round; the last error: {trainer.failure}"
            if failure:
                at_last(kept.folder.end)
                raise CourseError(failure)
        return kept.folder

    def _report(
        self, kept: OpenRun, watch: TrainingWatch, shape: CourseShape, ran: RunResult, params: Floats, **more: object
    ) -> str:
        """Report the final model or, if training has diverged, the last sound one. Returns the sentence about that."""
        params, divergence = watch.examine(params, ran.losses, shape)
        if divergence:
            more["divergence"] = divergence
        report(kept, self._display, ran, watch.layout, params, **more)
        return divergence

    async def _report_newest(self, trainer: ArrayTrainer, reporting: Callable[..., str], ran: RunResult) -> None:
        if trainer.newest is not None:
            rounds, params = trainer.newest
            if divergence := reporting(ran, params, stopped_after=rounds):
                self._display.line(f"WARNING: {divergence}")

    async def _conclude(self) -> Ready | None:
        """Resume a run that had finished its last round before this node was killed."""
        before = await asyncio.to_thread(concluded, self._options, self.node.id)
        if before is None or (course := stored_text(before.journal)) is None:
            return None
        seated = Seated(course, before.own, before)
        return seated.ready(await self._joiner.open(seated, before.course))

    async def _join(self) -> Ready | None:
        """Join the course of a peer; None if it needs the ordinary roles."""
        with suppress(_NeedsRoles):
            return await self._joiner.join(await self._offer(), partial(_ArraySite, self._joiner, self._code))
        return None

    async def _offer(self) -> Offered:
        return await self._joiner.offer(begun(self._options, self.node.id))

    async def _run_with_roles(self, up: AsyncExitStack) -> RunFolder:
        """Go on as an ordinary node, which takes over the started process from `up`."""
        trainer_node = await asyncio.to_thread(self._trainer_node)
        return await trainer_node.run(up.pop_all())

    def _trainer_node(self) -> TrainerNode:
        from p2pfl.course.hosting.options import LocalData, NodeOptions  # noqa: PLC0415 - loads torch
        from p2pfl.course.hosting.trainer_node import TrainerNode  # noqa: PLC0415 - the same

        given = NodeOptions(**{each.name: getattr(self._options, each.name) for each in fields(SiteOptions)})
        return TrainerNode(given, None, LocalData(), self._code, self._policy, self._process)

    def _show_layout(self, course: CourseText) -> None:
        """Tell the user which arrays the function gets. It has no model that could be compared with the course's."""
        for name, shape in ArrayLayout(course.layout).shapes.items():
            self._display.detail(f"weights {name!r} {shape}")

    def _enter(self, course: CourseText, kept: OpenRun, trainers: Sequence[int]) -> None:
        self._display.lines(_scaling_notes(course, course.terms.data.standardise), "WARNING: ")
        if self._entered is not None:
            self._entered(JoinedCourse(kept.mark.seat, trainers, course.state))

    def _trainer(self, course: CourseText, kept: OpenRun) -> ArrayTrainer:
        layout, terms, seat, code = ArrayLayout(course.layout), course.terms, kept.mark.seat, self._code
        seats = range(not terms.settings.server_trains, terms.seats)
        self._enter(course, kept, OpenSeats(seats) if terms.is_open else seats)
        role = Bfloat16ArrayTrainer if terms.wire == "bfloat16" else ArrayTrainer
        trainer = role(code.fit, layout, terms.trains, seed=terms.seed, score=code.score, journal=kept.journal)
        facts = replace(_facts(course, self._options), seat=seat, without_torch=True)  # this role uses none in any case
        self._policy.check(terms, facts)
        self._policy.record_words(kept.folder.path)
        self._display.lines(self._policy.row_notes(terms), "note: ")
        trainer.check_rows = lambda rows: self._policy.check(terms, replace(facts, rows=rows or None))
        trainer.duties = AllowedRequests.of(terms.algorithm, terms.settings.rounds, terms.settings.evaluate)
        named = bool(code.path) and code.path == terms.trains[seat].function
        trainer.secret = self._policy.secret(kept.mark, named_by_course=named)
        return trainer


class _NeedsRoles(Exception):
    """The clients of the course do more than train the model that they receive, and this host has torch for that."""


class _ArraySite(JoiningSite[Ready]):
    """Checks and loads a course for a client without the ordinary roles, between the steps of joining."""

    def __init__(self, joiner: Joiner, code: OwnCode, offered: Offered) -> None:
        self.joiner, self.code, self.course = joiner, code, offered.course
        self.terms, self.facts = Terms(checked_tables(offered.course)), _facts(offered.course, joiner.options)

    def review(self) -> Sequence[Breach]:
        course, tables, display = self.course, self.terms.tables, self.joiner.display
        with readable():
            if (protection_of(self.terms) or not (course.layout or course.draft)) and _has_torch():
                raise _NeedsRoles
            display.line(f"course {self.terms.algorithm} {agreed_hash(tables)[:8]}: {_gist(tables)}")
            display.row("course", hash=course.hash, run=course.run, course=tables)
            return self.joiner.policy.review(self.terms, self.facts, course)

    async def confirm(self, accepted: Accepted) -> None:
        if not accepted.course.layout:
            with readable():
                refuse_own_code(self.terms.tables, hooks=False)

    async def complete(self, seated: Seated) -> CourseText:
        return await offer_model(self.joiner.policy, seated.course, None)

    async def check_model(self, course: CourseText) -> None:
        if not course.layout and _has_torch():
            raise _NeedsRoles
        require(
            bool(course.layout),
            f"clients of this {self.terms.algorithm} course need torch, because they do more than train the model "
            "that they receive; install torch, and start the same program again",
        )
        await asyncio.to_thread(self.code.check, course)

    async def load(self, seated: Seated) -> Ready:
        here = {**self.terms.tables, "availability": {}}  # it may name a file of another host
        return seated.ready(await self.joiner.open(seated, here))


def _refuse_run_of_module(left: StoredRun) -> None:
    """Raise ConfigError if a stored run needs hooks on an optimizer, which a function over arrays does not have."""
    shape = CourseShape(left.course)
    for algorithm in (shape.algorithm, shape.settings.personal):
        if reason := why_not_own_code(algorithm, hooks=False):
            raise ConfigError(
                f"{left.path} has an unfinished run of {algorithm}, which a function cannot continue: {reason}; run "
                "p2pfl export on the folder of its server or of a peer, and start a new run from that model; to leave "
                "the run, use --fresh"
            )


def _facts(course: CourseText, options: SiteOptions) -> SiteFacts:
    columns = columns_of(course.columns, options)
    return SiteFacts(seat=options.seat, own_code=True, without_torch=not _has_torch(), columns=columns)


def _has_torch() -> bool:
    try:
        return importlib.util.find_spec("torch") is not None
    except ImportError:
        return False


def _scaling_notes(course: CourseText, standardise: object) -> list[str]:
    """Notes on how the training function must scale its data, which it reads itself; none if no scaling is needed."""
    kind, mend, notes = course.kind, "or set data.standardise to false on the hub", []
    if standardise and (kind.scaling is not None or (standardise == "auto" and kind.label_scale is None)):
        values = "its report.json has them" if kind.scaling is None else str(kind.scaling.by_name(course.columns))
        notes.append(
            "this course standardises large features, so your function must do the same: subtract the mean of each "
            f"feature and divide by its deviation ({values}); {mend}"
        )
    if kind.label_scale is not None:
        mean, divisor = kind.label_scale
        notes.append(
            f"this course scales its label, so your function must train on (label - {mean}) / {divisor}; {mend}"
        )
    return notes


def _gist(tables: Mapping[str, Any]) -> str:
    """The settings of data, model and training that differ from their defaults."""
    usual = msgspec.json.encode({"data": DataSpec(), "model": ModelSpec(), "train": TrainSpec()})
    return differences(tables, msgspec.json.decode(usual))
