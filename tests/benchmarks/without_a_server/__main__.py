"""Trains a transformer on one node, data-parallel, with a server, and by gossip.

Each method tries its learning rates with the first seed, and the best one with the others. Finished runs are kept in
FOLDER/runs.jsonl, and are not repeated.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

import msgspec
import torch

from p2pfl.errors import UserError
from tests.benchmarks.without_a_server.report import best, plot, stored, table, tuning
from tests.benchmarks.without_a_server.runs import METHODS, Measured, measure, tables_of


def main() -> None:
    parser = argparse.ArgumentParser("python -m tests.benchmarks.without_a_server", description=__doc__)
    parser.add_argument("text", type=Path, help="tinyshakespeare.txt; give another text a folder of its own")
    parser.add_argument("--methods", nargs="*", choices=METHODS, default=list(METHODS))
    parser.add_argument("--rates", nargs="+", type=float, help="instead of each method's own")
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--steps", type=int, default=2000, help="a multiple of 100")
    parser.add_argument("--folder", type=Path, default=Path("without_a_server"), help="for the results")
    options = parser.parse_args()
    if options.steps < 100 or options.steps % 100:
        parser.error(f"--steps is {options.steps}; give a multiple of 100")
    options.folder.mkdir(parents=True, exist_ok=True)
    file = options.folder / "runs.jsonl"
    file.touch()
    torch.set_num_threads(1)

    def runs() -> list[Measured]:
        return [run for run in stored(file) if run.curve[-1].step == options.steps]

    for seed in sorted(options.seeds):
        for name in options.methods:
            rates = options.rates or METHODS[name].rates
            for rate in rates if seed == min(options.seeds) else [best(runs(), name)[0].rate]:
                if (name, rate, seed) not in {(run.method, run.rate, run.seed) for run in runs()}:
                    found = measure(name, tables_of(METHODS[name], options.text, rate, options.steps), seed)
                    with file.open("ab") as lines:
                        lines.write(msgspec.json.encode(found) + b"\n")
    plot(runs(), options.folder / "loss.png")
    print(table(runs()), tuning(runs()), sep="\n\n")


if __name__ == "__main__":
    try:
        main()
    except UserError as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit("interrupted; the same command continues after the last finished run")
