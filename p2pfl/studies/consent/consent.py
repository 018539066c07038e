"""Results with and without a site show that site's own totals, or its update. So it must consent, and min_rows binds.

Each site in a job names in its yes whose consent it needs, and sends nothing before these sites have signed it.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from p2pfl.course.building.derived_tables import course_table, role_columns
from p2pfl.course.config import Config
from p2pfl.course.shape import CourseShape
from p2pfl.data.names import listed, matches
from p2pfl.errors import P2pflError
from p2pfl.studies.consent.coverage import excesses
from p2pfl.studies.consent.job_sums import partial_sums
from p2pfl.studies.consent.review import OpenRefusal, course_of
from p2pfl.studies.consent.site_sets import exposed_sites
from p2pfl.studies.jobs.jobs import LeftOut, StudyJob
from p2pfl.studies.jobs.objections import Objection
from p2pfl.studies.jobs.script_request import is_script
from p2pfl.studies.jobs.standing_aside import StandsAside
from p2pfl.studies.jobs.store import JobRecord, JobStore
from p2pfl.studies.rows.served_data import ServedData
from p2pfl.studies.sites.federation import Federation
from p2pfl.tables.variables.persons import persons_in

__all__ = ["LEFT_OUT_TERMS", "OWN_TOTALS", "ConsentWords", "SiteConsent", "allows_lone_categories", "consent_words"]

OWN_TOTALS = Objection(
    "sites",
    "the answer can show this site's own totals, with answers from other sets of sites, or in a category that fewer "
    "than three sites have",
    "covered",
)
_OWN_UPDATE = Objection("sites", "with jobs of other sets of sites, this one can show this site's updates and numbers")
_LEFT_OUT = (
    "The job",
    "  - It leaves this site out. Nothing of this site's data is sent, and this site gets no result.",
)
LEFT_OUT_TERMS = (
    *_LEFT_OUT,
    "  - Subtracted from an answer that has this site, its result shows this site's own totals.",
)
_SCRIPT_LEFT_OUT_TERMS = (
    *_LEFT_OUT,
    "  - Subtracted from a job that has this site, its results show this site's updates and pooled numbers.",
)
_Group = tuple[str, bytes]  # a column, and the places of the few rows of a group that have it


class ConsentWords(NamedTuple):
    """Says what a job can show of a site whose consent it needs."""

    objection: Objection
    """The one that a person overrules by consenting."""
    wait: str
    """Follows the name of that site."""
    left_out_terms: tuple[str, ...]


def consent_words(job: StudyJob) -> ConsentWords:
    """The words for a question, or for a script."""
    if is_script(job.tables):
        return ConsentWords(
            _OWN_UPDATE,
            "must consent, as the job can show its own update",
            _SCRIPT_LEFT_OUT_TERMS,
        )
    return ConsentWords(
        OWN_TOTALS,
        "must consent, as the answer can show its own totals",
        LEFT_OUT_TERMS,
    )


class SiteConsent:
    """One site's view of the sets of sites behind the jobs that it knows."""

    def __init__(self, store: JobStore, federation: Federation, now: Callable[[], float]) -> None:
        self._store = store
        self._federation = federation
        self._now = now
        self._groups: dict[tuple[str, int], set[_Group]] = {}  # by job and version of the data

    def needs(
        self, record: JobRecord, data: ServedData, config: Config[Any]
    ) -> tuple[tuple[str, ...], list[Objection]]:
        """The sites that must consent to a job, and this site's objections to that. Raises OpenRefusal."""
        return self._needs(record, partial(self._has_approved, job=record.job, data=data, config=config))

    def script_needs(self, record: JobRecord) -> tuple[tuple[str, ...], list[Objection]]:
        """`needs` for a script. No study covers one."""
        return self._needs(record, has_approved=lambda site: False)

    def _needs(self, record: JobRecord, has_approved: Callable[[str], bool]) -> tuple[tuple[str, ...], list[Objection]]:
        """The site's own records say who is exposed. The job's `left_out` says only who gets to hear of the job."""
        job, federation = record.job, self._federation
        sites, earlier = frozenset(job.sites), [*self._earlier(record)]
        answered = {frozenset(each.job.sites) for each in earlier if each.is_accepted}
        planned = {frozenset(each.job.sites) for each in earlier}
        # A script's job may have lost sites on its way, and so has sums of other sets than its own.
        partial_sets = {members for each in earlier for members in partial_sums(each)}
        exposed = exposed_sites(sites, answered, planned | partial_sets)
        serving = federation.offers(job.data)
        needs, objections = [], []
        for site in sorted(exposed):
            name = federation.name_of(site)
            if site in serving and serving[site].may_be_left_out:
                continue
            if site in sites:
                needs.append(site)
            elif site in serving and site not in job.absent:
                raise OpenRefusal(
                    f"the job does not ask {name} for its consent, though earlier answers have its rows; submit again "
                    f"from a service that knows {name}, and has it among its partners"
                )
            elif site in serving:
                # Only the site itself knows its small groups, and whether it has just ended the study.
                must_answer = federation.is_online(site) or _has_groups(job)
                if must_answer or not has_approved(site):
                    needs.append(site)
            elif not has_approved(site):
                gone = f"{name} no longer serves these data, and with earlier answers this one can show its totals"
                objection = Objection("sites", gone)
                if not _is_settled(objection, record, earlier):
                    objections.append(objection)
        if self._store.node in {*needs, *record.needed}:
            objections.append(consent_words(job).objection)
        return tuple(needs), objections

    def _has_approved(self, site: str, job: StudyJob, data: ServedData, config: Config[Any]) -> bool:
        study = self._store.studies.get(job.study)
        if study is None or not study.is_approved_by(site, self._now()):
            return False
        return not any(excesses(study.proposal, job, data, config))

    def _earlier(self, record: JobRecord) -> Iterator[JobRecord]:
        """The other jobs on these data that have been answered, or may be without another word from this site."""
        own = self._store.node
        for each in list(self._store.records.values()):
            if each is not record and each.job.data == record.job.data:
                has_agreed = own in each.keys or own in each.consenting
                # A job that leaves this site out counts only on the word of a site in the present one.
                is_told = own in each.job.absent and not each.keys.keys().isdisjoint(record.job.sites)
                if (has_agreed or is_told) and (each.is_accepted or each.ending is None):
                    yield each

    def review(self, record: JobRecord, served: Mapping[str, ServedData]) -> tuple[ServedData, Config[Any]]:
        """The data and the localised course of a job that needs this site's consent. Raises what refuses it."""
        job = record.job
        if job.data not in served:
            raise OpenRefusal(f"it no longer offers the data {job.data!r}; submit again")
        data = served[job.data]
        if self._store.node in job.absent:
            self.check_groups(record, data)
        return data, data.localised(course_of(job, data.rules.policy.code), 0)

    def check_groups(self, record: JobRecord, data: ServedData) -> None:
        """Raise StandsAside if a job with this site and one without it both have totals of one of its small groups."""
        own = self._store.node
        if data.rules.policy.epsilon_rules or not _has_groups(record.job):
            return
        takes_part = own in record.job.sites
        for each in self._earlier(record):
            if (own in each.job.sites) == takes_part or not _has_groups(each.job):
                continue
            if both := self._small_groups(record, data) & self._small_groups(each, data):
                columns = tuple(sorted({column for column, _ in both}))
                shown = f"with job {each.id[:8]}, this one would show {listed(columns)} in a small group"
                raise StandsAside(LeftOut(own, "small_groups", columns), shown)

    def _small_groups(self, record: JobRecord, data: ServedData) -> set[_Group]:
        if (key := (record.id, data.version)) not in self._groups:
            self._groups[key] = {*_small_groups(record.job, data)}
        return self._groups[key]


def _is_settled(objection: Objection, record: JobRecord, earlier: list[JobRecord]) -> bool:
    """Whether a person need not decide again for a site that has gone, since these sites have answered before.

    Such a question repeats a set of rows. A script's job has new updates, so only a person's decision settles it.
    """
    same = [each for each in earlier if each.is_accepted and {*each.job.sites} == {*record.job.sites}]
    if is_script(record.job.tables):
        return any(objection.text in each.stored.approved for each in same)
    return bool(same)


def allows_lone_categories(record: JobRecord, data: ServedData) -> bool:
    """Whether a job needs consent only for its categories, and the policy or an approval of its terms has given it."""
    return record.is_accepted and (data.rules.policy.site_statistics or bool(record.stored.approved))


def _has_groups(job: StudyJob) -> bool:
    """Whether the result has exact totals for each group, as Table 1 and survival curves do."""
    shape = CourseShape(job.tables)
    return shape.result in ("summary", "curves") and bool(shape.settings.by) and shape.noise.plain


def _small_groups(job: StudyJob, data: ServedData) -> Iterator[_Group]:
    """The totals of a job that would have fewer than min_rows persons of this site behind them."""
    try:
        config = data.localised(course_of(job, data.rules.policy.code), 0)
        table = data.table(config := _within(config, data.offer().columns))
        used = course_table(config, table)
    except P2pflError:
        return  # this site cannot form these groups, so it has never added to them
    by = matches([config.shape.settings.by], used.columns).values()
    is_curve = config.shape.result == "curves"
    names = matches([config.data.label], used.columns).values() if is_curve else used.columns.keys() - {*by}
    for groups in (used.columns[name].cells for name in by):
        for group in np.unique(groups[~np.isnan(groups)]):
            for name in names:
                rows = (groups == group) & ~np.isnan(used.columns[name].cells)
                if 0 < persons_in(used.persons, rows) < data.rules.policy.rows:
                    yield name, used.origins[rows].tobytes()


def _within(config: Config[Any], offered: tuple[str, ...]) -> Config[Any]:
    """A course without the columns that this site lacks. Its totals of the others can still be subtracted."""
    spec = config.data
    use = matches(spec.use, (*offered, *spec.derive)).keys() or role_columns(config)
    return replace(config, data=replace(spec, use=tuple(use))) if spec.use else config
