"""Tells whether the sites of a course differ so much in size that their weights decide what it learns."""

from itertools import islice

from p2pfl.course.building.setup import Setup
from p2pfl.rounds.gossip.settings import GossipSettings

__all__ = ["objective_notes"]

_MUCH = 1 / 3  # of `_inequality`, which two sites reach if one has five times the rows of the other
_SOME = 1000  # sites, whose sizes tell of all


def _inequality(setup: Setup) -> float:
    """The share of all weight that would go to other sites if they counted by their rows, and not alike.

    It is 0 on a host that has only its own rows.
    """
    sizes = _sizes(setup)
    total = max(1, sum(sizes))
    return sum(max(0.0, size / total - 1 / len(sizes)) for size in sizes)


def _sizes(setup: Setup) -> list[int]:
    return [len(setup.shards[seat]) for seat in islice(setup.shards, _SOME)]


def objective_notes(setup: Setup) -> list[str]:
    """A note if gossip gives sites of very different sizes the same weight."""
    config = setup.config
    if not isinstance(config.course, GossipSettings) or config.shape.settings.gossips_by_rows:
        return []
    if setup.algorithm.streams(config.course, config.compress) or _inequality(setup) < _MUCH:
        return []
    sizes = _sizes(setup)
    return [
        f"the sites have {min(sizes):,} to {max(sizes):,} rows, but {setup.algorithm.name} does not weigh them by "
        "their rows, so it does not aim at the fit of the pooled rows"
    ]
