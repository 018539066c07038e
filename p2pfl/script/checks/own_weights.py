"""Stops a site whose training goes on from its own weights, and so undoes each mean."""

from __future__ import annotations

from p2pfl.modules.load_watch import TrainingFacts
from p2pfl.script.checks.interface import Stops

__all__ = ["check_own_weights"]


def check_own_weights(training: TrainingFacts, stops: Stops) -> None:
    """Raises PolicyError."""
    if training.undoing is not None:
        stops.stop("own_weights", *training.undoing)
