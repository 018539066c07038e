"""The notes of a regression whose robust errors have clusters.

A cluster that spans sites would need its scores added before they are squared, which would show that cluster's sums.
"""

from p2pfl.tables.methods.regressing import FitState

__all__ = ["cluster_notes"]

_FEW_CLUSTERS = 50  # at the average site
_MANY_ROWS = 20  # in the average cluster
_DISTINCT = (
    "each site's clusters are taken as distinct: a value of cluster() or data.person that occurs at several sites "
    "counts as several clusters, and the errors and p-values can then be far too small"
)
_LIKELY_SHARED = (
    "warning: the clusters are few or large, as regions, raters or years are, so the sites may well share them; do "
    "not rely on the errors unless each cluster lies within one site"
)


def cluster_notes(state: FitState) -> list[str]:
    """Say how clusters are counted, and warn if they look like something that the sites share."""
    design = state.asked.design
    if not design.by_person or design.site_count < 2:
        return []
    are_few = state.repeats and state.persons <= _FEW_CLUSTERS * design.site_count
    are_large = state.rows >= _MANY_ROWS * state.persons
    return [_DISTINCT, _LIKELY_SHARED] if are_few or are_large else [_DISTINCT]
