"""A client that learns to imitate another client's class, using only the models that the server sends to everybody.

B. Hitaj, G. Ateniese, F. Perez-Cruz: "Deep Models Under the GAN: Information Leakage from Collaborative Deep Learning",
CCS 2017, https://arxiv.org/abs/1702.07464. A generator learns to make images that the model takes for the class. The
client then trains the model to put these images into another class, so that the clients with true examples correct it
and reveal more. Deviation: total variation keeps the images smooth. The attack finds typical images, not those of a
single person.
"""

import torch
from torch import Tensor, nn

from p2pfl.attacks.gradients import gradient_of
from p2pfl.attacks.inversion import variation
from p2pfl.data.dataset import Batch
from p2pfl.learn.model import Model
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.server.strategy import Trained, Training

__all__ = ["Imitator"]

_LATENT, _HIDDEN, _IMAGES, _STEPS = 16, 64, 32, 50
_VARIATION = 1.0  # weight of the total variation, relative to the loss


class Imitator(Training):
    """The attacking client's side of federated averaging. Its images have values from 0 to 1."""

    stateful = True

    def __init__(self, model: Model, shape: tuple[int, ...], target: int, taken_for: int, rate: float = 0.05) -> None:
        """`target`: the class to imitate, with images of this shape. `taken_for`: the class that the images are
        labelled as. `rate`: the size of the step that teaches the model these labels.
        """
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(0)
            self._generator = nn.Sequential(
                nn.Linear(_LATENT, _HIDDEN), nn.ReLU(), nn.Linear(_HIDDEN, torch.Size(shape).numel()), nn.Sigmoid()
            )
        self._optimizer = torch.optim.Adam(self._generator.parameters(), lr=0.01)
        self._drawn = torch.Generator().manual_seed(0)
        self._model = model
        self._shape = shape
        self._target = target
        self._taken_for = taken_for
        self._rate = rate

    def images(self) -> Tensor:
        """Images of the class, as far as the attacker knows it: (32, *shape)."""
        drawn: Tensor = self._generator(torch.randn(_IMAGES, _LATENT, generator=self._drawn))
        return drawn.reshape(_IMAGES, *self._shape)

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        self.improve(received)
        trained = await super().train(learner, received, round)
        labels = torch.full((_IMAGES,), self._taken_for)
        pushed = trained.vector.clone()
        slopes = gradient_of(self._model, trained.vector, self.images().detach(), labels)
        for view, slope in zip(self._model.layout.views(pushed), slopes, strict=False):  # buffers have none
            view.sub_(slope, alpha=self._rate)
        return trained._replace(vector=pushed)

    def improve(self, params: Tensor) -> None:
        """Train the generator to make images that this model, (layout.numel,), takes for the class."""
        labels, weights = torch.full((_IMAGES,), self._target), list(self._generator.parameters())
        with self._model.using(params.clone(), training=False):
            for _ in range(_STEPS):
                images = self.images()
                cost = self._model.loss_of(Batch(images, labels, len(labels))) + _VARIATION * variation(images)
                for weight, slope in zip(weights, torch.autograd.grad(cost, weights), strict=True):
                    weight.grad = slope
                self._optimizer.step()
