"""Checks a course against the policy of a site."""

import shlex
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate
from typing import Any

from p2pfl.course.policy.exposure import exposures
from p2pfl.course.policy.terms import Terms
from p2pfl.data.names import as_setting, in_order
from p2pfl.errors import PolicyError
from p2pfl.privacy.policy import Policy
from p2pfl.privacy.spec import WEAK_EPSILON
from p2pfl.privacy.words import SWITCHES, Word
from p2pfl.remedy import Remedy, Wording
from p2pfl.rounds.privacy_names import CONSISTENT, HOOD, SECAGG
from p2pfl.sums.minimums import ALL_SITES, SiteMinimums
from p2pfl.sums.thresholds import FEWEST_MASKED, MOST_COMPLETE, complete_threshold, plan
from p2pfl.text import name_key

__all__ = [
    "Breach", "SiteFacts", "breaches", "columns_of", "consents", "drowning", "needed_words", "noise_suffices",
    "protection_of", "refuse", "single_rows",
]  # fmt: skip

_NOISE = 'require = "noise"'
_NO_TORCH = "a client without torch cannot keep this rule, so install torch and join a course that does"
_FEWEST_WITH_NOISE = 500  # rows times epsilon, over all sites
_SHOWN = 8  # names in a sentence


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteFacts:
    """A site's part in a course, as far as it is known. The defaults describe a client that has read no data yet."""

    seat: int | None = None
    trains: bool = True
    is_hub: bool = False
    describes: bool = False
    """Whether it sends the description of its own data."""
    values: tuple[str, ...] = ()
    """The values of categories and classes in that description."""
    withheld: tuple[str, ...] = ()
    """The placeholders in that description, each with its column."""
    own_course: bool = False
    """Whether its user has given the course file."""
    own_code: bool = False
    """Whether its user's code reads the data and trains."""
    without_torch: bool = False
    """Whether it sends the results of that code as they are. It can neither mask its update nor add noise."""
    own_noise: bool = False
    """Whether that code trains with RecordNoise, which keeps the rules about noise itself."""
    rows: int | None = None
    """The rows that it trains on. With data.person, this and the other counts are of persons."""
    visits: Sequence[int] = ()
    """With data.person: the rows that it trains on for each person, the most first."""
    repeats: int = 0
    """The rows among them that are copies of others."""
    measured_rows: int | None = None
    """The distinct rows on which it evaluates."""
    scaling_rows: int | None = None
    """The rows behind the means and deviations that it would send; None if it sends none."""
    columns: tuple[str, ...] | None = ()
    """The columns that would be used; None for data whose columns cannot be checked."""
    unlisted: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """By column: values that its description would need, but that must not leave. Even their number tells too much."""
    label: str = ""
    person: str | None = None
    """The site's own name for the course's data.person; None if it has no other."""
    doubtful_names: bool = False
    """Whether its description would have names of columns that may be the cells of a row."""
    reads_later: bool = False
    """Whether it has data, but reads them only once the course is accepted."""
    allowed: frozenset[str] | None = None
    """Its own id and those on its allow list; None if these are not known yet, or a trial needs none."""
    in_study: bool = False
    wording: Wording = "command"

    def option(self, setting: str, value: str | None = None) -> str:
        """A setting of the site, as its user would write it."""
        return Remedy(setting, value).spelt(self.wording)

    def behind_update(self, terms: Terms) -> float:
        """The fewest distinct rows or persons behind one of its updates. Only DP-SGD draws persons, and not rows."""
        if not self.visits or terms.noise.per_example:
            return max(1, terms.rows_behind(self.seat, self.rows) - self.repeats)
        return 1 + bisect_left([*accumulate(self.visits)], terms.rows_behind(self.seat, sum(self.visits)))


@dataclass(frozen=True, slots=True)
class Breach:
    """A rule that a course breaks. The hub may learn `rule`; the sentence stays at the site."""

    rule: str
    sentence: str
    binding: bool = True
    """Whether the site refuses the course. Otherwise it only warns."""
    finding: str = ""
    """For a rule that a person may lift: the sentence without its remedy."""
    is_note: bool = False
    """Whether it only reminds of a duty that nobody else can check, so that a healthy run has it too."""


def breaches(policy: Policy, terms: Terms, site: SiteFacts) -> list[Breach]:
    """All rules of a policy that a course breaks at a site."""
    sums = sum_breaches if terms.kind.trains else _sum_breaches_on_tables
    checks = (_abilities, sums, _unmasked, _noise, _rows, single_rows, _person, _columns, _values, _neighbour_sums)
    return [breach for check in (*checks, _expressions, _absences, _all_sites) for breach in check(policy, terms, site)]


def needed_words(policy: Policy, terms: Terms, site: SiteFacts) -> Iterator[Word]:
    """The accepted words without which this site would refuse a course that it takes part in."""
    for word in SWITCHES:
        without: dict[str, Any] = {"accept": (), word: False}
        if word in policy.accepted and any(each.binding for each in breaches(replace(policy, **without), terms, site)):
            yield word


def refuse(found: Sequence[Breach]) -> None:
    """Raise PolicyError with a line for each breach that binds."""
    if binding := [breach for breach in found if breach.binding]:
        rules = tuple(dict.fromkeys(breach.rule for breach in binding))
        raise PolicyError("\n".join(breach.sentence for breach in binding), rules)


def noise_suffices(policy: Policy, terms: Terms, site: SiteFacts) -> bool:
    """Whether the noise of a course may take the place of other rules.

    Whoever asks chooses the epsilon, and how often to ask. So the site must have set a budget, or the course itself.
    """
    return terms.is_noisy and (site.own_course or terms.budget_rule in policy.epsilon_rules)


def consents(policy: Policy, terms: Terms, site: SiteFacts) -> bool:
    """Whether a masked run may go on without this site. Noise that the site can rely on covers what that shows."""
    return policy.may_be_left_out or noise_suffices(policy, terms, site)


def columns_of(features: Iterable[str], policy: Policy) -> tuple[str, ...]:
    """The columns that features come from. A feature of a category is called `column=value`.

    >>> columns_of(["age", "sex=f", "sex=m", "a=b=c"], Policy(columns=("a=b",)))
    ('age', 'sex', 'a=b')
    """
    found: dict[str, None] = {}
    for feature in features:
        names = [*(feature[:cut] for cut, mark in enumerate(feature) if mark == "="), feature]
        found[next(filter(policy.allows_column, names), names[0])] = None
    return tuple(found)


def protection_of(terms: Terms) -> str:
    """The setting by which a course keeps a client's whole, plain model from a server; empty if there is none."""
    promised = {
        f"course.privacy is {terms.sums!r}": bool(terms.sums),
        f"privacy.mode is {terms.noise.mode!r}": not terms.noise.plain,
        f"course.name is {terms.algorithm!r}": terms.family in ("personal", "gossip") or not terms.kind.shares_model,
        "course.private is set": bool(terms.settings.private),
    }
    return next((words for words, is_set in promised.items() if is_set), "")


def _abilities(policy: Policy, terms: Terms, site: SiteFacts) -> Iterator[Breach]:
    """A client never runs a course whose protection it cannot give, whatever its hub offers."""
    if site.without_torch and (setting := protection_of(terms)):
        yield Breach(
            "own code",
            f"{setting}, but a client without torch would send its whole model to the server in the clear; install "
            "torch, or ask the hub for a course without it",
        )


def _unmasked(policy: Policy, terms: Terms, site: SiteFacts) -> Iterator[Breach]:
    """Only the site itself can give up its masks. Vertical methods have a protection of their own."""
    sends_update = site.trains and terms.family != "vertical" and terms.entry.sends != "nothing"
    if not sends_update or terms.sums or policy.unmasked or policy.sum_rules:  # those rules have their own sentence
        return
    if terms.noise.mode != "ddp" and noise_suffices(policy, terms, site):  # a share of the noise hides nothing alone
        return
    finding = "this course has no secure aggregation, so others would see this site's updates"
    cure = "choose a course with masks" if site.own_course else "ask the hub for a course with masks"
    if terms.is_noisy:
        cure = f"rely on its noise by a budget, with {site.option(terms.budget_rule)}"
    yield Breach("unmasked", f"{finding}; {cure}, or accept it with {site.option('unmasked')}", finding=finding)


def _neighbour_sums(policy: Policy, terms: Terms, site: SiteFacts) -> Iterator[Breach]:
    """FedGCN's sums are masked, but all terms of one may come from this site, and there may be only two."""
    if not (terms.partition.exchanges_sums and site.trains):
        return
    given, fix = f"partition.edges is {terms.partition.edges}", "ask the hub to remove it"
    if site.own_code or site.without_torch:
        yield Breach("own code", f"{given}, which needs p2pfl to read this site's graph; use p2pfl join, or {fix}")
    shown = f"{given}, so other sites get sums of the features of as few as two nodes of this site"
    for rule in policy.sum_rules:
        yield Breach(rule, f"the policy has {rule}, but {shown}; {fix}, or remove the rule")


def sum_breaches(policy: Policy, terms: Terms, site: SiteFacts) -> Iterator[Breach]:
    """The rules about masked sums that a training breaks."""
    if not site.trains and site.scaling_rows is None:
        return
    if not terms.sums:
        shown = "updates" if site.trains else "means and deviations"
        mode = HOOD if terms.family == "gossip" else "secagg+consistency"
        fix = f'ask the hub for course.privacy = "{mode}" with at least three sites besides it in each sum'
        for rule in policy.sum_rules:
            yield Breach(
                rule,
                f"the policy has {rule}, but the course has no masked sum, so others would see this site's {shown}; "
                f"{_NO_TORCH if site.without_torch else fix}, or remove the rule",
            )
        return
    sums = terms.settings.rounds * (terms.settings.edge_rounds or 1) + terms.pools + bool(terms.pooling)
    sums += terms.sends_metrics * -(-terms.settings.rounds // max(1, terms.settings.evaluate_every))
    many = "endless" if terms.is_endless else sums
    if policy.sessions_per_hour and (terms.is_endless or policy.sessions_per_hour < sums):
        yield Breach(
            "sessions_per_hour",
            f"sessions_per_hour is {policy.sessions_per_hour}, but the course has {many} sums, so this site sits out "
            f"those above that limit, and these fail if too few sites remain; raise {site.option('sessions_per_hour')}",
            binding=False,
        )
    yield from _cohort(policy, terms, site)
    yield from _lone_server(policy, terms)
    if terms.inequality and not (policy.unequal_sums or noise_suffices(policy, terms, site)):
        yield Breach(
            "unequal_sums",
            f"{terms.inequality} makes the sites of a masked sum train differently, so a sum can be nearly this "
            f"site's own update; ask the hub to remove it, or allow it with {site.option('unequal_sums')}",
        )


def _lone_server(policy: Policy, terms: Terms) -> Iterator[Breach]:
    """Without the consistency step, only a high threshold keeps a server from naming other survivors to each site."""
    if terms.sums != SECAGG or not policy.sum_rules:
        return
    resilience = terms.secagg.resilience(SECAGG)
    sites = terms.seats - (not (terms.settings.server_trains or terms.settings.is_elected))
    # The server chooses the list, so each length counts. In a sum of three, no site accepts that one is lost.
    sizes = range(FEWEST_MASKED + 1, min(sites, MOST_COMPLETE) + 1)
    if sites > MOST_COMPLETE:
        cause, other = f"with over {MOST_COMPLETE} sites", ""
    elif any(3 * complete_threshold(size, resilience) <= 2 * size for size in sizes):
        cause, other = f"with course.secagg.dropouts = {resilience.dropouts:g}", ", or for dropouts of at most 0.3"
    else:
        return
    rule = policy.sum_rules[0]
    yield Breach(
        rule,
        f"the policy has {rule}, but course.privacy is {SECAGG!r}, and {cause}, a server that cheats can then unmask "
        f'this site; ask the hub for course.privacy = "{CONSISTENT}"{other}',
    )


def _absences(policy: Policy, terms: Terms, site: SiteFacts) -> Iterator[Breach]:
    """A masked course that cannot wait for every site needs the consent of each. `all-sites` refuses it anyway."""
    if terms.absence_cause and site.trains and policy.require != "all-sites" and not consents(policy, terms, site):
        yield Breach(
            "may_be_left_out",
            f"{terms.absence_cause}, so comparing two masked sums can show this site's update; change the course, run "
            f"it without masks by {site.option('unmasked')} at the hub and each site, or consent with "
            f"{site.option('may_be_left_out')}" + " or Group(may_be_left_out=True)" * site.own_code,
        )


def _all_sites(policy: Policy, terms: Terms, site: SiteFacts) -> Iterator[Breach]:
    """The first reason why a sum could lack a site. A course without masks breaks the rule in `sum_breaches`."""
    if policy.require != "all-sites" or not terms.sums:
        return
    course = terms.settings
    has_list = site.allowed is None or FEWEST_MASKED < len(site.allowed) <= terms.seats  # some may be gone
    lists = "--allow or --allow-file" if site.wording == "command" else site.option("allow_file")
    causes = {
        "a study chooses the sites of each job; use p2pfl join": site.in_study,
        f"{terms.algorithm} cannot keep it; choose a course.name such as fedavg, on a star": not terms.masks_updates,
        f"{terms.absence_cause}; change the course": terms.absence_cause,
        "the hub is not the server; give it seat 0": site.is_hub and site.seat and not course.server_trains,
        f"this site must know all nodes, at least four; give exactly their ids in {lists}": not has_list,
    }
    if cause := next(filter(causes.get, causes), ""):
        yield Breach(ALL_SITES, f'the policy has {ALL_SITES}, but {cause}, or require only "secure-sum"')
    elif not site.trains:
        yield Breach(ALL_SITES, f"{ALL_SITES} has no effect on a node without data; set it at each site", binding=False)


def _cohort(policy: Policy, terms: Terms, site: SiteFacts) -> Iterator[Breach]:
    """The size and the threshold of a sum. A site that trains and gets the sum knows its update and holds a share."""
    floors, is_elected = policy.floors, terms.settings.is_elected
    with_reader = is_elected or (terms.settings.server_trains and site.seat != 0)
    if terms.is_open and terms.cohort - (with_reader and not floors.counts_server) < floors.min_cohort:
        besides = " besides one that reads it" * (with_reader and not floors.counts_server)
        yield Breach(
            "min_cohort",
            f"this site needs {floors.min_cohort} sites in a sum{besides}, but the course begins with fewer, so it "
            f"sits out the rounds until more have joined; "
            f"{'raise' if site.seat == 0 else 'ask the hub to raise'} topology.least",
            binding=False,
        )
    elif terms.cohort < floors.min_cohort:
        lower = f", or lower {site.option('min_cohort')}" if terms.cohort >= SiteMinimums().min_cohort else ""
        yield Breach(
            "min_cohort",
            f"min_cohort is {floors.min_cohort}, but a sum of this course has at most {terms.cohort} sites; ask the "
            f"hub for more sites{lower}",
        )
    elif with_reader and not floors.counts_server and terms.cohort == floors.min_cohort:
        rule = "min_cohort" if policy.min_cohort else policy.sum_rules[0]
        reader = "every peer gets the sum" if is_elected else "the hub trains too"
        yield Breach(
            rule,
            f"the policy has {rule}, so a sum needs {floors.min_cohort} sites, but {reader} and would know the sum "
            f"of the other {terms.cohort - 1}; ask the hub for one more site, or remove the rule",
        )
    elif terms.sums != HOOD:
        found = plan(terms.cohort, terms.secagg.resilience(terms.sums))
        if not floors.accepts(found, server_holds=with_reader):
            yield Breach(
                "min_threshold",
                f"min_threshold is {floors.min_threshold:g}, but {found.threshold - with_reader} of "
                f"{found.degree + 1 - with_reader} sites could unmask an update; ask the hub for a higher "
                f"course.secagg.adversaries, or lower {site.option('min_threshold')}",
            )


def _noise(policy: Policy, terms: Terms, site: SiteFacts) -> Iterator[Breach]:
    if site.own_noise and policy.takes_record_noise and terms.noise.plain:
        return
    rules = [_NOISE] if policy.require == "noise" and (site.trains or site.scaling_rows is not None) else []
    limit = terms.budget_rule
    limited = limit in policy.epsilon_rules
    for rule in (*rules, *([limit] if limited else policy.epsilon_rules)):
        if terms.noise.plain:
            cause = "privacy.mode of the course is 'plain', which adds no noise; "
            fix = f"ask the hub for {terms.kind.with_noise}"
            fix += ", pass noise=p2pfl.RecordNoise(...) to a Group" * (site.own_code and policy.takes_record_noise)
            cause += _NO_TORCH if site.without_torch else fix
        elif rule not in (_NOISE, limit):
            cause = f"privacy.unit of the course is {terms.noise.unit!r}, whose epsilon does not count against that "
            cause += f"limit; ask the hub for the other unit, allow this one with {site.option(limit)}"
        elif terms.noise.mode == "cdp" and site.trains and not (site.own_course and rule != _NOISE):
            cause = "privacy.mode of the course is 'cdp': its server would see this host's updates without noise; "
            cause += "ask the hub for 'ddp' or 'ldp'" if rule == _NOISE else "if you trust it, give --course FILE"
        elif terms.steered_by and site.trains and not (site.own_course and rule != _NOISE):
            cause = f"with {terms.steered_by}, this site's held-out rows decide for all peers while it leads, without "
            cause += "noise; ask the hub to remove that setting"
        elif terms.epsilon > WEAK_EPSILON and not limited:
            cause = f"the noise of the course leaves an epsilon above {WEAK_EPSILON:g}; ask the hub for more noise"
            if terms.noise.per_example and not terms.noise.epsilon:
                cause = f"the epsilon of the course may be above {WEAK_EPSILON:g}; ask the hub to set privacy.epsilon"
        else:
            continue
        yield Breach(rule, f"the policy has {rule}, but {cause}, or remove the rule")


def drowning(terms: Terms, rows: int) -> str:
    """A warning if sites with so many rows are too small for the noise of a method on tables; empty otherwise."""
    epsilon, unit = terms.noise.epsilon, "persons" if terms.data.person else "rows"
    if not terms.kind.answers_questions or not 0 < rows * terms.seats * epsilon < _FEWEST_WITH_NOISE:
        return ""
    return (
        f"the noise of privacy.epsilon {epsilon:g} will drown the result if no site has more than {rows} {unit}, and a "
        f"run costs its epsilon even then; all sites together need at least {_FEWEST_WITH_NOISE / epsilon:,.0f}"
    )


def _rows(policy: Policy, terms: Terms, site: SiteFacts) -> Iterator[Breach]:
    if site.trains and (drowned := drowning(terms, site.rows or 0)):
        yield Breach("epsilon_max", drowned, binding=False)
    if policy.min_rows is None and noise_suffices(policy, terms, site):
        return
    behind = rows_behind_each if terms.kind.trains else _rows_behind_each_on_tables
    for count, what, fix in behind(terms, site):
        if count < policy.rows:
            own = f"allow it with --min-rows {max(1, int(count))}"
            rows = f"{count:g} {'person' if terms.data_of(site.seat).person else 'row'}{'s' * (count != 1)}"
            yield Breach("min_rows", f"min_rows is {policy.rows}, but {what} {rows}; {fix}, or {own}")


def single_rows(policy: Policy, terms: Terms, site: SiteFacts) -> Iterator[Breach]:
    """A refusal for each way in which nodes that keep to the protocol would see single rows."""
    rule, is_default = policy.row_rule, policy.min_rows is None and not policy.require
    # A vertical course works on matched rows by its nature, so only a rule that the user has set forbids it.
    if not (site.trains and rule) or (is_default and terms.family == "vertical"):
        return
    for each in exposures(terms, strict=True, trusts_noise=noise_suffices(policy, terms, site)):
        allowed = policy.rows <= each.fewest_rows and not policy.require
        if allowed or not each.is_honest or (each.spares_hub and site.seat == 0):
            continue
        ask = f"ask the hub {each.cure}, or " if each.cure else ""
        if each.needs_budget:
            cure = (
                f"set a budget with {site.option('example_epsilon_max')}"
                if terms.is_noisy
                else "ask the hub for more noise"
            )
            ask = f"{cure}, or "
        finding = each.sentence if is_default else f"the policy has {rule}, but {each.sentence}"
        sentence = f"{finding}; {ask}allow it with {site.option('single_rows')}"
        yield Breach("single_rows" if is_default else rule, sentence, finding=finding)


def _is_same_person(named: str, own: str) -> bool:
    """Whether two settings name the same persons. In a pattern for images, spaces and underscores count."""
    return named == own if "{id}" in own else name_key(named) == name_key(own)


def _person(policy: Policy, terms: Terms, site: SiteFacts) -> Iterator[Breach]:
    if not (policy.person and site.trains):
        return
    named = terms.data_of(site.seat).person
    if site.own_code or site.without_torch:
        yield Breach("person", "the policy has person, but your own code reads the data; use p2pfl join with --data")
    elif terms.data_of(site.seat).names and not site.own_course:
        yield Breach("person", "the policy has person, but data.names renames the columns; ask the hub to remove it")
    elif not _is_same_person(site.person or named, policy.person):
        fix = "ask the hub to set data.person"
        if named:
            fix = f"if it means the same, give --column {shlex.quote(f'{named}={policy.person}')}"
        counted = f"has data.person = {named!r}" if named else "counts rows, and not persons"
        yield Breach("person", f"person is {policy.person!r}, but the course {counted}; {fix}")


def _expressions(policy: Policy, terms: Terms, site: SiteFacts) -> Iterator[Breach]:
    """A training stops at an empty subset or a bad cell, and a peer's expression can tie that to one person."""
    data = terms.data_of(site.seat)
    if not (data.where or data.derive) or not terms.kind.trains or not site.trains:
        return
    setting = "data.where" if data.where else "data.derive"
    if site.own_code:
        own = f"your own code reads the data, so it must apply {setting} itself"
        yield Breach(setting, own, binding=False, is_note=True)
    elif not (terms.noise.plain or site.own_course):
        risk = f"{setting} can make one row decide whether this site trains, which no noise hides"
        yield Breach(setting, f"{risk}; read the course, and give it yourself with --course FILE")


def rows_behind_each(terms: Terms, site: SiteFacts) -> Iterator[tuple[float, str, str]]:
    """The rows behind each thing that leaves, with words for the thing and for a way to get more."""
    more = "bring more rows"
    if terms.family == "vertical":
        fewest = max(1, terms.settings.min_rows)  # 0 turns the check off
        yield fewest, "course.min_rows lets a column single out", "ask the hub to raise it"
        if terms.sends_bins and site.seat != 0:
            yield 1, "course.send is 'bins', so seat 0 gets bin numbers that each describe", "ask the hub to remove it"
        return
    if site.trains:
        rows = site.behind_update(terms) + site.repeats
        fix = "ask the hub for a larger train.batch_size or more train.steps" if rows != site.rows else more
        if terms.settings.hosts_may_set and rows != site.rows:
            fix = f"train on more with the --train options that the course allows, or {fix}"
        yield rows - site.repeats, "an update of this site can be made of", fix
    if site.trains and terms.sends_metrics and site.measured_rows is not None:
        uses_tests = terms.divides_tests or terms.pools_metrics or not terms.client_holdout
        fix = "ask the hub for a larger partition.holdout" + " or data.test_share" * uses_tests
        yield site.measured_rows, "this site's metrics are measured on", fix
    if site.scaling_rows is not None:
        yield site.scaling_rows, "the means and deviations of this site are those of", more


def _columns(policy: Policy, terms: Terms, site: SiteFacts) -> Iterator[Breach]:
    if not policy.columns:
        return
    if site.columns is None:
        yield Breach("columns", "the policy has columns, but the data are no table with named columns; remove the rule")
    elif terms.data_of(site.seat).names and not site.own_course:
        renamed = "data.names of the course renames the columns, so the policy's columns cannot be checked"
        yield Breach("columns", f"{renamed}; ask the hub to remove it, or give the course yourself with --course FILE")
    elif barred := [repr(name) for name in dict.fromkeys(site.columns) if not policy.allows_column(name)]:
        fix = "ask the hub to use data.drop, or add the names to columns"
        if any("," in name for name in policy.columns):
            fix = 'give each name on its own, as in columns = ["a", "b"] or --columns a b'
        elif barred == [repr(terms.data_of(site.seat).label)]:
            fix = "it is the label, so add it to columns"
        yield Breach(
            "columns",
            f"the course uses {', '.join(barred[:_SHOWN])}{' and more' * (len(barred) > _SHOWN)}, but the policy's "
            f"columns do not allow that; {fix}",
        )
    elif site.own_code:
        own = "your own code reads the data, so it must keep to the policy's columns itself"
        yield Breach("columns", own, binding=False, is_note=True)


def _values(policy: Policy, terms: Terms, site: SiteFacts) -> Iterator[Breach]:
    used = Policy(columns=site.columns or ())
    for value in (each for each in policy.values if not used.allows_column(*columns_of([each], used))):
        sentence = f"values has {value!r}, but the course uses no such column; check its spelling"
        yield Breach("values", sentence, binding=False)
    for column, values in site.unlisted.items():
        keys = ("data", "labels") if column == site.label else ("data", "categories", column)
        fix = f"ask the hub to list them in {'.'.join(keys)}"
        if site.own_course:
            allowed = [each.removeprefix(f"{column}=") for each in site.values if each.startswith(f"{column}=")]
            every = in_order((*values, *allowed)) if allowed else values
            fix = f"set {as_setting(keys, every)} and add any that only other sites have"
        yield Breach(
            "values",
            f"with noise, only listed values leave this site, but nobody lists those of {column!r}; {fix}, or allow "
            f"them with --values {shlex.quote(f'{column}=*')}",
        )
    if site.doubtful_names:
        yield Breach(
            "columns",
            "the course makes this host take another row for the header than the one that its table suggests, and that "
            "row would leave as names of columns; if it is the header, list its names with --columns",
        )


def _sum_breaches_on_tables(policy: Policy, terms: Terms, site: SiteFacts) -> Iterator[Breach]:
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
            f"raise {site.option('sessions_per_hour')}",
        )


def _rows_behind_each_on_tables(terms: Terms, site: SiteFacts) -> Iterator[tuple[float, str, str]]:
    """The rows behind the sums of this site, with words for them and for a way to get more."""
    if site.rows is not None:
        yield site.rows, "the sums of this site are those of", "bring more rows"
