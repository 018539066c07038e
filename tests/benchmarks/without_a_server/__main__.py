"""Trains a transformer on one node, data-parallel, with a server, and by gossip.

Each method tries its learning rates with the first seed, and the best one with the others. Finished runs are kept in
FOLDER/runs.jsonl, and are not repeated.

`--methods gossip-100 --rates 1.5e-3 --seeds 1` repeats one run. The course, gossip.toml, and the stored runs are in
examples/compare/without_a_server/. The course roughly follows nanoGPT's setting for a CPU. Links have 10 Mbit/s and 100
ms, and a step takes one virtual second. Except in `gossip-all`, two gossip nodes are always offline, another pair every
100 s. The number in a method's name is the intended reduction of traffic. `gossip-10` and `gossip-1000-signs` have
gains of their own.

The traffic and time of data-parallel training are calculated for an all-reduce of float32. `diloco` sends whole models
every 25 steps. Its traffic includes the server, which also has 10 Mbit/s.

gossip.toml sets `course.retain = 1`, so that a node does not learn its unsent changes twice. It lowers AdamW's first
beta to 0.3, because changes that wait to be sent already work like momentum. Its gain of 4 needs strong compression,
because each mean arrives a round late. A gain of 2 overshoots if most weights are sent in each round, and a gain of 3
with a fifth of them. With less than a hundredth, double the file's learning rate.

Each row of the table has the best learning rate of its stored runs: four rates for one node, three for `gossip-1000`,
one for `gossip-10` and `gossip-1000-signs`, and two for the others. The study has these limits:

- Only `gossip-100` has more than one seed.
- Only the single node tried a worse rate on both sides of its best one. The other methods may do a little better, above
  all `diloco`.
- `course.gain`, `course.retain` and AdamW's first beta (0.3 instead of 0.9) were tuned for the gossip nodes on this
  task. The baselines had no such search.
- With 1/1,000 of the traffic, the gossip nodes beat one node's loss by only 0.09. Each change crosses seven links, so
  on average a node can send each weight less than twice in the whole run.
- More than 1/100 of the traffic did not help. Dense changes need a low gain, and fill more than half of each link. A
  returning node must also fetch a whole model, so nodes wait longer.
"""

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
