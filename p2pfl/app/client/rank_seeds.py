"""Seeds the ranks of a site for a round.

Ranks that draw the same numbers would drop the same units. But a program that has seeded all ranks alike may count on
that, as when each takes its share of one shuffled list. So a generator of the host that is alike on all ranks before
the first round stays alike. All others differ from rank to rank, and so do those of accelerators, which draw the masks.
"""

from __future__ import annotations

import hashlib
import os
import random
from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from p2pfl.learn.seeded import reseed, secret_seed
from p2pfl.modules.ranks import Ranks

__all__ = ["RankSeeds"]

_GENERATORS: dict[str, tuple[Callable[[], Any], Callable[[Any], object]]] = {  # how to get and set each state
    "python": (random.getstate, random.setstate),
    "numpy": (np.random.get_state, np.random.set_state),
    "torch": (torch.get_rng_state, torch.set_rng_state),
}


class RankSeeds:
    """The seeds of one rank. The speaker has the round's own seed, like a site of one process."""

    def __init__(self, ranks: Ranks) -> None:
        self._ranks = ranks
        self._alike: list[str] | None = None
        self._place = 0

    def reseed(self, seed: int) -> None:
        """Seed the default generators. The first call is an exchange between the ranks."""
        if self._alike is None:
            self._alike = self._compare()
        reseed(seed)
        if self._place > 0:
            common = {name: _GENERATORS[name][0]() for name in self._alike}
            reseed(secret_seed(b"rank", seed, str(self._place)))
            for name, state in common.items():
                _GENERATORS[name][1](state)

    def _compare(self) -> list[str]:
        """Find this rank's place. Returns the generators that have the same state on all ranks."""
        own = {name: _digest(get()) for name, (get, _) in _GENERATORS.items()}
        own["mark"] = os.urandom(16).hex()
        told = self._ranks.exchange("the first round of p2pfl.join", own)
        self._place = told.index(own)
        return [name for name in _GENERATORS if all(each[name] == own[name] for each in told)]


def _digest(state: Any) -> str:
    parts = state if isinstance(state, tuple) else (state,)
    plain = [part.tolist() if hasattr(part, "tolist") else part for part in parts]
    return hashlib.blake2b(repr(plain).encode(), digest_size=16).hexdigest()
