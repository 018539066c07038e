"""Hands out the run so far of a script's job that has failed, was cancelled or has expired.

Such a job has no signed result. Each of its sites has the global model and the pooled numbers, though some may be a
round behind. So whoever fetches asks all, and takes the files of the one that has come furthest.
"""

import asyncio
from contextlib import suppress
from pathlib import Path

import msgspec

from p2pfl.course.runs.fetched_scripts import fetched_runs
from p2pfl.errors import CourseError, LinkError, RemoteError, require
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.studies.jobs.store import JobRecord, JobStore, load
from p2pfl.studies.runners.children import JobChildren
from p2pfl.studies.runners.training_links import CHILD
from p2pfl.studies.scripts.continuation import continuation_of
from p2pfl.studies.scripts.job_runs import require_run
from p2pfl.studies.scripts.published_runs import publish_runs, steps_in
from p2pfl.studies.sites.federation import Federation
from p2pfl.studies.trainings.plan import PLAN, PUBLISHED, REMOVED, ScriptPlan, TrainingOutcome
from p2pfl.studies.trainings.published import download
from p2pfl.sums.exact.messages import bulk, bytes_of
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = ["StoppedJobs"]

_NEWS_SECONDS = 5.0  # for a site to hear of the end, which the asker may have heard first


class StepsMade(Message, tag="studies/steps-made", reveals=Reveals.CALL):
    """The number of sums and means in all runs of a site's script."""

    steps: int


class AskSteps(Request[StepsMade], tag="studies/ask-steps", reveals=Reveals.NOTHING):
    """Tell me how far your script had come when this job stopped."""

    job: str


class RunListed(Message, tag="studies/run-listed", reveals=Reveals.DIGESTS):
    """A TrainingOutcome with the files that can be fetched now, as JSON."""

    outcome: Tensors


class PublishRun(Request[RunListed], tag="studies/publish-run", reveals=Reveals.NOTHING):
    """Publish the run so far of this stopped job."""

    job: str


class StoppedJobs:
    """The role that publishes such runs at a site, and fetches them at any party."""

    def __init__(self, node: Node, children: JobChildren, store: JobStore, federation: Federation) -> None:
        self._node = node
        self._children = children
        self._store = store
        self._federation = federation
        self._publishing = asyncio.Lock()  # each one has a model in memory
        node.add(self)

    @AskSteps.handler
    async def tell_steps(self, request: AskSteps, peer: Peer) -> StepsMade:
        return StepsMade(await self._own_steps(await self._record_for(request.job, peer)))

    @PublishRun.handler
    async def list_run(self, request: PublishRun, peer: Peer) -> RunListed:
        outcome = await self._publish(await self._record_for(request.job, peer))
        return RunListed(bulk(msgspec.json.encode(outcome)))

    async def _record_for(self, job_id: str, peer: Peer) -> JobRecord:
        record = self._store.records.get(job_id)
        if record is None or not record.gets_result(peer.id):
            raise CourseError("only the sites and the submitter of a job get its run")
        with suppress(TimeoutError):
            async with asyncio.timeout(_NEWS_SECONDS):
                await record.ended.wait()
        if not self.gives_run(record):
            raise CourseError("this job gives no run: it is not over, or a site has refused it or withdrawn")
        return record

    def gives_run(self, record: JobRecord) -> bool:
        """Whether a job has stopped, and all its sites still stand behind it. A removed one counts as withdrawn."""
        return record.is_stopped and set(record.job.sites).isdisjoint(self._federation.removed)

    async def _own_steps(self, record: JobRecord) -> int:
        await self._children.await_end(record.id)
        if (record.folder / REMOVED).exists():
            return 0
        return await asyncio.to_thread(steps_in, record.folder / CHILD)

    async def _publish(self, record: JobRecord) -> TrainingOutcome:
        require_run(record, self._node.name)
        plan = load(record.folder / PLAN, ScriptPlan)
        if plan is None:
            raise CourseError("this site has no run of that job")
        async with self._publishing:
            return await asyncio.to_thread(
                publish_runs, record.folder / CHILD, record.folder / PUBLISHED, plan, is_stopped=True
            )

    async def fetch(self, record: JobRecord) -> Path:
        """The folder with the run so far. Raises ConfigError and CourseError."""
        name = f"job {record.id[:8]}"
        folder = record.folder / PUBLISHED
        require(self.gives_run(record), f"{name} gives no model, since a site has refused it or withdrawn")
        following = continuation_of(record, self._store.records.values())
        if following is not None and not following.is_accepted:  # the sites still have the run under this id
            following = None
        steps = {} if following else await self._steps_by_site(record)
        furthest = max(steps, key=lambda site: (steps[site], site == self._node.id), default=None)
        if furthest is not None and steps[furthest]:
            await self._take(record, furthest)
        elif not fetched_runs(folder):  # otherwise an earlier fetch has all that there is
            if following:
                raise CourseError(f"{name} was continued as job {following.id[:8]}; fetch that one")
            if not steps:
                raise CourseError(f"no site of {name} answers; try again later")
            raise CourseError(f"no site that answers has a result of {name}")
        return folder

    async def _steps_by_site(self, record: JobRecord) -> dict[str, int]:
        """Of the sites that answer."""
        found = {}
        for site in record.job.sites:
            if site == self._node.id:
                found[site] = await self._own_steps(record)
            elif self._node.peer(site).connected:
                with suppress(LinkError, RemoteError):
                    found[site] = (await self._node.peer(site).ask(AskSteps(record.id))).steps
        return found

    async def _take(self, record: JobRecord, site: str) -> None:
        if site == self._node.id:
            await self._publish(record)
            return
        holder = self._node.peer(site)
        try:
            listed = await holder.ask(PublishRun(record.id))
            outcome = msgspec.json.decode(bytes_of(listed.outcome), type=TrainingOutcome)
            await download(holder, record.id, outcome, record.folder / PUBLISHED)
        except (LinkError, msgspec.DecodeError) as error:
            name = self._federation.name_of(site)
            raise CourseError(f"the run cannot be fetched from {name} ({error}); try again") from error
