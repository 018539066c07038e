"""Runs the roles of a course on a host, and writes metrics, the final model and a report to the run folder.

Nothing here needs torch.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Protocol, runtime_checkable

from p2pfl.consensus.events import LeaderElected
from p2pfl.course.hosting.joining.offers import CourseServer
from p2pfl.course.hosting.joining.resume import OpenRun, begun, resume_run
from p2pfl.course.hosting.node_process.contact import remembering
from p2pfl.course.hosting.node_process.process_options import ProcessOptions
from p2pfl.course.hosting.replaced_runs import following
from p2pfl.course.progress.words import command_line
from p2pfl.course.runs.divergence import LossHistory, diverging
from p2pfl.course.runs.method_results import outcome_line, print_outcome
from p2pfl.course.runs.run_folder import RunFolder, RunMark, reports_each_stop
from p2pfl.course.runs.script_folders import is_course_run
from p2pfl.course.shape import CourseShape
from p2pfl.errors import CourseError
from p2pfl.journal.json_lines import object_of
from p2pfl.learn.arrays import ArrayLayout, Floats
from p2pfl.node.events import CourseEnded, Event, Observer, RoundEnded
from p2pfl.node.flow.statistics import NodeStatistics
from p2pfl.node.node import Node
from p2pfl.rounds.client_metrics import ClientsEvaluated
from p2pfl.rounds.durable import RoundCommitted
from p2pfl.rounds.election.peer_events import MeasuredLocally
from p2pfl.rounds.finish.events import FinalModelMeasured
from p2pfl.sums.vectors import vector_hash
from p2pfl.terminal.console import Display
from p2pfl.terminal.exit_codes import at_last

__all__ = ["RunResult", "print_saved_report", "report", "report_result", "run_roles"]

_LEAVE_SECONDS = 20.0  # for the end of the round, and the handing over


@runtime_checkable
class _Leaves(Protocol):
    """A role that has something to hand over to its neighbours before it goes."""

    def leave(self) -> None:
        """End after this round."""


@dataclass(frozen=True, slots=True)
class RunResult:
    """The results of a finished run."""

    metrics: Mapping[str, float]  # of the last round that had some
    seconds: float
    statistics: NodeStatistics
    rounds: int = 0  # the last one that has ended on this node
    losses: LossHistory = field(default_factory=LossHistory)
    warning: str = ""  # if many rounds brought nothing from other nodes

    def entries(self, mark: RunMark, found: Mapping[str, object]) -> dict[str, object]:
        """The contents of report.json, with what the run has `found`."""
        node = {"course": mark.course, "run": mark.run, "seat": mark.seat, "peer_id": mark.peer}
        warning = {"warning": self.warning} if self.warning else {}
        return {**node, "metrics": self.metrics, "seconds": self.seconds, **found, **warning, **asdict(self.statistics)}


async def run_roles(
    node: Node,
    kept: OpenRun,
    display: Display,
    roles: Iterable[object],
    classes: int = 0,
    reported: dict[int, dict[str, float]] | None = None,
    stopped: Callable[[RunResult], Awaitable[None]] | None = None,
) -> RunResult:
    """Run these roles to their end, in this node's seat. `classes`: the number of classes in the data, if any.

    `reported`: filled meanwhile with the metrics of the site's own training, by round from 1, to be recorded too.
    `stopped`: reports the newest model if an endless course is cancelled.

    Raises RunReplaced if the server of this client begins another run.
    """
    began = time.monotonic()
    recording = _Recording(node, kept.folder, display, classes, {} if reported is None else reported)
    recording.losses.add(row["metrics"] for row in kept.folder.earlier)
    del kept.folder.earlier[:-1]  # The status has read them too, and they would fill megabytes until the run ends.
    node.observe(recording)
    display.log_to(kept.folder.log)
    all_roles = tuple(roles)
    courses = [role.course for role in all_roles if isinstance(role, CourseServer)]
    hubless = [course for course in courses if course.terms.is_hubless]
    is_elected = any(course.terms.settings.is_elected for course in courses)
    served = () if is_elected else all_roles  # or by whoever leads
    if kept.mark.grant is None and node.transport.signer is not None and not hubless:
        display.line("WARNING: the seats of this run are not signed; start a safer run with --fresh")
    node.add_for_run(*(role for role in all_roles if role not in node.roles))  # a hub may be sending its course already
    node.dispatch.expecting = False
    await node.members.announce(seat=kept.mark.seat, run=kept.mark.run, grant=kept.mark.grant)
    try:
        with remembering(node, kept.mark, kept.folder):
            author = hubless[0].hub if hubless else ""
            as_voter = _voting(node, kept, all_roles, display) if is_elected else nullcontext()
            async with following(node, kept.mark.run, kept.journal, served, author), as_voter:
                await (_run_until_left(node, all_roles) if hubless else node.run())
    except asyncio.CancelledError:
        node.observers.discard(recording)  # a training may still end after the caller has closed the folder
        if stopped is not None and reports_each_stop(kept.folder.path):
            await stopped(recording.result(began))
        raise
    finally:
        for round in sorted(recording.reported):  # rounds that another node has ended
            kept.folder.metrics(**asdict(RoundEnded(round, 1, recording.of_training(round))))
    return recording.result(began)


def _voting(node: Node, kept: OpenRun, roles: Sequence[object], display: Display) -> AbstractAsyncContextManager[None]:
    from p2pfl.course.hosting.voters.voting import voting  # noqa: PLC0415 - loads the consensus

    return voting(node, kept.journal, roles, display.line)


async def _run_until_left(node: Node, roles: Iterable[object]) -> None:
    """Run the node. If this is cancelled, roles that have something to hand over get a few seconds for that."""
    leavers = [role for role in roles if isinstance(role, _Leaves)]
    running = asyncio.create_task(node.run())
    try:
        await asyncio.shield(running)
    except asyncio.CancelledError:
        for role in leavers:
            role.leave()
        if leavers and node.peers:
            await asyncio.wait([running], timeout=_LEAVE_SECONDS)
        running.cancel()
        with suppress(asyncio.CancelledError):
            await running
        raise


def report(
    kept: OpenRun, display: Display, ran: RunResult, layout: ArrayLayout, params: Floats, **more: object
) -> None:
    """Write the final model and report.json. Call this when no other node waits for this one any more."""
    kept.folder.model(layout, params)
    report_result(kept, display, ran, {"model_hash": vector_hash(params), **more})


def report_result(kept: OpenRun, display: Display, ran: RunResult, found: Mapping[str, object]) -> None:
    """Write report.json with these entries about a model, or about the result of a method on tables; see `report`."""
    kept.folder.report(results := ran.entries(kept.mark, found))
    _tell(display, kept.folder, results)


def print_saved_report(
    options: ProcessOptions, peer: str, display: Display, course: str | None = None
) -> RunFolder | None:
    """Print the result of a run again that already had its report when this node was killed; None if there is none.

    Such a run needs no other nodes. `course`: consider only a course with this hash.

    Raises CourseError if that run has diverged.
    """
    before = begun(options, peer, course)
    if before is None or not (results := before.report):
        return None
    if reports_each_stop(before.path):
        return None
    with resume_run(display, before).folder as folder:
        _tell(display, folder, results)
    if divergence := results.get("divergence"):
        at_last(folder.end)
        raise CourseError(str(divergence))
    return folder


def _tell(display: Display, folder: RunFolder, results: Mapping[str, Any]) -> None:
    display.row("report", **results, folder=str(folder.path))
    if is_course_run(folder.path) and "divergence" not in results:  # the scripts measure the model, and may go on
        is_gossip = CourseShape(object_of(folder.path / "course.json")).flow == "peers"
        # A site of gossip may have ended apart from the others, so its model need not be the final one.
        display.line(f"this site ends with the model {results['model_hash']}" if is_gossip else outcome_line(results))
        return
    print_outcome(display, results, results.get("metrics", {}), folder.path)
    display.line(f"next: {command_line('view', folder.path)}")


@dataclass(slots=True, eq=False)
class _Recording(Observer):
    """Writes the metrics of this node to its run folder and to --json, and warns if they diverge.

    Only a leader ends its rounds. For the follower of an elected leader, this ends each round that is committed.
    """

    node: Node
    folder: RunFolder
    display: Display
    classes: int
    reported: dict[int, dict[str, float]]
    metrics: dict[str, float] = field(default_factory=dict)
    rounds: int = 0
    follows: bool = False
    warning: str = ""
    losses: LossHistory = field(default_factory=LossHistory)

    def result(self, began: float) -> RunResult:
        """The results so far. `began`: on the monotonic clock."""
        rounds = self.rounds or max((row["round"] for row in self.folder.earlier), default=0)
        seconds = time.monotonic() - began
        return RunResult(self.metrics, seconds, self.node.statistics(), rounds, self.losses, self.warning)

    def push(self, event: Event) -> None:
        self.losses.notice(event)
        if isinstance(event, LeaderElected):
            self.follows = event.seat != self.node.seat
        if isinstance(event, RoundCommitted) and self.follows and event.certificate and event.round > self.rounds:
            self.node.emit(RoundEnded(event.round, len(event.certificate.contributions), {}))
        if isinstance(event, CourseEnded) and event.idle:
            self.warning = event.reason
        if isinstance(event, ClientsEvaluated):
            self.folder.clients(event.round, event.clients)
        if isinstance(event, MeasuredLocally):
            self.folder.local(event.round, event.metrics)
        if isinstance(event, FinalModelMeasured):
            self.metrics = event.replacing(self.metrics)
        if isinstance(event, RoundEnded):
            event = replace(event, metrics={**self.of_training(event.round), **event.metrics})
            self.metrics, self.rounds = event.metrics or self.metrics, event.round
            self.losses.add([event.metrics])
            counts, before = self.node.statistics(), self.folder.earlier[-1:]
            traffic = counts.bytes_sent + counts.bytes_received + sum(row.get("bytes", 0) for row in before)
            self.folder.metrics(**asdict(event), time=round(time.time(), 3), bytes=traffic)
            self.display.row("round", **asdict(event))
            if warning := diverging(event.round, event.metrics, self.classes):
                self.display.line(warning)

    def of_training(self, round: int) -> dict[str, float]:
        """Take the metrics that the site's own training has reported. Their names tell them from evaluations."""
        return {f"train_{name.removeprefix('train_')}": value for name, value in self.reported.pop(round, {}).items()}
