"""Names the numbers of a pooled call, for the history of a run."""

import math
import re
from collections import Counter
from collections.abc import Mapping

from p2pfl.node.node import Node
from p2pfl.peer_protocol.calls.identity import CallId
from p2pfl.peer_protocol.status.pooled import MEAN, HistoryIncomplete
from p2pfl.sums.trees.layout import TreeLayout, values_of
from p2pfl.sums.trees.torch_metrics import is_metric_state
from p2pfl.sums.vectors import Vector

__all__ = ["NumberNames", "numbers_in"]

_MOST_NUMBERS = 128  # of one call; enough for a metric of each of 100 classes. More are a model.
_LONGEST_NAME = 200
_BARE = "the value"  # as `walk` names a leaf that is the whole tree
_NESTED = re.compile(r".[.\[]")


class NumberNames:
    """Chooses the numbers of a call that get a curve, and their names."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._taken = Counter([MEAN])  # the names in this round
        self._has_told_of_size = False

    def begin_round(self) -> None:
        self._taken = Counter([MEAN])

    def names_in(self, call: CallId, layout: TreeLayout) -> dict[int, str]:
        """The names of a call's single numbers, by their leaves. Ask before the call, since it may fail.

        In a tree with larger tensors, the nested numbers belong to a model, as the counters of BatchNorm do.
        The states of a metric get no curves, since they would pass for its score.
        """
        if not call.is_step:
            return {}
        leaves = {at: leaf for at, leaf in enumerate(layout.leaves) if not is_metric_state(leaf.name)}
        single = {at: leaf.name for at, leaf in leaves.items() if math.prod(leaf.shape) == 1}
        if len(single) < len(leaves):
            single = {at: key for at, key in single.items() if not _NESTED.search(key)}
        if len(single) > _MOST_NUMBERS:
            self._tell_of_size(call, len(single))
            return {}
        taken = self._taken if call.is_in_round else Counter([MEAN])
        return {at: _unique(_name(call.name, key), taken) for at, key in single.items()}

    def _tell_of_size(self, call: CallId, count: int) -> None:
        if not self._has_told_of_size:
            self._has_told_of_size = True
            cure = f"pool up to {_MOST_NUMBERS} in a call, or put those that need no curve into an array"
            self._node.emit(HistoryIncomplete(f"a call of {call} has {count:,} single numbers; {cure}"))


def numbers_in(layout: TreeLayout, content: Vector, names: Mapping[int, str]) -> dict[str, int | float]:
    """The finite ones among the numbers that `NumberNames` has chosen."""
    leaves = enumerate(layout.views(content))
    found = {names[at]: values_of(entries, leaf.dtype).item() for at, (leaf, entries) in leaves if at in names}
    return {name: value + 0 for name, value in found.items() if math.isfinite(value)}  # True is 1


def _name(call: str, key: str) -> str:
    """The name of a leaf, below that of its call.

    >>> _name("", "loss"), _name("test", "loss"), _name("loss", _BARE), _name("", _BARE), _name("", "[1]")
    ('loss', 'test.loss', 'loss', 'value', 'value[1]')
    """
    if key == _BARE or key.startswith("["):
        return f"{call or 'value'}{key.removeprefix(_BARE)}"[:_LONGEST_NAME]
    return (f"{call}.{key}" if call else key)[:_LONGEST_NAME]


def _unique(name: str, taken: Counter[str]) -> str:
    taken[name] += 1
    return name if taken[name] == 1 else _unique(f"{name} ({taken[name]})", taken)
