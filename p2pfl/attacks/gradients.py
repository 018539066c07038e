"""Gradients for attackers: of guessed examples, or derived from an update that was seen."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor

from p2pfl.data.dataset import Batch
from p2pfl.learn.model import Model

__all__ = ["GradientOf", "Gradients", "gradient_of", "guessing", "implied_gradients"]

Gradients = tuple[Tensor, ...]
"""One tensor for each parameter of a model, in the order of its layout."""

GradientOf = Callable[[Tensor, Tensor], Gradients]
"""Maps x (batch, ...) and y, classes (batch,) or probabilities (batch, classes), to the gradient of the mean loss."""


@contextmanager
def guessing(model: Model, params: Tensor) -> Iterator[GradientOf]:
    """The gradient at `params`, (layout.numel,), as a function that can be differentiated with respect to x and y."""
    with model.using(params.clone(), training=True) as weights:
        yield lambda x, y: torch.autograd.grad(
            model.loss_of(Batch(x, y, len(y))), weights, create_graph=True, materialize_grads=True
        )


def gradient_of(model: Model, params: Tensor, x: Tensor, y: Tensor) -> Gradients:
    """The gradient of the mean loss of a batch, as a client would send it."""
    with guessing(model, params) as gradient:
        return tuple(part.detach() for part in gradient(x, y))


def implied_gradients(model: Model, received: Tensor, update: Tensor, lr: float, steps: int = 1) -> Gradients:
    """The mean gradient of `steps` steps of plain SGD between two models; exact for one step."""
    mean = (received - update) / (lr * steps)
    return tuple(model.layout.views(mean)[: model.layout.trainable])
