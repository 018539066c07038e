import pytest

from p2pfl.errors import AggregationAborted, ConfigError
from p2pfl.sums.minimums import SiteMinimums


@pytest.mark.parametrize(
    ("floor", "value", "sentence"),
    [
        ("min_cohort", 2, "min_cohort is 2; it must be at least 3"),
        ("min_threshold", 1.0, r"min_threshold is 1.0; it must lie in \[0, 1\)"),
        ("sessions_per_hour", -1, "sessions_per_hour is -1"),
    ],
)
def test_mistakes_name_the_floor(floor: str, value: float, sentence: str) -> None:
    with pytest.raises(ConfigError, match=sentence):
        SiteMinimums(**{floor: value})


def test_a_reader_is_subtracted_whoever_is_left_if_all_members_get_the_sum() -> None:
    strict = SiteMinimums(counts_server=False, all_read=True)
    strict.admit("abcd")
    with pytest.raises(AggregationAborted):
        strict.admit("abc")
    SiteMinimums(all_read=True).admit("abc")
