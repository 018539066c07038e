"""Stops a site whose buffers differ from the others' at the start of a run, since they may hold its data."""

from p2pfl.modules.buffers import KEEP_LOCAL
from p2pfl.script.stop_checks.interface import Stops

__all__ = ["KEEP_AT_SITE", "check_buffers"]

KEEP_AT_SITE = f"{KEEP_LOCAL} at all sites, or leave it out of your pytree"


def check_buffers(stops: Stops, names: str) -> None:
    """Raise PolicyError, unless `names` is empty. They are the buffers that no other site is known to have."""
    if names:
        stops.stop(
            "data_buffers",
            f"this site has its own values in {names}, which could show its data to the others",
            "if they are random, set one seed at all sites before you build the model; otherwise pool such a buffer "
            f"with group.average first, or {KEEP_AT_SITE}",
        )
