"""Small graphs whose classes can be learned, and courses on them."""

from pathlib import Path
from typing import Any

import numpy as np

from p2pfl.course.config import Config, from_mapping, with_topology


def planted(nodes: int = 90, features: int = 8) -> dict[str, Any]:
    """Three classes. Most edges are within a class, and the features are noisy."""
    rng, y = np.random.default_rng(0), np.arange(nodes) % 3
    linked = np.triu(rng.random((nodes, nodes)) < np.where(y[:, None] == y, 18, 1) / nodes, 1)
    x = rng.normal(size=(nodes, features)) + 1.5 * np.eye(features)[y]
    return {"x": x.astype(np.float32), "y": y, "edges": np.array(linked.nonzero())}


def site_files(folder: Path, sites: int = 3, first: int = 1) -> str:
    """Write the planted graph as one file for each site, with ids that are not row numbers. Returns `data.source`."""
    graph = planted()
    ids, holders = 1000 - 7 * np.arange(len(graph["y"])), np.arange(len(graph["y"])) // 3 % sites
    for site in range(sites):
        own = holders == site
        edges = ids[graph["edges"][:, own[graph["edges"]].any(0)]]
        np.savez(folder / f"{first + site}.npz", x=graph["x"][own], y=graph["y"][own], edges=edges, common_ids=ids[own])
    return str(folder / "{seat}.npz")


def graph_course(**tables: dict[str, Any]) -> Config[Any]:
    """FedAvg of `gcn` among three clients. `tables` add to its settings."""
    usual: dict[str, Any] = {
        "course": {"name": "fedavg", "rounds": 3},
        "topology": {"n": 4},
        "model": {"name": "gcn"},
        "train": {"steps": 2, "lr": 0.3},
    }
    return with_topology(from_mapping({name: usual.get(name, {}) | tables.get(name, {}) for name in usual | tables}))
