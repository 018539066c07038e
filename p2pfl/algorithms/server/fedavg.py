"""Federated averaging: clients train the model, and the server averages their models.

H. B. McMahan, E. Moore, D. Ramage, S. Hampson, B. Agüera y Arcas: "Communication-Efficient Learning of Deep Networks
from Decentralized Data", AISTATS 2017, https://arxiv.org/abs/1602.05629. Over-selection and the deadline follow K.
Bonawitz et al.: "Towards Federated Learning at Scale: System Design", MLSys 2019, https://arxiv.org/abs/1902.01046.

Deviation: a cohort is drawn from the clients that are linked at the start of the round.
"""

from p2pfl.rounds.algorithm import AVERAGING, Traits
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import averaging

__all__ = ["FEDAVG"]

_TRAITS = Traits(invariants=AVERAGING)
FEDAVG = server_algorithm("fedavg", FedAvgSettings, lambda learner, _: averaging(learner), traits=_TRAITS)
"""Clients train, the server averages their models. The baseline. https://arxiv.org/abs/1602.05629"""
