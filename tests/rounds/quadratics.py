"""Least squares, of which everything is known in closed form."""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import mse_loss

from p2pfl.data.dataset import Dataset, Shard
from p2pfl.data.specs import PartitionSpec
from p2pfl.learn.model import Model
from p2pfl.learn.specs import TrainSpec
from p2pfl.rounds.algorithm import Algorithm
from p2pfl.topology.families import build
from p2pfl.topology.graph import Topology
from tests.rounds.kit import Played

__all__ = ["apart", "from_the_optimum", "quadratics", "valley"]


def quadratics(
    course: Algorithm,
    settings: Any,
    train: TrainSpec,
    wanted: Tensor,
    *,
    steepness: Sequence[float] = (),
    counts: Sequence[int] = (),
    noise: float = 0.0,
    seed: int = 0,
) -> Played:
    """A course with a server, played by clients that want these points, of shape (clients, numbers): the loss of client
    i is h_i / 2 |w - c_i|^2.

    `steepness`: h of each client, 1 if there is none. `counts`: its examples, 1 if there is none; they are equal but
    for `noise`, their deviation from its point.
    """
    h = torch.tensor(steepness or [1.0] * len(wanted))
    counts = list(counts) or [1] * len(wanted)
    each = torch.tensor(counts)
    points = wanted.repeat_interleave(each, 0)
    points = points + noise * torch.randn(points.shape, generator=torch.Generator().manual_seed(seed))
    x = (h * wanted.shape[1] / 2).sqrt().repeat_interleave(each)[:, None]  # the loss is a mean over the numbers
    data = Dataset("points", x, x * points, (), torch.arange(len(x)), torch.arange(0))
    played = Played(course, settings, build("star", len(wanted) + 1), seed, train=train)
    played.model = Model.of(nn.Linear(1, wanted.shape[1], bias=False), mse_loss, torch.ones(2, 1), points[:2])
    played.shards = dict(enumerate((Shard(data, rows) for rows in data.train_indices.split(counts)), 1))
    return played.play()


def from_the_optimum(course: Algorithm, settings: Any, train: TrainSpec) -> float:
    """The distance between a course's end and the minimum of the loss over all examples. Some clients have more."""
    wanted = torch.tensor([[0.0, 0.0], [4.0, 0.0], [0.0, 4.0], [8.0, 8.0]])
    steepness, counts = (1.0, 2.0, 0.5, 1.0), (1, 2, 4, 9)
    weights = torch.tensor(steepness) * torch.tensor(counts)
    played = quadratics(course, settings, train, wanted, steepness=steepness, counts=counts)
    return apart(played.params[0], weights @ wanted / weights.sum())


def valley(course: Algorithm, settings: Any, train: TrainSpec, topology: Topology) -> float:
    """The remaining share of the distance to the optimum of a loss that is the same for all, and a hundred times
    steeper one way than the other.

    Gradient descent leaves .98 of it in a step at best, with a learning rate of 2 / 1.01; the heavy ball .82.
    """
    x = torch.diag(torch.tensor([1.0, 0.01]).sqrt())  # the mean over two examples halves each square
    data = Dataset("valley", x, torch.zeros(2, 1), (), torch.arange(2), torch.arange(0))
    played = Played(course, settings, topology, train=train, split=PartitionSpec("bootstrap", examples_per_client=2))
    played.model = Model.of(nn.Linear(2, 1, bias=False), mse_loss, data.x, data.y)
    played.model.initial.fill_(1.0)
    played.shards = dict.fromkeys(played.shards, data.train)
    return max(float(params.norm()) for params in played.play().params) / 2**0.5


def apart(a: Tensor, b: Tensor) -> float:
    """The distance between two points."""
    return float((a - b).norm())
