"""Simulated devices: each job takes the virtual time that the modelled device would need."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from p2pfl.bounds import bounded, check_bounds
from p2pfl.errors import require
from p2pfl.sim.backlog import Backlog
from p2pfl.sim.draws import lognormal, uniform

if TYPE_CHECKING:
    from p2pfl.compute.job import Job

__all__ = ["Device", "DeviceSpec", "speed_of"]


@dataclass(frozen=True, slots=True)
class DeviceSpec:
    """The table [devices] of a course file, used only in simulation."""

    examples_per_second: float = bounded(5000.0, above=0, below=math.inf)
    """Training examples per second on the median device."""
    spread: float = bounded(0.0, least=0, below=math.inf)
    """Standard deviation of the logarithm of the devices' speeds; 0: all devices are equally fast."""
    measured: tuple[float, ...] = ()
    """Measured speeds of real devices, in examples per second. Each simulated device gets a random one of these. They
    replace `examples_per_second` and `spread`."""
    stragglers: float = bounded(0.0, least=0, most=1)
    """Share of devices that are slower by `straggler_factor`."""
    straggler_factor: float = bounded(10.0, above=0, below=math.inf)
    """The factor by which the stragglers are slower."""
    coordinator_examples_per_second: float = bounded(5000.0, above=0, below=math.inf)
    """Examples per second on nodes without training data, such as a server that evaluates. They are never
    stragglers."""

    def __post_init__(self) -> None:
        check_bounds(self, "devices")
        sound = all(0 < speed < math.inf for speed in self.measured)
        require(sound, f"devices.measured is {self.measured}; all speeds must be above 0")


class Device:
    """The compute backend of one simulated node. `backlog` does the work; `spec` gives its virtual duration."""

    parallel = 1

    def __init__(self, spec: DeviceSpec, seed: int, seat: int, backlog: Backlog, *, coordinates: bool = False) -> None:
        if coordinates:
            self.examples_per_second = spec.coordinator_examples_per_second
        else:
            self.examples_per_second = speed_of(spec, seed, seat)
        self._backlog = backlog
        self.busy = 0  # unfinished jobs
        self._closed = False

    async def run[ResultT](self, job: Job[ResultT]) -> ResultT:
        """Run a job. Its result arrives after the time that this device needs."""
        outcome = await self._result(job)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    async def run_all[ResultT](self, jobs: Sequence[Job[ResultT]]) -> list[ResultT | Exception]:
        """Run jobs one after the other. Returns all results when the last job has finished."""
        return [await self._result(job) for job in jobs]

    async def _result[ResultT](self, job: Job[ResultT]) -> ResultT | Exception:
        if self._closed:
            raise RuntimeError("this device has been closed")
        begun = self._backlog.begin(job, job.examples / self.examples_per_second)
        self.busy += 1
        try:
            outcome: ResultT | Exception = await begun.answer
        finally:
            self.busy -= 1
            self._backlog.drop(begun)
        return outcome

    async def close(self) -> None:
        """Accept no more jobs. The backend stays open, because all devices share it."""
        self._closed = True

    def __repr__(self) -> str:
        return f"<Device {self.examples_per_second:.0f} examples/s>"


def speed_of(spec: DeviceSpec, seed: int, seat: int) -> float:
    """The examples per second of a seat that trains."""
    is_straggler = spec.stragglers and uniform(seed, "straggler", seat) < spec.stragglers
    return _speed(spec, seed, seat) / (spec.straggler_factor if is_straggler else 1)


def _speed(spec: DeviceSpec, seed: int, seat: int) -> float:
    if spec.measured:
        return spec.measured[int(uniform(seed, "measured", seat) * len(spec.measured))]
    return spec.examples_per_second * lognormal(spec.spread, seed, "speed", seat)
