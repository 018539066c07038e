"""Decides when a sum that has failed is tried again, and without whom."""

from collections.abc import Hashable, Iterable, Set

__all__ = ["Retries"]

_FIRST_PAUSE_SECONDS = 0.25
_LONG_SECONDS = 8.0
_BARRED_SUMS = 64  # so a member that is not mended costs one sum in 65


class Retries[MemberT: Hashable]:
    """The failures since a leader's last sum. Members that have spoilt an attempt stay out while the rest are enough.

    >>> retries, everybody = Retries(max_pause=8.0), {"a", "b", "c", "d"}
    >>> retries.note({"d"}, everybody, fewest=3)
    >>> retries.left_out, retries.pause
    (frozenset({'d'}), 0.25)
    >>> retries.note({"c"}, everybody, fewest=3)
    >>> retries.left_out, retries.pause
    (frozenset(), 0.5)
    """

    def __init__(self, max_pause: float) -> None:
        self._max_pause = max_pause
        self._barred: dict[MemberT, int] = {}  # the sums that are still to do without each
        self.reset()

    def reset(self) -> None:
        """Begin anew, because a sum has succeeded."""
        self.count = 0
        self.pause = 0.0
        """The seconds before the next attempt."""
        self.left_out: frozenset[MemberT] = frozenset()
        self._barred = {member: sums - 1 for member, sums in self._barred.items() if sums > 1}

    def bar(self, members: Iterable[MemberT]) -> None:
        """Avoid members that have cost a whole sum, also after the next ones have succeeded."""
        self._barred |= dict.fromkeys(members, _BARRED_SUMS)

    def pardon(self, members: Iterable[MemberT]) -> None:
        """Bar these members no longer, because the others will not go on without them."""
        for member in members:
            self._barred.pop(member, None)

    @property
    def avoided(self) -> frozenset[MemberT]:
        """The members that the next attempt does without, if the rest are enough."""
        return self.left_out.union(self._barred)

    @property
    def is_lasting(self) -> bool:
        """Whether the failures have gone on for longer than the loss of a member explains."""
        return self.pause >= _LONG_SECONDS

    def note(self, failed: Set[MemberT], available: Set[MemberT], fewest: int) -> None:
        """Record an attempt in which these members have failed. `fewest`: the members that a sum needs."""
        self.count += 1
        self.pause = min(2 * self.pause or _FIRST_PAUSE_SECONDS, self._max_pause)
        left_out = self.left_out.union(failed)
        is_promising = left_out != self.left_out and len(available - left_out) >= fewest
        self.left_out = left_out if is_promising else frozenset()
