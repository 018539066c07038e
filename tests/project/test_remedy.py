"""An error names each setting as its reader has written it, and leaves all other text alone."""

import copy

import pytest

from p2pfl.errors import ConfigError, worded_for
from p2pfl.remedy import Remedy


@pytest.mark.parametrize(
    ("wording", "remedy"),
    [
        ("command", "raise topology.n, lower --min-cohort, or add --gone ab"),
        ("course_file", "raise topology.n, lower the policy's min_cohort, or add gone='ab'"),
        ("arguments", "raise sites=, lower the policy's min_cohort, or add gone='ab'"),
    ],
)
def test_each_reader_gets_its_own_names(wording, remedy):
    name = "--run topology.n"
    last = t"add {Remedy('gone', 'ab')}"
    cure = t"raise {Remedy('topology.n')}, lower {Remedy('min_cohort')}, or {last}"
    error = copy.deepcopy(ConfigError(t"{name!r} has {2 / 3:.1f}", remedy=cure))
    with pytest.raises(ConfigError) as raised, worded_for(wording):
        raise error
    assert raised.value.remedy == remedy
    assert str(raised.value) == f"'--run topology.n' has 0.7; {remedy}"
