import pytest

from p2pfl.course.config import from_mapping
from p2pfl.errors import ConfigError
from p2pfl.rounds.secure_settings import SecAggSpec
from p2pfl.rounds.server.settings import FedAvgSettings


@pytest.mark.parametrize(
    ("setting", "value"),
    [("bits", 30), ("clip", -1.0), ("most_examples", -1), ("adversaries", 1.0), ("dropouts", -0.1)],
)
def test_mistakes_name_the_field(setting: str, value: float) -> None:
    with pytest.raises(ConfigError, match=f"course.secagg.{setting} is {value}"):
        SecAggSpec(**{setting: value})


@pytest.mark.parametrize(
    ("setting", "value"),
    [
        ("sampler", "oort"), ("sampler", "power-of-choice"), ("sampler", "responsiveness"),
    ],
)  # fmt: skip
def test_what_looks_at_one_client_does_not_go_with_it(setting: str, value: str) -> None:
    from_mapping({"course": {"name": "fedavg", setting: value}})
    with pytest.raises(ConfigError, match=r"course.privacy is 'secagg'"):
        from_mapping({"course": {"name": "fedavg", setting: value, "privacy": "secagg"}})


def test_other_modes_are_not_known() -> None:
    with pytest.raises(ConfigError, match=r"course.privacy is 'tls'; it must be one of plain, secagg, secagg"):
        FedAvgSettings(privacy="tls")
