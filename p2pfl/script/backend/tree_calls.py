"""A script's pooled call, and the copy of its pytree that either back end gets."""

import sys
from collections.abc import Awaitable, Callable, Sized
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from p2pfl.errors import ConfigError, InvalidTree
from p2pfl.peer_protocol.calls.identity import Operation
from p2pfl.sums.narrow import WIDE_BITS
from p2pfl.sums.trees.counts import MOST_RATIOS
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.layout import FLOATS, TreeLayout
from p2pfl.sums.trees.numbers import widened
from p2pfl.sums.trees.torch_metrics import is_metric, named_states, with_states
from p2pfl.sums.trees.values import TreeAddend, check_values
from p2pfl.sums.trees.walk import TreeNode, walk
from p2pfl.system.offload import offload

__all__ = ["SECOND_CALL", "ReadOnce", "TreeCall", "UnnamedCalls", "copy_tree", "read_at_once"]

SECOND_CALL = "another call of this group is under way; await it first, or put both pytrees into one dict"


class TreeCall[TreeT](NamedTuple):
    """A program's call of `start_from`, `average` or `sum`."""

    operation: Operation
    tree: TreeT
    weight: float
    name: str
    bits: int = WIDE_BITS
    has_changed_model: Callable[[], Awaitable[bool]] | None = None
    """See `GroupRounds.has_changed_model`. None before the first loop."""
    lacks_weight: bool = False
    """Whether it is a masked mean whose `weight` is only the default."""

    def with_metric_states(self, rank_count: int) -> TreeCall[TreeT]:
        """The same call, in which each metric of a sum stands for its states. Raises InvalidTree."""
        if self.operation != "sum" or "torchmetrics" not in sys.modules:
            return self
        named, rebuild = walk(self.tree)
        if not any(is_metric(leaf) for _, leaf in named):
            return self
        parts = [
            TreeNode(named_states(leaf, rank_count), partial(with_states, leaf)) if is_metric(leaf) else leaf
            for _, leaf in named
        ]
        return self._replace(tree=rebuild(parts))

    def check_weight(self, layout: TreeLayout) -> None:
        """Raise ConfigError if a mean without a weight is small enough to be one of metrics.

        The exact mean of fractions shows their denominators, unless those are the weights. Only the script knows them.
        """
        has_floats = any(leaf.dtype in FLOATS for leaf in layout.leaves)
        if self.lacks_weight and has_floats and layout.numel <= MOST_RATIOS:
            raise ConfigError(
                "group.average needs weight= here, since the digits of an unweighted mean of ratios, such as "
                "accuracies, show each site's counts in spite of the masks; pass the value's own denominator, such "
                "as weight=len(data) for a loss, pool both counts with group.sum, or pass weight=1 for equal weights"
            )

    async def scores_changed_model(self, curves: Sized, weight: float) -> bool:
        """Whether it adds numbers to these curves while the script's model is no longer that of its last loop."""
        if self.has_changed_model is None or not curves or not weight:
            return False
        return await self.has_changed_model()


class UnnamedCalls:
    """Refuses a round's second unnamed call of one shape. Sites that made the two in another order would mix them."""

    def __init__(self) -> None:
        self._made: set[tuple[Operation, str]] = set()  # in this round, with the digests of their layouts

    def begin_round(self) -> None:
        self._made.clear()

    def note(self, asked: TreeCall[Any], layout: TreeLayout) -> None:
        """Record a call of the present round. Raises InvalidTree."""
        if asked.name:
            return
        kind = asked.operation, widened(layout).digest  # single numbers are pooled whatever their types
        if kind in self._made:
            raise InvalidTree(
                f"this round has a second group.{asked.operation} with the same keys and shapes and no name, so the "
                "sites could mix the two up; give each a name, as in name='loss', or pool both in one dict"
            )
        self._made.add(kind)


class ReadOnce[TreeT]:
    """Hands a copy of a tree to one call and lets go of it, so that the call can free its memory."""

    def __init__(self, flat: FlatTree[TreeT], again: Callable[[], FlatTree[TreeT]]) -> None:
        """`again` reads the tree from then on."""
        self._flat: FlatTree[TreeT] | None = flat
        self._again = again

    def peek(self) -> FlatTree[TreeT]:
        """The copy, for a check before the call."""
        return self._flat or self._again()

    def __call__(self) -> FlatTree[TreeT]:
        flat = self.peek()
        self._flat = None
        return flat


async def copy_tree[TreeT](read: Callable[[], FlatTree[TreeT]], weight: float) -> tuple[FlatTree[TreeT], TreeAddend]:
    """The form of a tree, and its numbers as `read` gives them. Raises InvalidTree."""
    flat = read()  # before the first wait, after which the program may change the tree
    addend = TreeAddend(flat.lent or flat.content, weight)
    if weight:  # numbers without a weight are never added, so they may be anything
        await offload(flat.layout.numel, check_values, flat.layout, addend)
    return flat.without_content(), addend


def read_at_once[TreeT](read: Callable[[], FlatTree[TreeT]]) -> Callable[[], FlatTree[TreeT]]:
    """Copy a tree before its call waits. An invalid one fails again in the call's turn, so the others hear of it."""
    with suppress(InvalidTree):
        return ReadOnce(read(), read)
    return read
