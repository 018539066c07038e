"""Tells whether a result belongs to the past of a committed state. There is no I/O here.

If most members restore a backup, they commit the same versions again with other results. So each leader draws a random
name for the versions that it commits in a row, and stored results carry that name.
"""

from typing import Annotated, NamedTuple

from msgspec import Meta

__all__ = ["STAMP_BYTES", "Lineage", "Stamp", "extended", "is_replaced", "stamp_of"]

STAMP_BYTES = 4
_KEPT_STAMPS = 64  # each state carries them; results from before so many changes of the leader are trusted


class Stamp(NamedTuple):
    """A version of the state, and the name that its leader has drawn. That is a number, since file names have it."""

    version: int
    name: Annotated[int, Meta(ge=0, lt=256**STAMP_BYTES)]


Lineage = tuple[Stamp, ...]
"""The first stamp with each name, the oldest first."""


def extended(lineage: Lineage, stamp: Stamp) -> Lineage:
    """The lineage of a new leader's first state."""
    return (*lineage, stamp)[-_KEPT_STAMPS:]


def stamp_of(lineage: Lineage, version: int) -> Stamp | None:
    """None for a version from before the first stamp that the lineage has."""
    return next((Stamp(version, first.name) for first in reversed(lineage) if first.version <= version), None)


def is_replaced(lineage: Lineage, stamp: Stamp | None) -> bool:
    """Whether the run has another state of this version."""
    return stamp is not None and stamp_of(lineage, stamp.version) not in (None, stamp)
