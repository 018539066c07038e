"""Studies on whole graphs: `python -m tests.benchmarks.molecules proteins FOLDER`, or `tasks FOLDER`.

`proteins` takes the folder of PROTEINS in the TU format. `tasks` takes one with the tables of MoleculeNet.

In `proteins`, five IID clients train `gin`. The results are means of three seeds, each at its best round by validation.
The test has only 110 graphs. `gcfl` takes twice as long as `fedavg`, and finds clusters in mere noise.

In `tasks`, each of four sites has 200 molecules of one task, and the results are means of three seeds. BBBP's AUC
changed by less than its deviation.
"""

import argparse
import time
from pathlib import Path
from statistics import mean, stdev
from typing import Any

import torch
from torch import Tensor

from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping, with_topology
from p2pfl.course.simulation.run import simulate

HERE = "tests.benchmarks.molecules"
CASES = ("local", "fedavg", "gcfl", "pooled")
TASKS = {  # file, label, task, readable rows
    "BBBP, AUC": ("BBBP.csv", "BBBP", "classification", 2039),
    "ESOL, RMSE": ("delaney-processed.csv", "measured log solubility in mols per litre", "regression", 1128),
    "FreeSolv, RMSE": ("SAMPL.csv", "expt", "regression", 642),
    "Lipophilicity, RMSE": ("Lipophilicity.csv", "exp", "regression", 4200),
}


def validation(outputs: Tensor, targets: Tensor) -> float:
    """The accuracy on one half of a client's held-out graphs."""
    return float((outputs.argmax(1) == targets)[0::2].float().mean())


def tested(outputs: Tensor, targets: Tensor) -> float:
    """The accuracy on the other half."""
    return float((outputs.argmax(1) == targets)[1::2].float().mean())


def spread(values: list[float], digits: int = 1) -> str:
    return f"{mean(values):.{digits}f} ± {stdev(values) if len(values) > 1 else 0:.{digits}f}"


def proteins(folder: Path, name: str, seed: int, rounds: int) -> tuple[float, float]:
    """The test accuracy in percent of the round that is best by validation, and the clusters at the end."""
    tables: dict[str, Any] = {
        "seed": seed,
        "course": {"name": name, "rounds": rounds, "evaluate": "clients", "evaluate_every": 5},
        "topology": {"n": 6},
        "data": {"source": str(folder)},
        "partition": {"consistent": True},
        "model": {"name": "gin"},
        "train": {"steps": 1, "batch_size": 64, "lr": 0.25},
        "metrics": {"own": [f"{HERE}:validation", f"{HERE}:tested"]},
    }
    found = [each.metrics for each in simulate(prepare(with_topology(from_mapping(tables)))).rounds]
    best = max(found, key=lambda metrics: metrics.get("client_validation", -1))
    return 100 * best["client_tested"], found[-1].get("clusters", 1)


def tasks(folder: Path, name: str, seed: int, rounds: int, *, scaled: bool) -> dict[str, float]:
    """The last metrics of four sites with a task each. A site trains on 200 molecules, and tests on all its others."""
    first, *others = (
        {"source": str(folder / file), "smiles": "smiles", "missing": "drop", "label": label, "task": task}
        | {"test_share": 1 - 200 / rows, "standardise": True if scaled and task == "regression" else "auto"}
        for file, label, task, rows in TASKS.values()
    )
    private = {"private": ["head.*", "*.norm.*"]} if name == "fedper" else {}
    tables: dict[str, Any] = {
        "seed": seed,
        "course": {"name": name, "rounds": rounds, "evaluate_every": rounds, **private},
        "topology": {"n": 5},
        "data": first,
        "partition": {"consistent": True},
        "model": {"name": "gin"},
        "train": {"optimizer": "Adam", "lr": 0.003},
        "metrics": {"own": ["auc"]},
        "nodes": {str(seat): {"data": data} for seat, data in enumerate(others, 2)},
    }
    found = simulate(prepare(with_topology(from_mapping(tables)))).rounds[-1].metrics
    return dict(zip(TASKS, (found["client_auc"], *(found[f"client_rmse@{seat}"] for seat in (2, 3, 4))), strict=True))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("study", choices=("proteins", "tasks"))
    parser.add_argument("folder", type=Path)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--cases", nargs="+", default=CASES, choices=CASES, help="proteins: the algorithms")
    parser.add_argument("--raw-labels", action="store_true", help="tasks: leave data.standardise at its default")
    options = parser.parse_args()
    torch.set_num_threads(1)
    seeds = range(options.seeds)
    if options.study == "tasks":
        for name in ("local", "fedper"):
            runs = [tasks(options.folder, name, seed, 40, scaled=not options.raw_labels) for seed in seeds]
            print(f"{name}:", *(f"{task} {spread([run[task] for run in runs], 2)};" for task in TASKS), flush=True)
        return
    for name in options.cases:
        began = time.process_time()
        accuracies, clusters = zip(*(proteins(options.folder, name, seed, 200) for seed in seeds), strict=True)
        seconds = (time.process_time() - began) / len(seeds)
        print(f"{name}: {spread(list(accuracies))}, clusters {clusters}, {seconds:.0f} CPU s for a run", flush=True)


if __name__ == "__main__":
    main()
