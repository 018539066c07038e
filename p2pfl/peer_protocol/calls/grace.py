"""The time for which a run waits for sites that have left, in every topology."""

import asyncio
import math

__all__ = ["GRACE_SECONDS", "Grace"]

GRACE_SECONDS = 60.0
"""The time for members that have left to come back, as in an upgrade, before the rest gives up."""


class Grace:
    """A period that runs while a condition holds without a break."""

    def __init__(self) -> None:
        self.end = math.inf
        """On the event loop's clock."""
        self._since = math.inf

    def is_over(self, holds: bool, patience: float) -> bool:
        """Note whether the condition holds now. `patience` lengthens the period."""
        now = asyncio.get_running_loop().time()
        self._since = min(self._since, now) if holds else math.inf
        self.end = self._since + max(GRACE_SECONDS, patience)
        return now >= self.end
