"""An algorithm of your own, in one file: FedACG, whose clients start ahead of the server's model.

G. Kim, J. Kim, B. Han: "Communication-Efficient Federated Learning with Accelerated Client Gradient", CVPR 2024,
https://arxiv.org/abs/2201.03172. Each round begins where the last movement of the model points.

    p2pfl simulate digits --course.name ./own_algorithm.py:FEDACG --course.ahead 0.5
"""

from dataclasses import dataclass, replace

import torch
from torch import Tensor

from p2pfl import from_mapping, prepare, simulate
from p2pfl.algorithms import (
    Averaging,
    FedAvgSettings,
    Learner,
    RoleState,
    Strategy,
    Trained,
    Training,
    as_tensor,
    server_algorithm,
)


@dataclass(frozen=True)
class Settings(FedAvgSettings):
    ahead: float = 0.85
    """The share of the last movement that clients start ahead of the server's model."""
    pull: float = 0.01
    """The strength of the pull towards the received model."""


class Server(Averaging):
    def __init__(self, ahead: float, size: int) -> None:
        self.ahead = ahead
        self.movement = torch.zeros(size)

    def broadcast(self, params: Tensor, round: int) -> Tensor:
        return params + self.ahead * self.movement

    def absorb(self, params: Tensor, mean: Tensor, share: float, round: int) -> Tensor:
        self.movement = mean - params
        return mean

    def state(self) -> RoleState:  # is saved with each round, so that a restarted server continues
        return {"movement": self.movement}

    def resume(self, state: RoleState) -> None:
        self.movement = as_tensor(state["movement"])


class Client(Training):
    def __init__(self, pull: float) -> None:
        self.pull = pull

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        found = await learner.fit(received, round, train=replace(learner.train, proximal=self.pull))
        return Trained(found.params, found.num_examples, found.loss)


def strategy(learner: Learner, settings: Settings) -> Strategy:
    size = learner.model.layout.numel
    return Strategy(learner.parts, learner.parts, lambda: Server(settings.ahead, size), lambda: Client(settings.pull))


FEDACG = server_algorithm("fedacg", Settings, strategy)


def main() -> None:
    """Compare it with federated averaging, where each round asks a few clients with unlike data."""
    tables = {"topology": {"n": 21}, "partition": {"scheme": "dirichlet", "alpha": 0.3}, "train": {"lr": 0.05}}
    for name in ("fedavg", f"{__file__}:FEDACG"):
        setup = prepare(from_mapping({"course": {"name": name, "rounds": 15, "fraction": 0.2}, **tables}))
        accuracies = [done.metrics["accuracy"] for done in simulate(setup).rounds[4::5]]
        print(f"{setup.algorithm.name}: accuracy", *(f"{accuracy:.3f}" for accuracy in accuracies))


if __name__ == "__main__":
    main()
