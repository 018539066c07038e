"""FedGC: contrastive learning in which the examples of other clients are negatives too.

The method is that of FederatedScope's module `cl`, https://github.com/alibaba/FederatedScope. Besides its model, each
client sends the projections of one batch. In the next round, a client gets those of the others. Its loss is SimCLR's,
plus `contrast` times the same loss with these projections as further negatives.

Deviations: FederatedScope's server computes the second term and returns only its value, which has no gradient over a
link. Here the clients compute it.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from p2pfl.bounds import bounded
from p2pfl.data.dataset import Batch
from p2pfl.errors import ConfigError, require
from p2pfl.learn.tasks.contrastive import PROJECTED, ContrastiveTask, partner_loss
from p2pfl.learn.tasks.task import WrappedTask
from p2pfl.rounds.algorithm import RoleState, Traits, as_tensor
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.learner import Learner, seed_of
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.requirement import UNSET, Requirement
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import Seatwise, SingleUpdate, Strategy, Trained, Training, mean_of

__all__ = ["FEDGC", "FedGcSettings"]

_MAX_PROJECTIONS = 512  # the examples in one batch of an evaluation


@dataclass(frozen=True, slots=True)
class FedGcSettings(FedAvgSettings):
    """The settings of fedgc, in the table [course] of a course file."""

    name: str = "fedgc"
    contrast: float = 5.0
    """The weight of the loss in which the projections of other clients are negatives."""
    projections: int = bounded(32, least=1, most=_MAX_PROJECTIONS)
    """The number of examples whose projections a client sends in each round."""
    negatives: int = bounded(256, least=1)
    """The largest number of projections that a client gets. If there are more, it gets equally many of each client."""

    def __post_init__(self) -> None:
        FedAvgSettings.__post_init__(self)
        require(self.contrast > 0, f"course.contrast is {self.contrast}; it must be above 0, or use fedavg")

    @property
    def exposed(self) -> str:
        """Notes for the user about what others learn in this course."""
        return "the server sees each single update, and can infer training data"


def _filled(projections: Tensor, rows: int) -> Tensor:
    """Projections as a vector with room for so many. Zeros fill the room that is left."""
    return functional.pad(projections[:rows].flatten(), (0, PROJECTED * max(0, rows - len(projections))))


def _present(vector: Tensor) -> Tensor:
    """The projections in a vector of `_filled`. Their length is 1, whatever a peer has sent."""
    rows = vector.reshape(-1, PROJECTED)
    return functional.normalize(rows[rows.ne(0).any(1)])


class ProjectionRelay(Seatwise):
    """The server's half: averages the models, and passes on the projections of the last round."""

    def __init__(self, negatives: int) -> None:
        self._negatives = negatives
        self._seats = torch.empty(0, dtype=torch.int64)
        self._projections = torch.empty(0, 0, PROJECTED)  # (seats, course.projections, PROJECTED)

    def broadcast_to(self, params: Tensor, seat: int, round: int) -> Tensor:
        in_turns = self._projections[self._seats != seat].transpose(0, 1)
        return torch.cat((params, _filled(_present(in_turns), self._negatives)))

    def absorb_each(self, params: Tensor, updates: Mapping[int, SingleUpdate], round: int) -> Tensor:
        size = len(params)
        self._seats = torch.tensor([*updates])
        self._projections = torch.stack([vector[size:].view(-1, PROJECTED) for vector, _ in updates.values()])
        return mean_of(SingleUpdate(vector[:size], weight) for vector, weight in updates.values())

    def state(self) -> RoleState:
        return {"seats": self._seats, "projections": self._projections} if len(self._seats) else {}

    def resume(self, state: RoleState) -> None:
        if state:
            self._seats, self._projections = as_tensor(state["seats"]), as_tensor(state["projections"])


class GlobalContrast(WrappedTask):
    """The contrastive task, with the second term."""

    def __init__(self, inner: ContrastiveTask, others: Tensor, weight: float) -> None:
        super().__init__(inner)
        self._temperature, self._others, self._weight = inner.temperature, others, weight

    def loss(self, outputs: Any, batch: Batch) -> Tensor:
        return self.inner.loss(outputs, batch) + self._weight * partner_loss(outputs, self._temperature, self._others)


class ContrastingTraining(Training):
    """The client's half. Without projections of others, as in the first round, it trains as in fedavg."""

    def __init__(self, task: ContrastiveTask, settings: FedGcSettings) -> None:
        self._task, self._settings = task, settings

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        params, rest = received.tensor_split((learner.model.layout.numel,))
        others = _present(rest)
        task = GlobalContrast(self._task, others, self._settings.contrast) if len(others) else None
        found = await learner.fit(params, round, task=task)
        shown = _filled(await self._projections(learner.at(round), found.params, round), self._settings.projections)
        return Trained(torch.cat((found.params, shown)), found.num_examples, found.loss)

    async def _projections(self, learner: Learner, params: Tensor, round: int) -> Tensor:
        """Those of one view of some examples, which are drawn for the round."""
        shard = learner.shard
        if not shard:
            return torch.empty(0, PROJECTED)
        generator = torch.Generator().manual_seed(seed_of(learner.seed, "projections", round, learner.seat))
        rows = shard.indices[torch.randperm(len(shard), generator=generator)[: self._settings.projections]]
        views: Tensor = (await learner.outputs(params, replace(shard, indices=rows))).values
        return views[: len(rows)]


def _fedgc(learner: Learner, settings: FedGcSettings) -> Strategy:
    model, task = learner.model, learner.model.task
    if not isinstance(task, ContrastiveTask):
        raise ConfigError("course.name is 'fedgc', which learns without labels; set data.task to 'contrastive'")
    down = Payload(model, negatives=settings.negatives * PROJECTED)
    up = Payload(model, projections=settings.projections * PROJECTED)
    return Strategy(down, up, lambda: ProjectionRelay(settings.negatives), lambda: ContrastingTraining(task, settings))


FEDGC = server_algorithm(
    "fedgc",
    FedGcSettings,
    _fedgc,
    compresses=False,
    traits=Traits(
        only_fits=False,
        needs_each_update=True,
        sends_extra_state=True,
        contrastive=True,
        requires=(Requirement({}, {"privacy": UNSET}, "the projections of single examples are sent without noise"),),
        invariants=("I1", "I2", "I9", "I10"),
    ),
)
"""Contrastive learning with the projections of other clients as further negatives, as in FederatedScope."""
