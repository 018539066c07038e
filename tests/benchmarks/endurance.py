"""Measures what faults cost: `python -m tests.benchmarks.endurance [--minutes 30] [--every 29]`.

Eight processes play FedAvg. At fixed times one of them, which may be the server, is killed and started again, or is
stopped or cut off for a while. The result is compared with a simulation of the same course without faults.

A round waits for a missing node, because the model would be another one without it. So the table has two times: all
that a fault has cost, and the part of it after the outage was over. The nodes have --restarts, and a kill hits the
process that trains. With --cold they have not: the command is run again at once, and loads Python and torch anew.
That adds several seconds to a kill.
"""

import argparse
import asyncio
import os
import random
import signal
import sqlite3
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import median

from tests.chaos.cluster import HUB, Cluster, children, cluster
from tests.chaos.proxy import proxy
from tests.chaos.record import committed, undisturbed
from tests.end_to_end.process import Start, execute

COURSE = """
seed = 7
[course]
name = "fedavg"
rounds = 1_000_000
[topology]
n = {nodes}
[partition]
scheme = "dirichlet"
"""
_LATENCY_SECONDS = 0.05  # in each direction, so that the processors are free for a process that starts


@dataclass(frozen=True, order=True)
class Fault:
    kind: str  # kill, stop or cut
    seconds: float = 0.0  # of the outage


# A link survives the short outages, and times out in the long ones.
FAULTS = (Fault("kill"), Fault("stop", 2), Fault("cut", 8), Fault("kill"), Fault("stop", 8), Fault("cut", 2))


@dataclass(frozen=True)
class Endured:
    costs: list[float]  # seconds, for each fault
    rounds: int
    counted: float  # the share of an undisturbed run's examples
    same_models: bool  # after every round


async def strike(nodes: Cluster, name: str, fault: Fault) -> None:
    """Cause a fault at a node, and end it."""
    command = nodes.nodes[name].pid
    [pid] = children(command) or [command]
    if fault.kind == "kill" and pid != command:
        os.kill(pid, signal.SIGKILL)
    elif fault.kind == "kill":
        await nodes.kill(name)
        await nodes.restart(name)
    elif fault.kind == "stop":
        os.kill(pid, signal.SIGSTOP)
        await asyncio.sleep(fault.seconds)
        os.kill(pid, signal.SIGCONT)
    else:  # nothing passes and nobody is told; TCP delivers the bytes later
        proxies = [each for client, each in nodes.proxies.items() if name in (HUB, client)]
        for each in proxies:
            each.refusing = each.up.stalled = each.down.stalled = True
        await asyncio.sleep(fault.seconds)
        for each in proxies:
            each.refusing = each.up.stalled = each.down.stalled = False


async def endure(
    folder: Path,
    plan: Sequence[tuple[str, Fault]],
    n: int,
    every: float,
    start: Start,
    latency: float = _LATENCY_SECONDS,
) -> Endured:
    """Play a course of `n` nodes through the faults of a plan, one `every` so many seconds."""
    course, struck = COURSE.format(nodes=n), []
    async with (
        cluster(folder, course, latency=latency, start=start) as nodes,
        proxy(("127.0.0.1", nodes.port)) as dead_end,
    ):
        dead_end.refusing = True  # at the server's true address, clients would get around a cut
        await (await nodes.start_hub("--advertise", dead_end.address)).row("node")
        for client in range(1, n):
            await nodes.start(f"client-{client}")
        await nodes.whole()
        for name, fault in plan:
            struck.append(time.time())
            await strike(nodes, name, fault)
            await asyncio.sleep(struck[-1] + every - time.time())
            await nodes.hub.row("round", since=len(nodes.hub.rows))
            print(f"fault {len(struck)} of {len(plan)}: {fault.kind} {name}", file=sys.stderr)
    [journal] = nodes.home(HUB).glob("runs/*/journal.sqlite")
    with closing(sqlite3.connect(journal)) as database:
        ends = [at for (at,) in database.execute("select committed_at from rounds order by round")]
        examples = database.execute("select max(weight), sum(weight) from contributions group by seat")
        each_round, counted = map(sum, zip(*examples, strict=True))
    for at, (name, fault) in zip(struck, plan, strict=True):
        assert sum(at < end < at + fault.seconds for end in ends) <= 3, f"{fault} has not reached {name}"
    quiet = await asyncio.to_thread(undisturbed, course, len(ends))
    models = tuple(entry.model for entry in committed(nodes.home(HUB)).values())
    return Endured(costs(ends, struck), len(ends), counted / each_round / len(ends), models == quiet.models)


def costs(ends: Sequence[float], struck: Sequence[float]) -> list[float]:
    """The seconds by which the rounds from each fault to the next took longer than as many usual rounds."""
    usual = median(end - begin for begin, end in pairwise(ends))
    return [
        sum(end - begin - usual for begin, end in pairwise(ends) if since < end <= until)
        for since, until in pairwise((*struck, ends[-1]))
    ]


def main(arguments: list[str] | None = None) -> int:
    """The exit code is 1 if a model differs from that of the undisturbed course."""
    parser = argparse.ArgumentParser("python -m tests.benchmarks.endurance", description=__doc__)
    parser.add_argument("--minutes", type=float, default=30.0)
    parser.add_argument("--every", type=float, default=29.0, help="seconds between faults")
    parser.add_argument("--nodes", type=int, default=8)
    parser.add_argument("--latency", type=float, default=_LATENCY_SECONDS, help="seconds in each direction")
    parser.add_argument("--cold", action="store_true", help="run the nodes without --restarts")
    options, rng = parser.parse_args(arguments), random.Random(0)
    plan = [  # each fifth fault hits the server, which so gets all kinds
        (f"client-{rng.randrange(1, options.nodes)}" if number % 5 else HUB, FAULTS[number % len(FAULTS)])
        for number in range(round(60 * options.minutes / options.every))
    ]
    start = partial(execute, "--restarts", str(0 if options.cold else len(plan)))
    with tempfile.TemporaryDirectory(prefix="p2pfl-endurance-") as folder:
        found = asyncio.run(endure(Path(folder), plan, options.nodes, options.every, start, options.latency))
    groups = defaultdict(list)
    for (name, fault), cost in zip(plan, found.costs, strict=True):
        groups[fault, "server" if name == HUB else "client"].append(cost)
    print("| fault | outage, s | times | median cost, s | highest | highest after the outage |\n|---|" + "---:|" * 5)
    for (fault, role), each in sorted(groups.items()):
        times = f"{median(each):.1f} | {max(each):.1f} | {max(each) - fault.seconds:.1f}"
        print(f"| {fault.kind} {role} | {fault.seconds:g} | {len(each)} | {times} |")
    print(f"{found.rounds} rounds, {found.counted:.1%} of the examples counted, {sum(found.costs):.0f} s lost")
    print("all models are those of the undisturbed course" if found.same_models else "WRONG: models differ")
    return int(not found.same_models)


if __name__ == "__main__":
    sys.exit(main())
