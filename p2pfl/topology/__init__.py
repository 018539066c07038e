"""Topologies, which say which nodes talk to each other: graphs, schedules that change every round, mixing weights.

Importing this is fast, because networkx and numpy are loaded only by the functions that need them. Import
`p2pfl.topology.mixing` (spectral analysis), `p2pfl.topology.report` and `p2pfl.topology.draw` separately.
"""

from p2pfl.topology.families import FAMILIES, build
from p2pfl.topology.file import Member, TopologyFile, dumps, load, loads
from p2pfl.topology.graph import Edge, Topology
from p2pfl.topology.schedule import Cycle, Drawn, Schedule
from p2pfl.topology.weights import metropolis_weights, own_weight, received_weights, topology_weights

__all__ = [
    "FAMILIES", "Cycle", "Drawn", "Edge", "Member", "Schedule", "Topology", "TopologyFile", "build", "dumps", "load",
    "loads", "metropolis_weights", "own_weight", "received_weights", "topology_weights",
]  # fmt: skip
