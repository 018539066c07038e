"""The service of a standing site: it takes each job from its arrival to its end, and answers the site's user."""

from __future__ import annotations

import asyncio
import hashlib
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from p2pfl.app.course.run_files import SITE_STATE
from p2pfl.app.course.shape import CourseShape
from p2pfl.errors import ConfigError, CourseError, P2pflError, PolicyError, require, unknown
from p2pfl.node.node import Node
from p2pfl.studies.consent import LEFT_OUT_TERMS, OWN_TOTALS, SiteConsent, allows_lone_categories
from p2pfl.studies.design_holds import DesignHolds
from p2pfl.studies.erasure import erase_traces
from p2pfl.studies.exchange import JobExchange
from p2pfl.studies.federation import Federation
from p2pfl.studies.jobs import (
    EXPIRES_SECONDS,
    JobView,
    LeftOut,
    PublishedData,
    SignedText,
    SiteDecision,
    SiteView,
    StudyJob,
)
from p2pfl.studies.review import (
    JobReview,
    OpenRefusal,
    check_offer,
    course_of,
    member_objections,
    party_terms,
    review_course,
)
from p2pfl.studies.runner import JobRunner
from p2pfl.studies.same_question import question_key
from p2pfl.studies.served_data import ServedData
from p2pfl.studies.site_file import read_site_file
from p2pfl.studies.site_studies import SiteStudies, StudyRuling
from p2pfl.studies.standing_aside import (
    StandsAside,
    latest,
    reason_of,
    reasons_of,
    refusal_of,
    successor_of,
    too_few_left,
    without,
)
from p2pfl.studies.store import JobRecord, JobStore, StudyRecord
from p2pfl.studies.submission import chosen_of, offers_of, planned_job
from p2pfl.studies.table_jobs import NeedsRareCells, NoResult, TableJobs
from p2pfl.studies.training_jobs import TrainingJobs
from p2pfl.text import one_line

__all__ = ["SiteService"]

log = logging.getLogger("p2pfl.app")
_LOOK_SECONDS = 1.0  # expiries and invitations cause no event
_CATCH_UP_SECONDS = 10.0  # after a start, to hear of results before jobs count as expired
_MAX_EXPIRY_SECONDS = 366 * 86400
_MAX_REASON = 1000
_CONSENT = " consent"  # after the id of a job, in the name of a task
_DETAILS = "`p2pfl jobs show` at that site has the details"
_USUAL_CAUSES = (
    " (usual causes: too few rows meet data.where, as with a misspelt value; or the job takes a column of texts for "
    "numbers, so compare it with a label)"
)
_CALLS = ("sites", "submit", "jobs", "job", "wait", "result", "approve", "refuse", "cancel", "publish")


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
        self.federation = Federation(node, self.site, folder / SITE_STATE / "members.json", appoint)
        self.exchange = JobExchange(node, self.store, self.federation, self._changed, now)
        self.tables = TableJobs(self.data, self.store, self.federation)
        self.consent = SiteConsent(self.store, self.federation, now)
        self.studies = SiteStudies(self.store, self.exchange, self.federation, self.data, now)
        self.trainings = TrainingJobs(node, self.site.training, self.data, self.store)
        self.calls: dict[str, Callable[..., Awaitable[Any]]] = {name: getattr(self, name) for name in _CALLS}
        self.calls["fetch"] = self.trainings.fetch
        self.calls["propose"] = self.studies.propose
        self.report: Callable[[JobView], None] = lambda view: None
        """Gets each job that has ended, and each job or study that has begun to wait for a person."""
        self._open = {each.id: each for each in self.store.records.values() if each.ending is None}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._deciding = asyncio.Lock()  # a yes changes what the next job is compared with
        self._holds = DesignHolds(self.data, self.studies, self._deciding, self._say, self._report)
        self._renew_offers()
        node.add(self.exchange, self.tables)

    async def run(self) -> None:
        """Serve until this is cancelled. Raises JournalError if the disk fails."""
        node, caught_up = self.node, self._now() + _CATCH_UP_SECONDS
        federation, refreshed = self.federation, None
        overdue = {each.id for each in self._open.values() if each.job.expires <= self._now()}
        self._resume()
        try:
            while True:
                seen = node.changes
                facts = (int(self._now()), node.relations, self._offers, *node.members, *federation.profiles.values())
                self.exchange.greet(everybody=facts != refreshed and federation.refresh(self._offers))
                refreshed = facts
                for job_id in [job_id for job_id, task in self._tasks.items() if task.done()]:
                    with suppress(asyncio.CancelledError):
                        self._tasks.pop(job_id).result()
                for record in list(self._open.values()):
                    if self.studies.has_lost_its_study(record):
                        self._say(record, "cancelled", "the study has ended there; ask again, as a single job")
                    elif self._now() < record.job.expires:
                        self._begin(record)
                    elif record.id not in overdue or self._now() >= caught_up:
                        waits = "; ".join(f"{site} {why}" for site, why in self._waits(record).items())
                        self._say(record, "expired", waits or "it was still running")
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

    def _begin(self, record: JobRecord) -> None:
        is_due = self.node.id in record.job.sites and record.id not in self._tasks
        if not record.parties - record.job.absent <= self.federation.members:
            return
        if is_due:
            self._tasks[record.id] = asyncio.create_task(self._take_part(record))
        if self._owes_consent(record) and record.id + _CONSENT not in self._tasks:
            self._tasks[record.id + _CONSENT] = asyncio.create_task(self._give_consent(record))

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
            self.report(self._view(record))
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
        self._offers = tuple(data.offer() for data in self.data.values())

    def _runner(self, tables: dict[str, Any]) -> JobRunner:
        return self.tables if CourseShape(tables).flow == "tables" else self.trainings

    async def _take_part(self, record: JobRecord) -> None:
        try:
            standing = self.studies.standing(record)
            review = await self._decide(record)
            while not record.is_accepted:
                if self.node.id in record.keys or standing == self.studies.standing(record):
                    await self.node.change()
                else:
                    standing = self.studies.standing(record)
                    review = await self._decide(record)
            if record.ending is None:
                local = replace(review.local, keys=record.keys, policy=self.studies.policy(record, review.local.policy))
                local = replace(local, consent=partial(self._await_consent, record))
                if review.sets is not None:
                    local = replace(local, admit=partial(self._holds.admit, record, review))
                result = await self._runner(record.job.tables).run(local)
                if record.job.leader == self.node.id:
                    self._say(record, "done", result=result)
            await record.ended.wait()
        except Exception as error:  # noqa: BLE001 - no job may stop the service
            self._fail(record, error)

    async def _decide(self, record: JobRecord) -> JobReview:
        """Say yes, or ask a person. After a restart, the rules that bind are checked again. Raises what refuses."""
        async with self._deciding:
            data = check_offer(record.job, self.node.id, self.data)
            objections = tuple(member_objections(record, data, self.federation, self.store.records.values()))
            runner = self._runner(record.job.tables)
            review = await asyncio.to_thread(review_course, self.node, record, data, runner)
            if self.node.id in record.keys or record.ending is not None:
                if self.studies.ruling(record, review.local.config, review.lifts).is_held(record):
                    raise OpenRefusal("its policy has become stricter since it agreed; submit again")
                return review
            await asyncio.to_thread(self.consent.check_groups, record, data)
            needs, of_sites = self.consent.needs(record, data, review.local.config)
            ruling = self.studies.ruling(record, review.local.config, (*objections, *of_sites, *review.objections))
            terms = (*ruling.terms, *party_terms(record.job, self.federation.name_of, runner), *review.terms)
            if not ruling.is_held(record):
                if review.sets is not None:
                    data.rows.add(review.sets)
                self._say(record, "yes", key=review.key, needs=needs, terms=terms, **ruling.notes(record))
            else:
                self._ask(record, ruling, terms=terms, objections=ruling.texts)
            return review

    def _ask(self, record: JobRecord, ruling: StudyRuling, **notes: Any) -> None:
        """Hold a job for a person, who approves either the job or its study."""
        if ruling.defers:
            self.studies.bring_up(record)
        self._say(record, "asks", ruling.reason, defers=ruling.defers, **notes)
        self.report(self._view(record))

    def _report(self, record: JobRecord) -> None:
        self.report(self._view(record))

    def _owes_consent(self, record: JobRecord) -> bool:
        """Whether another yes depends on this site's consent. A site in the job first decides on the job itself."""
        own = self.node.id
        has_decided = own in record.keys or own in record.job.absent
        return record.ending is None and has_decided and own in record.needed - record.consenting

    async def _await_consent(self, record: JobRecord) -> None:
        self._say(record, "finds_lone")
        while not record.needed <= record.consenting:
            await self.node.change()

    async def _give_consent(self, record: JobRecord) -> None:
        """Consent as soon as an approved study or a person allows it."""
        try:
            async with self._deciding:
                data, config = await asyncio.to_thread(self.consent.review, record, self.data)
            while self._owes_consent(record):
                stored, seen = record.stored, self.node.changes
                ruling = self.studies.ruling(record, config, (OWN_TOTALS,))
                if not ruling.is_held(record) or allows_lone_categories(record, data):
                    self._say(record, "consents", within=stored.within or ruling.within)
                elif OWN_TOTALS.text not in stored.objections:
                    terms = stored.terms or LEFT_OUT_TERMS
                    self._ask(record, ruling, terms=terms, objections=(*stored.objections, OWN_TOTALS.text))
                else:
                    await self.node.change(seen)
        except Exception as error:  # noqa: BLE001 - no job may stop the service
            self._fail(record, error)

    def _stand_aside(self, record: JobRecord, error: StandsAside) -> None:
        """Let the question go on without this site, or else refuse it with a cure."""
        job, why, name_of = record.job, error.why, self.federation.name_of
        fewest = self._runner(job.tables).fewest_sites(CourseShape(job.tables), len(job.sites))
        if self.node.id in job.absent or job.left_out is None:
            self._say(record, "refused", refusal_of(why), objections=(str(error),))
        elif len(job.sites) > fewest:
            self._say(record, "aside", reason_of(why), aside=why, objections=(str(error),))
        else:
            reason = too_few_left([why, *job.left_out], fewest, name_of)
            self._say(record, "refused", reason, objections=(str(error),))

    def _fail(self, record: JobRecord, error: Exception) -> None:
        """End a job. The text of an error may quote the data, so others get it only if it was written for them."""
        if isinstance(error, StandsAside):
            self._stand_aside(record, error)
            return
        if isinstance(error, (OpenRefusal, NoResult)):
            reason = str(error)
        elif isinstance(error, PolicyError):
            reason = f"the job breaks these rules of its policy: {', '.join(error.rules)}; {_DETAILS}"
        elif not isinstance(error, P2pflError | OSError | MemoryError):
            reason = f"the code of p2pfl has failed ({type(error).__name__}); please report this with that site's log"
        else:
            reason = f"it cannot run the course on its data ({type(error).__name__}); {_DETAILS}"
            reason += _USUAL_CAUSES * isinstance(error, ConfigError)
        if not isinstance(error, P2pflError):
            log.error("job %s has failed", record.id[:8], exc_info=error)
        answer = "refused" if isinstance(error, PolicyError) else "failed"
        objections = tuple(str(error).splitlines())
        self._say(record, answer, reason, wants_rare_cells=isinstance(error, NeedsRareCells), objections=objections)

    def _say(  # noqa: PLR0913 - the fields of a decision
        self,
        record: JobRecord,
        answer: Any,
        reason: str = "",
        key: str = "",
        result: bytes = b"",
        needs: tuple[str, ...] = (),
        aside: LeftOut | None = None,
        *,
        wants_rare_cells: bool = False,
        **notes: object,
    ) -> None:
        """Sign, store and spread a decision, unless the job has ended."""
        if record.ending is None:
            digest = hashlib.sha256(result).hexdigest() if answer == "done" else ""
            decision = SiteDecision(
                record.id, self.node.id, answer, reason[:_MAX_REASON], key, digest, needs, aside, wants_rare_cells
            )
            self.exchange.enter(record, [SignedText.of(decision, self.federation.signer)], result, **notes)
            self.exchange.spread(record)

    def _waits(self, record: JobRecord) -> dict[str, str]:
        waits, federation = {}, self.federation
        awaited = {*record.job.sites, *record.needed - record.consenting}
        for member in sorted({record.job.submitter, *awaited}) if record.ending is None else ():
            if member not in federation.members:
                waits[member] = "is no member"
            elif member in awaited and not federation.is_online(member):
                waits[member] = "is offline"
            elif (member in record.job.sites and member not in record.keys) or record.is_paused_at(member):
                waits[member] = self.studies.awaited_approval(record, member) or "has not decided"
            elif member in record.needed - record.consenting:
                waits[member] = "must consent, as the answer can show its own totals"
        return {federation.name_of(member): why for member, why in waits.items()}

    def _is_held(self, record: JobRecord) -> bool:
        if record.stored.is_paused:
            return record.ending is None and not {*record.stored.objections} <= {*record.stored.approved}
        if self._owes_consent(record):
            return OWN_TOTALS.text in record.stored.objections and OWN_TOTALS.text not in record.stored.approved
        is_undecided = self.node.id in record.job.sites and self.node.id not in record.keys
        return record.ending is None and is_undecided and record.has_said(self.node.id, "asks")

    def _view(self, record: JobRecord) -> JobView:
        job, ending, name_of = record.job, record.ending, self.federation.name_of
        reason, tables = one_line(ending.reason) if ending else "", job.tables
        if ending is not None and ending.answer not in ("done", "expired"):
            reason = f"{name_of(ending.site)}: {reason}"
        following = successor_of(record, self.store.records.values())
        return JobView(
            id=record.id, state=record.state, method=one_line(CourseShape(tables).algorithm), data=one_line(job.data),
            submitter=name_of(job.submitter), sites=tuple(map(name_of, job.sites)), created=job.created,
            expires=job.expires, reason=reason, waits_for=self._waits(record), wants_rare_cells=record.wants_rare_cells,
            needs_approval=self._is_held(record) and not self.studies.stands_in_for(record),
            objections=record.stored.objections, terms=record.stored.terms, course=tables, folder=str(record.folder),
            left_out=reasons_of(job, name_of), replaced_by=following.id if following else "",
        )  # fmt: skip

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
        is_span = isinstance(expires_seconds, int | float) and 0 < expires_seconds <= _MAX_EXPIRY_SECONDS
        require(is_span, f"the expiry is {expires_seconds!r} seconds; give a span above 0, and of at most a year")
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
            if old.job.submitter != job.submitter or _question_of(old.job) != _question_of(job):
                continue
            last = latest(old, self.store.records.values())
            if last.wants_rare_cells:
                job = msgspec.structs.replace(job, rare_cells=True)
            is_open = last.ending is None and now < last.job.expires
            if last.state == "done" or (is_open and last.job.study == job.study):
                return last.id
        while (signed := SignedText.of(job, self.federation.signer)).id in self.store.records:  # the clock stood still
            job = msgspec.structs.replace(job, created=job.created + 0.001)
        self._changed(record := self.store.add(signed, now))
        self.exchange.spread(record)
        return record.id

    async def jobs(self) -> list[JobView]:
        return self.studies.among([self._view(record) for record in self.store.records.values()])

    async def job(self, job_id: str) -> JobView:
        study = self.store.find_study(job_id)
        return self.studies.view(study) if study else self._view(self.store.find(job_id))

    async def wait(self, job_id: str, seconds: float | None = None) -> JobView:
        record, records = self.store.find(job_id), self.store.records.values()
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while (record := latest(record, records)).ending is None:
                    await record.ended.wait()
        return self._view(record)

    async def result(self, job_id: str) -> bytes:
        if (view := await self.wait(job_id, 0)).state != "done":
            why = view.reason or "; ".join(f"{site} {why}" for site, why in view.waits_for.items())
            raise CourseError(f"job {view.id[:8]} has no result ({view.state}){why and ': '}{why}")
        is_told = self.store.records[view.id].gets_result(self.node.id)
        require(is_told, f"job {view.id[:8]} has left this site out; ask its submitter for the result")
        return self.store.records[view.id].result_file.read_bytes()

    async def approve(self, job_id: str) -> JobView:
        if study := self.store.find_study(job_id):
            return self.studies.approve(study)
        if self._owes_consent(record := self.store.find(job_id)):
            self._require_held(record)
            self.store.audit("approved", job=record.id, objections=(OWN_TOTALS.text,))
            self._say(record, "consents", approved=(*record.stored.approved, OWN_TOTALS.text))
        elif record.stored.is_paused and self._is_held(record):
            self.store.audit("approved", job=record.id, objections=record.stored.objections)
            record.change(approved=(*record.stored.approved, *record.stored.objections))
            self.node.notify_change()
        elif self.node.id not in {*record.keys, *record.consenting}:
            self._require_held(record)
            self.store.audit("approved", job=record.id, objections=record.stored.objections)
            record.change(approved=record.stored.objections)
            try:
                await self._decide(record)
            except P2pflError as error:
                self._fail(record, error)
            new = "; ".join(each for each in record.stored.objections if each not in record.stored.approved)
            require(not self._is_held(record), f"job {record.id[:8]} has a new objection ({new}); decide again")
        return self._view(record)

    async def refuse(self, job_id: str) -> JobView:
        if study := self.store.find_study(job_id):
            return self.studies.refuse(study)
        if (record := self.store.find(job_id)).state != "refused":
            self._require_held(record)
            self._say(record, "refused", "a person has refused the job")
        return self._view(record)

    def _require_held(self, record: JobRecord) -> None:
        sentence = f"job {record.id[:8]} ({record.state}) does not wait for a person here; `p2pfl jobs` shows which do"
        require(self._is_held(record), sentence)

    async def cancel(self, job_id: str) -> JobView:
        if study := self.store.find_study(job_id):
            return self.studies.end(study)
        record = latest(self.store.find(job_id), self.store.records.values())
        self._say(record, "cancelled", "a person has cancelled the job")
        return self._view(record)

    async def publish(self, data: str, erase: bool = False) -> PublishedData:
        if data not in self.data:
            raise unknown("the data set", data, self.data)
        async with self._deciding:
            served, before = self.data[data], self.data[data].version
            notes = await asyncio.to_thread(served.publish)
            own = [each for each in self.store.records.values() if each.job.data == data]
            own = [each for each in own if self.node.id in each.job.sites]
            if served.version != before:
                self.store.audit("published", data=data, version=served.version)
                for record in own:
                    self._say(record, "refused", f"it has published a new version of {data}; submit again")
            self._renew_offers()
            self.node.notify_change()
            if erase:
                notes += served.erase_earlier()
                erase_traces(own)
                self.tables.forget()
                self.store.audit("erased", data=data, version=served.version)
        return PublishedData(**msgspec.structs.asdict(served.offer()), notes=tuple(notes))


def _question_of(job: StudyJob) -> tuple[object, ...]:
    """All that decides the answer to a job."""
    return question_key(job.course), job.data, job.sites, job.versions, job.submitter, job.revision
