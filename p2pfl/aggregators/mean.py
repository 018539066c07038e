"""The weighted mean, in place, with the same bits in whatever order the updates arrive."""

from collections.abc import Hashable, Iterable

import torch
from torch import Tensor

from p2pfl.aggregators.ranked import Ranked
from p2pfl.learn.memory import beside
from p2pfl.learn.training.transfers import upload
from p2pfl.modules.mover import to_host

__all__ = ["WeightedMean"]


class WeightedMean(Ranked):
    """sum(w_i x_i) / sum(w_i) over float32 vectors of one shape.

    Updates that arrive before their turn wait. If they arrive in order, memory holds only one vector.
    From the first update that is on an accelerator, the sum is made there. The mean is always in host memory.

    >>> mean = WeightedMean(["a", "b"])
    >>> mean.add("b", torch.tensor([4.0]), 1); mean.add("a", torch.tensor([1.0]), 2)
    >>> mean.value()
    tensor([2.])
    """

    def __init__(self, ranks: Iterable[Hashable]) -> None:
        super().__init__(ranks)
        self._sum: Tensor | None = None
        self._mean: Tensor | None = None
        self._spare: set[int] = set()  # the addresses of donated vectors
        self.weight = 0.0
        """The sum of the weights, without updates that still wait."""

    def donate(self, vector: Tensor) -> None:
        """Allow the sum to overwrite a vector that was placed, which nobody else reads. This saves a model's memory."""
        self._spare.add(vector.data_ptr())

    def _take(self, vector: Tensor, weight: float) -> None:
        if self._sum is not None:
            device = self._sum.device if vector.is_cpu else vector.device
            self._sum = upload(self._sum, device).add_(upload(vector, device), alpha=weight)
        elif vector.is_cpu:
            self._sum = torch.mul(vector, weight, out=vector if vector.data_ptr() in self._spare else beside(vector))
        else:
            self._sum = vector * weight
        self.weight += weight

    def _reduced(self) -> Tensor | None:
        if self._sum is not None:
            total = self._sum if self._sum.is_cpu else to_host([self._sum])[0]
            self._mean, self._sum = total.div_(self.weight), None
        return self._mean
