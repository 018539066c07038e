"""Plays a course among four processes on this host, and kills and restarts one after a third of the rounds.

Proxies give each link 100 ms in each direction, and a third of 10 Mbit/s. Further options change the course.
"""

import argparse
import asyncio
import sys
import tempfile
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path

from p2pfl.course.hosting.options import host_command
from p2pfl.errors import UserError
from tests.chaos.proxy import proxy
from tests.end_to_end.process import Row, Running, free_port, node

NODES, KILLED = 4, 2
LATENCY, RATE = 0.1, 10e6 / 8 / (NODES - 1)  # seconds, and bytes a second


async def play(folder: Path, arguments: Sequence[str]) -> list[Row]:
    """The report of each node. `arguments`: the course file and its options."""
    course = ["--course", *arguments, "--topology.n", str(NODES)]
    rounds = host_command([*course, "--listen", ":0"])[1].course.rounds
    async with AsyncExitStack() as held:
        proxies = [await held.enter_async_context(proxy(("127.0.0.1", free_port()))) for _ in range(NODES)]
        for way in (way for each in proxies for way in (each.up, each.down)):
            way.latency, way.rate = LATENCY, RATE

        async def start(seat: int) -> Running:
            own = ["--listen", f":{proxies[seat].target[1]}", "--advertise", proxies[seat].address]
            own += ["--seat", str(seat), "--peers", proxies[0].address] if seat else []
            started = node(folder / str(seat), *course, *own)
            return await held.enter_async_context(started)

        nodes = [await start(seat) for seat in range(NODES)]
        victim = nodes[KILLED]
        while (round := (await victim.row("round", since=len(victim.rows)))["round"]) < rounds // 3:
            print(f"round {round} of {rounds}", end="\r", file=sys.stderr)
        await victim.stop()
        print(f"killed seat {KILLED} after round {round} of {rounds}", file=sys.stderr)
        nodes[KILLED] = await start(KILLED)
        reports = [await each.row("report") for each in nodes]
    assert sum(each.accepted for each in proxies) >= NODES * (NODES - 1) / 2, "links went around the proxies"
    return reports


def main() -> int:
    """The exit code is 1 if the nodes end with different models."""
    parser = argparse.ArgumentParser("python -m tests.benchmarks.without_a_server.hosts", description=__doc__)
    parser.add_argument("course", help="a course file")
    parser.add_argument("options", nargs=argparse.REMAINDER, help="such as --data my.txt")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="p2pfl-peers-") as folder:
        reports = asyncio.run(play(Path(folder), [given.course, *given.options]))
    for each in reports:
        metrics = "".join(f", {name} {value:.3f}" for name, value in each["metrics"].items())
        sent = f"{each['bytes_sent'] / 1e6:.1f} MB sent in {each['seconds']:.0f} s since its start"
        print(f"seat {each['seat']}: model {each['model_hash'][:10]}, {sent}{metrics}")
    return int(len({each["model_hash"] for each in reports}) > 1)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except UserError as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit("interrupted")
