"""Collects what the members of a simulated group do: their bytes, their training and their results."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from p2pfl.app.runs.rehearsals import SimulatedSite
from p2pfl.group.status.pooled import MEAN, PooledHistory, PooledNumber, PooledResult
from p2pfl.host.launched import site_name

__all__ = ["GroupRecord", "SiteRecord"]


@dataclass(slots=True)
class SiteRecord:
    """One member, over all starts of its script."""

    index: int
    sent_bytes: int = 0
    training_seconds: float = 0.0
    starts: int = 0
    ended_at: float | None = None
    """The virtual time at which its script has come to its end."""
    result: object = None
    """What its function has returned."""
    first_weight: float | None = None
    """That of its first mean of a model."""
    weights: dict[int, float | None] = field(default_factory=dict)
    """Its weight in each step of its last run; None in a sum."""
    folder: str = ""
    """That of its last run, within the folder of the simulation."""
    reached: tuple[int, int] = (0, 0)
    """The number of that run, and of its last step."""

    @property
    def name(self) -> str:
        return site_name(self.index)


class GroupRecord:
    """All members. A script may make several runs, one after the other."""

    def __init__(self, indices: Sequence[int], on_round: Callable[[float, int], object]) -> None:
        """`on_round`: is called with the virtual time and the number of the means, after each new one."""
        self.sites = [SiteRecord(index) for index in indices]
        self.longest_training = 0.0
        self.progressed_at = 0.0
        """The virtual time at which a member has last got a result."""
        self._on_round = on_round
        self._histories: defaultdict[str, PooledHistory] = defaultdict(PooledHistory)  # by run, in their order
        self._means: dict[tuple[str, int], Sequence[str]] = {}  # the names in each mean of models, by run and step

    @property
    def means(self) -> int:
        return len(self._means)

    @property
    def history(self) -> list[PooledNumber]:
        """That of the last run, from all members."""
        return next(reversed(self._histories.values()), PooledHistory()).numbers()

    def note_step(self, site: SiteRecord, run: str, step: int) -> None:
        """Note that a member has got so far in a run."""
        self._histories.setdefault(run, PooledHistory())
        site.reached = (list(self._histories).index(run) + 1, step)
        self.progressed_at = asyncio.get_running_loop().time()

    def note_result(self, run: str, result: PooledResult) -> None:
        self._histories[run].add(result)
        if MEAN in result.numbers:
            self.note_mean(run, result.step, result.counted)

    def note_mean(self, run: str, step: int, counted: Sequence[str]) -> None:
        if (run, step) not in self._means:
            self._means[run, step] = counted
            self._on_round(asyncio.get_running_loop().time(), self.means)

    def summaries(self) -> list[SimulatedSite]:
        counts = Counter(name for counted in self._means.values() for name in counted)
        return [
            SimulatedSite(
                name=site.name,
                sent_bytes=site.sent_bytes,
                training_seconds=site.training_seconds,
                counted=counts[site.name],
                restarts=max(0, site.starts - 1),
                has_ended=site.ended_at is not None,
            )
            for site in self.sites
        ]
