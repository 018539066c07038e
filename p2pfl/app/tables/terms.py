"""The terms of a course on tables, and the rules of a site's policy that it breaks."""

from __future__ import annotations

from collections.abc import Iterator

from p2pfl.app.policy.rules import Breach, SiteFacts
from p2pfl.app.policy.terms import Terms
from p2pfl.app.policy.terms_page import shortened
from p2pfl.privacy.policy import Policy

__all__ = ["method_levels", "part_of_site", "rows_behind_each", "sum_breaches"]


def method_levels(terms: Terms) -> dict[str, float]:
    """The levels of protection of the settings of these methods. A higher number protects more."""
    course = terms.settings
    return {
        "course.sites": not course.sites,
        "course.site_intercepts": not course.site_intercepts,
        "course.by_site": not course.by_site,
        "course.baseline": course.baseline != "common",
        "topology.family": not terms.all_add,
        "course.min_rows": course.min_rows,
    }


def sum_breaches(policy: Policy, terms: Terms, site: SiteFacts) -> Iterator[Breach]:
    """The rules for a method on tables. Only all other sites together can unmask one, which any threshold accepts."""
    if not site.trains:
        return
    if terms.own_sums and not (policy.site_statistics or (site.own_course and not policy.sum_rules)):
        finding = f"{terms.own_sums} is true, so others would see this site's own {terms.own_values}"
        remedy = "allow that with --site-statistics, or ask the hub to remove it"
        yield Breach("site_statistics", f"{finding}; {remedy}", finding=finding)
    for rule in () if terms.sums else policy.sum_rules:
        yield Breach(
            rule,
            f"the policy has {rule}, but course.privacy is 'plain', so whoever adds would see this site's sums; ask "
            'the hub for course.privacy = "masked" with at least three sites, or remove the rule',
        )
    floors, with_adder = policy.floors, terms.all_add or (terms.settings.server_trains and site.seat != 0)
    hidden = terms.cohort - (with_adder and not floors.counts_server)
    if terms.sums and hidden < floors.min_cohort:
        rule = policy.sum_rules[0] if policy.sum_rules and not policy.min_cohort else "min_cohort"
        yield Breach(
            rule,
            f"{rule} needs {floors.min_cohort} sites in a sum, but whoever adds would know the sum of {hidden}; ask "
            "the hub for more sites, or change the rule",
        )
    sums = terms.settings.rounds
    if not terms.noise.plain:  # a sum for each tree, and four more; no other method has more than twelve
        sums = sums + 4 if terms.result == "trees" else 12
    elif terms.result == "trees":  # a sum for each level, five to prepare, and two for the metrics
        sums = sums * (terms.settings.depth or 8) + 7
    elif terms.result == "summary":  # its first round has two
        sums += 1
    if terms.sums and 0 < policy.sessions_per_hour < sums:
        yield Breach(
            "sessions_per_hour",
            f"sessions_per_hour is {policy.sessions_per_hour}, but the course needs this site in up to {sums} sums; "
            "raise --sessions-per-hour",
        )


def rows_behind_each(terms: Terms, site: SiteFacts) -> Iterator[tuple[float, str, str]]:
    """The rows behind the sums of this site, with words for them and for a way to get more."""
    if site.rows is not None:
        yield site.rows, "the sums of this site are those of", "bring more rows"


def part_of_site(terms: Terms, site: SiteFacts) -> Iterator[str]:
    """Sentences about what this site would do, and with which rows and columns."""
    yield "In each round, a site sends counts and sums over its rows. They are called its update."
    hidden = ", in which counts below min_rows are hidden" * (terms.result == "summary" and terms.noise.plain)
    yield f"Every node that takes part gets the result{hidden}."
    if not site.trains:
        yield "This site has no rows in the course. It adds the sums of others."
    elif site.rows is None:
        yield "This site's rows were not checked: that needs --data."
    else:
        unit = "persons" if site.person else "rows"
        rows = f"{'Up to' if terms.data.where else 'All'} {site.rows:,} {unit} of this site"
        rows += ", those that meet data.where," * bool(terms.data.where)
        yield f"{rows} would be used, with these columns: {shortened(site.columns or ())}."
    if not terms.noise.plain:
        yield "Only the columns that the course lists are used, and only the values that it lists are told apart."
