"""Gives `rescale` to a user's server half that adds up updates by `share`, and lacks that hook.

Without it, the sum would keep the error of the first estimates of all clients' weight, and the run would settle at a
wrong model. Momentum and other state must stay as they are, so a trial on spare halves finds what is such a sum.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from p2pfl.errors import ConfigError
from p2pfl.rounds.algorithm import RoleState
from p2pfl.rounds.server.strategy import Accumulates, Averaging, Seatwise, WrappedAveraging

__all__ = ["with_rescale"]

_SHARE = 0.25  # a power of two, so that doubling it changes no rounding
_TOLERANCE = 1e-5  # above the rounding of singles, and far below the decay of any momentum


def with_rescale(make: Callable[[], Averaging]) -> Averaging:
    """Make a server's half, with `rescale` if it may need that."""
    half = make()
    is_own = not type(half).__module__.startswith("p2pfl.")
    has_state = type(half).state is not Averaging.state
    if not (is_own and has_state) or isinstance(half, Accumulates | Seatwise):
        return half
    if half is make():  # there is no spare half, and a trial would change the one that the server uses
        return half
    return _Rescaling(half, make)


class _Rescaling(WrappedAveraging):
    """Corrects the sums in `absorb`, because the trial needs a model and a mean."""

    def __init__(self, inner: Averaging, make: Callable[[], Averaging]) -> None:
        super().__init__(inner)
        self.broadcasts_mean = inner.broadcasts_mean
        self._make = make
        self._factor = 1.0
        self._sums: set[str] | None = None  # their names in the state; None before the trial

    def rescale(self, factor: float) -> None:
        self._factor *= factor

    def absorb(self, params: Tensor, mean: Tensor, share: float, round: int) -> Tensor:
        if self._factor != 1 and self._sums is None:
            self._sums = self._find_sums(params, mean)
        if self._factor != 1 and self._sums:
            state: Mapping[str, Any] = self._inner.state()
            self._inner.resume({**state, **{name: state[name] * self._factor for name in self._sums & state.keys()}})
        self._factor = 1.0
        return self._inner.absorb(params, mean, share, round)

    def _find_sums(self, params: Tensor, mean: Tensor) -> set[str]:
        """A sum by share doubles with the share, and also if the same round comes twice."""
        after = partial(self._state_after, params, mean)
        try:
            once, doubled, twice = after(_SHARE), after(2 * _SHARE), after(_SHARE, _SHARE)
        except Exception as error:  # a half may rely on `before_training`, which a spare one lacks
            # Going on could settle at a wrong model. The round is not committed, so the mended run resumes.
            raise ConfigError(
                f"p2pfl cannot tell whether {type(self._inner).__name__} keeps a sum by share ({error!r}); give it a "
                "method rescale(factor) that multiplies such a sum, or does nothing"
            ) from error
        return {name for name in once if all(_is_double(each.get(name), once[name]) for each in (doubled, twice))}

    def _state_after(self, params: Tensor, mean: Tensor, *shares: float) -> RoleState:
        spare = self._make()
        for round, share in enumerate(shares):
            spare.broadcast(params, round)
            spare.absorb(params, mean, share, round)
        return spare.state()


def _is_double(found: object, single: object) -> bool:
    if not isinstance(found, Tensor | np.ndarray | float) or not isinstance(single, Tensor | np.ndarray | float):
        return False
    actual, expected = torch.as_tensor(found), 2.0 * torch.as_tensor(single)
    if actual.shape != expected.shape or not expected.any():
        return False
    return bool((actual - expected).norm() <= _TOLERANCE * expected.norm())
