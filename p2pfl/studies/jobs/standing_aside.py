"""A site with too few rows for a question stands aside, and the question goes on with the others."""

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

import msgspec
import numpy as np

from p2pfl.course.building.derived_tables import course_table, role_columns
from p2pfl.course.config import Config, with_settings
from p2pfl.data.names import listed, matches
from p2pfl.data.site_table import SiteTable
from p2pfl.errors import ConfigError, PolicyError
from p2pfl.studies.jobs.jobs import LeftOut, StudyJob
from p2pfl.studies.jobs.store import JobRecord
from p2pfl.tables.variables.persons import persons_in

__all__ = [
    "StandsAside", "check_rows", "check_unprepared", "latest", "reason_of", "reasons_of",
    "refusal_of", "successor_of", "too_few_left", "without",
]  # fmt: skip

_REASONS = {
    "not_chosen": "the question does not choose it",
    "no_column": "it offers no column {}",
    "few_rows": "fewer persons than its min_rows are in the subset",
    "few_values": "fewer persons than its min_rows have a value in {}",
    "few_complete": "fewer persons than its min_rows have values in all of {}",
    "small_groups": "with an earlier answer, this one would show {} in a group of fewer persons than its min_rows",
}
_WITHOUT = "ask without {}"
_CURES = {
    "not_chosen": "choose more sites",
    "no_column": f"{_WITHOUT} (`p2pfl sites` lists the columns)",
    "few_rows": "choose a larger subset in .where() or data.where, and check that its texts are spelt as in the data",
    "few_values": _WITHOUT,
    "few_complete": "ask without some of {}",
    "small_groups": f"{_WITHOUT}, or with larger groups",
}


class StandsAside(PolicyError):
    """This site cannot add to a job. Others get `why`, but not the text, which may have a count."""

    def __init__(self, why: LeftOut, details: str) -> None:
        super().__init__(f"min_rows: {details}", ("min_rows",))
        self.why = why


# -- at a site ---------------------------------------------------------------------------------------------------------


def check_rows(
    site: str, config: Config[Any], whole: SiteTable, used: SiteTable, least: int, shared: Collection[str]
) -> None:
    """Raise StandsAside unless `least` persons are behind the rows of a job, and behind each of its columns.

    `whole`: the site's table as read. `used`: the job's part of it. `shared`: the columns that all its sites offer.
    """
    shape, spec = config.shape, config.data
    if used.units < least:
        inputs = _sparse(whole, spec.inputs, least) if whole.units >= least else ()
        why = LeftOut(site, "few_values", inputs) if inputs else LeftOut(site, "few_rows")
        raise StandsAside(why, f"its table, within data.where, has {used.units} persons, and it needs {least}")
    features = spec.use or ((*sorted(shared), *spec.derive) if shape.result != "curves" else ())
    own = matches((*features, *role_columns(config)), used.columns)
    if sparse := _sparse(used, own, least):
        raise StandsAside(LeftOut(site, "few_values", sparse), f"fewer than {least} persons have {listed(sparse)}")
    if shape.result in ("coefficients", "hazards", "curves") or spec.missing == "drop":
        known = {name: ~np.isnan(used.columns[mine].cells) for name, mine in own.items()}
        for name in matches([shape.settings.weight], known).values():
            known[name] &= used.columns[own[name]].cells > 0
        if (count := persons_in(used.persons, np.all([*known.values()], 0))) < least:
            why = LeftOut(site, "few_complete", tuple(name for name, rows in known.items() if not rows.all()))
            raise StandsAside(why, f"the job's complete rows are those of {count} persons, and it needs {least}")


def check_unprepared(site: str, config: Config[Any], whole: SiteTable, least: int, shared: Collection[str]) -> None:
    """`check_rows` for a job that the site has failed to prepare, perhaps for the lack of rows."""
    try:
        used = course_table(config, whole)
    except ConfigError:  # an empty column has no type, so a sound expression may not fit it
        if empty := _sparse(whole, config.data.inputs, 1):
            raise StandsAside(LeftOut(site, "few_values", empty), f"nobody has {listed(empty)}") from None
    else:
        check_rows(site, config, whole, used, least, shared)


def _sparse(table: SiteTable, names: Iterable[str], least: int) -> tuple[str, ...]:
    """Those of these columns in which fewer than `least` persons have a value."""
    own = matches(names, table.columns)
    return tuple(name for name in own if persons_in(table.persons, ~np.isnan(table.columns[own[name]].cells)) < least)


# -- the question goes on ----------------------------------------------------------------------------------------------


def without(record: JobRecord, now: float) -> StudyJob:
    """The job that asks the other sites, after one has stood aside."""
    job, ending = record.job, record.ending
    assert ending is not None and ending.aside is not None, "the exchange has checked it"
    versions = {site: version for site, version in zip(job.sites, job.versions, strict=True) if site != ending.site}
    return msgspec.structs.replace(
        job,
        course=msgspec.json.encode(with_settings(job.tables, {"topology.n": len(versions)})).decode(),
        sites=tuple(versions),
        versions=tuple(versions.values()),
        created=now,
        left_out=(*job.left_out, ending.aside),
        replaces=record.id,
    )


def successor_of(record: JobRecord, records: Iterable[JobRecord]) -> JobRecord | None:
    """The job with which a question has gone on; None unless a site has stood aside, and this member knows that job."""
    if record.state != "aside":
        return None
    return next(
        (each for each in records if (each.job.replaces, each.job.submitter) == (record.id, record.job.submitter)), None
    )


def latest(record: JobRecord, records: Collection[JobRecord]) -> JobRecord:
    """The last job of a question."""
    while following := successor_of(record, records):
        record = following
    return record


# -- for the analyst ---------------------------------------------------------------------------------------------------


def reason_of(absent: LeftOut) -> str:
    """Words for the reason why a site is left out."""
    return _REASONS[absent.cause].format(listed(absent.columns))


def reasons_of(job: StudyJob, name_of: Callable[[str], str]) -> dict[str, str]:
    """The sites that a job leaves out by name, each with its reason."""
    return {name_of(each.site): reason_of(each) for each in job.left_out}


def refusal_of(absent: LeftOut) -> str:
    """The reason why a site can neither take part nor be left out, with its cure."""
    return f"{reason_of(absent)}; {_cure_of(absent)}"


def _cure_of(absent: LeftOut) -> str:
    return _CURES[absent.cause].format(listed(absent.columns))


def too_few_left(absent: Sequence[LeftOut], fewest: int, name_of: Callable[[str], str], *, is_whole: bool) -> str:
    """The sentence for a question that too few sites can answer, with each way to win one of them back.

    `is_whole`: whether all other sites are known to be able to answer. A job ends at the first that cannot.
    """
    absent = sorted(absent, key=lambda each: name_of(each.site))
    reasons = ", ".join(f"{name_of(each.site)} ({reason_of(each)})" for each in absent)
    cures = dict.fromkeys(map(_cure_of, absent))
    further = "" if is_whole else ", and further sites may be unable to answer too"
    return f"fewer than {fewest} sites remain without {reasons}{further}; {', or '.join(cures)}"
