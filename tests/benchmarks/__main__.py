"""Compares the working tree with the last release, and names each scenario that lost more than 5 %.

The costs are CPU time on one thread, and peak memory. Exit code 1: a scenario lost or failed; 2: nothing was measured.
"""

import argparse
import json
import signal
import sys
import tempfile
from dataclasses import asdict
from fnmatch import fnmatch
from functools import partial
from pathlib import Path

from tests.benchmarks.against_release.comparison import HEADER, Pair, Series, compare, line, summary
from tests.benchmarks.against_release.scenarios import SCENARIOS, measure
from tests.benchmarks.against_release.trees import RELEASE, ROOT, BenchError, export


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser("python -m tests.benchmarks", description=__doc__)
    parser.add_argument(
        "scenarios", nargs="*", help=f"names, or patterns such as 'start-*', of: {', '.join(SCENARIOS)}"
    )
    parser.add_argument("--release", default=RELEASE, metavar="REV_OR_DIR", help="a commit or a checkout (%(default)s)")
    parser.add_argument("--pairs", type=int, default=0, help="measure each scenario at least so many times")
    parser.add_argument("--json", type=Path, help="write every measurement to this file")
    options = parser.parse_args(arguments)
    patterns = options.scenarios or ["*"]
    for pattern in patterns:
        if not any(fnmatch(name, pattern) for name in SCENARIOS):
            parser.error(f"there is no scenario {pattern!r}; choose among {', '.join(SCENARIOS)}")
    names = [name for name in SCENARIOS if any(fnmatch(name, pattern) for pattern in patterns)]
    with tempfile.TemporaryDirectory(prefix="p2pfl-bench-") as folder:
        try:
            print(f"Comparing the working tree with {options.release} in {len(names)} scenarios.", flush=True)
            trees = [export(options.release, Path(folder, "release")), export(str(ROOT), Path(folder, "working"))]
            measure(SCENARIOS["start-simulate"], trees)  # compiles the libraries, and reads them into memory
        except BenchError as error:
            print(f"error: {error}", file=sys.stderr)
            return 2
        found = _table(names, trees, options.pairs)
    lines, lost = summary(found)
    if failed := [name for name in names if name not in found]:
        lines.append(f"Failed: {', '.join(failed)}")
    print("", *lines, sep="\n")
    if options.json:
        options.json.write_text(json.dumps(found, default=asdict, indent=2), encoding="utf-8")
    return int(lost or bool(failed))


def _table(names: list[str], trees: list[Path], pairs: int) -> dict[str, dict[str, Series]]:
    """Measure the scenarios, and print the rows of each at once. Those that fail are missing from the result."""
    print(HEADER, flush=True)
    found = {}
    for at, name in enumerate(names, 1):
        scenario, pair = SCENARIOS[name], partial(_pair, name, trees, f"{at} of {len(names)}")
        try:
            found[name] = compare(pair, max(pairs, scenario.pairs), scenario.max_pairs)
            rows = [line(name, unit, series) for unit, series in found[name].items()]
        except BenchError as error:
            rows = [f"{name} FAILED: {error}"]
        _progress("")
        print(*rows, sep="\n", flush=True)
    return found


def _pair(name: str, trees: list[Path], position: str, number: int) -> Pair:
    _progress(f"{name} ({position}), pair {number + 1}")
    step = -1 if number % 2 else 1  # the trees take turns to start first
    old, new = measure(SCENARIOS[name], trees[::step])[::step]
    if new is None:
        raise BenchError("the working tree lacks its command")
    return old, new


def _progress(text: str) -> None:
    if sys.stderr.isatty():
        print(f"\r\x1b[K{text}", end="", file=sys.stderr, flush=True)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # as Ctrl-C, which ends the measured processes too
    sys.exit(main())
