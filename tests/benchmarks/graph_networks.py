"""Graph networks against published figures: `python -m tests.benchmarks.graph_networks FOLDER [study ...]`.

FOLDER has `cora` and `citeseer` in Planetoid's format or as .npz files, and `kinship` as triples. Figures are
accuracies in percent after the last round, unless a column says otherwise: mean and deviation over the seeds.

The deviation between seeds is at most one point. `gpr` takes ten steps over the graph, where FederatedScope's model
takes two. FederatedScope's published values are those after up to 400 rounds.

FedGCN's paper runs 300 rounds instead of 200, and withholds no sums. The measured run of `fedsage` had `hidden = [64]`;
the paper's larger generator has not been run.
"""

import argparse
import time
import warnings
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import mean, median, pstdev
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from p2pfl.algorithms.server.fedsage import FedSageSettings
from p2pfl.compute.inline import Inline
from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import from_mapping, with_topology
from p2pfl.course.simulation.run import simulate
from p2pfl.data.dataset import Shard
from p2pfl.data.graphs.neighbour_sums import exchanged
from p2pfl.data.stores.linked import LinkedStore
from p2pfl.learn.evaluation.evaluate import evaluate
from p2pfl.learn.training.train import fit

PER_CLASS = {"cora": 232, "citeseer": 332}
VALIDATION = {"cora": 542, "citeseer": 665}  # nodes, as in FederatedScope


def prepared(seed: int, clients: int, rounds: int, **tables: dict[str, Any]) -> Setup:
    course = {"seed": seed, "course": {"name": "fedavg", "rounds": rounds, "evaluate": "none"}}
    return prepare(with_topology(from_mapping(course | {"topology": {"n": 1 + clients}} | tables)))


def citations(source: Path, seed: int, rounds: int, scheme: str, model: str = "gcn", clients: int = 5) -> Setup:
    """The course of FederatedScope's tutorial."""
    return prepared(
        seed, clients, rounds,
        data={"source": str(source), "train_per_class": PER_CLASS.get(source.stem, 0)},
        partition={"scheme": scheme, "consistent": True},
        model={"name": model},
        train={"steps": 4, "lr": 0.25, "weight_decay": 5e-4},
    )  # fmt: skip


def federated(setup: Setup) -> list[Tensor]:
    """The final model, once for each client."""
    return [simulate(setup).params] * len(setup.shards)


def alone(setup: Setup) -> list[Tensor]:
    """The model that each client trains by itself."""
    models = []
    for seat, shard in setup.shards.items():
        spec, params = setup.learner(seat, Inline()).train, setup.model.initial
        for round in range(setup.config.course.rounds):
            params = fit(params, setup.model, shard, spec, seed=1000 * seat + round).params
        models.append(params)
    return models


def accuracies(setup: Setup, models: list[Tensor]) -> tuple[float, float]:
    """On the whole graph, and on the clients' own subgraphs."""

    def correct(params: Tensor, shard: Shard) -> float:
        return 100 * (evaluate(params, setup.model, shard).accuracy or 0.0)

    tests = list(setup.tests.values())
    own = sum(correct(params, shard) * len(shard) for params, shard in zip(models, tests, strict=True))
    return mean(correct(params, setup.dataset.test) for params in set(models)), own / sum(map(len, tests))


def last_and_chosen(setup: Setup, validation: int) -> tuple[float, float]:
    """On the whole graph: after the last round, and after the round that is best on some test nodes, on the others."""
    model, test, hits = setup.model, setup.dataset.test, []
    batch = test.batch(test.indices)

    def learned(round: int, params: Tensor) -> None:
        with model.using(params, training=False), torch.no_grad():
            hits.append(100.0 * (model.task.outputs(model.module, batch).argmax(1) == batch.targets))

    simulate(setup, learned=learned)
    order = torch.randperm(len(test), generator=torch.Generator().manual_seed(setup.config.seed))
    best = max(hits, key=lambda each: float(each[order[:validation]].mean()))
    return float(hits[-1].mean()), float(best[order[validation:]].mean())


def row(title: str, setups: Iterable[Setup], train: Callable[[Setup], list[Tensor]] = federated) -> None:
    show(title, (accuracies(setup, train(setup)) for setup in setups))


def show(title: str, results: Iterable[tuple[float, float]]) -> None:
    began = time.process_time()
    found = list(results)
    cells = " | ".join(f"{mean(each):.1f} ± {pstdev(each):.1f}" for each in zip(*found, strict=True))
    print(f"| {title} | {cells} | {(time.process_time() - began) / len(found):.1f} s |", flush=True)


def source_of(folder: Path, name: str) -> Path:
    return folder / name if (folder / name).is_dir() else folder / f"{name}.npz"


def cora(folder: Path, seeds: list[int], rounds: int) -> None:
    made = partial(citations, source_of(folder, "cora"), rounds=rounds or 100)
    for scheme in ("community", "iid"):
        row(f"{scheme}, local", (made(seed, scheme=scheme) for seed in seeds), alone)
        row(f"{scheme}, FedAvg", (made(seed, scheme=scheme) for seed in seeds))
    row("pooled", (made(seed, scheme="iid", clients=1) for seed in seeds))


def networks(folder: Path, seeds: list[int], rounds: int) -> None:
    for name in PER_CLASS:
        for model in ("gpr", "gcn", "sage", "gat"):
            made = partial(citations, source_of(folder, name), rounds=rounds or 100, scheme="community", model=model)
            show(f"{name}, {model}", (last_and_chosen(made(seed), VALIDATION[name]) for seed in seeds))


def fedgcn(folder: Path, seeds: list[int], rounds: int) -> None:
    def made(seed: int, edges: str, *, withheld: bool) -> Setup:
        setup = prepared(
            seed, 10, rounds or 200,
            data={"source": str(source_of(folder, "cora"))},
            partition={"consistent": True, "edges": edges if withheld else "own"},
            model={"name": "gcn", "hidden": [16]},
            train={"steps": 3, "lr": 0.5, "weight_decay": 5e-4},
        )  # fmt: skip
        if withheld:
            return setup
        parts = [shard.dataset for shard in setup.shards.values()]
        own = [part.store for part in parts if isinstance(part.store, LinkedStore)]
        stores = exchanged(own, neighbours=edges == "neighbours", fewest=1)
        full = {seat: replace(part, store=store) for seat, part, store in zip(setup.shards, parts, stores, strict=True)}
        shards, tests = ({seat: getattr(part, name) for seat, part in full.items()} for name in ("train", "test"))
        return replace(setup, shards=shards, tests=tests)

    row("own", (made(seed, "own", withheld=True) for seed in seeds))
    for edges in ("sums", "neighbours"):
        row(f"{edges}, none withheld", (made(seed, edges, withheld=False) for seed in seeds))
        row(edges, (made(seed, edges, withheld=True) for seed in seeds))


def fedsage(folder: Path, seeds: list[int], rounds: int) -> None:
    """With a narrow generator: that of the paper has 61 MB for each client."""
    source = source_of(folder, "cora")

    def made(seed: int) -> Setup:
        config = citations(source, seed, 1, "community", "sage").config
        own = FedSageSettings(rounds=40 + (rounds or 100), evaluate="none", hidden=(64,))
        return prepare(replace(config, course=own))

    row("cora, FedSage+", map(made, seeds))


def kinship(folder: Path, seeds: list[int], rounds: int) -> None:
    def made(seed: int, dropout: float, clients: int = 5) -> Setup:
        return prepared(
            seed, clients, rounds or 150,
            data={"source": str(folder / "kinship"), "task": "links"},
            partition={"scheme": "dirichlet", "consistent": True},
            model={"name": "sage", "hidden": [64], "parameters": {"dropout": dropout}},
            train={"lr": 0.5, "batch_size": 256},
        )  # fmt: skip

    for dropout in (0.0, 0.5):
        row(f"dropout {dropout}, local", (made(seed, dropout) for seed in seeds), alone)
        row(f"dropout {dropout}, FedAvg", (made(seed, dropout) for seed in seeds))
        row(f"dropout {dropout}, pooled", (made(seed, dropout, 1) for seed in seeds))


def pyg_rounds(setup: Setup) -> Callable[[], None]:
    """A function that runs the rounds of a course as a plain loop over torch_geometric's layers."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        from torch_geometric.nn import GCNConv

    layers = torch.nn.ModuleList([GCNConv(setup.dataset.input_shape[0], 64), GCNConv(64, len(setup.dataset.classes))])
    batches = [shard.batch(shard.indices) for shard in setup.shards.values()]
    total = sum(batch.weight for batch in batches)

    def run() -> None:
        common = {name: value.clone() for name, value in layers.state_dict().items()}
        for _ in range(setup.config.course.rounds):
            average = {name: torch.zeros_like(value) for name, value in common.items()}
            for batch in batches:
                layers.load_state_dict(common)
                optimizer = torch.optim.SGD(layers.parameters(), lr=0.25, weight_decay=5e-4)
                x, edges = batch.inputs["x"], batch.inputs["edge_index"]
                for _ in range(4):
                    optimizer.zero_grad()
                    outputs = layers[1](functional.dropout(layers[0](x, edges).relu()), edges)
                    torch.autograd.backward(functional.cross_entropy(outputs[batch.places], batch.targets))
                    optimizer.step()
                for name, value in layers.state_dict().items():
                    average[name] += value * (batch.weight / total)
            common = average

    return run


def speed(folder: Path, seeds: list[int], rounds: int) -> None:
    """The CPU time of a round: whole simulations and the PyG loop in turns, after one of each to warm up."""
    setup = citations(source_of(folder, "cora"), seeds[0], rounds or 10, "community")
    loops: dict[str, Callable[[], object]] = {"p2pfl": partial(simulate, setup), "PyG": pyg_rounds(setup)}
    times: dict[str, list[float]] = {name: [] for name in loops}
    for _ in range(6):
        for name, loop in loops.items():
            began = time.process_time()
            loop()
            times[name].append(1000 * (time.process_time() - began) / setup.config.course.rounds)
    ours, theirs = (median(each[1:]) for each in times.values())
    print(f"a round takes {ours:.0f} ms, and {theirs:.0f} ms with PyG: {ours / theirs:.2f}")


STUDIES = {each.__name__: each for each in (cora, networks, fedgcn, fedsage, kinship, speed)}


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser("python -m tests.benchmarks.graph_networks", description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("studies", nargs="*", choices=STUDIES, help="default: all")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--rounds", type=int, default=0, help="default: those of each study")
    options = parser.parse_args(arguments)
    torch.set_num_threads(1)
    for name in options.studies or STUDIES:
        columns = "last round | best by validation" if name == "networks" else "whole graph | own subgraphs"
        print(f"\n| {name} | {columns} | CPU time of a seed |\n|---|---:|---:|---:|")
        STUDIES[name](options.folder, options.seeds, options.rounds)


if __name__ == "__main__":
    main()
