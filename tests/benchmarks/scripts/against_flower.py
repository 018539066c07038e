"""The CPU time and memory of 20 masked members, beside Flower's simulation with SecAgg+.

Flower runs with as many shares and the same threshold as a group, and with the three shares of its own example, which
protect less. The aim is half of the former's CPU time, in less memory. Each engine makes a short and a long run; their
difference gives the cost of a further round.
"""

import argparse
import math
import tempfile
from collections import defaultdict
from pathlib import Path
from statistics import median

from tests.benchmarks.scripts.usage import Usage, measure, simulate

NODES = 20
OURS = "`p2pfl simulate`"
# The shares of a secret, and the number that recover it. A group of 20 has the first pair; see sums/thresholds.py.
EQUAL = "Flower, 14 of 20 shares"
FLOWERS = {EQUAL: (20, 14), "Flower, 2 of 3 shares": (3, 2)}
_SHORT_ROUNDS = 2
_MOST_RATIO = 0.5
_LOSS_TOLERANCE = 0.01  # relative; both engines draw the same batches, and differ only in how they quantize


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rounds", type=int, default=10, help=f"of the long run; the short one has {_SHORT_ROUNDS}")
    parser.add_argument("--repeat", type=int, default=3)


def train(engine: str, rounds: int) -> tuple[Usage, float]:
    """The usage of one run, and its final loss."""
    with tempfile.TemporaryDirectory() as name:
        folder, result = Path(name), Path(name, "loss")
        if engine == OURS:
            usage, rehearsal = simulate("with_group.py", f"--nodes {NODES}", [rounds, result], folder)
            if any(site.counted != rounds for site in rehearsal.sites):
                raise RuntimeError(f"not all members were counted in {rounds} rounds: {rehearsal.sites}")
        else:
            arguments = (NODES, rounds, *FLOWERS[engine], str(result))
            usage = measure(["-c", f"from {__package__}.with_flower import simulate; simulate{arguments!r}"], folder)
        loss = float(result.read_text("ascii"))
    print(
        f"{engine}, {rounds} rounds: {usage.cpu_seconds:.1f} CPU seconds, {usage.peak_bytes / 1e6:.0f} MB, "
        f"{usage.processes} processes, loss {loss:.4f}; others used {usage.other_cores:.1f} cores",
        flush=True,
    )
    return usage, loss


def run(options: argparse.Namespace) -> list[str]:
    further = options.rounds - _SHORT_ROUNDS
    if further < 1:
        raise SystemExit(f"--rounds is {options.rounds}; give more than the {_SHORT_ROUNDS} of the short run")
    print("The first two runs compile the libraries, and do not count.")
    for engine in (OURS, [*FLOWERS][-1]):
        train(engine, 1)
    samples = defaultdict(list)
    for _ in range(options.repeat):
        for engine in (OURS, *FLOWERS):
            short, _ = train(engine, _SHORT_ROUNDS)
            long, loss = train(engine, options.rounds)
            seconds = (long.cpu_seconds - short.cpu_seconds) / further
            growth = (long.peak_bytes - short.peak_bytes) / further
            samples[engine].append((long.cpu_seconds, seconds, long.peak_bytes / 1e6, growth / 1e6, loss))
    medians = {engine: [median(column) for column in zip(*rows, strict=True)] for engine, rows in samples.items()}
    print("\n| engine | CPU seconds | for a further round | peak MB | for a further round | loss |")
    print("|---|---:|---:|---:|---:|---:|")
    for engine, figures in medians.items():
        print("| {} | {:.1f} | {:.2f} | {:.0f} | {:.1f} | {:.4f} |".format(engine, *figures))
    print()
    misses = []
    for engine in FLOWERS:
        cpu, round, memory = (medians[OURS][column] / medians[engine][column] for column in range(3))
        print(f"Ratios to {engine}: CPU time {cpu:.2f}, a further round {round:.2f}, memory {memory:.2f}")
        if engine == EQUAL and (cpu > _MOST_RATIO or memory > 1):
            misses.append(f"p2pfl takes more than half of the CPU time of {engine}, or more memory")
        if not math.isclose(medians[OURS][-1], medians[engine][-1], rel_tol=_LOSS_TOLERANCE):
            misses.append(f"p2pfl ends with another loss than {engine}")
    return misses
