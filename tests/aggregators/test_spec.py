import pytest

from p2pfl.aggregators.rules import GOSSIP, SERVER
from p2pfl.aggregators.spec import RobustSpec
from p2pfl.errors import ConfigError


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"rule": "medan"}, r"course\.robust\.rule is 'medan'; it must be one of mean, median"),
        ({"rule": "krum", "byzantine": -1}, "byzantine is -1"),
        ({"rule": "norm-bound", "radius": -1.0}, "radius is -1"),
        ({"rule": "krum", "before": ("mixing",)}, "before has 'mixing'; it must be one of nearest"),
        ({"before": ("bucketing",)}, "before is set, but course.robust.rule is mean"),
    ],
)
def test_mistakes_are_named(given, message):
    with pytest.raises(ConfigError, match=message):
        RobustSpec(**given)


def test_how_many_updates_it_takes():
    for rule, fewest in {"median": 5, "krum": 7, "bulyan": 11}.items():
        assert RobustSpec(rule=rule, byzantine=2).fewest() == fewest
    assert RobustSpec(rule="krum", byzantine=2, before=("bucketing",)).fewest() == 13  # seven buckets
    with pytest.raises(ConfigError, match=r"krum against 2 needs 7 updates, and a round has 6; lower"):
        RobustSpec(rule="krum", byzantine=2).check(SERVER, 6, "a round has")
    with pytest.raises(ConfigError, match=r"'balance', which does not work with this algorithm"):
        RobustSpec(rule="balance").check(SERVER, 6, "a round has")
    RobustSpec(rule="balance").check(GOSSIP, 1, "seat 0 has")
