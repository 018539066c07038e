"""Stores the models with which single seats of a simulation end."""

from p2pfl.course.build import Setup
from p2pfl.course.runs.run_folder import RunFolder
from p2pfl.course.simulation.run import Outcome

__all__ = ["MAX_BYTES", "store_own_models"]

MAX_BYTES = 1 << 28
"""Of the seats' own models that a run folder has."""


def store_own_models(folder: RunFolder, setup: Setup, outcome: Outcome) -> list[str]:
    """Write the models that differ from the common one. Returns a note if they are too large for that."""
    size = sum(4 * each.numel() for each in outcome.own.values())  # float32
    if size > MAX_BYTES:
        return [f"note: the models of {len(outcome.own)} nodes have {size / 1e6:.0f} MB, and are not stored"]
    if outcome.own:
        folder.seats({seat: (setup.at(seat).layout, each.numpy()) for seat, each in outcome.own.items()})
    return []
