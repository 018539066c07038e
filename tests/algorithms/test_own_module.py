"""Every algorithm that trains a module, on a user's module with BatchNorm and dropout, and on sites that differ.

The delivered models are judged in plain torch, on test rows that each site has kept back.
"""

from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import TensorDataset

import p2pfl
from p2pfl.course.catalogue import ALGORITHMS, CATALOGUE
from p2pfl.errors import ConfigError
from tests.sweeps import OF_EACH_KIND, sweep

pytestmark = pytest.mark.slow

NAMES = [name for name, entry in CATALOGUE.items() if entry.result in ("model", "personal models")]
FEATURES, CLASSES = 6, 3
TEMPERATURE = 0.5
SETTINGS: Mapping[str, Mapping[str, Any]] = {
    "hierarchical": {"topology.parameters": {"edges": 2}},
    "fedasync": {"course.rounds": 40},  # a round is one update
    "fedsage": {"course.generator_rounds": 1, "course.generator_steps": 1, "course.hidden": [4], "train.epochs": 4},
    "fedgc": {"data.task": "contrastive", "data.live": True, "data.temperature": TEMPERATURE, "train.lr": 0.02},
    "fts": {"train.epochs": 4},  # each round trains a new model
    "ifca": {"course.evaluate": "both"},
    "gcfl": {"course.evaluate": "both"},
    "pooled": {"partition.scheme": "iid", "course.evaluate": "server"},  # it has all rows in one place, and no sites
}
"""The further settings that some algorithms need."""


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Sequential(nn.Linear(FEATURES, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Dropout(0.1))
        self.head = nn.Linear(16, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.body(x))


class GraphNet(Net):
    def forward(self, x: Tensor, edge_index: Tensor) -> Tensor:
        senders, receivers = edge_index
        return super().forward(x.index_add(0, receivers, x[senders], alpha=0.1))


class Site(NamedTuple):
    x: Tensor
    y: Tensor
    test_x: Tensor
    test_y: Tensor


def drawn_site(seed: int, rows: int, test_rows: int, scale: float) -> Site:
    """The first features show the class. Each site shifts and scales all features in its own way."""
    draw = torch.Generator().manual_seed(seed)
    shift = torch.randn(FEATURES, generator=draw) * torch.tensor([0.5, 0.5, 0.5, 3, 3, 3])
    y = torch.randint(CLASSES, (rows + test_rows,), generator=draw)
    x = torch.randn(len(y), FEATURES, generator=draw) + 3 * functional.one_hot(y, FEATURES)
    x = scale * (x + shift)
    return Site(x[:rows], y[:rows], x[rows:], y[rows:])


SITES = [
    drawn_site(0, rows=16, test_rows=90, scale=0.2),
    drawn_site(1, rows=32, test_rows=40, scale=0.15),
    drawn_site(2, rows=64, test_rows=120, scale=0.2),
    drawn_site(3, rows=192, test_rows=60, scale=0.25),
]
"""Variances are small, and fall from 1 at a different pace at each site. A correction can so push them below zero."""


def as_graph(site: Site) -> dict[str, Tensor]:
    """All rows of a site as the nodes of a ring."""
    x, y = torch.cat([site.x, site.test_x]), torch.cat([site.y, site.test_y])
    nodes = torch.arange(len(y))
    ring = torch.stack([nodes, nodes.roll(1)])
    trains = nodes < len(site.y)
    return {"x": x, "y": y, "edges": torch.cat([ring, ring.flip(0)], 1), "train_mask": trains, "test_mask": ~trains}


def as_datasets(site: Site) -> tuple[TensorDataset, TensorDataset]:
    """Live data need no augmentation. So both views of a row are the same, and a test can compute their loss."""
    return TensorDataset(site.x, site.y), TensorDataset(site.test_x, site.test_y)


def classified(outputs: Tensor, labels: Tensor) -> dict[str, Tensor]:
    return {
        "accuracy": outputs.argmax(1) == labels,
        "loss": functional.cross_entropy(outputs, labels, reduction="none"),
    }


def row_scores(module: nn.Module, site: Site) -> dict[str, Tensor]:
    return classified(module(site.test_x), site.test_y)


def node_scores(module: nn.Module, site: Site) -> dict[str, Tensor]:
    graph = as_graph(site)
    return classified(module(graph["x"], graph["edges"])[graph["test_mask"]], site.test_y)


def view_scores(module: nn.Module, site: Site) -> dict[str, Tensor]:
    """The loss of SimCLR: each view has to find the other view of its row."""
    views = functional.normalize(module.get_submodule("projection")(module(site.test_x))).repeat(2, 1)
    cosines = (views @ views.T).fill_diagonal_(-torch.inf)
    partners = torch.arange(len(views)).roll(len(site.test_x))
    return {"loss": functional.cross_entropy(cosines / TEMPERATURE, partners, reduction="none")}


class Problem(NamedTuple):
    """A model, the form in which a site gives its rows, and the metrics of each of its test rows."""

    model: type[nn.Module]
    given: Callable[[Site], object]
    scores: Callable[[nn.Module, Site], dict[str, Tensor]]
    has_learnt: Callable[[Mapping[str, float]], bool]

    @torch.no_grad()
    def measure(self, modules: Iterable[nn.Module]) -> dict[str, float]:
        """The means over all test rows, with one module for each site."""
        by_site = [self.scores(module, site) for module, site in zip(modules, SITES, strict=True)]
        return {name: torch.cat([each[name] for each in by_site]).float().mean().item() for name in by_site[0]}


def is_accurate(measured: Mapping[str, float]) -> bool:
    """Guessing gives a third, and training on the pooled rows 0.96."""
    return measured["accuracy"] > 0.8


def tells_rows_apart(measured: Mapping[str, float]) -> bool:
    """Guessing has a loss of 5.1."""
    return measured["loss"] < 4.7


ROWS = Problem(Net, tuple, row_scores, is_accurate)
PROBLEMS = {
    "fedsage": Problem(GraphNet, as_graph, node_scores, is_accurate),
    "fedgc": Problem(Net, as_datasets, view_scores, tells_rows_apart),
}


def seats_of(name: str) -> range:
    """The seats of the sites. Servers come before them."""
    servers = 0 if CATALOGUE[name].kind == "gossip" else 1
    servers += SETTINGS.get(name, {}).get("topology.parameters", {}).get("edges", 0)
    return range(servers, servers + len(SITES))


def simulated(name: str, problem: Problem, folder: Path) -> p2pfl.Outcome:
    seats = seats_of(name)
    settings: dict[str, Any] = {"topology.n": seats.stop, "partition.scheme": "own", "course.rounds": 10}
    settings |= {"train.lr": 0.1, "train.batch_size": 16, "course.evaluate_every": 1000}  # only the last round
    if ALGORITHMS[name].settings().evaluate != "clients":
        settings["course.evaluate"] = "both"
    settings |= SETTINGS.get(name, {})
    if name in ("feddf", "fedmd"):
        public = torch.cat([drawn_site(seed, rows=16, test_rows=0, scale=0.2).x for seed in range(4, 8)])
        np.savez(folder / "public.npz", x=public.numpy())
        settings["data.public"] = str(folder / "public.npz")
    data: object = {seat: problem.given(site) for seat, site in zip(seats, SITES, strict=True)}
    if name == "pooled":
        data = tuple(torch.cat(parts) for parts in zip(*SITES, strict=True))
    return p2pfl.simulate(model=problem.model, data=data, algorithm=name, settings=settings)


def common_module(outcome: p2pfl.Outcome) -> nn.Module | None:
    """None if the course delivers only personal models."""
    try:
        return outcome.module()
    except ConfigError:
        return None


def assert_printed(outcome: p2pfl.Outcome, measured: Mapping[str, float], prefix: str = "") -> None:
    printed = {name: outcome.rounds[-1].metrics.get(prefix + name) for name in measured}
    assert printed == pytest.approx(measured, abs=1e-4)


@pytest.mark.parametrize("name", sweep(NAMES, [*OF_EACH_KIND, "fedgc", "fednova", "feddf", "fedbn", "fedem"]))
def test_the_delivered_models_are_finite_have_learnt_and_have_the_printed_metrics(name: str, tmp_path: Path) -> None:
    problem = PROBLEMS.get(name, ROWS)
    outcome = simulated(name, problem, tmp_path)
    own = [outcome.module(seat=seat) for seat in seats_of(name)]
    common = common_module(outcome)

    delivered = own if common is None else [*own, common]
    assert all(tensor.isfinite().all() for module in delivered for tensor in (*module.parameters(), *module.buffers()))

    of_own = problem.measure(own)
    assert problem.has_learnt(of_own), of_own
    if name != "pooled":
        assert_printed(outcome, of_own, "client_")

    if common is not None:
        of_common = problem.measure([common] * len(SITES))
        assert problem.has_learnt(of_common), of_common

    if CATALOGUE[name].kind == "gossip":  # each node takes its own model away, so the mean is over these
        by_node = [problem.measure([module] * len(SITES)) for module in own]
        assert_printed(outcome, {metric: fmean(each[metric] for each in by_node) for metric in of_own})
    elif common is not None:
        assert_printed(outcome, of_common)
    else:
        assert CATALOGUE[name].result == "personal models"
        assert not of_own.keys() & outcome.rounds[-1].metrics.keys()
