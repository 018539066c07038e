"""An old stall does not lengthen the wait of a later call."""

import time

import pytest

from tests.app.topologies.test_courses import STAR, counting, run


@pytest.mark.slow
def test_a_stall_of_all_is_forgotten(monkeypatch):
    def during(group, round):
        counts = []
        for own, others in [(1800, 1800), (400, 0), (0, 0), (400, 0)] if round.number == 0 else []:
            time.sleep(own if group.index == 1 else others)
            counts.append(group.sum(1))
        return counts

    monkeypatch.setattr("p2pfl.app.topologies.adder._RECENT_GAPS", 2)
    assert run(counting, STAR, arguments=[2, during]).results[0][1][0] == [4, 4, 4, 3]


@pytest.mark.slow
def test_a_server_outlasts_a_long_evaluation_after_the_last_mean():
    def during(group, round):
        time.sleep(1800)
        return group.sum(1)

    assert run(counting, STAR, arguments=[1, during]).results[0][1] == {0: 4}
