"""Measures what users run, each beside a plain baseline in the same minute, and exits with 1 above a target.

Each figure is the median of the runs, and so is the ratio. Each run also checks its result.
"""

import argparse
import importlib
import pkgutil
import sys
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack
from fnmatch import fnmatchcase
from itertools import groupby
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory, mkdtemp

from tests.benchmarks import interfaces
from tests.benchmarks.interfaces.rows import Row


def all_rows() -> list[Row]:
    """The `ROWS` of all modules of this package."""
    names = [each.name for each in pkgutil.iter_modules(interfaces.__path__)]
    modules = [f"{interfaces.__name__}.{name}" for name in names if not name.startswith(("_", "test_"))]
    return [row for module in modules for row in getattr(importlib.import_module(module), "ROWS", ())]


def measured(rows: Sequence[Row], runs: int) -> Iterator[tuple[Row, list[tuple[float, float]]]]:
    """Each row with the figures of its runs, as soon as they are known."""
    for prepare, adjacent in groupby(rows, lambda row: row.prepare):
        with TemporaryDirectory() as top, ExitStack() as stack:
            if prepare and isinstance(lasting := prepare(Path(top)), AbstractContextManager):
                stack.enter_context(lasting)
            for row in adjacent:
                yield row, [row.measure(Path(top if prepare else mkdtemp(dir=top))) for _ in range(runs)]


def compare(rows: Sequence[Row], runs: int) -> list[str]:
    """Print the table in Markdown. Returns the names of the rows that are above their targets."""
    missed = []
    print("| row | baseline | unit | p2pfl | baseline | ratio | target |\n|---|---|---|--:|--:|--:|--:|", flush=True)
    for row, figures in measured(rows, runs):
        ours, baseline = map(median, zip(*figures, strict=True))
        ratio = median(first / second for first, second in figures)
        numbers = " | ".join(f"{each:.3g}" for each in (ours, baseline, ratio, row.target))
        print(f"| `{row.name}` | {row.baseline} | {row.unit} | {numbers} |", flush=True)
        if ratio > row.target:
            missed.append(row.name)
    return missed


def main(arguments: Sequence[str] | None = None) -> int:
    rows = all_rows()
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"The rows: {', '.join(row.name for row in rows)}.")
    parser.add_argument("patterns", nargs="*", default=["*"], metavar="ROW", help="a name, or a pattern such as 'a-*'")
    parser.add_argument("--runs", type=int, default=3, help="of each row (default: 3)")
    options = parser.parse_args(arguments)
    if options.runs < 1:
        parser.error("--runs must be at least 1")
    for pattern in options.patterns:
        if not any(fnmatchcase(row.name, pattern) for row in rows):
            parser.error(f"no row is named {pattern}; --help lists them")
    chosen = [row for row in rows if any(fnmatchcase(row.name, pattern) for pattern in options.patterns)]
    missed = compare(chosen, options.runs)
    print(f"\nAbove their targets: {', '.join(missed) or 'none'}.")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
