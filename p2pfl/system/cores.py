"""Spreads a pass over a large vector across the cores that this process may use.

numpy, libsodium and BLAKE3 let other threads run while they work on a chunk. A pass does all that needs an order, such
as drawing random numbers, while it makes its jobs. So its result does not depend on the number of threads.
"""

import os
import threading
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import copy_context
from functools import cache, partial
from itertools import batched

from p2pfl.system.capacity import available_cpus
from p2pfl.system.offload import HUGE

__all__ = ["Step", "sparing_cores", "spread", "spread_over", "threads_for"]

type Step[ResultT] = Callable[[], ResultT] | ResultT
"""A job on a chunk, which any thread may do at any time, or else a result that only keeps its place among theirs."""

_MOST_THREADS = 8  # the Python between two calls of numpy runs in one thread at a time, which more would only wait for
_BATCH_STEPS = 8  # they take a millisecond or two, beside which waking a thread costs little
_BATCHES_AHEAD = 2  # for each thread, so that it finds another while the caller is busy with a result

_shares: list[float] = []  # of the open blocks of `sparing_cores`


@contextmanager
def sparing_cores(share: float) -> Iterator[None]:
    """Let the passes of this process that begin during the block take only this share of its threads, or one."""
    _shares.append(share)
    try:
        yield
    finally:
        _shares.remove(share)


def threads_for(numel: int) -> int:
    """The threads for a pass over so many numbers, with that of its caller."""
    if numel < HUGE:
        return 1
    threads = available_cpus()
    given = os.environ.get("OMP_NUM_THREADS", "").partition(",")[0].strip()  # further numbers are for nested threads
    if given.isdecimal():
        threads = min(threads, int(given))
    return max(1, min(int(threads * min(_shares, default=1)), _MOST_THREADS))


def spread[ResultT](numel: int, steps: Iterable[Step[ResultT]]) -> Iterator[ResultT]:
    """The results of the steps of a pass over `numel` numbers, or their first error, in the order of the steps.

    A result comes only when all steps up to it are done. If the caller stops early, jobs that have begun run on.
    """
    threads = threads_for(numel)
    return map(_result_of, steps) if threads == 1 else _spread(threads, steps)


def spread_over[PartT, ResultT](
    numel: int, work: Callable[[PartT], ResultT], parts: Iterable[PartT]
) -> Iterator[ResultT]:
    """`spread` with the same job for each part."""
    steps: Iterable[Step[ResultT]] = (partial(work, part) for part in parts)
    return spread(numel, steps)


def _result_of[ResultT](step: Step[ResultT]) -> ResultT:
    return step() if callable(step) else step


class _Batch[ResultT]:
    """Consecutive steps. The first thread that claims them does them."""

    def __init__(self, steps: Iterable[Step[ResultT]]) -> None:
        self.results: Future[list[ResultT]] = Future()
        self._steps = steps
        self._claim = threading.Lock()

    def claim(self) -> Iterable[Step[ResultT]]:
        """The steps, for the first caller only. The batch drops them, since it may lie in a queue for a while."""
        with self._claim:
            steps = self._steps
            self._steps = ()
        return steps

    def run(self) -> None:
        if steps := self.claim():
            try:
                self.results.set_result([_result_of(step) for step in steps])
            except BaseException as error:  # noqa: BLE001 - the pass raises it in its turn
                self.results.set_exception(error)


def _spread[ResultT](threads: int, steps: Iterable[Step[ResultT]]) -> Generator[ResultT]:
    helpers = _helpers(os.getpid(), threads - 1)
    batches: deque[_Batch[ResultT]] = deque()
    try:
        for some in batched(steps, _BATCH_STEPS, strict=False):
            batches.append(_Batch(some))
            helpers.submit(copy_context().run, batches[-1].run)  # the context has numpy's `errstate`
            if len(batches) >= _BATCHES_AHEAD * threads:
                yield from _oldest_results(batches)
        while batches:
            yield from _oldest_results(batches)
    finally:
        for batch in batches:
            batch.claim()  # so that no helper begins it


def _oldest_results[ResultT](batches: deque[_Batch[ResultT]]) -> list[ResultT]:
    """The caller works while it waits. So it never waits for a batch that no thread has begun."""
    for batch in batches:
        if batches[0].results.done():
            break
        batch.run()
    return batches.popleft().results.result()


@cache
def _helpers(process: int, count: int) -> ThreadPoolExecutor:
    """All passes share them. A forked child has none of its parent's threads, so each process makes its own."""
    return ThreadPoolExecutor(count, thread_name_prefix="p2pfl-pass")
