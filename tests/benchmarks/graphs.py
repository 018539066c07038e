"""What a graph is worth to clients that hold parts of it: `python -m tests.benchmarks.graphs [polblogs cora/ ...]`.

Test accuracy after the last round, medians over seeds. `alone`: each client with a model of its own on its own test
nodes; `one`: one client that holds everything.
"""

import argparse
from statistics import median
from typing import Any

import torch

from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping, with_topology
from p2pfl.course.simulation.run import simulate

CLIENTS = 5


def accuracy(
    source: str, lr: float, seed: int, hops: int, clients: int = CLIENTS, course: str = "fedavg", **partition: str
) -> float:
    """Over all test nodes, each measured by the client that has it."""
    tables: dict[str, Any] = {
        "seed": seed,
        "course": {"name": course, "rounds": 30, "evaluate": "clients"},
        "topology": {"n": 1 + clients},
        "data": {"source": source, "hops": hops},
        "partition": {"consistent": True} | partition,
        "model": {"name": "logistic"},
        "train": {"epochs": 5, "lr": lr},
    }
    return simulate(prepare(with_topology(from_mapping(tables)))).rounds[-1].metrics["client_accuracy"]


def compare(source: str, lr: float, seeds: list[int]) -> None:
    print(f"\n| {source}, lr {lr:g} | 0 hops | 1 hop | 2 hops |\n|---|---:|---:|---:|")

    def row(title: str, **settings: Any) -> None:
        found = [median(accuracy(source, lr, seed, hops=hops, **settings) for seed in seeds) for hops in range(3)]
        print(f"| {title} | {' | '.join(f'{value:.3f}' for value in found)} |", flush=True)

    for scheme in ("iid", "community"):
        row(f"{scheme}, alone", scheme=scheme, course="local")
        row(f"{scheme}, fedavg", scheme=scheme)
        row(f"{scheme}, fedavg with sums", scheme=scheme, edges="sums")
    row("one", clients=1)


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser("python -m tests.benchmarks.graphs", description=__doc__)
    parser.add_argument("sources", nargs="*", default=["polblogs"], help="as data.source; default polblogs")
    parser.add_argument("--lr", type=float, default=0.1)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3, 4, 5])
    options = parser.parse_args(arguments)
    torch.set_num_threads(1)
    for source in options.sources:
        compare(source, options.lr, options.seeds)


if __name__ == "__main__":
    main()
