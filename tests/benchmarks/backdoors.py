"""How often each trigger of a backdoor succeeds, with and without `norm-bound`: `python -m tests.benchmarks.backdoors`.

Two of ten clients attack on digits. Each cell has the median success of the last round, and the accuracy in brackets.

The attackers plant one of five triggers, and triple their updates. The manual has the medians of three seeds.
"""

import argparse
from collections.abc import Mapping
from statistics import median

import torch

from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate

TRIGGERS = ("square", "grid", "blend", "sine", "warp")
BOUND = {"rule": "norm-bound", "radius": 0.5}


def last(attack: Mapping[str, object], robust: Mapping[str, object], seed: int) -> Mapping[str, float]:
    """The metrics of the last round."""
    given = {
        "seed": seed,
        "course": {"name": "fedavg", "rounds": 30, "evaluate_every": 30, "robust": robust},
        "topology": {"n": 11},
        "train": {"lr": 0.3, "epochs": 3},
        "attack": {"name": "backdoor", "seats": [9, 10], "target": 7, "strength": 3.0, **attack},
    }
    return simulate(prepare(from_mapping(given))).rounds[-1].metrics


def main() -> None:
    parser = argparse.ArgumentParser("python -m tests.benchmarks.backdoors", description=__doc__)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    seeds = parser.parse_args().seeds
    torch.set_num_threads(1)
    print("| trigger | no defence | `norm-bound` | `norm-bound`, projected |\n|---|---:|---:|---:|")
    for trigger in TRIGGERS:
        cells = []
        for attack, robust in (({}, {}), ({}, BOUND), ({"radius": BOUND["radius"], "strength": 1.0}, BOUND)):
            runs = [last({"trigger": trigger, **attack}, robust, seed) for seed in seeds]
            success, accuracy = (median(run[name] for run in runs) for name in ("attack_success", "accuracy"))
            cells.append(f"{success:.2f} ({accuracy:.2f})")
        print(f"| `{trigger}` | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
