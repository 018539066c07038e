"""Tells the user of a site how each job stands, and what it waits for."""

from collections.abc import Iterator
from contextlib import suppress

from p2pfl.course.runs.fetched_scripts import ScriptOrigin
from p2pfl.course.shape import CourseShape
from p2pfl.errors import ConfigError
from p2pfl.studies.consent.consent import consent_words
from p2pfl.studies.consent.site_studies import SiteStudies
from p2pfl.studies.jobs.jobs import (
    JobView,
    StudyJob,
)
from p2pfl.studies.jobs.script_request import ScriptRequest, is_script
from p2pfl.studies.jobs.standing_aside import (
    reasons_of,
    successor_of,
)
from p2pfl.studies.jobs.store import JobRecord, JobStore
from p2pfl.studies.runners.script_progress import ScriptProgressBook
from p2pfl.studies.scripts.continuation import continuation_of
from p2pfl.studies.scripts.run_warnings import sentences_of
from p2pfl.studies.sites.federation import Federation
from p2pfl.sums.thresholds import FEWEST_MASKED
from p2pfl.text import joined, one_line

__all__ = ["JobViews"]


class JobViews:
    """One member's view of the jobs that it knows."""

    def __init__(
        self, own: str, store: JobStore, federation: Federation, studies: SiteStudies, progress: ScriptProgressBook
    ) -> None:
        """`own`: the id of this member."""
        self._own = own
        self._store = store
        self._federation = federation
        self._studies = studies
        self._progress = progress

    def of(self, record: JobRecord) -> JobView:
        """A job as the commands and the page show it."""
        job, ending, name_of = record.job, record.ending, self._federation.name_of
        reason, tables = one_line(ending.reason) if ending else "", job.tables
        if ending is not None and ending.answer not in ("done", "expired"):
            reason = f"{name_of(ending.site)}: {reason}"
        following = successor_of(record, self._store.records.values())
        if record.is_stopped and (continuation := continuation_of(record, self._store.records.values())):
            reason += f"; job {continuation.id[:8]} continues it"
        state = record.state
        waits = self.waits(record)
        if state == "running" and not waits:
            waits = {name_of(site): "has no free slot" for site in self._progress.without_slot(record)}
            if waits:
                state = "waiting"
            else:
                waits = {name_of(site): words for site, words in self._progress.awaited(record).items()}
        return JobView(
            id=record.id, state=state, method=one_line(CourseShape(tables).algorithm), data=one_line(job.data),
            submitter=name_of(job.submitter), sites=tuple(map(name_of, job.sites)), created=job.created,
            expires=job.expires, reason=reason, waits_for=waits, wants_rare_cells=record.wants_rare_cells,
            needs_approval=self.is_held(record) and not self._studies.stands_in_for(record),
            objections=record.stored.objections, terms=record.stored.terms, course=tables, folder=str(record.folder),
            left_out=reasons_of(job, name_of), replaced_by=following.id if following else "",
            advice=" ".join(self._advice(record)), warnings=self._warnings(record),
            is_stopped=is_script(tables) and record.is_stopped,
        )  # fmt: skip

    def _warnings(self, record: JobRecord) -> tuple[str, ...]:
        name_of = self._federation.name_of
        return sentences_of({name_of(site): each for site, each in self._progress.warnings(record).items()})

    def result_notes(self, record: JobRecord) -> tuple[ScriptOrigin, tuple[str, ...]]:
        """The origin and the warnings for the result of a script's job. Raises ConfigError."""
        warnings = self._warnings(record)
        if unheard := sorted(map(self._federation.name_of, self._progress.unheard(record))):
            warnings += (f"{joined(unheard)} did not answer, so its latest warnings may be missing",)
        records = self._store.records
        formers = [records[job_id] for job_id in ScriptRequest.read(record.job).continues if job_id in records]
        return self._origin(record, tuple(map(self._origin, formers))), warnings

    def _origin(self, record: JobRecord, earlier: tuple[ScriptOrigin, ...] = ()) -> ScriptOrigin:
        view = self.of(record)
        agreements = [each.time for each in record.decisions if each.answer in ("yes", "consents")]
        ended = 0.0 if record.ending is None else record.ending.time
        return ScriptOrigin(
            job=record.id,
            submitter=view.submitter,
            digests=dict(zip(view.sites, ScriptRequest.read(record.job).digests, strict=True)),
            submitted=view.created,
            started=max(agreements, default=0.0) or None,
            ended=ended or None,
            unfinished="" if view.state == "done" else view.standing,
            earlier=earlier,
        )

    def _advice(self, record: JobRecord) -> Iterator[str]:
        if self.is_held(record) and (lapse := self._studies.lapse_of(record)):
            yield lapse
        federation = self._federation
        if record.ending is None and is_script(record.job.tables):
            with suppress(ConfigError):  # the sites refuse such a job
                names = [federation.name_of(site) for site in record.job.sites]
                yield from filter(None, [ScriptRequest.read(record.job).difference(names)])
        awaited = _awaited(record) & federation.members if record.ending is None else ()
        if offline := {member for member in awaited if not federation.is_online(member)}:
            yield from self._cures_of_absence(offline, record.job)

    def _cures_of_absence(self, offline: set[str], job: StudyJob) -> Iterator[str]:
        sites = {*job.sites}
        if left_out := offline - sites:
            yield f"An answer without {', '.join(sorted(map(self._federation.name_of, left_out)))} needs consent there."
            if is_script(job.tables):
                yield "For later outages, a site can consent in advance, with may_be_left_out = true in site.toml."
        can_choose = not left_out and len(sites - offline) >= FEWEST_MASKED
        yield f"Wait until the offline sites are back{', or choose the others with `at`' * can_choose}."
        yield "If one is gone for good, the founder or its successor runs `p2pfl remove`, and you ask again."

    def removed_from(self, record: JobRecord) -> list[str]:
        """The names of the removed members without whom a job cannot go on."""
        removed = self._federation.removed
        needed = {record.job.submitter, *_awaited(record)}
        return sorted(self._federation.name_of(member) for member in needed if member in removed)

    def waits(self, record: JobRecord) -> dict[str, str]:
        """The members for which a job waits, by name, each with the reason."""
        federation = self._federation
        waits = {}
        awaited = _awaited(record)
        for member in sorted({record.job.submitter, *awaited}) if record.ending is None else ():
            if member not in federation.members:
                waits[member] = "is no member"
            elif member in awaited and not federation.is_online(member):
                waits[member] = "is offline"
            elif (member in record.job.sites and member not in record.keys) or record.is_paused_at(member):
                waits[member] = self._studies.awaited_approval(record, member) or "has not decided"
            elif member in record.needed - record.consenting:
                waits[member] = consent_words(record.job).wait
        return {federation.name_of(member): why for member, why in waits.items()}

    def is_held(self, record: JobRecord) -> bool:
        """Whether a job waits for a person here."""
        if record.stored.is_paused:
            return record.ending is None and not {*record.stored.objections} <= {*record.stored.approved}
        if self.owes_consent(record):
            objection = consent_words(record.job).objection.text
            return objection in record.stored.objections and objection not in record.stored.approved
        is_undecided = self._own in record.job.sites and self._own not in record.keys
        return record.ending is None and is_undecided and record.has_said(self._own, "asks")

    def owes_consent(self, record: JobRecord) -> bool:
        """Whether another yes depends on this site's consent. A site in the job first decides on the job itself."""
        own = self._own
        has_decided = own in record.keys or own in record.job.absent
        return record.ending is None and has_decided and own in record.needed - record.consenting


def _awaited(record: JobRecord) -> set[str]:
    """The sites that must be online for a job to go on."""
    return {*record.job.sites, *record.needed - record.consenting}
