"""A site's part in a job: it decides, asks a person, consents, runs the job, and signs what it has to say."""

import asyncio
import hashlib
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import msgspec

from p2pfl.course.shape import CourseShape
from p2pfl.crypto.identity import Identity
from p2pfl.errors import ConfigError, P2pflError, PolicyError, require
from p2pfl.node.node import Node
from p2pfl.peer_protocol.member.stored_runs import stored_runs
from p2pfl.studies.consent.consent import SiteConsent, allows_lone_categories, consent_words
from p2pfl.studies.consent.design_holds import DesignHolds
from p2pfl.studies.consent.review import (
    JobReview,
    OpenRefusal,
    check_offer,
    member_objections,
    party_terms,
    review_course,
)
from p2pfl.studies.consent.site_studies import SiteStudies, StudyRuling
from p2pfl.studies.jobs.jobs import (
    LeftOut,
    SignedText,
    SiteDecision,
)
from p2pfl.studies.jobs.objections import Objection
from p2pfl.studies.jobs.runner import JobRunner
from p2pfl.studies.jobs.script_request import is_script
from p2pfl.studies.jobs.standing_aside import (
    StandsAside,
    reason_of,
    refusal_of,
    too_few_left,
)
from p2pfl.studies.jobs.store import JobRecord, JobStore
from p2pfl.studies.rows.served_data import ServedData
from p2pfl.studies.runners.script_jobs import ScriptJobs
from p2pfl.studies.runners.table_jobs import NeedsRareCells, NoResult
from p2pfl.studies.runners.training_links import CHILD
from p2pfl.studies.scripts.continuation import review_continuation
from p2pfl.studies.scripts.served_script import ScriptReview, ServedScript
from p2pfl.studies.service.job_views import JobViews
from p2pfl.studies.sites.exchange import JobExchange
from p2pfl.studies.sites.federation import Federation
from p2pfl.studies.trainings.plan import EDITED
from p2pfl.studies.trainings.process_group import TrainingStopped

__all__ = ["JobFlow", "SiteParts"]

log = logging.getLogger("p2pfl.app")
_MAX_REASON = 1000
_DETAILS = "`p2pfl jobs show` at that site has the details"
_USUAL_CAUSES = (
    " (usual causes: too few rows meet data.where, as with a misspelt value; or the job takes a column of texts for "
    "numbers, so compare it with a label)"
)


@dataclass(frozen=True)
class SiteParts:
    """All that a site needs to decide on a job."""

    node: Node
    store: JobStore
    data: Mapping[str, ServedData]
    federation: Federation
    exchange: JobExchange
    studies: SiteStudies
    consent: SiteConsent
    views: JobViews
    scripts: Mapping[str, ServedScript]
    script_jobs: ScriptJobs


class JobFlow:
    """Takes jobs from their arrival to their end at one site."""

    def __init__(
        self, parts: SiteParts, runner: Callable[[dict[str, Any]], JobRunner], report: Callable[[JobRecord], None]
    ) -> None:
        """`runner` gives the runner for the tables of a course. `report` gets each job that begins to wait."""
        self._node = parts.node
        self._store = parts.store
        self._data = parts.data
        self._federation = parts.federation
        self._exchange = parts.exchange
        self._studies = parts.studies
        self._consent = parts.consent
        self._views = parts.views
        self._scripts = parts.scripts
        self._script_jobs = parts.script_jobs
        self._runner = runner
        self._report = report
        self.deciding = asyncio.Lock()
        """Held during each decision, because a yes changes what the next job is compared with."""
        self._holds = DesignHolds(self._data, self._studies, self.deciding, self.say, report)

    async def take_part(self, record: JobRecord) -> None:
        """Decide on a job, and run it once all have agreed."""
        try:
            if is_script(record.job.tables):
                await self._run_script(record)
            else:
                await self._run_course(record)
            await record.ended.wait()
        except Exception as error:  # noqa: BLE001 - no job may stop the service
            self._fail(record, error)

    async def _run_script(self, record: JobRecord) -> None:
        review = await self._decide_on_script(record)
        if review.difference:
            log.warning("job %s: %s", record.id[:8], review.difference)
        while not record.is_accepted:  # each decision that the exchange enters ends this wait
            await self._node.change()
        if record.ending is None:
            review.script.check_policy(record.job, self._federation)  # the job may have waited for days
            self._conclude(record, await self._script_jobs.run(record, review))

    async def _decide_on_script(self, record: JobRecord) -> ScriptReview:
        """As `_decide`. No study covers a script."""
        review = self._script_of(record).review(record, self._federation, self._store.records.values())
        if self._node.id in record.keys or record.ending is not None:
            return review
        needs, of_sites = self._consent.script_needs(record)
        continuation = review_continuation(record, self._store.records, self._node.id)
        ruling = StudyRuling((*review.objections, *of_sites, *continuation.objections))
        terms = (*review.terms, *continuation.terms)
        if ruling.is_held(record):
            self._ask(record, ruling, terms=terms, objections=ruling.texts)
        else:
            key = Identity.load_or_create(continuation.key_file).peer_id
            self.say(record, "yes", key=key, needs=needs, terms=terms)
        return review

    def _script_of(self, record: JobRecord) -> ServedScript:
        script = self._scripts.get(record.job.data)
        if script is None:
            raise OpenRefusal(f"it does not offer the script {record.job.data!r}")
        return script

    async def _run_course(self, record: JobRecord) -> None:
        standing = self._studies.standing(record)
        review = await self._decide(record)
        while not record.is_accepted:
            if self._node.id in record.keys or standing == self._studies.standing(record):
                await self._node.change()
            else:
                standing = self._studies.standing(record)
                review = await self._decide(record)
        if record.ending is None:
            local = replace(review.local, keys=record.keys, policy=self._studies.policy(record, review.local.policy))
            local = replace(local, consent=partial(self._await_consent, record))
            if review.sets is not None:
                local = replace(local, admit=partial(self._holds.admit, record, review))
            self._conclude(record, await self._runner(record.job.tables).run(local))

    def _conclude(self, record: JobRecord, result: bytes) -> None:
        if record.job.leader == self._node.id:
            self.say(record, "done", result=result)

    async def _decide(self, record: JobRecord) -> JobReview:
        """Say yes, or ask a person. After a restart, the rules that bind are checked again. Raises what refuses."""
        async with self.deciding:
            data = check_offer(record.job, self._node.id, self._data)
            objections = tuple(member_objections(record, data.rules, self._federation, self._store.records.values()))
            runner = self._runner(record.job.tables)
            review = await asyncio.to_thread(review_course, self._node, record, data, runner)
            if self._node.id in record.keys or record.ending is not None:
                if self._studies.ruling(record, review.local.config, review.lifts).is_held(record):
                    raise OpenRefusal("its policy has become stricter since it agreed; submit again")
                return review
            await asyncio.to_thread(self._consent.check_groups, record, data)
            needs, of_sites = self._consent.needs(record, data, review.local.config)
            ruling = self._studies.ruling(record, review.local.config, (*objections, *of_sites, *review.objections))
            terms = (*ruling.terms, *party_terms(record.job, self._federation.name_of, runner), *review.terms)
            if not ruling.is_held(record):
                if review.sets is not None:
                    data.rows.add(review.sets)
                notes: dict[str, Any] = ruling.notes(record) | {"terms": terms, "approved_rows": ruling.rows}
                self.say(record, "yes", key=review.key, needs=needs, **notes)
            else:
                self._ask(record, ruling, terms=terms, objections=ruling.texts)
            return review

    def _ask(self, record: JobRecord, ruling: StudyRuling, **notes: Any) -> None:
        """Hold a job for a person, who approves either the job or its study."""
        if ruling.defers:
            self._studies.bring_up(record)
        self.say(record, "asks", ruling.reason, defers=ruling.defers, **notes)
        self._report(record)

    async def _await_consent(self, record: JobRecord) -> None:
        self.say(record, "finds_lone")
        while not record.needed <= record.consenting:
            await self._node.change()

    async def give_consent(self, record: JobRecord) -> None:
        """Consent as soon as the site's rules, an approved study or a person allow it."""
        try:
            words = consent_words(record.job)
            rule = await self._consent_rule(record, words.objection)
            while self._views.owes_consent(record):
                stored, seen = record.stored, self._node.changes
                ruling = rule()
                if not ruling.is_held(record):
                    self.say(record, "consents", within=stored.within or ruling.within)
                elif words.objection.text not in stored.objections:
                    terms = stored.terms or words.left_out_terms
                    self._ask(record, ruling, terms=terms, objections=(*stored.objections, words.objection.text))
                else:
                    await self._node.change(seen)
        except Exception as error:  # noqa: BLE001 - no job may stop the service
            self._fail(record, error)

    async def _consent_rule(self, record: JobRecord, objection: Objection) -> Callable[[], StudyRuling]:
        """Gives the present ruling on a consent, which changes if a study is approved. Raises what refuses the job."""
        if is_script(record.job.tables):
            # Only a site that has not yet heard of this one's consent in advance asks for it.
            left = () if self._script_of(record).may_be_left_out else (objection,)
            return partial(StudyRuling, left)
        async with self.deciding:
            data, config = await asyncio.to_thread(self._consent.review, record, self._data)

        def rule() -> StudyRuling:
            ruling = self._studies.ruling(record, config, (objection,))
            return replace(ruling, left=()) if allows_lone_categories(record, data) else ruling

        return rule

    def _stand_aside(self, record: JobRecord, error: StandsAside) -> None:
        """Let the question go on without this site, or else refuse it with a cure."""
        job, why, name_of = record.job, error.why, self._federation.name_of
        fewest = self._runner(job.tables).fewest_sites(CourseShape(job.tables), len(job.sites))
        if self._node.id in job.absent:
            self.say(record, "refused", refusal_of(why), objections=(str(error),))
        elif len(job.sites) > fewest:
            self.say(record, "aside", reason_of(why), aside=why, objections=(str(error),))
        else:
            reason = too_few_left([why, *job.left_out], fewest, name_of, is_whole=False)
            self.say(record, "refused", reason, objections=(str(error),))

    def _fail(self, record: JobRecord, error: Exception) -> None:
        """End a job. The text of an error may quote the data, so others get it only if it was written for them."""
        if isinstance(error, StandsAside):
            self._stand_aside(record, error)
            return
        cause = error.cause if isinstance(error, TrainingStopped) else str(error)
        if cause == EDITED and stored_runs(record.folder / CHILD):  # a refusal would cost all rounds so far
            self.say(record, "failed", "its code has been edited since it agreed to the job")
            return
        if isinstance(error, TrainingStopped):
            answer = "refused" if error.is_refusal else "failed"
            self.say(record, answer, f"{error.cause}; {_DETAILS}", objections=(str(error),))
            return
        if isinstance(error, (OpenRefusal, NoResult)):
            reason = str(error)
        elif isinstance(error, PolicyError):
            reason = f"the job breaks these rules of its policy: {', '.join(error.rules)}; {_DETAILS}"
        elif not isinstance(error, P2pflError | OSError | MemoryError):
            reason = f"the code of p2pfl has failed ({type(error).__name__}); please report this with that site's log"
        elif is_script(record.job.tables):
            reason = f"it cannot run its script ({type(error).__name__}); {_DETAILS}"
        else:
            reason = f"it cannot run the course on its data ({type(error).__name__}); {_DETAILS}"
            reason += _USUAL_CAUSES * isinstance(error, ConfigError)
        if not isinstance(error, P2pflError):
            log.error("job %s has failed", record.id[:8], exc_info=error)
        answer = "refused" if isinstance(error, PolicyError) else "failed"
        objections = tuple(str(error).splitlines())
        self.say(record, answer, reason, wants_rare_cells=isinstance(error, NeedsRareCells), objections=objections)

    def say(  # noqa: PLR0913 - the fields of a decision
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
                record.id, self._node.id, answer, reason[:_MAX_REASON], key, digest, needs, aside, wants_rare_cells
            )
            decision = msgspec.structs.replace(decision, time=self._exchange.now())
            self._exchange.enter(record, [SignedText.of(decision, self._federation.signer)], result, **notes)
            self._exchange.spread(record)

    # -- a person's word -------------------------------------------------------------------------------------------

    async def approve(self, record: JobRecord) -> None:
        """Overrule the objections to a job that waits for a person. Raises ConfigError."""
        if self._views.owes_consent(record):
            self._require_held(record)
            objection = consent_words(record.job).objection.text
            self._store.audit("approved", job=record.id, objections=(objection,))
            self.say(record, "consents", approved=(*record.stored.approved, objection))
        elif record.stored.is_paused and self._views.is_held(record):
            self._store.audit("approved", job=record.id, objections=record.stored.objections)
            record.change(approved=(*record.stored.approved, *record.stored.objections))
            self._node.notify_change()
        elif self._node.id not in {*record.keys, *record.consenting}:
            self._require_held(record)
            self._store.audit("approved", job=record.id, objections=record.stored.objections)
            record.change(approved=record.stored.objections)
            try:
                await (self._decide_on_script if is_script(record.job.tables) else self._decide)(record)
            except P2pflError as error:
                self._fail(record, error)
            new = "; ".join(each for each in record.stored.objections if each not in record.stored.approved)
            require(not self._views.is_held(record), f"job {record.id[:8]} has a new objection ({new}); decide again")

    def refuse(self, record: JobRecord) -> None:
        """End a job that waits for a person. Raises ConfigError."""
        if record.state != "refused":
            self._require_held(record)
            self.say(record, "refused", "a person has refused the job")

    def _require_held(self, record: JobRecord) -> None:
        sentence = f"job {record.id[:8]} ({record.state}) does not wait for a person here; `p2pfl jobs` shows which do"
        require(self._views.is_held(record), sentence)
