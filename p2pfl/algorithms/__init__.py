"""The algorithms of p2pfl, one paper a file, and everything that a file with an algorithm of your own imports."""

from __future__ import annotations

from p2pfl.rounds.algorithm import Algorithm, RoleState, SeatContext, Traits, as_tensor
from p2pfl.rounds.assembly.assemble import starred
from p2pfl.rounds.gossip.assemble import mixing
from p2pfl.rounds.gossip.settings import MixingSettings
from p2pfl.rounds.gossip.strategy import Adapt
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.requirement import SET, UNSET, Requirement, only
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import Averaging, Strategy, Trained, Training

__all__ = [
    "SET",
    "UNSET",
    "Adapt",
    "Algorithm",
    "Averaging",
    "FedAvgSettings",
    "Learner",
    "MixingSettings",
    "Requirement",
    "RoleState",
    "SeatContext",
    "Strategy",
    "Trained",
    "Training",
    "Traits",
    "as_tensor",
    "mixing",
    "only",
    "starred",
]
