"""Which robust rules withstand which attacks: `python -m tests.benchmarks.robust [robust robust_gossip]`.

The course files are those of examples/, with each rule against each attack, over seeds. A table has the median accuracy
of the last round, in percent. Attackers know what all honest seats learn, where that is of use to them.
"""

import argparse
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from statistics import median

import torch

from p2pfl.aggregators.rules import GOSSIP, SERVER, rules_where
from p2pfl.attacks.spec import AttackSpec
from p2pfl.course.build import prepare
from p2pfl.course.config import load_config
from p2pfl.course.simulation.run import simulate
from p2pfl.data.specs import PartitionSpec

FOLDER = Path(__file__).parents[2] / "examples"
RULES = {
    "robust": rules_where(lambda row: SERVER in row.places),
    "robust_gossip": rules_where(lambda row: GOSSIP in row.places),
}
ATTACKS = {
    "none": {},
    "sign-flip": {"name": "sign-flip"},
    "ipm x 10": {"name": "ipm", "strength": 10.0, "knowledge": "all"},
    "alie": {"name": "alie", "knowledge": "all"},
    "min-max": {"name": "min-max", "knowledge": "all"},
    "min-sum": {"name": "min-sum", "knowledge": "all"},
    "fang-trim": {"name": "fang-trim", "knowledge": "all"},
    "mimic": {"name": "mimic", "knowledge": "all"},
    "label-flip": {"name": "label-flip"},
}


def accuracy(course: str, rule: str, before: Sequence[str], attack: str, seed: int, alpha: float) -> float:
    """Of the last round. `alpha`: of the Dirichlet split; 0: all clients have like data."""
    config = load_config(FOLDER / f"{course}.toml")
    settings = replace(config.course, robust=replace(config.course.robust, rule=rule, before=tuple(before)))
    how = ATTACKS[attack]
    attackers = AttackSpec(**how, seats=config.attack.seats) if how else AttackSpec()
    partition = PartitionSpec("dirichlet", alpha=alpha) if alpha else PartitionSpec()
    tried = replace(config, course=settings, attack=attackers, partition=partition, seed=seed)
    return simulate(prepare(tried)).rounds[-1].metrics["accuracy"]


def main() -> None:
    parser = argparse.ArgumentParser("python -m tests.benchmarks.robust", description=__doc__)
    parser.add_argument("courses", nargs="*", default=list(RULES), help=f"of {', '.join(RULES)}; default both")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3, 4, 5])
    parser.add_argument("--alpha", type=float, default=0.0, help="split examples by Dirichlet(alpha); 0: evenly")
    options = parser.parse_args()
    torch.set_num_threads(1)
    for course in options.courses:
        print(f"\n| {course} | {' | '.join(ATTACKS)} |\n|---|{'---:|' * len(ATTACKS)}", flush=True)
        mixing = ("nearest-neighbor-mixing",)
        able = [rule for rule in RULES[course] if rule != "bulyan" or course == "robust"]  # which needs 11 neighbours
        rows = [(rule, ()) for rule in able] + [(rule, mixing) for rule in ("median", "krum")]
        for rule, before in rows:
            print(f"| {' after '.join((rule, *before))} | ", end="")
            for attack in ATTACKS:
                found = median(accuracy(course, rule, before, attack, seed, options.alpha) for seed in options.seeds)
                print(f"{100 * found:.0f} |", end=" ", flush=True)
            print()


if __name__ == "__main__":
    main()
