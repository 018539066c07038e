"""Trains five kinds of real model masked, unmasked and pooled, and exits with 1 if a bound is missed.

It downloads ResNet-18 and MiniLM, and needs `apt-get install dataset-fashion-mnist wordnet-base`.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

import torch

from tests.benchmarks.real_models.comparison import Comparison, compare, over_seeds
from tests.benchmarks.real_models.workloads import WORKLOADS

_JUDGED_BY_MEAN = {"gpt": range(10)}
"""Models with their default seeds. A change in the last bits can move the GPT's loss by as much as its bound."""
_HEAD = (
    "| model | seed | bits | metric | untrained | pooled | unmasked | masked | error, unmasked | error, masked "
    "| CPU seconds |\n"
    "|---|---:|---:|---|---:|---:|---:|---:|---:|---:|---:|"
)


def _row(name: str, seed: str, found: Comparison, seconds: str) -> str:
    scores = (f"{score:.3f}" for score in (found.untrained, found.pooled, found.unmasked, found.masked))
    errors = (f"{error:.1e}" for error in (found.unmasked_error, found.masked_error))
    cells = (f"`{name}`", seed, str(found.bits), found.metric, *scores, *errors, seconds)
    return f"| {' | '.join(cells)} |"


def _progress(name: str, line: str) -> None:
    print(f"{name}: {line}", file=sys.stderr)


def _timed(name: str, bits: Sequence[int], seed: int) -> Iterator[tuple[Comparison, float]]:
    """Each comparison with its CPU seconds."""
    began = time.process_time()
    with tempfile.TemporaryDirectory() as folder:
        for found in compare(WORKLOADS[name], Path(folder), partial(_progress, name), bits, seed):
            yield found, time.process_time() - began
            began = time.process_time()


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.real_models", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"of {', '.join(WORKLOADS)}; by default all")
    parser.add_argument("--bits", nargs="+", type=int, default=[0], help="course.secagg.bits; a masked run for each")
    parser.add_argument("--seeds", nargs="+", type=int, help="of the data and the runs; by default 0, and ten for gpt")
    options = parser.parse_args(arguments)
    names = options.names or list(WORKLOADS)
    if unknown := [name for name in names if name not in WORKLOADS]:
        parser.error(f"there is no model {unknown[0]}; choose from {', '.join(WORKLOADS)}")
    rows, misses = [], []
    for name in names:
        by_bits: dict[int, dict[str, Comparison]] = defaultdict(dict)
        for seed in options.seeds or _JUDGED_BY_MEAN.get(name, [0]):
            for found, seconds in _timed(name, options.bits, seed):
                by_bits[found.bits][f"seed {seed}"] = found
                rows.append(_row(name, str(seed), found, f"{seconds:.0f}"))
                _progress(name, rows[-1])
        for bits, by_seed in by_bits.items():
            judged = by_seed
            if name in _JUDGED_BY_MEAN and len(by_seed) > 1:
                mean = over_seeds(list(by_seed.values()))
                rows.append(_row(name, "mean", mean, ""))
                judged = {"all seeds": mean}
            for seeds, found in judged.items():
                misses += [f"{name}, {seeds}, bits {bits}: {miss}" for miss in found.misses()]
    print(_HEAD, *rows, *misses, sep="\n")
    return 1 if misses else 0


if __name__ == "__main__":
    torch.set_num_threads(1)
    sys.exit(main())
