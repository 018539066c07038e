"""Says who can see single rows in a course on tables."""

from __future__ import annotations

from dataclasses import replace

from p2pfl.app.policy.exposure import COMMON_BASELINE, DECLARED, UNKNOWN, RowExposure
from p2pfl.app.policy.terms import Terms
from p2pfl.host.status.status import PrivacyAnswer
from p2pfl.host.status.words import as_sentence

__all__ = ["declared_exposure", "declared_readers"]

_WEIGHTS = "; it also sees the weights of these rows"
_MEANS = "; every site may get the means of those at risk in each interval, which a large weight can nearly decide"


def declared_exposure(terms: Terms) -> RowExposure | None:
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


def declared_readers(terms: Terms) -> PrivacyAnswer:
    """The answer to who can read the sums of a site."""
    who = "Every site" if terms.all_add else "The server"
    if (exposure := declared_exposure(terms)) is None:
        limit = ", unless other sites help it" * (terms.noise.mode == "ddp")
        unit = "person" if terms.data.person else "row"
        return PrivacyAnswer(f"{who}, with noise", f"Epsilon limits what it learns about each {unit}{limit}.")
    sums = "every total of all sites" if terms.sums else "the sums of each site"
    own = f" With {terms.own_sums}, it also gets each site's own {terms.own_values}." * bool(terms.own_sums)
    return PrivacyAnswer(f"{who}, in part", f"It sees {sums}. {as_sentence(exposure.sentence)}{own}")
