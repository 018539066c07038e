"""A simulated script keeps the rule on absences, and never waits for ever."""

from pathlib import Path

import numpy as np
import pytest

import p2pfl
from p2pfl.cli.main import main
from p2pfl.errors import ConfigError
from p2pfl.sim.loop import Stalled
from tests.script.simulation.test_scripts import outage

pytestmark = pytest.mark.slow
TOPOLOGIES = pytest.mark.parametrize("topology", [{}, {"topology.family": "star"}], ids=["peers", "star"])


def rounds(**options):
    w = np.zeros(2)
    with p2pfl.Group(run="first", **options) as group:
        for round in group.rounds(w, 3):
            w += group.index + 1
            round.average(weight=20)


def simulate(settings, function=rounds):
    return p2pfl.simulate(function, nodes=4, train_seconds=100, settings=settings)


@TOPOLOGIES
def test_a_long_outage_costs_only_virtual_time(topology, tmp_path, caplog):
    outcome = simulate(topology | outage(tmp_path, "3,150,0", "3,20000,1"))
    assert [site.counted for site in outcome.sites] == [3] * 4 and outcome.virtual_seconds > 20_000
    assert caplog.text.count("round 2 waits for site-3") == caplog.text.count("no longer waits for site-3") == 1


@TOPOLOGIES
def test_a_site_that_never_returns_fails_the_simulation_unless_it_has_consented(topology, tmp_path):
    settings = topology | outage(tmp_path, "3,150,0")
    with pytest.raises(Stalled, match=r"round 2 waits for site-3, .*--may-be-left-out"):
        simulate(settings)
    assert [site.counted for site in simulate(settings | {"may_be_left_out": True}).sites] == [3, 3, 3, 1]


def test_the_keyword_amends_the_policy(tmp_path):
    def consenting(**rules):
        return lambda: rounds(may_be_left_out=True, policy=p2pfl.Policy(**rules))

    assert simulate(outage(tmp_path, "3,150,0"), consenting()).sites[0].counted == 3
    with pytest.raises(p2pfl.PolicyError, match="min_rows"):
        simulate({}, consenting(min_rows=50))
    with pytest.raises(ConfigError, match="may_be_left_out"):
        p2pfl.Group(may_be_left_out="no")


def test_the_command_names_the_site_and_its_option(tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(
        "import numpy as np, p2pfl\n"
        "with p2pfl.Group() as group:\n"
        "    for round in group.rounds(w := np.zeros(2), 3):\n"
        "        w += group.index + 1\n"
        "        round.average()\n"
    )
    trace = outage(tmp_path, "3,150,0")["availability.trace"]
    command = ["simulate", "train.py", "--train-seconds", "100", "--availability.trace", trace]
    assert main(command) == 1
    sentence = capfd.readouterr().err.splitlines()[-1]
    assert "site-3" in sentence and "--may-be-left-out" in sentence
    assert main([*command, "--may-be-left-out"]) == 0
