"""Threads that do not keep a process from ending. This module does not need torch."""

import multiprocessing
import queue
import re
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, Future
from contextlib import contextmanager, suppress
from functools import partial
from multiprocessing import resource_tracker, spawn
from multiprocessing.context import SpawnContext
from pathlib import Path
from typing import Any

__all__ = ["Daemons", "allow_children", "spawning"]


_starting = threading.RLock()


class Daemons(Executor):
    """Daemon threads, unlike ThreadPoolExecutor: a stopping process need not wait for the end of a training."""

    def __init__(self, workers: int) -> None:
        self._work: queue.SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None] = queue.SimpleQueue()
        self._closed = False
        self.threads = [
            threading.Thread(target=self._serve, name=f"p2pfl compute {number}", daemon=True)
            for number in range(workers)
        ]
        for thread in self.threads:
            thread.start()

    def submit[**P, ResultT](self, fn: Callable[P, ResultT], /, *args: P.args, **kwargs: P.kwargs) -> Future[ResultT]:
        if self._closed:
            raise RuntimeError("this compute has been closed")
        future: Future[ResultT] = Future()
        self._work.put((future, partial(fn, *args, **kwargs)))
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Accept no more calls. Submitted calls still run."""
        if not self._closed:
            self._closed = True
            for _ in self.threads:
                self._work.put(None)
        if wait:
            for thread in self.threads:
                thread.join()

    def _serve(self) -> None:
        while self._serve_one():
            pass

    def _serve_one(self) -> bool:
        """Run one call. It is a separate function, so that an idle worker does not keep the tensors of its last job."""
        work = self._work.get()
        if work is None:
            return False
        future, call = work
        if future.set_running_or_notify_cancel():
            try:
                result = call()
            except BaseException as error:  # noqa: BLE001 - passed on to the caller that awaits the job
                future.set_exception(error)
            else:
                future.set_result(result)
        return True


@contextmanager
def spawning() -> Iterator[SpawnContext]:
    """Start worker processes in this block. They are new interpreters, which begin with Ctrl-C blocked.

    A fork would wait forever for the threads of a library that its parent has used, such as polars. And a terminal
    sends Ctrl-C to all processes, but only the parent is to answer it.

    A worker imports the main script only if that has a `__main__` guard. Otherwise it would run the program again.
    """
    resource_tracker.ensure_running()  # its start would change the mask
    with _starting:
        usual = spawn.get_preparation_data

        def without_main(name: str) -> dict[str, Any]:
            return {key: value for key, value in usual(name).items() if not key.startswith("init_main_from")}

        before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
        try:
            spawn.get_preparation_data = usual if _main_is_guarded() else without_main  # there is no option for this
            yield multiprocessing.get_context("spawn")
        finally:
            spawn.get_preparation_data = usual
            signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _main_is_guarded() -> bool:
    with suppress(OSError):  # a prompt, a notebook or a pipe has no file
        source = Path(getattr(sys.modules["__main__"], "__file__", None) or "").read_bytes()
        return re.search(rb"""(?m)^[^#\n]*["']__main__["']""", source) is not None
    return False


def allow_children() -> None:
    """Let a worker process start processes, such as those of a DataLoader. Its parent still ends it as a daemon."""
    multiprocessing.current_process().daemon = False
