"""The leader's part in finding outliers. With masks, each member judges itself; see `CallVector.excess`."""

from collections import defaultdict
from collections.abc import Mapping
from copy import deepcopy

import numpy as np

from p2pfl.peer_protocol.calls.results import StepResult
from p2pfl.sums.outliers import Excess, Peaks, WeightedChange, excess_of
from p2pfl.sums.trees.changes import ChangeMeter
from p2pfl.sums.trees.fragments import TreeFragment
from p2pfl.sums.trees.values import TreeAddend

__all__ = ["PlainScreen", "changes_of"]


def changes_of(
    addends: Mapping[str, TreeAddend], fragment: TreeFragment, common: StepResult
) -> dict[str, WeightedChange]:
    """The changes of the members that have sent this fragment of their models without masks, by id."""
    assert common.loop is not None, "a common state has a loop"
    statistics = set(common.loop.terms.statistics)
    meter = ChangeMeter(fragment.layout, [at for at, number in enumerate(fragment.spans) if number in statistics])
    old = common.content[fragment.places]
    return {member: WeightedChange(weight, meter.norms(new, old)) for member, (new, weight) in addends.items()}


class PlainScreen:
    """Applies the rule to all members of a mean without masks. There is no I/O here."""

    def __init__(self, common: StepResult) -> None:
        self.peaks = defaultdict(Peaks, deepcopy(common.peaks))
        """Those for the next global model."""

    def outliers(self, changes: Mapping[str, WeightedChange], fragment: int | None) -> dict[str, Excess]:
        """The outliers by id, also those that only a larger one has hidden."""
        others = _others(changes)
        judged = {
            member: excess_of(change, others[member], len(changes) - 1, self.peaks[member].of(fragment))
            for member, change in changes.items()
        }
        if found := {member: excess for member, excess in judged.items() if excess is not None}:
            rest = {member: change for member, change in changes.items() if member not in found}
            return found | self.outliers(rest, fragment)
        for member in changes:
            parameters, buffers = (float(f"{norm:.2g}") for norm in others[member].norms)  # all members get them
            self.peaks[member].note((parameters, buffers), fragment)
        return {}


def _others(changes: Mapping[str, WeightedChange]) -> dict[str, WeightedChange]:
    """For each member, the change of all others. Subtracting an outlier from a total would leave only rounding."""
    parts = np.array([(weight, weight * norms[0], weight * norms[1]) for weight, norms in changes.values()])
    totals = np.zeros_like(parts)
    totals[1:] += np.cumsum(parts[:-1], axis=0)  # of the members before each, and then of those after it
    totals[:-1] += np.cumsum(parts[:0:-1], axis=0)[::-1]
    return dict(zip(changes, map(WeightedChange.of, totals.tolist()), strict=True))
