"""The time of rounds: their pace, and a default deadline that follows the recent ones."""

import asyncio
import math
from collections import deque

from p2pfl.node.waiting import waiting_for_others

__all__ = ["RoundClock"]

_RECENT = 20  # durations that are remembered
_MARGIN = 10  # over the longest of them
_LEAST_SECONDS = 300.0


class RoundClock:
    """Keeps rounds `round_seconds` apart, and remembers how long the recent ones took."""

    def __init__(self, round_seconds: float = 0.0, rejoin_seconds: float = 0.0) -> None:
        """`rejoin_seconds`: the time that a node gets to return, which no default deadline may cut short."""
        self.began = -math.inf
        """The start of the current round, on the event loop's clock."""
        self._round_seconds = round_seconds
        self._least = max(_LEAST_SECONDS, 2 * rejoin_seconds)
        self._recent: deque[float] = deque(maxlen=_RECENT)

    async def tick(self) -> None:
        """Wait until the next round may begin."""
        loop = asyncio.get_running_loop()
        if (pause := self.began + self._round_seconds - loop.time()) > 0:
            with waiting_for_others():
                await asyncio.sleep(pause)
        self.began = loop.time()

    def note(self, seconds: float) -> None:
        """Record the duration of a round that has met its deadline."""
        self._recent.append(seconds)

    @property
    def usual(self) -> float:
        """The time from one round to the next, by the median of the recent ones. A second if none is known."""
        return max(self._round_seconds, sorted(self._recent)[len(self._recent) // 2] if self._recent else 1.0)

    @property
    def deadline(self) -> float | None:
        """The time after which a missing answer is given up. None in the first round."""
        return max(self._least, _MARGIN * max(self._recent)) if self._recent else None
