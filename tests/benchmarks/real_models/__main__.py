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
from itertools import product
from pathlib import Path

import torch

from tests.benchmarks.real_models.comparison import Comparison, compare
from tests.benchmarks.real_models.workloads import WORKLOADS

_HEAD = (
    "| model | seed | bits | metric | untrained | pooled | unmasked | masked | error, unmasked | error, masked "
    "| CPU seconds |\n"
    "|---|---:|---:|---|---:|---:|---:|---:|---:|---:|---:|"
)


def _row(name: str, seed: int, found: Comparison, seconds: float) -> str:
    scores = (f"{score:.3f}" for score in (found.untrained, found.pooled, found.unmasked, found.masked))
    errors = (f"{error:.1e}" for error in (found.unmasked_error, found.masked_error))
    cells = (f"`{name}`", str(seed), str(found.bits), found.metric, *scores, *errors, f"{seconds:.0f}")
    return f"| {' | '.join(cells)} |"


def _progress(name: str, line: str) -> None:
    print(f"{name}: {line}", file=sys.stderr)


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.real_models", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"of {', '.join(WORKLOADS)}; by default all")
    parser.add_argument("--bits", nargs="+", type=int, default=[0], help="course.secagg.bits; a masked run for each")
    parser.add_argument("--seeds", nargs="+", type=int, default=[0], help="they deal the examples, and seed the runs")
    options = parser.parse_args(arguments)
    names = options.names or list(WORKLOADS)
    if unknown := [name for name in names if name not in WORKLOADS]:
        parser.error(f"there is no model {unknown[0]}; choose from {', '.join(WORKLOADS)}")
    rows, misses = [], []
    for name, seed in product(names, options.seeds):
        began = time.process_time()
        with tempfile.TemporaryDirectory() as folder:
            for found in compare(WORKLOADS[name], Path(folder), partial(_progress, name), options.bits, seed):
                rows.append(_row(name, seed, found, time.process_time() - began))
                _progress(name, rows[-1])
                misses += [f"{name}, seed {seed}, bits {found.bits}: {miss}" for miss in found.misses()]
                began = time.process_time()
    print(_HEAD, *rows, *misses, sep="\n")
    return 1 if misses else 0


if __name__ == "__main__":
    torch.set_num_threads(1)
    sys.exit(main())
