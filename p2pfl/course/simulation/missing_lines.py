"""Limits the lines about missing updates, of which one round may have a million."""

from collections import Counter, defaultdict
from collections.abc import Callable

from p2pfl.node.events import UpdateMissing

__all__ = ["MissingLines"]

_MAX_LINES = 20  # in one round


class MissingLines:
    """Lets the first missing updates of a round have a line each, and counts the others by their cause."""

    def __init__(self, show: Callable[[str], None]) -> None:
        self._show = show
        self._named: Counter[int] = Counter()  # by round
        self._others: defaultdict[int, Counter[str]] = defaultdict(Counter)

    def admits(self, event: UpdateMissing) -> bool:
        """Whether this one gets a line of its own."""
        self._named[event.round] += 1
        if self._named[event.round] > _MAX_LINES:
            self._others[event.round][event.cause] += 1
        return self._named[event.round] <= _MAX_LINES

    def sum_up(self) -> None:
        """Show one line for each round that has missing updates without a line."""
        for round, causes in sorted(self._others.items()):
            counts = ", ".join(f"{count:,} {cause}" for cause, count in causes.most_common())
            self._show(f"round {round} goes on without more updates: {counts}; log.txt names each")
        self._others.clear()
