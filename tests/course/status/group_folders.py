"""The folders of four members with two runs, one of which a site has spoilt in round 4."""

import asyncio
from pathlib import Path

from p2pfl import run_virtual
from tests.peer_protocol.members import Hosts

HOSTILE = '=<img src=x onerror="alert(1)">\x1b[31m[bold]/../@10'
SPOILT = [4.0, 2.0, 1.0, 1e29, 0.5, 0.25]


def write_runs(root: Path) -> Path:
    """Returns the folder of one member. host3 is not in the mean of round 3."""

    def program(losses):
        async def run(group, number):
            async for round in group.rounds({"w": 0.0}, len(losses)):
                await asyncio.sleep(1)
                await round.average(weight=(number, round.number) != (3, 2))
                await group.average({"loss": losses[round.number]}, weight=1)
                await group.sum({HOSTILE: -round.number, "..": 1})
            await group.average({"accuracy": 0.5}, weight=1, name="test")

        return run

    for name, losses in (("<b>spoilt", SPOILT), ("good", [4.0, 1.0, 0.125])):
        hosts = Hosts(4, root, run=name, may_be_left_out=True)
        assert run_virtual(hosts.run(program(losses))) == [None] * 4
    return root / "0"
