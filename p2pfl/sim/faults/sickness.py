"""Faults of hosts that are sick rather than dead: bad training, wrong arithmetic, a full disk, a lost folder.

Some of them last far longer than the course, so the others must get on without the sick host.
"""

import asyncio
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfl.compute.around import ComputeDecorator
from p2pfl.sim.faults.nemesis import Crash, Draw, Fault, FullDisk, Ground
from p2pfl.sim.health import Health, Symptom
from p2pfl.sim.world import World

if TYPE_CHECKING:
    from p2pfl.compute.job import Compute, Job
    from p2pfl.sums.sliced.recipe import Addend
    from p2pfl.sums.vectors import Vector

__all__ = [
    "LASTING_SECONDS", "RESTARTS", "SICKNESS", "WRONG_SLICES", "HostRestart", "LostFolder", "Sick", "SickCompute",
    "miscounting",
]  # fmt: skip

LASTING_SECONDS = 1200.0
"""The duration of a lasting fault."""
_LASTING = 0.3  # the share of symptoms that last
_OF_THE_LEADER = 0.3  # the share of faults that are aimed at seat 0, which leads first
_CRAWL_SECONDS = 40.0  # that a crawling training takes longer
_HIGH_BIT = 1 << 30  # in a float, it is in the exponent: no rounding error explains the change
_WORDS: Mapping[Symptom, str] = {
    "raise": "the training of seat {} raises",
    "hang": "the training of seat {} hangs",
    "crawl": "the training of seat {} crawls",
    "nan": "the training of seat {} gives NaN",
    "slice": "seat {} adds its slices wrongly",
}


@dataclass(frozen=True, slots=True)
class Sick(Fault):
    """A host has a symptom. It acts on the work that begins meanwhile."""

    seat: int
    symptom: Symptom

    @property
    def what(self) -> str:
        return _WORDS[self.symptom].format(self.seat)

    async def begin(self, world: World) -> None:
        world.health[self.seat].fall_ill(self.symptom)

    async def end(self, world: World) -> None:
        world.health[self.seat].cure(self.symptom)


@dataclass(frozen=True, slots=True)
class HostRestart(Crash):
    """A node is killed, and gets back into its run through the enrolment of a host. So do all others in such a run."""

    @property
    def what(self) -> str:
        return f"seat {self.seat} is killed, and enrols again"


@dataclass(frozen=True, slots=True)
class LostFolder(HostRestart):
    """A node is killed, and restarted without its run folder. It keeps its identity and its privacy ledgers."""

    @property
    def what(self) -> str:
        return f"seat {self.seat} is killed, and enrols again without its folder"

    async def end(self, world: World) -> None:
        if world.down(self.seat):
            world.lose_folder(self.seat)
        await Crash.end(self, world)


class SickCompute(ComputeDecorator):
    """A compute whose trainings have the symptoms of its host."""

    def __init__(self, compute: Compute, health: Health) -> None:
        super().__init__(compute)
        self._health = health

    async def run[ResultT](self, job: Job[ResultT]) -> ResultT:
        from p2pfl.compute.job import ClippedSumJob, FitJob  # noqa: PLC0415 - loads torch

        if not isinstance(job, FitJob | ClippedSumJob):
            return await self._compute.run(job)
        await self._health.rid_of("hang")
        with suppress(TimeoutError):
            async with asyncio.timeout(_CRAWL_SECONDS):
                await self._health.rid_of("crawl")
        if self._health.has("raise"):
            raise MemoryError("a simulated fault")
        is_spoilt = self._health.has("nan")
        result: Any = await self._compute.run(job)
        if is_spoilt:
            result = replace(result, params=result.params * math.nan) if isinstance(job, FitJob) else result * math.nan
        return result

    async def run_all[ResultT](self, jobs: Sequence[Job[ResultT]]) -> list[ResultT | Exception]:
        results: list[ResultT | Exception] = []
        for job in jobs:
            try:
                results.append(await self.run(job))
            except Exception as error:  # noqa: BLE001 - the caller gets it in place of the result
                results.append(error)
        return results


def miscounting(
    combine: Callable[[list[Vector], list[Addend]], Vector], health: Health
) -> Callable[[list[Vector], list[Addend]], Vector]:
    """A `Slicer.combine` whose sums have a wrong bit while the host has that symptom."""

    def combined(parts: list[Vector], addends: list[Addend]) -> Vector:
        total = combine(parts, addends)
        if health.has("slice"):
            total = total.copy()
            total.view(np.uint32)[len(total) // 2] ^= _HIGH_BIT
        return total

    return combined


def _victim(rng: Random, ground: Ground) -> int:
    return 0 if rng.random() < _OF_THE_LEADER else rng.randrange(ground.n)


def _sick(symptom: Symptom, rng: Random, ground: Ground) -> list[Fault]:
    at, until = ground.period(rng)
    return [Sick(at, at + LASTING_SECONDS if rng.random() < _LASTING else until, _victim(rng, ground), symptom)]


def _full(rng: Random, ground: Ground) -> list[Fault]:
    at = ground.moment(rng)
    return [FullDisk(at, at + LASTING_SECONDS, _victim(rng, ground), is_nearly_full=rng.random() < 0.5)]


def _restart(rng: Random, ground: Ground) -> list[Fault]:
    return [HostRestart(*ground.period(rng), _victim(rng, ground))]


def _wipe(rng: Random, ground: Ground) -> list[Fault]:
    seat = _victim(rng, ground)
    kind = HostRestart if seat in ground.servers else LostFolder  # a fixed server without its folder begins another run
    return [kind(*ground.period(rng), seat)]


SICKNESS: Mapping[str, tuple[float, Draw]] = {
    "raise": (3, partial(_sick, "raise")),
    "hang": (3, partial(_sick, "hang")),
    "crawl": (2, partial(_sick, "crawl")),
    "nan": (2, partial(_sick, "nan")),
    "full": (1, _full),
}
"""The further kinds of faults in a course with one server, fixed or elected, and common rounds; see FAULTS."""
RESTARTS: Mapping[str, tuple[float, Draw]] = {"restart": (2, _restart), "wipe": (2, _wipe)}
"""The further kinds of faults in such a course, if it is closed. In an open one, see TURNOVER."""
WRONG_SLICES: Mapping[str, tuple[float, Draw]] = {"slice": (3, partial(_sick, "slice"))}
"""The further kind of fault in a course with an elected leader."""
