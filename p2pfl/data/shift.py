"""Shifts between clients: the same kind of data, but measured differently, or with other names for the classes."""

import math
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from p2pfl.data.specs import PartitionSpec
from p2pfl.errors import ConfigError

__all__ = ["Shift", "shift_of_seat"]

_NOISE_STREAM = 0x6E6F697365  # separates the noise from other draws with the same seed
_CONCEPT_STREAM = 4  # a random stream that no other module uses


@dataclass(frozen=True, slots=True)
class Shift:
    """One client's transform of its examples. Equal examples in the same order give equal results."""

    kind: str  # rotation, noise, scale or none
    amount: float  # degrees; standard deviation; factor
    seed: int = 0
    names: tuple[int, ...] = ()  # this client's number for each class; empty if it is the usual one
    onset: int = 0  # number of rounds over which the shift grows to its full amount

    def apply(self, x: Tensor) -> Tensor:
        """The shifted features, of the same shape. Rotation needs images (n, channels, height, width)."""
        match self.kind:
            case "rotation":
                return _rotate(x, self.amount)
            case "noise":
                generator = torch.Generator().manual_seed(self.seed)
                return x + self.amount * torch.randn(x.shape, generator=generator)
            case "scale":
                return x * self.amount
            case _:
                return x

    def relabel(self, y: Tensor) -> Tensor:
        """The classes under this client's numbers."""
        return torch.tensor(self.names, dtype=y.dtype)[y.long()] if self.names else y

    def at(self, round: int) -> Shift | None:
        """The part of the shift that applies in a round, counted from 0; None if there is none."""
        if round >= self.onset:
            return replace(self, onset=0)
        neutral = 1.0 if self.kind == "scale" else 0.0
        amount = neutral + (self.amount - neutral) * round / self.onset
        return None if self.kind == "none" else replace(self, amount=amount, names=(), onset=0)

    def __str__(self) -> str:
        parts = [] if self.kind == "none" else [f"{self.kind} {self.amount:.3g}"]
        parts += ["own names"] if self.names else []
        return " and ".join(parts) + (f" after {self.onset} rounds" if self.onset else "")


def shift_of_seat(
    spec: PartitionSpec, seat: int, seats: int, seed: int, shape: tuple[int, ...], classes: int
) -> Shift | None:
    """The shift of one client among `seats`: none at the first seat, growing to full strength at the last.

    Noise depends on the seat, as in NIID-Bench (Li et al., ICDE 2022, https://arxiv.org/abs/2102.02079). Groups of
    clients have different names for the classes, as in F. Sattler, K.-R. Müller, W. Samek: "Clustered Federated
    Learning", TNNLS 2020, https://arxiv.org/abs/1910.01991.

    `shape`: of one example. `classes`: 0 if there are none. Raises ConfigError if the data cannot be shifted so.
    """
    if spec.shift == "rotation" and len(shape) != 3:
        raise ConfigError(
            f"partition.shift is rotation, but the examples have shape {shape}; only images can be rotated"
        )
    if spec.concepts > 1 and classes < 2:
        raise ConfigError(
            f"partition.concepts is {spec.concepts}, but the data have no classes to rename; leave it out"
        )
    if spec.shift == "none" and seat % spec.concepts == 0:
        return None
    part = spec.shift_strength * seat / max(seats - 1, 1)
    amount = 1.0 + part if spec.shift == "scale" else part
    names = _names(seat % spec.concepts, classes, seed)
    return Shift(spec.shift, amount, seed ^ _NOISE_STREAM ^ (seat << 40), names, spec.drift_rounds)


def _names(concept: int, classes: int, seed: int) -> tuple[int, ...]:
    if concept == 0:
        return ()
    return tuple(np.random.default_rng([seed, _CONCEPT_STREAM, concept]).permutation(classes).tolist())


def _rotate(x: Tensor, degrees: float) -> Tensor:
    """Rotate images about their centre, with bilinear sampling and black corners."""
    angle = math.radians(degrees)
    height, width = x.shape[-2:]
    cosine, sine = math.cos(angle), math.sin(angle)
    matrix = torch.tensor([[cosine, -sine * height / width, 0.0], [sine * width / height, cosine, 0.0]])
    grid = functional.affine_grid(matrix.expand(len(x), 2, 3), list(x.shape), align_corners=False)
    return functional.grid_sample(x, grid, align_corners=False)
