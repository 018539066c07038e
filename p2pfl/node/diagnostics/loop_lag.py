"""Measures how late an event loop runs its timers. Blocking code delays all links, heartbeats and deadlines in it."""

import asyncio
import math
from collections import deque
from types import TracebackType
from typing import Self

__all__ = ["LoopLag"]


class LoopLag:
    """Measures how late a timer is that runs every `period_seconds`: `with LoopLag() as lag: ...`.

    It reports the longest delay within a window, so that a check once a minute misses no stall. The delays are kept as
    a decreasing sequence, each until a longer one comes or it leaves the window: Daniel Lemire, Streaming
    maximum-minimum filter using no more than three comparisons per element, Nordic Journal of Computing 13 (2006),
    https://arxiv.org/abs/cs/0610046.
    """

    def __init__(self, period_seconds: float = 0.25, window_seconds: float = 60.0) -> None:
        self.window_seconds = window_seconds
        self._period = period_seconds
        # (time of its end, length) of each delay; the lengths decrease
        self._delays: deque[tuple[float, float]] = deque()
        self._timer: asyncio.TimerHandle | None = None  # while it runs

    def __enter__(self) -> Self:
        self._set()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def longest(self, seconds: float = math.inf) -> float:
        """The longest delay in the last `seconds`, or in the window if that is shorter."""
        now = asyncio.get_running_loop().time()
        since = now - min(seconds, self.window_seconds)
        past = next((delay for ended, delay in self._delays if ended >= since), 0.0)
        return max(past, now - self._timer.when() if self._timer is not None else 0.0)

    def _set(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(self._period, self._ring)

    def _ring(self) -> None:
        assert self._timer is not None
        now = asyncio.get_running_loop().time()
        delay = max(0.0, now - self._timer.when())
        while self._delays and self._delays[-1][1] <= delay:
            self._delays.pop()
        self._delays.append((now, delay))
        while self._delays[0][0] < now - self.window_seconds:
            self._delays.popleft()
        self._set()
