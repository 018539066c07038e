"""One step of SGD on a part of the weights. The update is part of the product that computes the gradient.

without momentum    w <- (1 - lr (decay + mu)) w + lr mu w0 - lr drift - lr g
with momentum       v <- m v + (decay + mu) w - mu w0 + drift + g;   w <- w - lr v
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from torch import Tensor

from p2pfl.learn.training.train import Fit

__all__ = ["Part", "Split", "StepCoefficients", "parts_of"]


@dataclass(frozen=True, slots=True)
class Part:
    """One parameter of `clients` clients, as views (clients, ...). Steps write to them."""

    weight: Tensor
    velocity: Tensor | None = None  # with momentum
    start: Tensor | None = None  # the initial weight, with a proximal term
    drift: Tensor | None = None

    def first(self, clients: int) -> Part:
        """The parameter of the first `clients` clients only."""
        return self._at(slice(clients))

    def rows(self, some: slice) -> Part:
        """Some rows of the parameter."""
        return self._at((slice(None), some))

    def _at(self, where: slice | tuple[slice, slice]) -> Part:
        others = (None if t is None else t[where] for t in (self.velocity, self.start, self.drift))
        return Part(self.weight[where], *others)


Split = Callable[[Tensor], Sequence[Tensor]]
"""Gives the views of each parameter, from the vectors of some clients."""


def parts_of(
    split: Split, weights: Tensor, velocities: Tensor | None, starts: Tensor | None, drifts: Tensor | None
) -> list[Part]:
    """One part for each parameter."""
    views = split(weights)
    others = [[None] * len(views) if each is None else split(each) for each in (velocities, starts, drifts)]
    return [Part(weight, *rest) for weight, *rest in zip(views, *others, strict=True)]


@dataclass(frozen=True, slots=True)
class StepCoefficients:
    """The coefficients of a step."""

    lr: float
    momentum: float
    pull: float  # towards zero and towards the start, together
    proximal: float

    @classmethod
    def of(cls, fit: Fit) -> StepCoefficients:
        """The coefficients for training `fit`."""
        spec = fit.spec
        return cls(fit.lr, spec.momentum, spec.weight_decay + spec.proximal, spec.proximal)

    def by_product(self, part: Part, left: Tensor, right: Tensor) -> None:
        """Step by the gradient left @ right, (clients, outputs, rows) @ (clients, rows, inputs), without storing it."""
        if part.velocity is not None:
            part.velocity.baddbmm_(left, right, beta=self.momentum)
            self._follow(part, part.velocity)
        else:
            part.weight.baddbmm_(left, right, beta=1.0 - self.lr * self.pull, alpha=-self.lr)
            self._lean(part)

    def by_gradient(self, part: Part, gradient: Tensor) -> None:
        """Step by a gradient of the weight's shape."""
        if part.velocity is not None:
            part.velocity.mul_(self.momentum).add_(gradient)
            self._follow(part, part.velocity)
            return
        if self.pull:
            part.weight.mul_(1.0 - self.lr * self.pull)
        part.weight.add_(gradient, alpha=-self.lr)
        self._lean(part)

    def _lean(self, part: Part) -> None:
        if part.start is not None:
            part.weight.add_(part.start, alpha=self.lr * self.proximal)
        if part.drift is not None:
            part.weight.add_(part.drift, alpha=-self.lr)

    def _follow(self, part: Part, velocity: Tensor) -> None:
        if self.pull:
            velocity.add_(part.weight, alpha=self.pull)
        if part.start is not None:
            velocity.add_(part.start, alpha=-self.proximal)
        if part.drift is not None:
            velocity.add_(part.drift)
        part.weight.add_(velocity, alpha=-self.lr)
