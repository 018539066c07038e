"""The result of a call as a program keeps it, and that of a pooled call to which no site has added a value."""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.layout import FLOATS, TreeBytes, stored

__all__ = ["LastResult", "empty_result"]


class LastResult(NamedTuple):
    """The result of a program's last call."""

    form: FlatTree[Any]
    """The containers and types of the call's tree."""
    content: TreeBytes
    contributors: tuple[str, ...]
    is_counted: bool
    fractions: Sequence[tuple[int, float]] = ()
    """See `FlatTree.with_fractions`."""


def empty_result(form: FlatTree[Any], *, is_mean: bool) -> LastResult:
    """NaN for a mean and 0 for a sum, in the containers of the call's own tree.

    >>> result = empty_result(FlatTree.of({"loss": 0.5, "hits": 3}), is_mean=True)
    >>> result.form.rebuilt(result.content), result.contributors
    ({'loss': nan, 'hits': nan}, ())
    """
    content = form.layout.blank()
    fractions = []
    for number, (leaf, entries) in enumerate(form.layout.views(content)):
        entries[:] = 0
        if is_mean and leaf.dtype in FLOATS:
            entries[:] = stored(np.full(1, math.nan, np.float32), leaf.dtype)
        elif is_mean:  # Its type has no NaN, and 0 would pass for a measurement.
            fractions.append((number, math.nan))
    return LastResult(form.with_fractions(fractions), content, (), is_counted=False, fractions=fractions)
