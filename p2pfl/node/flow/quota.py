"""Rate-limits the log lines that one peer can cause."""

from p2pfl.link.tcp.admission import LINES_PER_SECOND, TokenBucket

__all__ = ["LINES_PER_SECOND", "LineQuota"]


class LineQuota:
    """Allows a few lines per second. The next line after a pause tells how many were left out."""

    __slots__ = ("_bucket", "_held")

    def __init__(self, now: float) -> None:
        # this many at once, and as many in the next second
        self._bucket = TokenBucket(LINES_PER_SECOND / 2, LINES_PER_SECOND / 2, now)
        self._held = 0

    def take(self, now: float) -> str | None:
        """The end of the next log line, mostly empty. None: the line must be left out."""
        if not self._bucket.take(now):
            self._held += 1
            return None
        held, self._held = self._held, 0
        return f" ... and {held} more" if held else ""
