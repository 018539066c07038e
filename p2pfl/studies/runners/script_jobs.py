"""Runs the jobs that name a script, and keeps each site's child in its `Group` until no other site needs it.

A member that restarts needs a majority of its group, unless it has seen the run to its end. So the members leave only
when all have. They cannot tell each other that, since the one that is killed may be the one that has not heard it.
Their services can: they answer from the disk, whether their child runs or not.
"""

import asyncio
from collections.abc import Callable
from dataclasses import asdict
from functools import partial
from pathlib import Path

import msgspec

from p2pfl.errors import CourseError, LinkError, RemoteError
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.studies.jobs.jobs import PooledRound
from p2pfl.studies.jobs.runner import SiteJob
from p2pfl.studies.jobs.store import JobRecord, JobStore, load, save
from p2pfl.studies.runners.children import JobChildren
from p2pfl.studies.runners.training_links import CHILD
from p2pfl.studies.scripts.continuation import take_over
from p2pfl.studies.scripts.job_pruning import mark_for_pruning
from p2pfl.studies.scripts.published_runs import latest_points
from p2pfl.studies.scripts.served_script import ScriptReview
from p2pfl.studies.trainings.plan import FINISHED, OUTCOME, RELEASED, ScriptPlan, TrainingOutcome
from p2pfl.studies.trainings.process_group import TrainingStopped
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["ScriptJobs"]

_POLL_SECONDS = 0.25  # each `Group` of a script ends about so much later


class FinishedGroups(Message, tag="studies/finished-groups", reveals=Reveals.NOTHING):
    """The number of groups that the site's script can end alone, and whether the whole script has ended well."""

    groups: int
    has_ended: bool


class CheckScript(Request[FinishedGroups], tag="studies/check-script", reveals=Reveals.NOTHING):
    """Tell me how far your script is in this job."""

    job: str


class Curves(Message, tag="studies/curves", reveals=Reveals.POOLED):
    """The latest rounds of a running job, as JSON."""

    points: bytes


class FetchCurves(Request[Curves], tag="studies/fetch-curves", reveals=Reveals.NOTHING):
    """Send me the numbers that the sites of my job have pooled."""

    job: str


class ScriptJobs:
    """The role that runs scripts at a site, and follows them at a submitter."""

    def __init__(self, node: Node, children: JobChildren, store: JobStore) -> None:
        self._node = node
        self._children = children
        self._store = store
        node.add(self)

    async def run(self, record: JobRecord, review: ScriptReview) -> bytes:
        """Run a job that all have accepted, also after a restart; see `JobRunner.run`. Raises TrainingStopped."""
        for former in review.request.continues:
            await self._children.await_end(former)
        take_over(record, self._store.records)
        script = review.script
        local = SiteJob(
            node=self._node,
            id=record.id,
            job=record.job,
            folder=record.folder,
            policy=script.policy,
            ledgers=script.ledgers,
            keys=record.keys,
            ended=record.ended,
        )
        plan = ScriptPlan(
            name=script.name,
            file=str(script.file),
            digest=review.request.digests[local.seat],
            project=review.project,
            module=script.rules.module,
            arguments=review.arguments,
            given=review.request.arguments,
            home=str(script.folder),
            keys=local.child_keys,
            names=review.request.names,
            seat=local.seat,
            policy=asdict(local.policy),
            ledgers=str(local.ledgers.folder),
            ledger_name=local.ledgers.data,
        )
        mark_for_pruning(record)
        outcome = await self._children.outcome(local, "script_child", plan, partial(self._release_groups, record))
        if (end := msgspec.json.decode(outcome, type=TrainingOutcome)).error:
            raise TrainingStopped(end.error, end.cause, is_refusal=bool(end.broken_rules))
        if not local.seat:  # the result ends the job, and no service starts the script of such a job again
            await self._await_others(record, lambda progress: progress.has_ended)
        return outcome

    async def _release_groups(self, record: JobRecord) -> None:
        """Let the child leave each `Group` that all sites have finished. This runs until it is cancelled."""
        while True:
            finished = _count(record.folder / FINISHED)
            if finished > _count(record.folder / RELEASED):
                await self._await_others(record, partial(_has_finished, finished))
                save(record.folder / RELEASED, finished)
            await asyncio.sleep(_POLL_SECONDS)

    async def _await_others(self, record: JobRecord, is_enough: Callable[[FinishedGroups], bool]) -> None:
        waiting = [site for site in record.job.sites if site != self._node.id]
        while waiting:
            try:
                is_there = is_enough(await self._node.peer(waiting[-1]).ask(CheckScript(record.id)))
            except LinkError, RemoteError:  # its service restarts; the job's expiry ends the wait
                is_there = False
            if is_there:
                waiting.pop()
            else:
                await asyncio.sleep(_POLL_SECONDS)

    @CheckScript.handler
    async def tell_progress(self, request: CheckScript, peer: Peer) -> FinishedGroups:
        folder = self._record_for(request.job, peer).folder
        outcome = load(folder / OUTCOME, TrainingOutcome)
        return FinishedGroups(_count(folder / FINISHED), outcome is not None and not outcome.error)

    async def curves(self, job_id: str) -> list[PooledRound]:
        """The latest rounds of a job. There are none while its first site is away."""
        record = self._store.find(job_id)
        if self._node.id in record.job.sites:
            return await asyncio.to_thread(latest_points, record.folder / CHILD)
        try:
            curves = await self._node.peer(record.job.leader).ask(FetchCurves(record.id))
            return msgspec.json.decode(curves.points, type=list[PooledRound])
        except LinkError, RemoteError, msgspec.DecodeError:
            return []

    @FetchCurves.handler
    async def send_curves(self, request: FetchCurves, peer: Peer) -> Curves:
        record = self._record_for(request.job, peer)
        points = msgspec.json.encode(await asyncio.to_thread(latest_points, record.folder / CHILD))
        return Curves(points)

    def _record_for(self, job_id: str, peer: Peer) -> JobRecord:
        record = self._store.records.get(job_id)
        if record is None or not record.gets_result(peer.id):
            raise CourseError("only the sites and the submitter of a job learn how it stands")
        return record


def _count(path: Path) -> int:
    return load(path, int) or 0


def _has_finished(groups: int, progress: FinishedGroups) -> bool:
    """A script with fewer groups, as one that differs may have, must not hold up the others for ever."""
    return progress.groups >= groups or progress.has_ended
