"""A tree of float32 is checked as one array. A bad number in any leaf is still refused by that leaf's name."""

import numpy as np
import pytest

from p2pfl.errors import InvalidTree
from p2pfl.peer_protocol.calls.results import LoopTerms
from p2pfl.script.course_backend.site.vector import CourseVector
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.values import TreeAddend, check_values


def flat(last):
    return FlatTree.of({"a": np.ones(3, np.float32), "b": np.array([1, 2, last], np.float32)})


@pytest.mark.parametrize(("last", "weight"), [(np.nan, 1), (np.inf, 1), (-1e30, 1), (1e25, 1e5)])
def test_a_sum_refuses_the_leaf(last, weight):
    good, bad = flat(3), flat(last)
    check_values(good.layout, TreeAddend(good.content, weight))
    with pytest.raises(InvalidTree, match=r"^b "):
        check_values(bad.layout, TreeAddend(bad.content, weight))


@pytest.mark.parametrize("last", [np.nan, np.inf, -1e30])
def test_a_course_refuses_the_leaf(last):
    good = flat(3)
    vector = CourseVector(good.layout, good.content, LoopTerms(momentum=0, statistics=(), frozen=""))
    vector.check_update(good.content)
    with pytest.raises(InvalidTree, match=r"^b "):
        vector.check_update(flat(last).content)
