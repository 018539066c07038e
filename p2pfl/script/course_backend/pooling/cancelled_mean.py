"""Keeps a script in step with the others after it has cancelled `round.average`, as by `asyncio.timeout`."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace

from p2pfl.script.course_backend.pooling.reporter import ProgressReporter
from p2pfl.script.course_backend.run.messages import ScriptStage

__all__ = ["CancelledMean"]


class CancelledMean:
    """Has the rest of that call, which the script's next call or round awaits first.

    Only the outcome of a mean tells where the others go on, since it may be lost or deferred.
    """

    def __init__(self, report: ProgressReporter) -> None:
        self.rest: Callable[[], Awaitable[object]] | None = None
        self._report = report

    @contextmanager
    def resumed_by(self, rest: Callable[[], Awaitable[object]]) -> Iterator[None]:
        """Keep `rest` if the block is cancelled, unless an inner block has come further."""
        try:
            yield
        except asyncio.CancelledError:
            place = self._report.place
            if place.stage is ScriptStage.LOOP:  # Another task may have left the loop.
                self.rest = self.rest or rest
                # The others' calls after the mean wait only for a script that has got there.
                self._report.move_to(replace(place.half, is_after_mean=True))
            raise

    def forget(self) -> None:
        """The loop has ended, so no call awaits the rest."""
        self.rest = None

    async def resume(self) -> None:
        """Wait for the outcome of a cancelled mean, if there is one. The script's model stays as it is."""
        rest = self.rest
        self.rest = None
        if rest is not None:
            with self.resumed_by(rest):
                await rest()
