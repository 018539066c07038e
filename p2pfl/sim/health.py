"""The health of a simulated host. A sick one still answers, but its training or its arithmetic goes wrong."""

import asyncio
from typing import Literal

__all__ = ["Health", "Symptom"]

Symptom = Literal["raise", "hang", "crawl", "nan", "slice"]


class Health:
    """The symptoms of one host. They outlast restarts of its node, and several faults may cause the same one."""

    def __init__(self) -> None:
        self._symptoms: list[Symptom] = []
        self._cured = asyncio.Event()

    def has(self, symptom: Symptom) -> bool:
        """Whether the host has this symptom now."""
        return symptom in self._symptoms

    def fall_ill(self, symptom: Symptom) -> None:
        """Add a cause of a symptom."""
        self._symptoms.append(symptom)

    def cure(self, symptom: Symptom) -> None:
        """Remove one cause of a symptom."""
        self._symptoms.remove(symptom)
        self._cured.set()

    async def rid_of(self, symptom: Symptom) -> None:
        """Wait until the host does not have this symptom."""
        while self.has(symptom):
            self._cured.clear()
            await self._cured.wait()

    def __repr__(self) -> str:
        return f"<Health: {', '.join(self._symptoms) or 'well'}>"
