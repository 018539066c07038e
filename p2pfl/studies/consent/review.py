"""Holds a job against the rules of a site: it is refused, waits for a person, or is accepted."""

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

from p2pfl.course.config import Config, from_mapping
from p2pfl.course.hosting.site_data import terms_of
from p2pfl.course.policy.rules import Breach, breaches, noise_suffices, refuse
from p2pfl.course.policy.terms_page import terms_page
from p2pfl.course.references import refuse_algorithm
from p2pfl.course.shape import CourseShape
from p2pfl.data.site_table import SiteTable
from p2pfl.errors import ConfigError, PolicyError
from p2pfl.node.node import Node
from p2pfl.studies.jobs.job_limits import excess_work
from p2pfl.studies.jobs.jobs import StudyJob
from p2pfl.studies.jobs.objections import Objection
from p2pfl.studies.jobs.runner import JobRunner, LocalJob
from p2pfl.studies.jobs.store import JobRecord
from p2pfl.studies.rows.row_record import RowSets
from p2pfl.studies.rows.served_data import ServedData
from p2pfl.studies.sites.federation import Federation
from p2pfl.studies.sites.site_file import MemberRules

__all__ = ["JobReview", "OpenRefusal", "check_offer", "course_of", "member_objections", "party_terms", "review_course"]

_DAY_SECONDS = 86400
_APPROVABLE = ("single_rows", "site_statistics")  # the rules that a person may lift for one job
_UNMASKED = Objection("course.privacy", "there are no masks, so another site would see what this site sends")
_UNLIMITED_NOISE = (
    "the submitter has chosen the noise, and no budget of this site makes it strong enough; the result hides no small "
    "groups, so it can show single persons"
)


class OpenRefusal(PolicyError):
    """A refusal that does not depend on the rows, so that the submitter may read it."""


@dataclass(frozen=True)
class JobReview:
    """A job that breaks no rule. `objections` are the reasons to ask a person all the same."""

    local: LocalJob
    key: str
    terms: tuple[str, ...]
    objections: tuple[Objection, ...]
    sets: RowSets | None
    """None if noise protects the rows, within a budget that the site has set."""
    lifts: frozenset[Objection]
    """The objections whose approval the policy in `local` takes for granted."""


def _demand(holds: object, sentence: str) -> None:
    if not holds:
        raise OpenRefusal(sentence)


def check_offer(job: StudyJob, own: str, served: Mapping[str, ServedData]) -> ServedData:
    """The data for a job. Raises OpenRefusal if this site does not have its version of the data or of the method."""
    _demand(job.data in served, f"it does not offer the data {job.data!r}")
    data, version, shape = served[job.data], job.versions[job.sites.index(own)], CourseShape(job.tables)
    _demand(data.version == version, f"it serves version {data.version} of {job.data}, not {version}; submit again")
    _demand(
        shape.entry.revision == job.revision,
        f"it has revision {shape.entry.revision} of {shape.algorithm}, and the job has revision {job.revision}; "
        "submit again",
    )
    return data


def member_objections(
    record: JobRecord, rules: MemberRules, federation: Federation, records: Collection[JobRecord]
) -> Iterator[Objection]:
    """The objections to those who take part. Raises OpenRefusal. This reads no data."""
    job, own, name_of = record.job, federation.signer.peer_id, federation.name_of

    def unless_budget(objection: Objection) -> Iterator[Objection]:
        """A budget holds against any submitter. But what has been put to a person stays with that person."""
        if not rules.policy.epsilon_rules or objection.text in record.stored.objections:
            yield objection

    for rule, members in (("submitters", {job.submitter}), ("partners", {*job.sites})):
        listed = getattr(rules, rule)
        allowed = federation.invited if listed is None else federation.ids_of(listed)
        for member in sorted(members - {own, *allowed}):
            _demand(listed is None, f"{name_of(member)} is not among its {rule}")
            unproven = f"{name_of(member)} has no personal invitation, so anybody may have made up this member"
            objection = Objection(rule, unproven, "covered")
            yield from [objection] if rule == "partners" else unless_budget(objection)  # partners add noise
    of_data = [each for each in records if each.job.data == job.data]
    today = [each for each in of_data[: of_data.index(record)] if each.job.submitter == job.submitter]
    today = [each for each in today if record.stored.received - each.stored.received < _DAY_SECONDS]
    _demand(len(today) < rules.jobs_per_day, f"its jobs_per_day is {rules.jobs_per_day}; submit again tomorrow")
    if job.leader == job.submitter != own and not rules.submitter_may_lead:
        leads = "the submitter would add the sums, and see small counts that the result hides"
        yield from unless_budget(Objection("submitter_may_lead", leads))


def party_terms(job: StudyJob, name_of: Callable[[str], str], runner: JobRunner) -> tuple[str, ...]:
    """The first section of a job's terms."""
    sentences = runner.party_terms(CourseShape(job.tables), name_of(job.leader), name_of(job.submitter))
    return "The job", *(f"  - {each}" for each in sentences), ""


def course_of(job: StudyJob, code: Collection[str]) -> Config[Any]:
    """Read the course of a job, which may import only `code`. Raises OpenRefusal."""
    try:
        refuse_algorithm("the job", job.tables, code)
        course = from_mapping(job.tables)
    except ConfigError as error:
        raise OpenRefusal(str(error)) from error
    shape = course.shape
    unfit = {
        "topology.file": shape.topology_file and not shape.topology_text,
        "topology.open": shape.is_open,
        "topology.n": shape.seats != len(job.sites),
        "partition.scheme": shape.scheme != "own",
        "data.names": course.data.names,
        "nodes": shape.has_seat_variants,
        "attack": shape.attack,
        "privacy.deterministic_noise": shape.has_known_noise,
    }
    for name, is_set in unfit.items():
        _demand(not is_set, f"{name} is not for standing sites; leave it out")
    return course


def review_course(node: Node, record: JobRecord, data: ServedData, runner: JobRunner) -> JobReview:
    """Read the data for a job, and apply the policy. Raises PolicyError, and errors that may quote the data."""
    job, policy = record.job, data.rules.policy
    course = course_of(job, policy.code)
    if course.privacy.plain and (limits := " and ".join(policy.epsilon_rules)):
        raise OpenRefusal(f"its {limits} demands noise; give p2pfl.study an epsilon, or the course a table [privacy]")
    config = data.localised(course, job.sites.index(node.id))
    if setting := data.differing_setting(course, config):
        raise OpenRefusal(
            f"{setting} differs from its data dictionary, which no job can change; leave it out, or ask the site to "
            "correct its dictionary"
        )
    withheld = course.privacy.plain and data.withheld(config)  # with noise, a refusal would show a cell
    _demand(not withheld, f"it withholds {withheld} until it has settled a doubt, which `p2pfl publish` shows there")
    excess = excess_work(config.data, len(data.grid.lines))
    _demand(not excess, excess)
    local = LocalJob(
        node=node, id=record.id, job=job, folder=record.folder, config=config, policy=policy,
        ledgers=data.options.ledgers, ended=record.ended,
    )  # fmt: skip
    (facts, key), terms = runner.review(local), terms_of(course)
    facts = replace(facts, in_study=True)
    objections: list[Objection] = []
    excused: list[Breach] = []
    is_within_budget = noise_suffices(policy, terms, facts)
    if terms.has_noisy_tables and not is_within_budget:
        # Neither a study nor single_rows covers this: they are about the site that adds, and this is in the result.
        objections.append(Objection(terms.budget_rule, _UNLIMITED_NOISE))
        policy = replace(policy, single_rows=True)
    if not (terms.sums or policy.unmasked or is_within_budget):  # a person may give this word for one job
        policy = replace(policy, unmasked=True)
        objections += [_UNMASKED] if local.seat or terms.flow != "tables" else []
    found = breaches(policy, terms, facts)
    for rule in _APPROVABLE:
        lifted: dict[str, Any] = {rule: True}
        left = breaches(milder := replace(policy, **lifted), terms, facts)
        if cured := [each for each in found if each.binding and each not in left]:
            objections += [Objection(rule, each.finding or each.sentence, "covered") for each in cured]
            excused += [Breach(each.rule, f"an approval sets {rule} for this job", binding=False) for each in cured]
            policy, found = milder, left
    refuse(found)
    if job.rare_cells and policy.row_rule:
        rare = "whoever adds the sums can work out single rows that have rare values"
        objections.append(Objection("single_rows", rare, "covered"))
        excused.append(Breach(policy.row_rule, "an approval sets single_rows for this job", binding=False))
        policy = replace(policy, single_rows=True)
    lifts = frozenset(objections)
    if terms.algorithm not in data.rules.methods:
        objections.append(Objection("methods", f"site.toml does not list {terms.algorithm}", "covered"))
    sets = None if policy.epsilon_rules else replace(data.sets_of(local.config), job=record.id)
    if sets is not None:
        objections += data.rows.objections(sets)
    found_again = {each.text for each in objections}
    objections += (Objection.of(text) for text in record.stored.held_for if text not in found_again)
    facts = replace(facts, reads_later=facts.rows is None)
    lines = terms_page(terms, facts, data.rules.policy, None, [*found, *excused], ())[1:-2]
    lines += _misfit_lines(data.table(local.config)) if terms.has_noisy_tables else []
    return JobReview(replace(local, policy=policy), key, tuple(lines), tuple(objections), sets, lifts)


def _misfit_lines(table: SiteTable) -> list[str]:
    """Terms that tell the site's own user of cells that a job with noise cannot use. They are stored, so quote none."""
    misfits = (each for each in table.record.changes if each.kind == "read_as_missing" and each.setting)
    counts = ", ".join(f"{each.count:,} in {each.column}" for each in misfits)
    return [f"  - Cells that do not fit the job count as missing, which no other site learns: {counts}."] * bool(counts)
