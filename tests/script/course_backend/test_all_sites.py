"""A `Group` on a star whose sites have `require = "all-sites"`."""

import time

import numpy as np
import pytest

import p2pfl
from p2pfl.errors import PolicyError, TooFewMembers
from p2pfl.script.course_backend.pooling.call_sum import CallSum
from tests.script.course_backend.test_courses import CONSENT, STAR, run
from tests.script.course_backend.users_nodes import host_index
from tests.script.simulation.test_scripts import outage

pytestmark = pytest.mark.slow


def script(rule=lambda: "all-sites", pause=0):
    with p2pfl.Group(policy=p2pfl.Policy(require=rule())) as group:
        group.sum(1)
        counts = []
        for round in group.rounds(w := np.zeros(1, np.float32), 3):
            w += group.index * (round.number + 1)
            round.average()
            time.sleep(pause * (group.index == 1))
            counts.append(group.sum(round.number))
    return float(w[0]), counts


@pytest.mark.parametrize(("death", "pause"), [(15, 0), (15, 400)], ids=["in training", "before a call"])
def test_the_run_waits_for_a_dead_or_slow_site(death, pause, tmp_path):
    outcome = run(lambda: script(pause=pause), STAR | outage(tmp_path, f"1,{death},0", "1,1000,1"))
    assert outcome.sites[1].restarts == 1
    assert outcome.results[0] == (pytest.approx(9, abs=1e-3), [0, 4, 8])


def test_sites_refuse_a_call_from_which_the_server_drops_one(monkeypatch):
    masked = CallSum.masked
    monkeypatch.setattr(CallSum, "masked", lambda self, members, fewest: masked(self, members[1:], 3))
    with pytest.raises(TooFewMembers, match="lacks a listed host"):
        run(script, STAR)


def test_the_consent_of_a_missing_site_does_not_excuse_it(tmp_path):
    def function():
        return script(lambda: "all-sites" if host_index() == 0 else None)

    outcome = run(function, STAR | CONSENT | outage(tmp_path, "1,15,0", "1,1000,1"))
    assert outcome.results[0] == (pytest.approx(9, abs=1e-3), [0, 4, 8])


@pytest.mark.parametrize("settings", [{"topology.family": "hierarchy"}, STAR | {"course.fraction": 0.7}])
def test_a_course_that_cannot_keep_the_rule_is_refused(settings):
    with pytest.raises(PolicyError, match="all-sites"):
        run(script, settings, 6)
