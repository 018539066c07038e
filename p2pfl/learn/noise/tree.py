"""Noise from the nodes of a binary tree, for sums over rounds: DP-FTRL, which is private without sampling.

P. Kairouz, B. McMahan, S. Song, O. Thakkar, A. Thakurta, Z. Xu: "Practical and Private (Deep) Learning without Sampling
or Shuffling", ICML 2021, https://arxiv.org/abs/2103.00039; the tree: C. Dwork, M. Naor, T. Pitassi, G. Rothblum:
"Differential Privacy under Continual Observation", STOC 2010.

The sum of rounds 0 .. t is released with one draw of noise for each tree node in the binary expansion of t + 1. For
each round that it takes part in, a client contributes to one node of each level.

Deviation: the plain estimate, not Honaker's.
"""

import torch
from torch import Tensor

from p2pfl.learn.noise.clipping import gaussian
from p2pfl.privacy.noise import Source

__all__ = ["Tree"]


class Tree:
    """The noise in the sum of all rounds so far, one round at a time. Keeps at most one draw for each level."""

    def __init__(self, numel: int, sigma: float) -> None:
        """`sigma`: the standard deviation of a node's noise."""
        self._numel = numel
        self._sigma = sigma
        self._levels: dict[int, Tensor] = {}  # noise of the nodes that make up the current sum
        self.rounds = 0

    def step(self, source: Source) -> Tensor:
        """The noise to add to the next round's sum, float64: the change of the total noise."""
        before = self._total()
        level = ((self.rounds + 1) & -(self.rounds + 1)).bit_length() - 1  # of the only new node
        self._levels = {each: draw for each, draw in self._levels.items() if each > level}
        self._levels[level] = gaussian(source, self._numel, self._sigma)
        self.rounds += 1
        return self._total() - before

    def _total(self) -> Tensor:
        return sum(self._levels.values(), torch.zeros(self._numel, dtype=torch.float64))
