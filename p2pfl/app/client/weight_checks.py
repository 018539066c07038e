"""Compares the weights that a course gives a script with the script's own. It needs no torch."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Protocol

from p2pfl.learn.arrays import Floats
from p2pfl.modules.buffers import KEEP_LOCAL
from p2pfl.modules.variances import VarianceWatch
from p2pfl.text import joined

__all__ = ["WeightChecks"]

log = logging.getLogger("p2pfl.app")


class _WithBuffers(Protocol):
    def other_buffers(self, weights: Mapping[str, Floats]) -> list[str]:
        """The names of the buffers that the script has filled with other values than these."""


class WeightChecks:
    """Warns once of each mistake."""

    def __init__(self, model: _WithBuffers) -> None:
        self._model = model
        self._variances: VarianceWatch | None = None  # from the first training on

    def check_given(self, weights: Mapping[str, Floats], round: int) -> None:
        """Look at the weights of a training, before they are loaded. `round` counts from 0."""
        if self._variances is None:
            self._variances = VarianceWatch(weights.items())
            if round == 0 and (names := self._model.other_buffers(weights)):
                log.warning(
                    "the course begins with other values of %s than this site's, and replaces them; if they come from "
                    "the first site's data, they have left it without a mask; to keep such a buffer at its site, %s "
                    "everywhere, and begin a new run",
                    joined(names), KEEP_LOCAL,
                )  # fmt: skip
        self.check_variances(weights)

    def check_variances(self, weights: Mapping[str, Floats]) -> None:
        if self._variances is not None and (names := self._variances.made_negative(weights.items())):
            log.warning(
                "the course has made %s negative, which your training never has; if that is a variance, make it a "
                "module's buffer named running_var, or use fedavg without compression and noise",
                joined(names),
            )

    def note_update(self, weights: Mapping[str, Floats]) -> None:
        if self._variances is not None:
            self._variances.note_trained(weights.items())
