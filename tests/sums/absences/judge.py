"""Finds the sites that some combination of a run's sums shows, if each site adds the same value to all of them."""

from fractions import Fraction


def _reduced(row, basis):
    """The rest of a vector beside the span of a basis in echelon form."""
    for pivot, known in basis.items():
        if factor := row.get(pivot):
            row = {site: row.get(site, 0) - factor * known.get(site, 0) for site in row.keys() | known.keys()}
    return {site: value for site, value in row.items() if value}


def _basis(sets):
    basis = {}
    for members in sets:
        if row := _reduced(dict.fromkeys(members, Fraction(1)), basis):
            pivot = min(row)
            basis[pivot] = {site: value / row[pivot] for site, value in row.items()}
    return basis


def shown_sites(sums, consented=()):
    """The sites without consent whose value a server can compute, or one other site, which knows its own value.

    >>> shown_sites(["abcd", "abc"]), shown_sites(["abcd", "abc"], "d"), shown_sites(["abcd", "abc", "abd"], "cd")
    ({'d'}, set(), {'a', 'b'})
    """
    sums = {frozenset(each) for each in sums}
    sites = frozenset().union(*sums)
    shown = set()
    for reader in (None, *sites):
        basis = _basis([*sums, *([[reader]] if reader is not None else [])])
        shown |= {site for site in sites - {reader, *consented} if not _reduced({site: Fraction(1)}, basis)}
    return shown
