"""Stops the site of a course before a masked sum is nearly its own update. A script's gate does the same."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from p2pfl.errors import PolicyError
from p2pfl.sums.cover import MOST_SHARE

__all__ = ["ShareStop"]


class ShareStop:
    """Ends a site's run from within a handler, whose own error would only keep the site out of one sum."""

    def __init__(self) -> None:
        self._refusal: PolicyError | None = None
        self._run: asyncio.Timeout | None = None

    def check(self, share: float) -> None:
        """Raise PolicyError, and end the run, if the site's share of a sum's weight is too large."""
        if share < MOST_SHARE:
            return
        self._refusal = PolicyError(
            f"this site has at least {int(100 * share)} % of the rows in a masked sum, which would nearly show its "
            "update; set course.weights to 'equal', or allow it with --unequal-sums",
            ("unequal_sums",),
        )
        if self._run is not None and not self._run.expired():
            self._run.reschedule(0)
        raise self._refusal

    @asynccontextmanager
    async def guarding(self) -> AsyncIterator[None]:
        """The block that runs the site's roles. A refusal cancels it, and is raised in its place."""
        try:
            async with asyncio.timeout(None) as self._run:
                yield
        except TimeoutError:
            if self._refusal is None:
                raise
            raise self._refusal from None
        finally:
            self._run = None
