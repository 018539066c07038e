"""Trains five kinds of real model masked, unmasked and pooled, and exits with 1 if a bound is missed.

It downloads ResNet-18 and MiniLM, and needs `apt-get install dataset-fashion-mnist wordnet-base`.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import torch

from tests.benchmarks.real_models.comparison import Comparison, compare
from tests.benchmarks.real_models.workloads import WORKLOADS

_HEAD = (
    "| model | metric | untrained | pooled | unmasked | masked | error, unmasked | error, masked | CPU seconds |\n"
    "|---|---|---:|---:|---:|---:|---:|---:|---:|"
)


def _row(name: str, found: Comparison, seconds: float) -> str:
    scores = (f"{score:.3f}" for score in (found.untrained, found.pooled, found.unmasked, found.masked))
    errors = (f"{error:.1e}" for error in (found.unmasked_error, found.masked_error))
    return f"| {' | '.join((f'`{name}`', found.metric, *scores, *errors, f'{seconds:.0f}'))} |"


def _progress(name: str, line: str) -> None:
    print(f"{name}: {line}", file=sys.stderr)


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.real_models", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"of {', '.join(WORKLOADS)}; by default all")
    parser.add_argument("--bits", type=int, default=0, help="course.secagg.bits; 16 gives words of 16 bits")
    options = parser.parse_args(arguments)
    names = options.names or list(WORKLOADS)
    if unknown := [name for name in names if name not in WORKLOADS]:
        parser.error(f"there is no model {unknown[0]}; choose from {', '.join(WORKLOADS)}")
    rows, misses = [], []
    for name in names:
        began = time.process_time()
        with tempfile.TemporaryDirectory() as folder:
            found = compare(WORKLOADS[name], Path(folder), partial(_progress, name), options.bits)
        rows.append(_row(name, found, time.process_time() - began))
        _progress(name, rows[-1])
        misses += [f"{name}: {miss}" for miss in found.misses()]
    print(_HEAD, *rows, *misses, sep="\n")
    return 1 if misses else 0


if __name__ == "__main__":
    torch.set_num_threads(1)
    sys.exit(main())
