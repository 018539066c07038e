"""Trains five kinds of real model masked, unmasked and pooled, and judges masked against unmasked training.

It exits with 1 if a bound is missed, or if the seeds do not show that masks cost at most the margin.
It downloads ResNet-18 and MiniLM, and needs `apt-get install dataset-fashion-mnist wordnet-base`.

The examples are dealt to three sites at random, and each site holds out a fifth of its own. The models are tested on
further examples.

Each seed gives a masked and an unmasked run, with the same data and initial weights. By default there are 10 seeds, and
15 for the GPT, whose runs vary much. The command computes how far the masked runs end behind, as a paired 95 %
confidence interval (Student's t). It compares that with a margin of 0.02 in accuracy, or 5 % of the unmasked loss.

The verdict is `pass` if the whole interval is below the margin, and `fail` if it is above or a score is not finite.
Otherwise, or with fewer than five seeds, it is `cannot tell`. The command exits with 1 unless the verdict is `pass` and
both of these hold for every seed:

- In every round, the masked result is within 1e-4 of the float64 weighted mean of the sites' updates, relative to its
  length. With `--bits`, which sets `course.secagg.bits`, that limit is 1e-2 for 16 bits, 0.15 for 8 and 1.6 for 4.
- The pooled and the unmasked run each gain 0.3 in accuracy, or halve the loss.

The models, with the data of all sites and the optimizer:

- `resnet`: `microsoft/resnet-18` on 280 images of Fashion-MNIST, with AdamW at 3e-4.
- `minilm`: all of `all-MiniLM-L6-v2` on 280 short definitions from WordNet, of four topics, with AdamW at 2e-5.
- `lora`: the same with adapters, and with the optimizer that `init` writes.
- `gpt`: `transformer` with two layers of width 32, on 70,000 characters of Shakespeare, with AdamW at 0.01 and 40 steps
  in a round.
- `lstm`: an LSTM on packed rows of words from 2,100 definitions, with AdamW at 0.01.

On one thread of a 2 GHz Xeon, a seed of `lstm` takes about a CPU minute.
"""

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
from tests.benchmarks.real_models.verdict import FEWEST_SEEDS, MaskingVerdict
from tests.benchmarks.real_models.workloads import WORKLOADS

_HEAD = (
    "| model | seed | bits | metric | untrained | pooled | unmasked | masked | error, unmasked | error, masked "
    "| CPU seconds |\n"
    "|---|---:|---:|---|---:|---:|---:|---:|---:|---:|---:|"
)
_VERDICT_HEAD = (
    "| model | seeds | bits | metric | masked behind unmasked (95 %) | margin | verdict "
    "| unmasked behind pooled (95 %), not judged |\n"
    "|---|---:|---:|---|---:|---:|---|---:|"
)
_REASONS = {
    "fail": "masked training is behind unmasked training by more than the margin, or a score is not finite",
    "cannot tell": f"cannot tell whether masks cost more than the margin; give more --seeds, at least {FEWEST_SEEDS}",
}


def _row(name: str, seed: str, found: Comparison, seconds: str) -> str:
    scores = (f"{score:.3f}" for score in (found.untrained, found.pooled, found.unmasked, found.masked))
    errors = (f"{error:.1e}" for error in (found.unmasked_error, found.masked_error))
    cells = (f"`{name}`", seed, str(found.bits), found.metric, *scores, *errors, seconds)
    return f"| {' | '.join(cells)} |"


def _verdict_row(name: str, seeds: Sequence[Comparison], verdict: MaskingVerdict) -> str:
    judged = (verdict.masking, f"{verdict.margin:.3f}", verdict.result)
    cells = (f"`{name}`", len(seeds), seeds[0].bits, seeds[0].metric, *judged, verdict.fedavg)
    return f"| {' | '.join(map(str, cells))} |"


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
    parser.add_argument("--seeds", nargs="+", type=int, help="by default 0 to 9, and 0 to 14 for gpt")
    options = parser.parse_args(arguments)
    names = options.names or list(WORKLOADS)
    if unknown := [name for name in names if name not in WORKLOADS]:
        parser.error(f"there is no model {unknown[0]}; choose from {', '.join(WORKLOADS)}")
    rows, verdicts, misses = [], [], []
    for name in names:
        by_bits: dict[int, dict[int, Comparison]] = defaultdict(dict)
        for seed in options.seeds or range(WORKLOADS[name].seeds):
            for found, seconds in _timed(name, options.bits, seed):
                by_bits[found.bits][seed] = found
                misses += [f"{name}, seed {seed}, bits {found.bits}: {miss}" for miss in found.misses()]
                rows.append(_row(name, str(seed), found, f"{seconds:.0f}"))
                _progress(name, rows[-1])
        for bits, by_seed in by_bits.items():
            seeds = list(by_seed.values())
            verdict = MaskingVerdict.of(seeds)
            rows.append(_row(name, "mean", over_seeds(seeds), ""))
            verdicts.append(_verdict_row(name, seeds, verdict))
            if verdict.result != "pass":
                misses.append(f"{name}, bits {bits}: {_REASONS[verdict.result]}")
    print(_HEAD, *rows, "", _VERDICT_HEAD, *verdicts, "", *misses, sep="\n")
    return 1 if misses else 0


if __name__ == "__main__":
    torch.set_num_threads(1)
    sys.exit(main())
