"""Doubts about a column that a site's user must settle before it is used, and the lines that settle them."""

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.data.names import matches
from p2pfl.data.specs import DataSpec, SiteSpec

__all__ = ["REPEATS", "TOTAL", "OwnScale", "doubt_sentence", "own_scale", "real_words"]

REPEATS, _SCALE, TOTAL = "repeats", "scale", "total"  # the word for any other doubt is a code, such as -99
_ROWS = 30  # with fewer, a site's deviation is too uncertain
_APART = 10  # times; a site that is cut out along a column, such as age, still has a seventh of its deviation
_RESIZED = 1.25  # times; another unit changes the size of the numbers too, and a narrow range of them does not
_TAILS = 2  # deviation by mean distance from the median: 1.25 in a normal distribution, and far more in a rare flag
_NARROW = 0.01  # deviation by size; years and postal codes vary less, and body temperatures more
_STEPS = 4  # between two powers of two


def doubt_sentence(name: str, word: str, *, has_dictionary: bool) -> str:
    """A doubt about a column, with the line to write if it is founded, and the one if it is not."""
    code, real = f"--data.missing-values={word}", f"--real '{name}={word}'"
    person, computed = f'data.person = "{name}" in the course', f"--column '{name}:=EXPRESSION'"
    if has_dictionary:
        code, real = f'missing_values = ["{word}"]', f'real = ["{word}"] to its line in the data dictionary'
        person, computed = f'person = "{name}" in the data dictionary', "`computed` in site.toml"
    if word == _SCALE:  # Only the sites with the smaller numbers notice two units, and they may be the right ones.
        anew = "" if has_dictionary else ", and start the hub with --fresh"  # this run's sums have the odd unit
        return (
            f"column {name!r} has far larger numbers at some sites than at others; compare the units of all sites, "
            f"convert the odd one with {computed}{anew}; if they agree, add {real}"
        )
    findings = {
        REPEATS: f"seems to name persons with several rows; if it does, set {person}",
        TOTAL: "ends with the sum of all cells above; remove the last line if it holds totals",
    }
    finding = findings.get(word, f"has {word}, far from all other values; if it means a missing value, add {code}")
    return f"column {name!r} {finding}; otherwise add {real}"


def real_words(spec: DataSpec, name: str) -> set[str]:
    """The words of the doubts that the site has settled for a column, by the course's name or by its own."""
    site = spec if isinstance(spec, SiteSpec) else SiteSpec()
    names = [name, *site.own.sources(name)]
    pairs = (each.rpartition("=") for each in site.real or ())
    words = {word for column, _, word in pairs if matches([column], names)}
    return words.union(*(site.own.dictionary[own].real for own in matches(names, site.own.dictionary).values()))


class OwnScale(NamedTuple):
    """The root mean square and the deviation of a column at one site, and its sentence if they do not fit."""

    size: float
    deviation: float
    doubt: str

    def is_far_from(self, mean: float, deviation: float) -> bool:
        """Whether pooled numbers suggest two units. The sites with the smaller numbers see that, odd or not."""
        return deviation > _APART * self.deviation and float(np.hypot(mean, deviation)) > _RESIZED * self.size


def own_scale(spec: DataSpec, name: str, values: NDArray[np.float64]) -> OwnScale | None:
    """The scale of a site's numbers; None if it is settled, or if honest sites can differ widely in it."""
    if not (isinstance(spec, SiteSpec) and spec.settles_doubts) or _SCALE in real_words(spec, name):
        return None
    if len(values) < _ROWS or (not (values % 1).any() and len(np.unique(values)) in (2, len(values))):  # flags, ids
        return None
    deviation = float(values.std())
    size = float(np.hypot(values.mean(), deviation))
    if not _NARROW * size < deviation <= _TAILS * np.abs(values - np.median(values)).mean():
        return None
    # A peer names the pooled scale. By trying many, it could otherwise find this site's own to the last digit.
    size, deviation = np.exp2(np.round(_STEPS * np.log2([size, deviation])) / _STEPS).tolist()
    return OwnScale(size, deviation, doubt_sentence(name, _SCALE, has_dictionary=bool(spec.own.dictionary)))
