"""Words the terms of a course for the person who answers for a site's data."""

import math
import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import fields
from datetime import date
from pathlib import Path

from p2pfl.course.identity import agreed_hash
from p2pfl.course.policy.disclosures import leaving
from p2pfl.course.policy.exposure import exposures
from p2pfl.course.policy.readers import who_can_read
from p2pfl.course.policy.rules import Breach, SiteFacts, consents, noise_suffices
from p2pfl.course.policy.terms import Terms
from p2pfl.host.monitoring.answers import SUMS_SHOW
from p2pfl.host.monitoring.words import as_sentence
from p2pfl.privacy.policy import Policy
from p2pfl.text import one_line, toml_value
from p2pfl.wire.reveals import Reveals

__all__ = ["shortened", "terms_page"]

_WIDTH = 100
_SHOWN = 40  # names of columns or values
_RECEIVERS = {
    "gossip": "the neighbouring sites",
    "vertical": "the other parties",
    "own": "the nodes that its code chooses",
}


def terms_page(
    terms: Terms, site: SiteFacts, policy: Policy, file: Path | None, found: Sequence[Breach], notes: Sequence[str]
) -> list[str]:
    """The lines of `--dry-run`. `file`: that of the policy; `found`: the broken rules; `notes`: remaining risks."""
    origin = f" ({file} and the options of this command)" if file else ""
    sections = {
        "The course": _course(terms, site),
        "What would leave this site": _leaving(terms, site),
        "Who could read this site's update": _readers(terms, site, policy, notes),
        f"The policy of this site{origin}": _rules(policy, site, found),
    }
    lines = []
    for title, paragraphs in sections.items():
        lines += ["", title]
        for text in paragraphs:
            lines += textwrap.wrap(one_line(text), _WIDTH, initial_indent="  - ", subsequent_indent="    ")
    verdict = "would REFUSE this course" if any(breach.binding for breach in found) else "would accept this course"
    if "accept" in verdict and site.trains and site.rows is None and not site.own_code:
        verdict += ", if its data pass too: check them with --data FILE"
    return [*lines, "", f"This site {verdict}. It has not joined, and has sent nothing about its data."]


def _course(terms: Terms, site: SiteFacts) -> Iterator[str]:
    rounds = terms.settings.rounds
    length = "without an end, and with new data as they arrive" if terms.is_endless else f"in up to {rounds} rounds"
    nodes = "Any number of" if terms.is_open else terms.seats
    yield f"{nodes} nodes take part, {length}, with the method {terms.algorithm}."
    yield f"The course has the hash {agreed_hash(terms.tables)[:8]}. These terms are of {date.today()}."
    data = terms.data_of(site.seat)
    yield from [f"Only the rows with {data.where} are used."] * bool(data.where)
    yield from (f"The column {name} is computed as {text}." for name, text in data.derive.items() if name != text)
    yield from [f"The model is {terms.settings.formula}."] * bool(terms.settings.formula)
    yield from part_of_site(terms, site) if terms.kind.trains else _part_of_site_on_tables(terms, site)


def part_of_site(terms: Terms, site: SiteFacts) -> Iterator[str]:
    """Sentences about what this site would do in a training, and with which rows and columns."""
    if terms.family != "vertical":
        yield "In each round, a site trains the model on its own rows. The result is called its update."
        yield "Every node that takes part gets the trained model."
    if site.own_code:
        yield "Your own code reads this site's data. p2pfl sees only the model and the numbers that the code returns."
    elif not site.trains:
        yield "This site does not train. It collects the updates of others."
    elif site.reads_later:
        yield "This site checks its rows against its policy when the training starts, before it sends any data."
    elif site.rows is None:
        yield "This site's rows were not checked: that needs --data, and columns that fit the course and the policy."
    elif terms.family != "vertical":
        unit = "persons" if site.person else "rows"
        yield f"This site would train on {site.rows:,} {unit}, and keep any others for tests."
        yield f"At least {site.behind_update(terms):,.0f} {unit} are behind each update."
    if site.columns:
        yield f"These columns would be used: {shortened(tuple(dict.fromkeys(site.columns)))}."
    if site.columns and (label := terms.data_of(site.seat).label):
        yield f"The model predicts {label}."


def _leaving(terms: Terms, site: SiteFacts) -> Iterator[str]:
    anybody = terms.all_add or terms.family in ("gossip", "own") or terms.settings.is_elected
    serves = anybody or not site.trains or _is_server(terms, site)
    parts = {"node": True, "trainer": site.trains, "server": serves, "first": site.describes, "hub": site.is_hub}
    parts["edge"] = not (site.trains or site.is_hub)
    passed_on = {Reveals.COURSE, Reveals.FIRST_MODEL} if terms.is_hubless else set()  # to newcomers, by every node
    receiver = _RECEIVERS.get(terms.family, "the server" + ", which is this site" * _is_server(terms, site))
    if terms.settings.is_elected:
        yield "Any peer can become the server, and all hold its state. So what goes to the server can reach every peer."
    for each, how in leaving(terms):
        if parts[each.sender] or passed_on.intersection(each.kinds):
            form = "" if how == "yes" else f" ({how})"
            yield f"{each.what}{form}. Goes to: {each.to.format(receiver=receiver)}."
    if site.values:
        yield f"The values that would leave are: {shortened(site.values)}."
    if site.withheld:
        yield (
            f"Placeholders would leave for its rare values: {shortened(site.withheld)}. They show that this site has "
            "such a value, and its place in the sorted order. To avoid that, the course must list all values."
        )
    if terms.family == "own":
        yield "The method is code of the course's authors, which may send more. Read it before you allow it."
        if terms.sums or not terms.noise.plain:
            yield "Messages that this code adds are not masked, and get no noise."


def _is_server(terms: Terms, site: SiteFacts) -> bool:
    """Whether this site is a fixed server that trains."""
    return terms.settings.server_trains and site.seat == 0 and not terms.settings.is_elected


def _readers(terms: Terms, site: SiteFacts, policy: Policy, notes: Sequence[str]) -> Iterator[str]:
    if not site.trains:
        yield "Nobody: it has none."
        return
    answer = who_can_read(terms.tables, "gossip" if terms.family == "gossip" else "client")
    if _is_server(terms, site) and terms.kind.trains:
        yield (
            "The other sites, as far as sums show it: this site is the server. They get the global model, so together "
            f"they can compute this site's update. {SUMS_SHOW}"
        )
    else:
        yield f"{answer.answer}. {answer.detail}"
    yield from _absence(terms, site, policy)
    for each in exposures(terms, strict=bool(policy.row_rule), trusts_noise=noise_suffices(policy, terms, site)):
        if (sentence := as_sentence(each.sentence)) not in answer.detail:
            yield sentence
    if terms.noise.plain:
        yield f"No noise is added, so nothing limits what the {terms.kind.product} can tell about a single person."
    elif terms.epsilon < math.inf:
        yield (
            f"Noise limits what one run tells about {_unit(terms)} to an epsilon of at most "
            f"{terms.epsilon:.3g}, at a delta of {terms.noise.delta_of(terms.seats):.2g}. The smaller, the safer: 1 is "
            "strong, and above 10 it promises little."
        )
    if terms.noise.per_example:
        if not terms.noise.epsilon:
            yield f"The course sets no privacy.epsilon, so that of {_unit(terms)} depends on the data and the model."
        number = ", or how many they are" * (not terms.kind.answers_questions)
        yield f"The noise does not hide what this site's rows have in common{number}."
    if not terms.noise.plain and terms.steered_by:
        yield f"The noise does not cover this site's held-out rows, which {terms.steered_by} uses while the site leads."
    yield from (f"Note: {note}." for note in notes)
    yield "Links are encrypted, so nobody else on the network can read anything."


def _absence(terms: Terms, site: SiteFacts, policy: Policy) -> Iterator[str]:
    """Says what a masked run does while this site is missing."""
    if terms.masks_updates and consents(policy, terms, site):
        yield "The run may go on without this site. The sums with and without it then show its update and its weight."
    elif terms.waits_for_sites:
        yield "If this site is missing, the others wait for it, unless their operators all decide to leave it out."


def _unit(terms: Terms) -> str:
    """The thing that the course's epsilon protects."""
    if not terms.noise.per_example:
        return "this site, with all its rows,"
    return "each person" if terms.data.person else "each single row"


def _rules(policy: Policy, site: SiteFacts, found: Sequence[Breach]) -> Iterator[str]:
    broken = {breach.rule.partition(" ")[0] for breach in found}
    given = [each.name for each in fields(Policy) if getattr(policy, each.name) != each.default]
    if not given:
        yield "This site has no policy, so only the defaults hold. `p2pfl init --policy` writes one."
    for name in (name for name in given if name not in broken):
        unchecked = Policy.__dataclass_fields__[name].metadata.get("of_data") and site.trains and site.rows is None
        yield f"{'Holds as far as checked' if unchecked else 'Holds'}: {name} = {toml_value(getattr(policy, name))}"
    for breach in found:
        yield f"{'BROKEN' if breach.binding else 'Warning'}: {breach.sentence}."


def shortened(names: Sequence[str]) -> str:
    """Names with commas between them. Of very many, only the first are shown."""
    return ", ".join(names[:_SHOWN]) + (f" and {len(names) - _SHOWN} more" if len(names) > _SHOWN else "")


def _part_of_site_on_tables(terms: Terms, site: SiteFacts) -> Iterator[str]:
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
