"""The CPU time of a simulated week: eight unequal members, 168 rounds of an hour, daily outages and a tiny model."""

import argparse
import tempfile
from pathlib import Path

from tests.benchmarks.scripts.usage import simulate

_WEEK = (
    "--nodes 8 --train-seconds 3600 --devices.spread 0.5 "
    "--availability.online-seconds 82800 --availability.offline-seconds 3600"
)
_WEIGHTS = 100
_MOST_CPU_SECONDS = 300


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--rounds", type=int, default=168)


def run(options: argparse.Namespace) -> list[str]:
    print("| seed | CPU seconds | peak MB | virtual days | means | counted in | restarts | ended | other cores |")
    print(f"|{'---:|' * 9}")
    misses = []
    for seed in options.seeds:
        with tempfile.TemporaryDirectory() as folder:
            work = [_WEIGHTS, options.rounds, 0]
            usage, rehearsal = simulate("sleeper.py", f"{_WEEK} --seed {seed}", work, Path(folder))
        counted = [site.counted for site in rehearsal.sites]
        restarts = sum(site.restarts for site in rehearsal.sites)
        ended = sum(site.has_ended for site in rehearsal.sites)
        print(
            f"| {seed} | {usage.cpu_seconds:.0f} | {usage.peak_bytes / 1e6:.0f} "
            f"| {rehearsal.virtual_seconds / 86_400:.1f} | {rehearsal.means} | {min(counted)} to {max(counted)} "
            f"| {restarts} | {ended} | {usage.other_cores:.1f} |",
            flush=True,
        )
        if usage.cpu_seconds >= _MOST_CPU_SECONDS:
            misses.append(f"seed {seed} takes more than five CPU minutes")
        if not rehearsal.has_ended or rehearsal.means != options.rounds:
            misses.append(f"seed {seed} has not ended with {options.rounds} means")
        if 2 * ended <= len(rehearsal.sites):  # a site that is offline at the end cannot end its script
            misses.append(f"with seed {seed}, only {ended} scripts have ended")
    return misses
