import pytest

from p2pfl.errors import AggregationAborted, ConfigError, PolicyError
from p2pfl.sim.register import id_of
from p2pfl.sim.signer import SimulatedSigner
from p2pfl.sums.absence_rule import AbsenceRule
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


def test_only_a_site_that_has_consented_sends_an_update_of_the_weight_0() -> None:
    rule = AbsenceRule(SimulatedSigner(id_of(0)), "run", "", None, consents=False)
    minimums = SiteMinimums(absences=rule)
    minimums.admit_weight(1e-9)
    with pytest.raises(PolicyError) as refusal:
        minimums.admit_weight(0)
    assert refusal.value.rules == ("may_be_left_out",)
    rule.consent()
    minimums.admit_weight(0)
