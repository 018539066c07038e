"""Measures gossip in which a fifth of 50 peers lie about rounds, endings and models, and send harmful updates.

python -m tests.benchmarks.liars [--seeds 1 2 3] [--kinds dpsgd streaming]

Each peer has ten neighbours, and `byzantine` is 5. The rule `nearest` itself harms `adpsgd` and `gossip-learning`,
because their nodes train alone until they have heard twice `byzantine` neighbours.

Liars slow streaming gossip down, because their clipped changes are still added. Among 50 peers, it was not measured for
more than four rounds.
"""

import argparse
from statistics import median
from typing import Any

from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate

PEERS = 50
KINDS: dict[str, tuple[dict[str, Any], str]] = {  # the table [course], and the rule
    "dpsgd": ({"name": "dpsgd"}, "nearest"),
    "epidemic": ({"name": "epidemic"}, "nearest"),
    "adpsgd": ({"name": "adpsgd"}, "nearest"),
    "gossip-learning": ({"name": "gossip-learning"}, "nearest"),
    "streaming": ({"name": "gossip-diloco", "fragments": 2, "history": 8}, "norm-bound"),
}


def accuracy(kind: str, *, liars: bool, rule: str, seed: int = 1) -> float:
    """The mean accuracy of the honest peers at the end."""
    peers, byzantine, graph = PEERS, 5, {"family": "regular", "parameters": {"degree": 10}}
    if kind == "streaming":  # each node gets the changes of all, which is too slow to simulate for 50
        peers, byzantine, graph = 15, 3, {"family": "full"}
    robust = {} if rule == "mean" else {"robust": {"rule": rule, "byzantine": byzantine}}
    tables = {
        "seed": seed,
        "course": {"rounds": 20, "evaluate_every": 20, **KINDS[kind][0], **robust},
        "topology": {"n": peers, **graph},
        "partition": {"scheme": "dirichlet", "alpha": 1.0},
        "train": {"steps": 4, "batch_size": 32, "lr": 0.5},
        "devices": {"examples_per_second": 128},
    }
    if liars:
        seats = list(range(0, peers, 5))
        tables["attack"] = {"name": "sign-flip", "seats": seats, "lies": ["rounds", "endings", "models"]}
    return simulate(prepare(from_mapping(tables))).rounds[-1].metrics["accuracy"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1])
    parser.add_argument("--kinds", nargs="+", choices=list(KINDS), default=list(KINDS))
    options = parser.parse_args()
    print("| | rule | honest, `mean` | honest, rule | liars, rule |\n|---|---|---:|---:|---:|")
    for kind in options.kinds:
        rule = KINDS[kind][1]
        cases = ((False, "mean"), (False, rule), (True, rule))
        found = (median(accuracy(kind, liars=a, rule=b, seed=seed) for seed in options.seeds) for a, b in cases)
        print(f"| `{kind}` | `{rule}` | {' | '.join(f'{each:.3f}' for each in found)} |", flush=True)


if __name__ == "__main__":
    main()
