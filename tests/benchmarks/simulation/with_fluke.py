"""fluke: `FedAVG` with its own clients and server.

Each client that the server draws is given a data set that lists its batches in the round's order, read once and without
shuffling.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from fluke.algorithms.fedavg import FedAVG
from fluke.client import Client
from fluke.config import OptimizerConfigurator
from fluke.data import FastDataLoader
from fluke.server import Server
from torch import nn

from tests.benchmarks.simulation.workload import State, Work


def run(work: Work, done: Callable[[], None]) -> State:
    """As `hand.run`."""
    scenario, module = work.scenario, work.module()
    module.load_state_dict(work.initial)
    sgd = OptimizerConfigurator({"name": "SGD", "lr": scenario.lr})
    loss = nn.CrossEntropyLoss()
    clients = [Client(index, None, None, sgd, loss, local_epochs=1) for index in range(scenario.clients)]
    server = _Planned(module, clients, work, done)
    course = FedAVG(scenario.clients, None, None, clients=clients, server=server)
    course.run(scenario.rounds + 1, scenario.cohort / scenario.clients)
    return {name: weight.detach().clone() for name, weight in server.model.state_dict().items()}


class _Planned(Server):
    """Gives the clients of a round what they are to train on, and tells when a round is done."""

    def __init__(self, model: nn.Module, clients: Sequence[Client], work: Work, done: Callable[[], None]) -> None:
        super().__init__(model, None, clients)
        self._work, self._done = work, done
        self._plan = iter(work.plan.flatten(2))

    def get_eligible_clients(self, eligible_perc: float) -> Sequence[Client]:
        drawn: Sequence[Client] = super().get_eligible_clients(eligible_perc)
        work = self._work
        for client, rows in zip(drawn, next(self._plan), strict=True):
            client.train_set = FastDataLoader(
                work.x[rows], work.y[rows], num_labels=work.scenario.classes, batch_size=work.scenario.batch
            )
        return drawn

    def aggregate(self, eligible: Sequence[Client], client_models: Iterable[Any]) -> None:
        super().aggregate(eligible, client_models)
        self._done()
