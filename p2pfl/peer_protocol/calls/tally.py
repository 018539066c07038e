"""Counts who was in how many means. The count is committed with each result, so it survives any restart."""

from collections.abc import Iterable
from dataclasses import dataclass, field

from p2pfl.consensus.seating import MOST_SEATS

__all__ = ["MeanTally", "tally_key"]

_KEY_CHARACTERS = 16  # of an id; each state carries the tally, so whole ids would weigh on large groups


def tally_key(peer_id: str) -> str:
    """A member's key in a tally. A seat would not do, since `gone` hands out the seats anew."""
    return peer_id[:_KEY_CHARACTERS]


@dataclass(frozen=True, slots=True)
class MeanTally:
    """The means of the latest loop of rounds. Until a program begins a loop, all its sums count."""

    stage: int = 0
    """The stage of that loop; 0 before the first."""
    total: int = 0
    counts: dict[str, int] = field(default_factory=dict)
    """By `tally_key`, with the members that were counted last at the end."""

    def count_of(self, peer_id: str) -> int:
        return self.counts.get(tally_key(peer_id), 0)

    def after(self, members: Iterable[str]) -> MeanTally:
        """The tally with one more mean, of the members with these ids."""
        counts = dict(self.counts)
        for key in sorted(map(tally_key, members)):
            counts[key] = counts.pop(key, 0) + 1
        return MeanTally(self.stage, self.total + 1, dict(list(counts.items())[-MOST_SEATS:]))
