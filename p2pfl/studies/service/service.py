"""The service of a standing site: it follows the federation, starts its part in each job, and answers its user."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from p2pfl.course.run_files import SITE_STATE
from p2pfl.course.runs.fetched_scripts import ScriptOrigin
from p2pfl.course.shape import CourseShape
from p2pfl.errors import CourseError, require, unknown
from p2pfl.node.node import Node
from p2pfl.studies.consent.consent import SiteConsent
from p2pfl.studies.consent.review import (
    course_of,
)
from p2pfl.studies.consent.site_studies import SiteStudies
from p2pfl.studies.jobs.jobs import (
    EXPIRES_SECONDS,
    DataOffer,
    JobView,
    LeftOut,
    PublishedData,
    SignedText,
    SiteView,
    StudyJob,
)
from p2pfl.studies.jobs.runner import JobRunner
from p2pfl.studies.jobs.same_question import question_key
from p2pfl.studies.jobs.script_request import ScriptRequest, is_script, offered_name, script_sites
from p2pfl.studies.jobs.standing_aside import (
    latest,
    successor_of,
    without,
)
from p2pfl.studies.jobs.store import JobRecord, JobStore, StudyRecord
from p2pfl.studies.rows.erasure import erase_traces
from p2pfl.studies.rows.served_data import ServedData
from p2pfl.studies.runners.children import JobChildren
from p2pfl.studies.runners.script_jobs import ScriptJobs
from p2pfl.studies.runners.script_progress import ScriptProgressBook
from p2pfl.studies.runners.stopped_jobs import StoppedJobs
from p2pfl.studies.runners.table_jobs import TableJobs
from p2pfl.studies.runners.training_jobs import TrainingJobs
from p2pfl.studies.scripts.continuation import continuation_of
from p2pfl.studies.scripts.job_pruning import prune_ended_jobs
from p2pfl.studies.scripts.served_script import ServedScript
from p2pfl.studies.service.job_flow import JobFlow, SiteParts
from p2pfl.studies.service.job_views import JobViews
from p2pfl.studies.sites.exchange import JobExchange
from p2pfl.studies.sites.federation import Federation
from p2pfl.studies.sites.site_file import read_site_file
from p2pfl.studies.sites.submission import chosen_of, offers_of, planned_job

__all__ = ["SiteService"]

_LOOK_SECONDS = 1.0  # expiries and invitations cause no event
_CATCH_UP_SECONDS = 10.0  # after a start, to hear of results before jobs count as expired or stranded
_MAX_EXPIRY_SECONDS = 366 * 86400
_CONSENT = " consent"  # after the id of a job, in the name of a task
_CALLS = (
    "sites", "submit", "submit_script", "continue_job", "jobs", "job", "wait", "result", "fetch", "result_notes",
    "approve", "refuse", "cancel", "publish",
)  # fmt: skip


class SiteService:
    """Serves the data of a folder on a node with an AccessGuard. SiteClient describes the methods for its user."""

    def __init__(
        self,
        node: Node,
        folder: Path,
        ledgers: Path,
        appoint: Callable[[str, tuple[str, ...]], None],
        now: Callable[[], float] = time.time,
    ) -> None:
        """`appoint`: see Federation. Raises ConfigError and JournalError."""
        self.node, self.site, self._now = node, read_site_file(folder), now
        self.store = JobStore(folder / SITE_STATE, node.id)
        self.data = {name: ServedData(name, rules, folder, ledgers) for name, rules in self.site.data.items()}
        scripts = (ServedScript(name, rules, folder, ledgers) for name, rules in self.site.scripts.items())
        self.scripts = {script.name: script for script in scripts}
        self.federation = Federation(node, self.site, folder / SITE_STATE / "members.json", appoint)
        self.exchange = JobExchange(node, self.store, self.federation, self._changed, now)
        self.tables = TableJobs(self.data, self.store, self.federation)
        self.consent = SiteConsent(self.store, self.federation, now)
        self.studies = SiteStudies(self.store, self.exchange, self.federation, self.data, now)
        children = JobChildren(node, self.site.training, self.store)
        self.trainings = TrainingJobs(node, children, self.data, self.store)
        self.script_jobs = ScriptJobs(node, children, self.store)
        self.calls: dict[str, Callable[..., Awaitable[Any]]] = {name: getattr(self, name) for name in _CALLS}
        self._stopped = StoppedJobs(node, children, self.store, self.federation)
        self._progress = ScriptProgressBook(node, children, self.store)
        self.calls["curves"] = self.script_jobs.curves
        self.calls["propose"] = self.studies.propose
        self.report: Callable[[JobView], None] = lambda view: None
        """Gets each job that has ended, and each job or study that has begun to wait for a person."""
        self._open = {each.id: each for each in self.store.records.values() if each.ending is None}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._views = JobViews(node.id, self.store, self.federation, self.studies, self._progress)
        parts = SiteParts(
            node, self.store, self.data, self.federation, self.exchange, self.studies, self.consent, self._views,
            self.scripts, self.script_jobs,
        )  # fmt: skip
        self._flow = JobFlow(parts, self._runner, lambda record: self.report(self._views.of(record)))
        self._next_look_at_scripts = 0.0
        self._renew_offers()
        node.add(self.exchange, self.tables)

    async def run(self) -> None:
        """Serve until this is cancelled. Raises JournalError if the disk fails."""
        node, caught_up = self.node, self._now() + _CATCH_UP_SECONDS
        federation, refreshed = self.federation, None
        overdue = {each.id for each in self._open.values() if each.job.expires <= self._now()}
        self._resume()
        self._tasks["pruning"] = asyncio.create_task(prune_ended_jobs(self.store, busy=self._tasks))
        try:
            while True:
                seen = node.changes
                self._offer_edited_scripts()
                facts = (int(self._now()), node.relations, self._offers, *node.members, *federation.profiles.values())
                self.exchange.greet(everybody=facts != refreshed and federation.refresh(self._offers))
                refreshed = facts
                for job_id in [job_id for job_id, task in self._tasks.items() if task.done()]:
                    with suppress(asyncio.CancelledError):
                        self._tasks.pop(job_id).result()
                for record in list(self._open.values()):
                    self._follow(record, was_overdue=record.id in overdue, has_caught_up=self._now() >= caught_up)
                with suppress(TimeoutError):
                    async with asyncio.timeout(_LOOK_SECONDS):
                        await node.change(seen)
        finally:
            for task in self._tasks.values():
                task.cancel()
            if self._tasks:
                await asyncio.wait(self._tasks.values())

    def _resume(self) -> None:
        for member, addresses in self.federation.kept.addresses.items():
            for address in addresses:
                self.node.dialler.want_address(address, heard=True, owner=member)
        for record in list(self.store.records.values()):
            self._ask_the_others(record)  # the service may have stopped just before that

    # -- a job's way -----------------------------------------------------------------------------------------------

    def _follow(self, record: JobRecord, *, was_overdue: bool, has_caught_up: bool) -> None:
        """End an open job that cannot go on, or begin this site's part. `was_overdue`: when the service started."""
        if self.studies.has_lost_its_study(record):
            self._flow.say(record, "cancelled", "the study has ended there; ask again, as a single job")
        elif removed := self._views.removed_from(record):
            if has_caught_up:
                why = f"the job needs {', '.join(removed)}, which the federation has removed; ask again"
                self._flow.say(record, "cancelled", why)
        elif self._now() < record.job.expires:
            self._begin(record)
        elif has_caught_up or not was_overdue:
            waits = "; ".join(f"{site} {why}" for site, why in self._views.waits(record).items())
            self._flow.say(record, "expired", waits or "it was still running")

    def _begin(self, record: JobRecord) -> None:
        is_due = self.node.id in record.job.sites and record.id not in self._tasks
        if not record.parties - record.job.absent <= self.federation.members:
            return
        if is_due:
            self._tasks[record.id] = asyncio.create_task(self._flow.take_part(record))
        if self._views.owes_consent(record) and record.id + _CONSENT not in self._tasks:
            self._tasks[record.id + _CONSENT] = asyncio.create_task(self._flow.give_consent(record))

    def _changed(self, record: JobRecord | StudyRecord) -> None:
        if isinstance(record, StudyRecord):
            self.studies.announce(record, self.report)
        elif record.ending is None:
            self._open[record.id] = record
        elif self._open.pop(record.id, None):
            if record.id in self._tasks and (record.state != "done" or not record.is_accepted):
                self._tasks[record.id].cancel()
            self._renew_offers()
            self._ask_the_others(record)
            self.report(self._views.of(record))
        self.node.notify_change()

    def _ask_the_others(self, record: JobRecord) -> None:
        """If a site has stood aside from a job of this member, submit it again without that site."""
        is_due = record.state == "aside" and record.job.submitter == self.node.id
        if is_due and successor_of(record, self.store.records.values()) is None:
            self.exchange.spread(record)  # first, so that no site counts the old job as one that may be answered
            signed = SignedText.of(without(record, self._now()), self.federation.signer)
            self._changed(following := self.store.add(signed, self._now()))
            self.exchange.spread(following)

    def _renew_offers(self) -> None:
        served: tuple[ServedData | ServedScript, ...] = (*self.data.values(), *self.scripts.values())
        self._offers = tuple(each.offer() for each in served)

    def _offer_edited_scripts(self) -> None:
        """A job names the digest that a site offers, so an edit must reach the submitters without a restart."""
        if self._now() >= self._next_look_at_scripts:
            self._next_look_at_scripts = self._now() + _LOOK_SECONDS
            if any(script.is_edited for script in self.scripts.values()):
                self._renew_offers()

    @property
    def offers(self) -> tuple[DataOffer, ...]:
        """The data sets and the scripts of this site, as other members see them."""
        return self._offers

    def _runner(self, tables: dict[str, Any]) -> JobRunner:
        return self.tables if CourseShape(tables).flow == "tables" else self.trainings

    # -- for the site's user ---------------------------------------------------------------------------------------

    async def sites(self) -> list[SiteView]:
        return self.federation.views()

    async def submit(
        self,
        tables: dict[str, Any],
        data: str,
        expires_seconds: float = EXPIRES_SECONDS,
        at: Sequence[str] = (),
        study: str = "",
    ) -> str:
        _check_expiry(expires_seconds)
        require(not data.endswith(".py"), f"{data} is a script, and takes no course; use --script in place of --data")
        rules, shape, now = self.site.data.get(data), CourseShape(tables), self._now()
        serving, name_of = offers_of(self.federation, data, rules.partners if rules else None), self.federation.name_of
        offers = {site: serving[site] for site in chosen_of(at, {site: name_of(site) for site in serving})}
        code = rules.policy.code if rules else ()
        course, lacking = await asyncio.to_thread(planned_job, tables, offers, self._runner(tables), code, name_of)
        left_out = (*lacking, *(LeftOut(site, "not_chosen") for site in serving if site not in offers))
        offers = {site: offer for site, offer in offers.items() if site not in (each.site for each in lacking)}
        versions, revision = tuple(each.version for each in offers.values()), shape.entry.revision
        job = StudyJob(course, data, tuple(offers), versions, self.node.id, revision, now, now + expires_seconds)
        job = msgspec.structs.replace(job, left_out=left_out, study=self.studies.own_id(study, data))
        course_of(job, code)
        for old in self.store.records.values():
            # Only own courses are read here: that of a peer may have any shape.
            if (old.job.submitter, old.job.data) != (job.submitter, data) or _question_of(old.job) != _question_of(job):
                continue
            last = latest(old, self.store.records.values())
            if last.wants_rare_cells:
                job = msgspec.structs.replace(job, rare_cells=True)
            is_open = last.ending is None and now < last.job.expires and not self._views.removed_from(last)
            if last.state == "done" or (is_open and last.job.study == job.study):
                return last.id
        return self._add(job)

    async def submit_script(
        self, script: str, words: Sequence[str], expires_seconds: float = EXPIRES_SECONDS, at: Sequence[str] = ()
    ) -> str:
        """A script's files have no version, so an equal job is not the same question, and runs again."""
        _check_expiry(expires_seconds)
        name = offered_name(script)
        views = self.federation.views()
        own = self.scripts.get(name)
        if own is not None and own.rules.partners is not None and not at:  # as for data, it asks only its partners
            partners = self.federation.ids_of(own.rules.partners)
            views = [view for view in views if view.is_own or view.id in partners]
        offers = script_sites(views, name, at)
        request = ScriptRequest.of(words, offers, [self.federation.name_of(site) for site in offers])
        return self._add_script(request, name, tuple(offers), expires_seconds)

    async def continue_job(self, job_id: str, expires_seconds: float = EXPIRES_SECONDS) -> str:
        _check_expiry(expires_seconds)
        named = self.store.find(job_id)
        job = named.job
        require(is_script(job.tables), f"job {named.id[:8]} has no script; submit its course again")
        require(job.submitter == self.node.id, f"job {named.id[:8]} is not yours; ask its submitter to continue it")
        # Any job of a run stands for the latest one, also an attempt to continue it that a site has turned down.
        first = self.store.records[ScriptRequest.read(job).first_job(named.id)]
        record = continuation_of(first, self.store.records.values()) or first
        name = f"job {record.id[:8]}"
        if record.ending is None:  # the same command again, as after Ctrl-C
            return record.id
        subject = name if record is named else f"job {named.id[:8]} was continued as {name}, which"
        require(record.state != "done", f"{subject} is done; for more rounds, submit a new job")
        require(
            self._stopped.gives_run(record),
            f"{name} has never begun, or a site has refused it or withdrawn; submit a new job",
        )
        former = ScriptRequest.read(record.job)
        offers = script_sites(self.federation.views(), job.data, job.sites)
        digests = tuple(offers[site].digest for site in job.sites)
        request = msgspec.structs.replace(former, digests=digests, continues=(*former.continues, record.id))
        return self._add_script(request, job.data, job.sites, expires_seconds)

    def _add_script(self, request: ScriptRequest, name: str, sites: tuple[str, ...], expires_seconds: float) -> str:
        now = self._now()
        job = StudyJob(request.course, name, sites, (0,) * len(sites), self.node.id, 0, now, now + expires_seconds)
        left_out = tuple(LeftOut(site, "not_chosen") for site in self.federation.offers(name) if site not in sites)
        return self._add(msgspec.structs.replace(job, left_out=left_out))

    def _add(self, job: StudyJob) -> str:
        while (signed := SignedText.of(job, self.federation.signer)).id in self.store.records:  # the clock stood still
            job = msgspec.structs.replace(job, created=job.created + 0.001)
        self._changed(record := self.store.add(signed, self._now()))
        self.exchange.spread(record)
        return record.id

    async def jobs(self) -> list[JobView]:
        for record in list(self._open.values()):
            await self._progress.refresh(record)
        return self.studies.among([self._views.of(record) for record in self.store.records.values()])

    async def job(self, job_id: str) -> JobView:
        study = self.store.find_study(job_id)
        return self.studies.view(study) if study else await self._present_view(self.store.find(job_id))

    async def _present_view(self, record: JobRecord) -> JobView:
        await self._progress.refresh(record)
        return self._views.of(record)

    async def wait(self, job_id: str, seconds: float | None = None) -> JobView:
        record, records = self.store.find(job_id), self.store.records.values()
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while (record := latest(record, records)).ending is None:
                    await record.ended.wait()
        return await self._present_view(record)

    async def result(self, job_id: str) -> bytes:
        if (view := await self.wait(job_id, 0)).state != "done":
            why = view.reason or "; ".join(f"{site} {why}" for site, why in view.waits_for.items())
            raise CourseError(f"job {view.id[:8]} has no result ({view.state}){why and ': '}{why}")
        is_told = self.store.records[view.id].gets_result(self.node.id)
        require(is_told, f"job {view.id[:8]} has left this site out; ask its submitter for the result")
        return self.store.records[view.id].result_file.read_bytes()

    async def fetch(self, job_id: str) -> str:
        record = self.store.find(job_id)
        has_stopped = is_script(record.job.tables) and record.ending is not None and record.state != "done"
        if has_stopped and record.is_accepted and record.gets_result(self.node.id):
            return str(await self._stopped.fetch(record))
        return await self.trainings.fetch(job_id)

    async def result_notes(self, job_id: str) -> tuple[ScriptOrigin, tuple[str, ...]]:
        record = self.store.find(job_id)
        await self._progress.refresh(record)
        return self._views.result_notes(record)

    async def approve(self, job_id: str) -> JobView:
        if study := self.store.find_study(job_id):
            return self.studies.approve(study)
        await self._flow.approve(record := self.store.find(job_id))
        return self._views.of(record)

    async def refuse(self, job_id: str) -> JobView:
        if study := self.store.find_study(job_id):
            return self.studies.refuse(study)
        self._flow.refuse(record := self.store.find(job_id))
        return self._views.of(record)

    async def cancel(self, job_id: str) -> JobView:
        if study := self.store.find_study(job_id):
            return self.studies.end(study)
        record = latest(self.store.find(job_id), self.store.records.values())
        self._flow.say(record, "cancelled", "a person has cancelled the job")
        return self._views.of(record)

    async def publish(self, data: str, erase: bool = False) -> PublishedData:
        if data not in self.data:
            raise unknown("the data set", data, self.data)
        async with self._flow.deciding:
            served, before = self.data[data], self.data[data].version
            notes = await asyncio.to_thread(served.publish)
            own = [each for each in self.store.records.values() if each.job.data == data]
            own = [each for each in own if self.node.id in each.job.sites]
            if served.version != before:
                self.store.audit("published", data=data, version=served.version)
                for record in own:
                    self._flow.say(record, "refused", f"it has published a new version of {data}; submit again")
            self._renew_offers()
            self.node.notify_change()
            if erase:
                notes += served.erase_earlier()
                erase_traces(own, served.dictionary)
                self.tables.forget()
                self.store.audit("erased", data=data, version=served.version)
        return PublishedData(**msgspec.structs.asdict(served.offer()), notes=tuple(notes))


def _check_expiry(seconds: object) -> None:
    is_span = isinstance(seconds, int | float) and 0 < seconds <= _MAX_EXPIRY_SECONDS
    require(is_span, f"the expiry is {seconds!r} seconds; give a span above 0, and of at most a year")


def _question_of(job: StudyJob) -> tuple[object, ...]:
    """All that decides the answer to a job."""
    return question_key(job.course), job.data, job.sites, job.versions, job.submitter, job.revision
