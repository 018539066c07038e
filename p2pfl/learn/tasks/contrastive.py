"""The contrastive task, which learns features without labels.

T. Chen, S. Kornblith, M. Norouzi, G. Hinton: "A Simple Framework for Contrastive Learning of Visual Representations"
(SimCLR), ICML 2020, https://arxiv.org/abs/2002.05709. Two random views of each example pass the encoder and a
projection. Each view has to pick its partner among all other views of the batch.
"""

import math
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pfl.data.dataset import Batch, Shard
from p2pfl.data.schema import DataSchema
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError, require
from p2pfl.learn.tasks.task import Augment, Loss, Task

__all__ = ["PROJECTED", "ContrastiveTask", "ProjectedEncoder", "inputs_of", "partner_loss"]

FEATURES = 128
"""The `outputs` that the constructor of an encoder gets."""
PROJECTED = 64
"""The numbers in a projection."""


class ProjectedEncoder(nn.Module):
    """An encoder, with the projection that only the loss uses."""

    def __init__(self, encoder: nn.Module, features: int) -> None:
        super().__init__()
        self.encoder = encoder
        self.projection = nn.Sequential(nn.Linear(features, features), nn.ReLU(), nn.Linear(features, PROJECTED))

    def forward(self, x: Tensor) -> Tensor:
        """The features (examples, features)."""
        features: Tensor = self.encoder(x)
        return features.flatten(1)


def inputs_of(batch: Batch) -> Tensor:
    """The only tensor among the inputs of a batch."""
    found: Tensor = batch.inputs if isinstance(batch.inputs, Tensor) else next(iter(batch.inputs.values()))
    return found


def _choices(views: Tensor, others: Tensor | None = None) -> tuple[Tensor, Tensor]:
    """The cosines between each view and its candidates, and the place of its partner among them."""
    cosines = views @ (views if others is None else torch.cat((views, others.to(views)))).T
    places = torch.arange(len(views), device=views.device)
    itself = places[:, None] == torch.arange(cosines.shape[1], device=views.device)
    return cosines.masked_fill(itself, -math.inf), places.roll(len(views) // 2)


def partner_loss(views: Tensor, temperature: float, others: Tensor | None = None) -> Tensor:
    """The loss of projections of length 1: all first views, then all second ones. `others`: further negatives."""
    cosines, partners = _choices(views, others)
    return functional.cross_entropy(cosines / temperature, partners)


class ContrastiveTask(Task):
    """Trains an encoder. Labels are used only by the metric `probe`."""

    separable = False
    draws = True

    def __init__(self, temperature: float, augment: Augment | None = None) -> None:
        super().__init__()
        self.temperature, self.augment = temperature, augment

    @classmethod
    def of(cls, kind: DataSchema, criterion: Loss | None, data: DataSpec) -> Task:
        require(criterion is None, "model.loss is set, but the contrastive task has a loss of its own; leave it out")
        several = "data.task is contrastive, but an example is not one tensor of a fixed shape"
        require(kind.is_one_tensor, f"{several}; list the other fields in data.drop, and give all the same shape")
        alike = "data.task is contrastive, but both views of an example would be the same"
        require(bool(data.augment) or data.is_live, f'{alike}; set data.augment, as in ["affine", "noise"]')
        return cls(data.temperature)

    def augmented(self, augment: Augment) -> Task:
        return ContrastiveTask(self.temperature, augment)

    def arguments(self, kind: DataSchema) -> Mapping[str, object]:
        return {**super().arguments(kind), "outputs": FEATURES}

    def completed(self, module: nn.Module, batch: Batch) -> nn.Module:
        with torch.no_grad():
            features = module.eval()(batch.inputs)
        if not isinstance(features, Tensor) or features.dim() < 2:
            raise ConfigError("model.name must give a tensor (examples, features) for the contrastive task; return one")
        return ProjectedEncoder(module, features[0].numel())

    def batch(self, shard: Shard, rows: Tensor, seed: int | None) -> Batch:
        """Two views of each example. Those of an evaluation are the same in every round."""
        generator = torch.Generator().manual_seed(int(rows[0]) if seed is None else seed)
        first, second = (self._view(shard, rows, generator) for _ in range(2))
        return Batch(torch.cat((first.inputs, second.inputs)), torch.cat((first.targets, second.targets)), len(rows))

    def _view(self, shard: Shard, rows: Tensor, generator: torch.Generator) -> Batch:
        reading, changing = torch.randint(2**62, (2,), generator=generator).tolist()
        batch = shard.batch(rows, reading)
        x = inputs_of(batch)
        return Batch(x if self.augment is None else self.augment(x, changing), batch.targets, batch.weight)

    def outputs(self, module: nn.Module, batch: Batch) -> Tensor:
        """The projections of the views, of length 1."""
        return functional.normalize(module.get_submodule("projection")(module(batch.inputs)))

    def loss(self, outputs: Any, batch: Batch) -> Tensor:
        return partner_loss(outputs, self.temperature)

    def measure(self, outputs: Any, batch: Batch) -> Mapping[str, Tensor]:
        cosines, partners = _choices(outputs)
        return {"matched": (cosines.argmax(1) == partners).sum() / 2}
