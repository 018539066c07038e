"""Names that programs import from here since the first release."""

from p2pfl.algorithms import starred
from p2pfl.algorithms.server.fedavg import FEDAVG
from p2pfl.rounds.assembly.assemble import check_robust
from p2pfl.rounds.server.client import Trainer
from p2pfl.rounds.server.server import Leader, Server
from p2pfl.rounds.server.settings import FedAvgSettings

__all__ = ["FEDAVG", "FedAvgSettings", "Leader", "Server", "Trainer", "check_robust", "starred"]
