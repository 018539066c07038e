"""Refuses a group with more sites than a masked sum can have."""

from p2pfl.errors import require
from p2pfl.sums.trees.digits import MOST_MEMBERS

__all__ = ["check_size"]


def check_size(field: str, size: int) -> None:
    """Raise ConfigError for more members than a masked sum can have."""
    require(
        size <= MOST_MEMBERS,
        f"{field} is {size:,}, but a group has at most {MOST_MEMBERS} sites; for more, use a course, as in "
        f"`p2pfl simulate digits --topology.n {size}`, which can run your own model and loop (docs/tutorials/paper.md)",
    )
