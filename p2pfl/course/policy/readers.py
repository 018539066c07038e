"""Says who can read the update of one node. No answer promises more than the table in docs/explanation/privacy.md."""

from collections.abc import Mapping
from typing import Any

import msgspec

from p2pfl.course.policy.exposure import DECLARED, method_exposure
from p2pfl.course.policy.terms import Terms
from p2pfl.errors import ConfigError
from p2pfl.host.monitoring.answers import SUMS_SHOW
from p2pfl.host.monitoring.status import PrivacyAnswer, Viewpoint
from p2pfl.host.monitoring.words import as_sentence
from p2pfl.privacy.policy import MIN_ROWS
from p2pfl.sums.thresholds import FEWEST_MASKED

__all__ = ["who_can_read"]

_GUESSED = "Records can be guessed from an update."
_LISTED = "If it cheats, this holds only for sites with an allow list."
_CHOSEN = "A leader that cheats can pick a sum with only two others, and then needs one helper; see min_cohort."
_INVITED = "Whoever takes several seats, as the author of the invitations can, counts as several peers."
_SUMS = {
    "secagg": (
        "{who} gets only sums of {least} or more, as long as it keeps to the protocol and few sites help it. "
        "If it cheats, it can unmask one."
    ),
    "secagg+consistency": "{who} gets only sums of {least} or more, as long as few sites help it. {cheating}",
    "additive": "{who} gets only the sum, unless all sites but one help it. {cheating}",
    "threshold": "{who} gets only the sum, unless more than two thirds of the sites help it. {cheating}",
    "secagg-hood": "Each neighbour gets only sums of 3 or more, as long as it keeps to the protocol and {colluders}.",
}


def _of_all(terms: Terms) -> PrivacyAnswer:
    """The answer for an algorithm that can pass an update on to all nodes."""
    if terms.entry.tunes:
        return PrivacyAnswer("The server and all sites", "They get no model, but learn which settings suit its data.")
    return PrivacyAnswer("Its neighbours, or all nodes", f"With compression or fragments, all get it. {_GUESSED}")


def who_can_read(config: Mapping[str, Any], view: Viewpoint) -> PrivacyAnswer:
    """The answer for a course, given as nested tables, at a node with this role."""
    terms = Terms(config)
    if view == "none":
        return PrivacyAnswer()
    if ":" in terms.algorithm or terms.is_flower_app:
        code = "runs a Flower app" if terms.is_flower_app else "has an algorithm of its own"
        return PrivacyAnswer(detail=f"The course {code}, whose code decides what is sent.")
    if terms.algorithm in DECLARED:
        return declared_readers(terms) if terms.kind.trains else _declared_readers_on_tables(terms)
    if terms.entry.receivers == "all":
        return _of_all(terms)
    who = _receiver(terms, view)
    mode = "plain" if terms.has_known_noise else terms.noise_mode
    if terms.sums in _SUMS and (setting := _undermining(terms)):
        return PrivacyAnswer(
            f"{who}, in effect", f"It gets only sums, but with {setting} a sum can show single records."
        )
    if terms.sums in _SUMS:
        detail = _sums_seen(terms, who)
        if mode != "ddp":
            return PrivacyAnswer(f"{who}, as far as sums show it", f"{detail} {SUMS_SHOW}")
        if terms.settings.server_trains or terms.settings.is_elected:
            detail += " Epsilon holds against one site, and against more only as course.secagg.adversaries allows."
        return PrivacyAnswer("Nobody directly", detail)
    if mode in ("ldp", "decor"):
        limit = "" if mode == "ldp" else f", as long as each keeps to the protocol and {_colluders(terms.colluders)}"
        unit = "each example" if terms.noise_unit == "example" else "a node"
        return PrivacyAnswer(f"{who}, with noise", f"Epsilon limits what others learn about {unit}{limit}.")
    more = (
        "Noise is added only afterwards, to the sum." if mode == "cdp" else "With secure aggregation, only sums leave."
    )
    return PrivacyAnswer(who, f"{_GUESSED} {more}")


def declared_readers(terms: Terms) -> PrivacyAnswer:
    """The answer for a method that sends other numbers about rows than a trained model."""
    exposure = DECLARED[terms.algorithm]
    if terms.family != "vertical":
        return PrivacyAnswer("The server and all sites", f"{as_sentence(exposure.sentence)} {_GUESSED}")
    who = "Seat 0" if exposure.spares_hub or terms.sends_bins or not exposure.is_honest else "The other parties"
    noise = " The ranges have noise." * bool(terms.sends_bins and terms.settings.column_epsilon)
    return PrivacyAnswer(f"{who}, in part", as_sentence(exposure.sentence) + noise)


def _sums_seen(terms: Terms, who: str) -> str:
    """Describe what the receiver of masked sums learns."""
    is_elected, colluders = terms.settings.is_elected, _colluders(terms.settings.secagg_colluders)
    trains = terms.settings.server_trains or is_elected
    cheating = _CHOSEN * (terms.noise_mode != "ddp") if is_elected else _LISTED
    least = FEWEST_MASKED - trains
    seen = _SUMS[terms.sums].format(who=who, least=least, colluders=colluders, cheating=cheating).rstrip()
    seen = seen.replace("clients", "peers") if is_elected else seen
    own = " It trains too and knows its own update: with three sites, it knows the sum of the other two."
    return seen + own * trains + f" {_INVITED}" * is_elected


def _undermining(terms: Terms) -> str:
    """The setting with which a masked sum hides little; empty if there is none."""
    try:
        if terms.is_noisy:
            return ""
        return terms.inequality or ("so small batches" if terms.rows_behind() < MIN_ROWS else "")
    except ConfigError, msgspec.ValidationError:  # a stored course of another version
        return "settings that this version cannot read"


def _receiver(terms: Terms, view: Viewpoint) -> str:
    if view == "gossip":
        return "Its neighbours"
    if terms.settings.is_elected:
        return "Any peer"
    if terms.entry.receivers == "edge":
        return "The server above it"
    return "The server" if view == "client" else "This host"


def _colluders(most: int) -> str:
    return "no nodes work together" if most <= 1 else f"at most {most} nodes work together"


def _declared_readers_on_tables(terms: Terms) -> PrivacyAnswer:
    """The answer to who can read the sums of a site."""
    who = "Every site" if terms.all_add else "The server"
    if (exposure := method_exposure(terms)) is None:
        limit = ", unless other sites help it" * (terms.noise.mode == "ddp")
        unit = "person" if terms.data.person else "row"
        return PrivacyAnswer(f"{who}, with noise", f"Epsilon limits what it learns about each {unit}{limit}.")
    sums = "every total of all sites" if terms.sums else "the sums of each site"
    own = f" With {terms.own_sums}, it also gets each site's own {terms.own_values}." * bool(terms.own_sums)
    return PrivacyAnswer(f"{who}, in part", f"It sees {sums}. {as_sentence(exposure.sentence)}{own}")
