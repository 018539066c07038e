"""Records which seats never finish a training, so that their run does not count as a success."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from p2pfl.compute.around import Watched
from p2pfl.compute.job import Compute, FitJob, Job
from p2pfl.compute.worker_pool import WorkerMistake, WorkersBroken

__all__ = ["Attempts"]


class Attempts:
    """Records for some seats whether any of their trainings has succeeded."""

    def __init__(self) -> None:
        self._trained: set[int] = set()
        self._failures: dict[int, str] = {}
        self.broken = ""
        """The error of the latest training, if its workers were the cause. A run that ends so has failed."""
        self.failed: Callable[[int, Exception], object] = lambda seat, error: None
        """Is called with the seat and the error of each training that fails."""

    @property
    def hopeless(self) -> dict[int, str]:
        """The seats whose trainings have all failed, with the last error of each."""
        return {seat: reason for seat, reason in sorted(self._failures.items()) if seat not in self._trained}

    @property
    def has_failed(self) -> bool:
        """Whether any training has failed."""
        return bool(self._failures)

    def on(self, seat: int, compute: Compute) -> Compute:
        """Wrap a compute, to record the trainings of this seat."""
        return Watched(compute, partial(self._note, seat))

    async def _note(self, seat: int, done: Sequence[tuple[Job[Any], Any]]) -> None:
        for job, result in done:
            if not isinstance(job, FitJob):
                continue
            self.broken = str(result) if isinstance(result, WorkersBroken) else ""
            if isinstance(result, Exception):
                self._failures[seat] = f"{type(result).__name__}: {result}"
                self.failed(seat, result.__cause__ if isinstance(result.__cause__, WorkerMistake) else result)
            else:
                self._trained.add(seat)

    def __repr__(self) -> str:
        return f"<Attempts of {len(self._trained | self._failures.keys())} seats>"
