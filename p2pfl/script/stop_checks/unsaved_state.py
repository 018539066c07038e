"""Stops a site whose optimizers a restart would lose, since they belong to a library that p2pfl cannot watch."""

from typing import Any

from p2pfl.modules.stateful import unseen_library
from p2pfl.script.stop_checks.interface import Stops

__all__ = ["check_libraries"]


def check_libraries(module: Any, stops: Stops) -> None:
    """Judge a loop that has a folder and no `local`. `module` is None for a tree. Raises PolicyError."""
    library = unseen_library(module)
    if library:
        stops.stop(
            "unsaved_state",
            f"p2pfl cannot find the optimizers of {library}, so a restart would lose their state",
            "name that state in group.rounds(..., local=[...]), or pass local=[] if none outlives a round",
        )
