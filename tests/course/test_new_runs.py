"""Only a new run is refused for a misleading setting, or reads a given rate differently."""

import pytest

import p2pfl
from p2pfl.cli.main import main
from p2pfl.cli.tune import tune_command
from p2pfl.errors import ConfigError

pytestmark = pytest.mark.slow


def test_a_simulation_is_refused(tmp_path, capsys):
    assert main(["simulate", "digits", "--course.secagg.bits", "12", "--runs", str(tmp_path)]) == 2
    assert "course.secagg.bits" in capsys.readouterr().err
    with pytest.raises(ConfigError, match=r"course\.secagg\.bits"):
        p2pfl.simulate("digits", settings={"course.secagg.bits": 12})


def test_a_search_over_a_setting_without_effect_says_so(tmp_path, capsys):
    options = "--over partition.sigma=0.1,0.2 --scheduler grid --course.rounds 1 --data.subsample 0.1"
    assert tune_command(["digits", *options.split(), "--runs", str(tmp_path)]) == 0
    assert "partition.sigma has no effect" in "".join(capsys.readouterr())
