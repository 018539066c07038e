"""Lets the seed that is given to a simulation draw its random graph too."""

from dataclasses import replace
from typing import Any

from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.config import Config
from p2pfl.topology.families import parameters

__all__ = ["with_graph_seed"]


def with_graph_seed(config: Config[Any]) -> Config[Any]:
    """The course with its seed in `topology.parameters` too, if its family is random and has no seed of its own.

    Call this only for a seed that the command or the call gives. A course file alone must keep its hash, and the graph
    that it has on hosts and in stored runs. The new run stores both seeds, so it resumes with its graph.
    """
    spec = config.topology
    if spec.file or spec.open or not config.seed:  # 0 is the default of every family
        return config
    if "seed" not in parameters(spec.family or ALGORITHMS[config.course.name].family):
        return config
    return replace(config, topology=replace(spec, parameters={"seed": config.seed, **spec.parameters}))
