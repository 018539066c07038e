"""Finds the sites whose own totals follow from answers over different sets of sites."""

from collections.abc import Collection

import numpy as np

__all__ = ["exposed_sites"]

_ZERO = 1e-9


def exposed_sites(
    sites: frozenset[str], answered: Collection[frozenset[str]], pending: Collection[frozenset[str]] = ()
) -> set[str]:
    """The sites that must consent to a job over `sites`, given the sets of earlier jobs.

    A site that is left out must if it has taken part before. One that an earlier job lacks must when this set is first
    asked. In both cases, so must any site whose totals the sets show in combination.

    >>> sorted(exposed_sites(frozenset("ABC"), [frozenset("ABCD")]))
    ['D']
    >>> sorted(exposed_sites(frozenset("ABC"), [frozenset("ADE"), frozenset("ABCDE")]))
    ['A', 'B', 'C', 'D', 'E']
    """
    earlier = {*answered, *pending}
    differing = {site for each in earlier for site in each - sites}
    if sites not in answered:
        differing |= {site for each in earlier for site in sites - each}
    return differing and differing | (sites & _solvable({sites, *earlier}))


def _solvable(sets: Collection[frozenset[str]]) -> set[str]:
    """The sites whose share follows from the sums over these sets, for anybody or for a site that knows its own."""
    names = sorted(frozenset[str]().union(*sets))
    sums = np.array([[name in each for name in names] for each in sets], float)
    # Entry (i, j) is the product of the parts of the shares of i and j that the sums leave open.
    unknown = np.eye(len(names)) - np.linalg.pinv(sums, _ZERO) @ sums
    own = np.diag(unknown)
    is_tied = (np.outer(own, own) - unknown**2 < _ZERO) & (own > _ZERO)
    np.fill_diagonal(is_tied, own < _ZERO)
    return {name for name, ties in zip(names, is_tied, strict=True) if ties.any()}
