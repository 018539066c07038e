"""Stops a run whose mean has made a variance negative. No site can know that before the mean."""

from collections.abc import Collection

from p2pfl.node.events import Note
from p2pfl.script.stop_checks.interface import Stops
from p2pfl.script.stop_checks.watching.variances import NamedValues, VarianceWatch, is_named_variance
from p2pfl.sums.narrow import WIDE_BITS, is_narrow
from p2pfl.sums.trees.layout import FLOATS, TreeBytes, TreeLayout, values_of
from p2pfl.text import joined

__all__ = ["VarianceCheck"]


class VarianceCheck:
    """Watches the leaves that momentum or fewer bits can make negative."""

    def __init__(
        self, layout: TreeLayout, first: TreeBytes, spared: Collection[int], bits: int, *, overshoots: bool
    ) -> None:
        """`overshoots`: whether the new model can lie beyond all sites' models, as with momentum."""
        self._layout = layout
        floats = (leaf for at, leaf in enumerate(layout.leaves) if leaf.dtype in FLOATS and at not in spared)
        at_risk = {leaf.name for leaf in floats if overshoots or (bits < WIDE_BITS and is_narrow(leaf.shape))}
        self._watch = VarianceWatch(self._values(first, at_risk))

    def note_own(self, own: TreeBytes) -> None:
        self._watch.note_trained(self._values(own, self._watch.names))

    def check(self, mean: TreeBytes, stops: Stops) -> Note | None:
        """Raises PolicyError for a tensor that is named as a variance. Any other may be a weight, and gets a note."""
        names = self._watch.made_negative(self._values(mean, self._watch.names))
        cure = "make it a buffer or give it the key running_var, so that momentum and bits spare it, in a new run"
        if variances := list(filter(is_named_variance, names)):
            cause = f"the mean has made the variance {joined(variances)} negative"
            stops.stop("negative_variance", cause, cure)
        elif names:
            found = f"the mean has made {joined(names)} negative, which your training never has"
            return Note(f"{found}; if that is a variance, {cure}")
        return None

    def _values(self, content: TreeBytes, names: Collection[str]) -> NamedValues:
        """Only the named leaves are read, since reading one may convert it."""
        layout = self._layout
        named = ((at, leaf) for at, leaf in enumerate(layout.leaves) if leaf.name in names) if names else ()
        return ((leaf.name, values_of(layout.entries(content, at), leaf.dtype)) for at, leaf in named)
