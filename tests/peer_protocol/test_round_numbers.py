"""Messages, the status and the curves give a round the same number."""

import asyncio
import re

import numpy as np

from p2pfl.peer_protocol.calls.outlier_news import HostSitsOut, RoundSatOut
from p2pfl.peer_protocol.status.notices import MeanLost
from p2pfl.sums.outliers import Excess
from tests.peer_protocol.members import Hosts
from tests.peer_protocol.test_status import boards  # noqa: F401


async def test_the_third_round_is_round_3_everywhere(boards, tmp_path):  # noqa: F811
    shown = []

    async def program(group, number):
        async for round in group.rounds({"w": np.zeros(2)}, 4):
            is_third = round.number == 2
            await asyncio.sleep(1)
            if is_third:
                shown.append(boards[0].status().round)
            round.state["w"] += 1
            await round.average()
            await group.average({"loss": float(is_third)}, weight=1)

    hosts = Hosts(3, tmp_path, masked=False)
    assert await hosts.run(program) == [None] * 3
    assert shown == [3] * 3
    (loop,) = boards[0].script.curves.shown()
    (loss,) = (curve for curve in loop.curves if curve.name == "loss")
    assert [point.round for point in loss.points if point.value] == [3]
    warnings = [MeanLost(2), RoundSatOut(2, Excess("weight")), HostSitsOut(2, "north")]
    assert {number for each in warnings for number in re.findall(r" round (\d+)", str(each))} == {"3"}
