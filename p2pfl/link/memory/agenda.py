"""Delivers the packets of a simulated network at their times, with one timer of the loop for all of them."""

import asyncio
import heapq
import math
from typing import Protocol

__all__ = ["Agenda"]


class _Arriving(Protocol):
    def arrive(self) -> None: ...


class Agenda:
    """Arrivals grouped by time, with a heap of the times. On similar links, thousands arrive at the same time."""

    def __init__(self) -> None:
        self._times: list[float] = []  # a heap without duplicates
        self._due: dict[float, list[_Arriving]] = {}
        self._alarm = math.inf  # the time of the next call by the loop

    def add(self, due: float, what: _Arriving) -> None:
        """Call `what.arrive()` at `due`, on the loop's clock. Calls for the same time keep their order."""
        together = self._due.get(due)
        if together is not None:
            together.append(what)
            return
        self._due[due] = [what]
        heapq.heappush(self._times, due)
        if due < self._alarm:
            self._set_alarm(due)

    def _set_alarm(self, due: float) -> None:
        self._alarm = due
        asyncio.get_running_loop().call_at(due, self._deliver, due)

    def _deliver(self, alarm: float) -> None:
        if alarm != self._alarm:
            return  # an earlier arrival was added after this timer was set
        times, now = self._times, asyncio.get_running_loop().time()
        self._alarm = math.inf
        try:
            while times and times[0] <= now:
                self._arrive(heapq.heappop(times))
        finally:
            if times and times[0] < self._alarm:
                self._set_alarm(times[0])

    def _arrive(self, due: float) -> None:
        arriving = iter(self._due[due])  # includes arrivals that are added meanwhile
        try:
            for what in arriving:
                what.arrive()
        finally:
            del self._due[due]
            if rest := list(arriving):  # one has raised an error; the others still arrive
                self._due[due] = rest
                heapq.heappush(self._times, due)

    def __repr__(self) -> str:
        return f"<Agenda of {sum(map(len, self._due.values()))}>"
