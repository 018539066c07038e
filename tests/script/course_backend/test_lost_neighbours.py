"""A site of a ring is told when its mean lacks a neighbour. One with the weight 0 is not missing."""

import asyncio

import numpy as np
import pytest

from p2pfl.peer_protocol.status.notices import ResultIncomplete
from tests.node.kit import Log
from tests.script.course_backend.users_nodes import OnUsersNodes, new_group, run_sites

pytestmark = pytest.mark.slow


def warnings_of_means(tmp_path, trace):
    logs = {}

    async def site():
        async with new_group(may_be_left_out=True) as group:
            logs[group.index] = Log(group.node)
            async for round in group.rounds(np.zeros(4, np.float32), 18):
                await asyncio.sleep(10)
                round.state += 1
                await round.average(weight=0 if (group.index, round.number) == (0, 1) else 1)

    (tmp_path / "trace.csv").write_text(trace)
    settings = {"nodes": 4, "topology.family": "ring", "unmasked": True, "availability.trace": tmp_path / "trace.csv"}
    run_sites(OnUsersNodes("ring"), site, settings)
    return [[event.missing for event in logs[index].of(ResultIncomplete)] for index in (0, 1, 3)]


def test_the_neighbours_of_a_lost_site_are_told_once_for_each_absence(tmp_path):
    twice = [("site-2",)] * 2
    assert warnings_of_means(tmp_path, "2,35,0\n2,75,1\n2,135,0\n2,175,1") == [[], twice, twice]
