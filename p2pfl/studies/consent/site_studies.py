"""The studies at one member: it proposes its own, lets a person decide on them, and applies them to jobs."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import reduce
from operator import or_
from typing import Any

import msgspec

from p2pfl.course.config import Config
from p2pfl.errors import require
from p2pfl.privacy.policy import Policy
from p2pfl.studies.consent.coverage import covering_study, excesses
from p2pfl.studies.consent.study_terms import study_terms
from p2pfl.studies.jobs.jobs import (
    JobState,
    JobView,
    LoggedQuestion,
    SignedText,
    StudyDecision,
    StudyView,
    question_of,
)
from p2pfl.studies.jobs.objections import Objection
from p2pfl.studies.jobs.store import JobRecord, JobStore, StudyRecord
from p2pfl.studies.rows.served_data import ServedData
from p2pfl.studies.sites.exchange import JobExchange
from p2pfl.studies.sites.federation import Federation
from p2pfl.studies.sites.proposing import earlier_study, proposal_of, scope_of
from p2pfl.studies.sites.submission import offers_of
from p2pfl.text import one_line

__all__ = ["SiteStudies", "StudyRuling"]


@dataclass(frozen=True)
class StudyRuling:
    """The effect of a job's study on the objections to that job."""

    left: tuple[Objection, ...]
    """The objections that need a person's approval of the job."""
    within: str = ""
    """The id of the approved study that covers the job."""
    logged: tuple[Objection, ...] = ()
    defers: bool = False
    """Whether an approval of its undecided study would leave no objection."""
    terms: tuple[str, ...] = ()
    """Lines for the job's terms. They stay at the site, since they may have its own names of columns."""
    reason: str = ""
    """For the submitter: why its study does not spare the job an approval."""

    @property
    def texts(self) -> tuple[str, ...]:
        """The objections that are left, as they are shown and approved."""
        return tuple(each.text for each in self.left)

    @property
    def rows(self) -> bytes:
        """The rows that the objections which are left could show."""
        rows = reduce(or_, (int.from_bytes(each.rows) for each in self.left), 0)
        return rows.to_bytes((rows.bit_length() + 7) // 8)

    def is_held(self, record: JobRecord) -> bool:
        """Whether an objection is left that no person has overruled."""
        return not {*self.texts} <= {*record.stored.approved}

    def notes(self, record: JobRecord) -> dict[str, Any]:
        """The fields of StoredJob that are saved before the site answers."""
        logged = tuple(dict.fromkeys((*record.stored.logged, *self.logged)))
        return {"objections": self.texts, "within": record.stored.within or self.within, "logged": logged}


class SiteStudies:
    """One member's part in all studies. The methods for its user raise ConfigError."""

    def __init__(
        self,
        store: JobStore,
        exchange: JobExchange,
        federation: Federation,
        data: Mapping[str, ServedData],
        now: Callable[[], float],
    ) -> None:
        self._store = store
        self._exchange = exchange
        self._federation = federation
        self._data = data
        self._now = now
        self._own = store.node
        self._announced: set[str] = set()

    # -- for jobs --------------------------------------------------------------------------------------------------

    def ruling(self, record: JobRecord, config: Config[Any], found: Iterable[Objection]) -> StudyRuling:
        """Apply the study that a job names. `config`: the job's course, localised."""
        study = self._store.studies.get(record.job.study)
        data = self._data[record.job.data]
        objections = tuple(found)
        unmoved = tuple(each for each in objections if each.in_study == "waits")
        if study is None or not self._is_possible(study):
            return StudyRuling(objections)
        if covering_study(self._store, record, data, config, self._now()):
            logged = tuple(replace(each, rows=b"") for each in objections if each.in_study == "logged")
            return StudyRuling(unmoved, study.id, logged, terms=(f"The job lies within the study {study.id[:8]}.", ""))
        beyond = "; ".join(excesses(study.proposal, record.job, data, config))
        if not beyond:
            return StudyRuling(objections, defers=not unmoved)
        if not study.is_proposed:
            return StudyRuling(objections)
        outside = f"lies outside the study {study.id[:8]}"
        return StudyRuling(objections, terms=(f"The job {outside}: {beyond}.", ""), reason=f"the question {outside}")

    def policy(self, record: JobRecord, reviewed: Policy) -> Policy:
        """The policy for running a job. A study's terms allow small counts at the adding site, as of rare values."""
        return replace(reviewed, single_rows=True) if record.stored.within else reviewed

    def standing(self, record: JobRecord) -> tuple[int, bool]:
        """A value that changes whenever the ruling on a job may have changed."""
        study = self._store.studies.get(record.job.study)
        if study is None:
            return 0, False
        return sum(each.answer != "asks" for each in study.decisions), study.is_over_at(self._own, self._now())

    def bring_up(self, record: JobRecord) -> None:
        """Tell all that a job waits here for its study. A study without a purpose asks nobody before that."""
        self._say(self._store.studies[record.job.study], "asks")

    def stands_in_for(self, record: JobRecord) -> bool:
        """Whether a held job needs no approval of its own, because that of its study would do."""
        study = self._store.studies.get(record.job.study)
        return study is not None and record.stored.defers and self._is_possible(study)

    def has_lost_its_study(self, record: JobRecord) -> bool:
        """Whether this site has accepted a job within a study that has ended since."""
        study = self._store.studies.get(record.stored.within)
        return study is not None and study.is_over_at(self._own, self._now())

    def lapse_of(self, record: JobRecord) -> str:
        """A sentence for a job whose study has no effect here any more; empty for any other job."""
        study = self._store.studies.get(record.job.study)
        if study is None or not study.is_proposed or not (reason := self._state(study)[1]):
            return ""
        return f"Its study {study.id[:8]} does not hold here ({reason}), so the rules for single jobs apply."

    def awaited_approval(self, record: JobRecord, site: str) -> str:
        """Words for the approval that a job needs at a site; empty if that site has not asked a person."""
        study = self._store.studies.get(record.job.study)
        answer = "pauses" if site in record.keys else "asks"
        asks = next((each for each in record.decisions if (each.site, each.answer) == (site, answer)), None)
        if asks is None:
            return ""
        if asks.reason:
            return f"needs a person's approval ({one_line(asks.reason)})"
        if study is not None and study.has_said(site, "asks") and self._is_undecided(study, site):
            return f"needs a person's approval of the study {study.id[:8]}"
        return "needs a person's approval"

    # -- for the member's user -------------------------------------------------------------------------------------

    async def propose(
        self,
        data: str,
        purpose: str = "",
        columns: Sequence[str] | None = None,
        methods: Sequence[str] | None = None,
        until: float | None = None,
    ) -> str:
        """See SiteClient, and StudyScope."""
        scope = msgspec.structs.replace(scope_of(purpose, columns, methods, None), until=until)
        served = self._data.get(data)
        offers = offers_of(self._federation, data, served.rules.partners if served else None)
        proposal = proposal_of(scope, data, offers, self._own, self._now())
        if earlier := earlier_study(self._store.studies.values(), scope, proposal):
            return earlier.id
        study = self._store.add_study(SignedText.of(proposal, self._federation.signer), self._now())
        if study.is_proposed:
            self._exchange.spread(study)
        return study.id

    def own_id(self, start: str, data: str) -> str:
        """The whole id of the study that this member names for a job on these data; empty if it names none."""
        if not start:
            return ""
        study = self._store.find_study(start)
        is_own = study is not None and (study.proposal.submitter, study.proposal.data) == (self._own, data)
        require(is_own, f"you have no study on {data!r} with an id like {start[:40]!r}; `p2pfl jobs` lists all")
        return study.id if study else ""

    def announce(self, study: StudyRecord, report: Callable[[JobView], None]) -> None:
        """Report a study once, when it begins to wait for a person here."""
        if study.id not in self._announced and self._needs_approval(study):
            self._announced.add(study.id)
            report(self.view(study))

    def approve(self, study: StudyRecord) -> JobView:
        """Allow the questions of a study at this site."""
        if not study.is_approved_by(self._own, self._now()):
            self._require_undecided(study)
            self._store.audit("approved", job=study.id, terms=self._terms(study))
            self._say(study, "yes")
        return self.view(study)

    def refuse(self, study: StudyRecord) -> JobView:
        """Leave the questions of a study to the rules for single jobs."""
        if not study.has_said(self._own, "refused"):
            self._require_undecided(study)
            self._say(study, "refused")
        return self.view(study)

    def end(self, study: StudyRecord) -> JobView:
        """End a study at this site. Its submitter ends it at all sites."""
        self._say(study, "cancelled")
        return self.view(study)

    def among(self, jobs: list[JobView]) -> list[JobView]:
        """These jobs, and the studies that ask for an approval or have done so, in the order of their arrival."""
        views = [self.view(study) for study in self._store.studies.values() if study.is_proposed]
        records = self._store.studies | self._store.records
        return sorted([*views, *jobs], key=lambda view: records[view.id].stored.received)

    def view(self, study: StudyRecord) -> JobView:
        """A study as an entry among the jobs."""
        proposal = study.proposal
        name_of = self._federation.name_of
        state, reason = self._state(study)
        is_site = self._own in proposal.sites
        obstacle = self._obstacle(study) if is_site else ""
        details = StudyView(one_line(proposal.purpose), proposal.columns, proposal.methods, tuple(self._log(study)))
        return JobView(
            id=study.id, state=state, method="study", data=one_line(proposal.data),
            submitter=name_of(proposal.submitter), sites=tuple(map(name_of, proposal.sites)), created=proposal.created,
            expires=proposal.expires, reason=reason, waits_for=self._waits(study) if not reason else {},
            needs_approval=self._needs_approval(study), terms=self._terms(study) if is_site and not obstacle else (),
            folder=str(study.folder), study=details, advice=self._after_the_end(study),
        )  # fmt: skip

    def _after_the_end(self, study: StudyRecord) -> str:
        """A warning for a site that has decided on another member's study: its end does not bar that member."""
        if self._obstacle(study) or self._needs_approval(study) or study.proposal.submitter == self._own:
            return ""
        analyst = self._federation.name_of(study.proposal.submitter)
        return (
            f"Without the study, questions of {analyst} that need no approval, such as many regressions, still run "
            f"under the rules for single jobs. To stop {analyst} altogether, list only the others as `submitters` in "
            "site.toml, and restart the service."
        )

    def _state(self, study: StudyRecord) -> tuple[JobState, str]:
        """The state at this member, and the reason if the study has no effect here."""
        if study.has_said(self._own, "refused"):
            return "refused", "a person has refused the study"
        if study.is_withdrawn:
            return "cancelled", "its submitter has withdrawn the study"
        if study.has_said(self._own, "cancelled"):
            return "cancelled", "a person has ended the study"
        if self._now() >= study.proposal.expires:
            return "expired", "its time is over"
        if self._own not in study.proposal.sites:
            return "waiting" if self._waits(study) else "running", ""
        if obstacle := self._obstacle(study):
            return "refused", obstacle
        return "running" if study.has_said(self._own, "yes") else "waiting", ""

    def _waits(self, study: StudyRecord) -> dict[str, str]:
        """The sites whose approval is not in force, each with the reason."""
        waits = {}
        for site in study.proposal.sites:
            profile = self._federation.profiles.get(site)
            offers = profile.offers if profile else ()
            if study.has_said(site, "refused"):
                waits[site] = "has refused it"
            elif study.has_said(site, "cancelled"):
                waits[site] = "has ended it"
            elif any(each.name == study.proposal.data and each.is_noise_only for each in offers):
                waits[site] = "answers only with noise"
            elif not study.has_said(site, "yes"):
                waits[site] = "has not approved it yet"
        return {self._federation.name_of(site): why for site, why in waits.items()}

    def _log(self, study: StudyRecord) -> Iterable[LoggedQuestion]:
        for record in self._store.records.values():
            if record.stored.within == study.id and record.stored.logged:
                found = sorted(record.stored.logged, key=lambda each: (not each.persons, each.persons))
                yield LoggedQuestion(
                    job=record.id,
                    time=record.stored.received,
                    question="; ".join(question_of(record.job.tables)),
                    findings=tuple(each.sentence for each in found),
                    persons=found[0].persons,
                    earlier=tuple(dict.fromkeys(job for each in found for job in each.earlier)),
                )

    def _terms(self, study: StudyRecord) -> tuple[str, ...]:
        return study_terms(study.proposal, self._federation, self._data[study.proposal.data].rules.policy.rows)

    def _obstacle(self, study: StudyRecord) -> str:
        """The rule by which no person here can approve a study; empty if there is none."""
        proposal = study.proposal
        if self._own not in proposal.sites or proposal.data not in self._data:
            return "this site does not offer its data"
        rules = self._data[proposal.data].rules
        if rules.is_noise_only:
            return "this site answers only with noise, so it takes part in no study with exact answers"
        listed = rules.submitters
        if listed is not None and proposal.submitter not in {self._own, *self._federation.ids_of(listed)}:
            return "its submitter is not among the submitters in site.toml"
        return ""

    def _is_possible(self, study: StudyRecord) -> bool:
        """Whether a study is approved here, or can still be."""
        return not (study.is_over_at(self._own, self._now()) or self._obstacle(study))

    def _is_undecided(self, study: StudyRecord, site: str) -> bool:
        return not (study.has_said(site, "yes") or study.is_over_at(site, self._now()))

    def _needs_approval(self, study: StudyRecord) -> bool:
        return study.is_proposed and self._is_undecided(study, self._own) and not self._obstacle(study)

    def _require_undecided(self, study: StudyRecord) -> None:
        standing = self.view(study).standing
        way = "`p2pfl jobs cancel` ends a study, and its submitter can propose a new one"
        require(self._needs_approval(study), f"study {study.id[:8]} waits for no person here: {standing}; {way}")

    def _say(self, study: StudyRecord, answer: Any) -> None:
        if not study.has_said(self._own, answer):
            decision = StudyDecision(study.id, self._own, answer)
            self._exchange.enter_for_study(study, [SignedText.of(decision, self._federation.signer)])
            self._exchange.spread(study)
