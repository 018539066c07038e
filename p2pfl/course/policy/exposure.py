"""Declares how each method can show single rows. Terms, notes, the live page and the policy all read it here.

A number shows a row if it, or its difference from another number, has fewer than `min_rows` rows behind it and tells a
value of theirs. Masks do not help against that: they hide the site of a row, and not the row.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Literal

from p2pfl.course.catalogue import CATALOGUE, Result
from p2pfl.course.policy.terms import Terms

__all__ = [
    "COMMON_BASELINE", "DECLARED", "UNKNOWN", "RowExposure", "exposure_notes", "exposures",
    "method_exposure",
]  # fmt: skip


@dataclass(frozen=True, slots=True)
class RowExposure:
    """One way in which a course can show single rows."""

    by: Literal["totals", "differences", "cheating"]
    """The least that it takes: numbers that honest nodes get, differences of such numbers, or false questions."""
    sentence: str
    cure: str = ""
    """The change of the course that avoids it, as the end of "ask the hub ..."."""
    guarded: bool = False
    """Whether the course keeps to `min_rows` at a site that forbids single rows, so that the site need not refuse."""
    spares_hub: bool = False
    """Whether only seat 0 gets to see the rows, so that its own are safe."""
    needs_budget: bool = False
    """Whether a site avoids it with a budget for epsilon."""
    fewest_rows: int = 1
    """The fewest rows behind one number. A site whose `min_rows` is no higher has allowed it."""

    @property
    def is_honest(self) -> bool:
        """Whether nodes that keep to the protocol see the rows."""
        return self.by != "cheating"


_NOISE = "for a course with noise, which p2pfl init --epsilon writes"
_STEERING = RowExposure("cheating", "whoever adds the sums sees small counts, and can get single rows if it cheats")
_TREES = RowExposure(
    "totals",
    "whoever adds the sums sees single rows, in spite of masks: their label, and the range of each of their values",
    "for boost with noise, which p2pfl init --epsilon writes",
)
_RARE_PAIRS = RowExposure(
    "totals",
    "whoever adds the sums can work out single rows that lack a value or in which two rare values meet, and sees the "
    "class and the score of single rows, unless a site's policy forbids it",
    guarded=True,
)
COMMON_BASELINE = RowExposure(
    "totals",
    "whoever adds the sums sees the times of single rows and whether they had the event, in spite of masks; with exact "
    "times, it can work out whole rows",
    'for course.baseline = "site"',
)
UNKNOWN = RowExposure("totals", "the method is code of the course's authors, and its totals may show single rows")
_UNLIMITED_NOISE = RowExposure(
    "totals",
    "whoever gets the result can see single rows if the noise is weak or the course is repeated, because a method "
    "with noise hides no small groups",
    needs_budget=True,
)
_WEIGHTS = "; it also sees the weights of these rows"
_MEANS = "; every site may get the means of those at risk in each interval, which a large weight can nearly decide"
_RANGES = (
    "seat 0 learns the range in which each value of single rows lies, which for a column with few values is the value"
)
_SPLITS = RowExposure("totals", f"{_RANGES}; the other parties learn which rows mostly have the same label")
_BY_RESULT: Mapping[Result, RowExposure] = {
    "trees": _TREES,
    "summary": RowExposure(
        "totals",
        "whoever adds the sums sees values of single rows, such as the extremes, in spite of masks; it can work out "
        "the numbers of a row that is the only one to have or to lack a value",
        _NOISE,
    ),
    "curves": RowExposure(
        "totals",
        "whoever adds the sums sees single rows, in spite of masks: their time, their group, and whether they had the "
        "event",
        _NOISE,
    ),
    "clusters": RowExposure(
        "totals",
        "whoever adds the sums sees single rows, in spite of masks: those that are alone in a cluster, or alone in "
        "changing it; the other sites can work out the latter from the centres",
        _NOISE,
    ),
    "coefficients": _RARE_PAIRS,
    "hazards": _RARE_PAIRS,
    "linear parts": RowExposure(
        "totals",
        "seat 0 gets scores of single rows, each made of the row's values at another party; a score can come close to "
        "one of them, and with course.columns_per_score below 2, seat 0 can work out all of them",
        spares_hub=True,
    ),
    "tree parts": _SPLITS,
    "relevance": RowExposure(
        "cheating", "seat 0 gets counts by bin and label, and can read values of single rows if it cheats"
    ),
}
_BY_MESSAGE = {
    "embeddings": RowExposure(
        "totals",
        "the server and all other sites get embeddings of single rows, and can test which rows they are of",
        "for fedavg",
    ),
    "generators": RowExposure(
        "totals",
        "the server and all sites get embeddings of single rows, and can send a generator whose gradient shows their "
        "features",
        "for fedavg",
    ),
}
DECLARED: Mapping[str, RowExposure] = {
    name: exposure
    for name, entry in CATALOGUE.items()
    if (exposure := _BY_RESULT.get(entry.result) or _BY_MESSAGE.get(entry.sends))
}
"""The methods that send other numbers about rows than a trained model, by name."""

_PREPARATION = RowExposure(
    "cheating", "a hub that prepares the data twice, with columns read in other ways, can work out single rows"
)
_HELD_OUT = "sees the class and the score of single rows among those held out, unless a site's policy forbids it"
_VERDICT = RowExposure("totals", f"seat 0 {_HELD_OUT}", guarded=True, spares_hub=True)
_PEERS_VERDICT = RowExposure("totals", f"any peer {_HELD_OUT}", guarded=True)
_NEIGHBOUR_SUMS = RowExposure(
    "differences",
    "other sites get sums of the features of as few as two nodes, whose differences can show single rows",
    "to remove partition.edges",
    fewest_rows=2,
)


def method_exposure(terms: Terms) -> RowExposure | None:
    """The declaration of the course's method. None: it sends only trained models, or noise protects each row."""
    return declared_exposure(terms) if terms.kind.trains else _declared_exposure_on_tables(terms)


def declared_exposure(terms: Terms) -> RowExposure | None:
    """The `method_exposure` of a course that trains."""
    if terms.sends_bins:  # the other parties see no nodes
        return RowExposure("totals", _RANGES, spares_hub=True)
    return DECLARED.get(terms.algorithm)


def exposures(terms: Terms, *, strict: bool = False, trusts_noise: bool = True) -> list[RowExposure]:
    """All ways in which a course can show single rows.

    `strict`: at a site whose policy forbids that. `trusts_noise`: false at a site that has not limited the epsilon.
    """
    method = _UNLIMITED_NOISE if terms.has_noisy_tables and not trusts_noise else method_exposure(terms)
    verdict = _STEERING if terms.merges_held_out else _PEERS_VERDICT if terms.settings.is_elected else _VERDICT
    parts = {
        _PREPARATION: terms.pools,
        verdict: bool(terms.pooling) and terms.data.task != "regression",
        _NEIGHBOUR_SUMS: terms.partition.exchanges_sums,
    }
    found = [*filter(None, [method]), *(part for part, is_used in parts.items() if is_used)]
    return list(dict.fromkeys(_STEERING if strict and each.guarded else each for each in found))


def exposure_notes(terms: Terms) -> list[str]:
    """A sentence for each way in which nodes that keep to the protocol see single rows."""
    return [each.sentence for each in exposures(terms) if each.is_honest]


def _declared_exposure_on_tables(terms: Terms) -> RowExposure | None:
    """The declaration of the method; None if noise protects each row."""
    if terms.is_noisy:
        return None
    common = terms.result == "hazards" and terms.settings.baseline == "common"
    spares_hub = not terms.all_add and terms.result != "clusters"
    exposure = COMMON_BASELINE if common else DECLARED.get(terms.algorithm, UNKNOWN)
    if common and (terms.settings.weight or terms.settings.errors == "robust"):
        return replace(exposure, sentence=exposure.sentence + _MEANS)
    if terms.settings.weight and terms.result in ("curves", "summary"):
        exposure = replace(exposure, sentence=exposure.sentence + _WEIGHTS)
    return replace(exposure, spares_hub=spares_hub)
