"""An event loop whose clock jumps to the next timer when nothing is ready.

`asyncio.sleep`, `asyncio.timeout` and `loop.call_later` work as usual, but waiting for an hour takes no real time, and
the same program always runs in the same order. The class extends the selector loop of the standard library, because
uvloop does not allow another clock.
"""

import asyncio
import gc
import math
import selectors
import time
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import Context
from functools import partial
from typing import Any, cast

from p2pfl.errors import CourseError, UserError
from p2pfl.system.cores import sparing_cores
from p2pfl.system.frames import place_of

__all__ = ["Stalled", "VirtualLoop", "run_virtual"]

_RESOLUTION = time.get_clock_info("monotonic").resolution  # asyncio runs timers early by up to this time
_MAX_NAMED = 5  # tasks in the message of Stalled


class Stalled(CourseError):
    """The simulation can never continue: every task waits, no timer is set, and nothing is being computed."""


class _Jump(selectors.DefaultSelector):
    """A selector that moves the virtual clock instead of waiting for a timer. It really waits only for threads."""

    def __init__(self, loop: VirtualLoop) -> None:
        super().__init__()
        self._loop = loop

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """Do the first of these that is possible: run callbacks, hand over a thread's result, or move the clock.

        asyncio passes 0 if a callback is ready, the time until its next timer if none is, and None without a timer.
        """
        # Callbacks come first. Whatever they start at this virtual time must precede all that comes from outside.
        if timeout is not None and timeout <= 0:
            self._loop.advance(0.0)  # even this can make a timer due; see there
            return []
        # A thread's result is handed over only now that nothing else can run, and only one at a time. So its place in
        # the order of events does not depend on how quick the thread was.
        if self._loop.take_turn():
            return []
        # The clock stands still while a thread computes, or timeouts would depend on the speed of the host. The end of
        # this real wait is `VirtualLoop._job_ended`, whose `call_soon_threadsafe` writes to the loop's own pipe.
        if self._loop.computing:
            return super().select(None)
        # Real sockets and signals are polled before the clock moves. Mostly there is only the loop's own pipe, and the
        # system call is saved: the pipe then brings nothing, since other threads queue their calls themselves.
        quiet = timeout is not None and len(self.get_map()) == 1 and not self._loop.handles_signals
        if not quiet:
            ready = super().select(0)
            if ready:
                return ready
        # The callbacks of `when_idle` belong to the present time, and may wake a task that would seem stalled.
        has_scheduled = self._loop.idle()
        if has_scheduled:
            return []
        if timeout is None:
            raise Stalled(f"all tasks wait, and nothing can wake them: {self._loop.who_waits()}")
        self._loop.advance(timeout)
        return []


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop on virtual time. `computing` counts jobs on other threads; the clock stands still during them."""

    is_virtual = True
    """Tells roles that no person will intervene, however long they wait."""
    _ready: deque[asyncio.Handle]  # private attributes of asyncio's loop, like the next three
    _closed: bool
    _debug: bool
    _signal_handlers: dict[int, asyncio.Handle]

    def __init__(self, start: float = 0.0) -> None:
        """`start`: the initial virtual time in seconds."""
        self._now = start
        self._threads: Executor | None = None  # the default executor, once there is one
        # For each call of `in_turn`, in their order: the future of the thread, and the one that its caller awaits.
        self._turns: deque[tuple[asyncio.Future[Any], asyncio.Future[Any]]] = deque()
        self._idle_calls: list[Callable[[], object]] = []
        self.computing = 0
        super().__init__(_Jump(self))

    def run_forever(self) -> None:
        """Simulated nodes work at the same time already, so none spreads a pass over further threads."""
        with sparing_cores(0):
            super().run_forever()

    def time(self) -> float:
        """The virtual time in seconds."""
        return self._now

    @property
    def handles_signals(self) -> bool:
        """Whether `add_signal_handler` was used."""
        return bool(self._signal_handlers)

    def call_soon(  # type: ignore[override]  # typeshed spells it with TypeVarTuple
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        """Schedule a callback like asyncio, but with fewer function calls: waking one client needs it thirty times."""
        # Only these two cases need asyncio's checks.
        if self._debug or self._closed:
            return super().call_soon(callback, *args, context=context)
        handle = asyncio.Handle(callback, args, self, context)
        self._ready.append(handle)
        return handle

    def call_at(  # type: ignore[override]  # typeshed spells it with TypeVarTuple
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """Schedule a callback like asyncio. The clock has reached `when` by the time that it runs."""
        return super().call_at(when, self._ring, when, callback, args, context=context)

    def _ring(self, when: float, callback: Callable[..., object], args: tuple[Any, ...]) -> None:
        # asyncio runs a timer a rounding error early. A real clock then moves on by itself, but this one would not.
        self._now = max(self._now, when)
        callback(*args)

    def advance(self, seconds: float) -> None:
        """Move the clock forward. The selector calls this. In a coroutine, it simulates a blocked event loop."""
        self._now += seconds
        # asyncio runs the timers that lie before the time plus its resolution. After some virtual months, floats are
        # too coarse for that sum, and a timer at exactly this time would never run. So the clock moves one float on.
        if self._now + _RESOLUTION == self._now:
            self._now = math.nextafter(self._now, math.inf)

    def when_idle(self, callback: Callable[[], object]) -> None:
        """Schedule a callback for when the loop is idle, before the clock moves forward."""
        self._idle_calls.append(callback)

    def idle(self) -> bool:
        """Schedule the callbacks of `when_idle`. Returns whether there were any. The selector calls this."""
        calls = self._idle_calls
        self._idle_calls = []
        for callback in calls:
            self.call_soon(callback)
        return bool(calls)

    def set_default_executor(self, executor: ThreadPoolExecutor) -> None:  # type: ignore[override]  # typeshed: Any
        """Set the default executor, as in asyncio."""
        super().set_default_executor(executor)
        self._threads = executor

    async def shutdown_default_executor(self, *args: Any) -> None:
        """Shut the default executor down, as in asyncio. The clock stands still, because a thread does this."""
        self.computing += 1
        try:
            await super().shutdown_default_executor(*args)
        finally:
            self.computing -= 1

    def run_in_executor[ResultT](  # type: ignore[override]  # typeshed spells it with TypeVarTuple
        self, executor: Executor | None, func: Callable[..., ResultT], *args: Any
    ) -> asyncio.Future[ResultT]:
        """Run a function on another thread.

        The clock stands still until it ends, even if its result is no longer needed.

        Results of the default executor arrive in the order of these calls, each when the loop is idle. Threads end in
        any order, but a simulation must be reproducible.
        """
        if executor is None and self._threads is None:
            self.set_default_executor(ThreadPoolExecutor(thread_name_prefix="asyncio"))
        job = cast("Executor", executor or self._threads).submit(func, *args)
        self.computing += 1
        future = asyncio.wrap_future(job, loop=self)
        job.add_done_callback(self._job_ended)  # after the callback of `future`, so that `future` is done first
        if executor is not None:
            return future
        return self.in_turn(future)

    def in_turn[ResultT](self, future: asyncio.Future[ResultT]) -> asyncio.Future[ResultT]:
        """Return a future with the result of `future`. Such futures finish in the order of these calls, when idle."""
        turn: asyncio.Future[ResultT] = self.create_future()
        # This cancels `future` if `turn` is cancelled; otherwise it is done already.
        turn.add_done_callback(lambda _: future.cancel())
        self._turns.append((future, turn))
        return turn

    def take_turn(self) -> bool:
        """Finish the next future of `in_turn`, if its thread is done.

        Returns whether it was. The selector calls this.
        """
        at = 0
        while at < len(self._turns) and not self._turns[at][0].done():
            if self.computing:
                return False  # this one is next, and its thread still runs
            at += 1  # no thread runs, so this one depends on a later result
        if at == len(self._turns):
            return False
        future, turn = self._turns[at]
        del self._turns[at]
        if turn.done():  # its caller has cancelled it
            return True
        if future.cancelled():
            turn.cancel()
        elif (error := future.exception()) is not None:
            turn.set_exception(error)
        else:
            turn.set_result(future.result())
        return True

    def _job_ended(self, _: object) -> None:
        """Report the end of a job. This runs on the job's thread, and only the loop's may change `computing`."""
        with suppress(RuntimeError):  # the loop may have been closed meanwhile
            self.call_soon_threadsafe(self._computed)

    def _computed(self) -> None:
        self.computing -= 1

    def who_waits(self) -> str:
        """Describe the running tasks, with the line of code where each waits."""
        places = sorted(place_of(task) for task in asyncio.all_tasks(self))
        named = ", ".join(places[:_MAX_NAMED])
        if len(places) > _MAX_NAMED:
            return f"{named} and {len(places) - _MAX_NAMED} more"
        return named or "this loop"


def run_virtual[ResultT](work: Coroutine[Any, Any, ResultT], start: float = 0.0) -> ResultT:
    """Run a coroutine on a new VirtualLoop whose clock begins at `start` seconds, like `asyncio.run`.

    Raises Stalled if it would wait for ever, and UserError if an event loop is running already, as in a notebook.
    """
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        pass
    else:
        work.close()  # or Python would also warn that it was never awaited
        raise UserError(
            "an event loop is running here already, but a simulation needs its own; in a notebook or a coroutine, "
            "write `await asyncio.to_thread(simulate, setup)`"
        )
    with _rare_collections(), asyncio.Runner(loop_factory=partial(VirtualLoop, start)) as runner:
        try:
            return runner.run(work)
        except Stalled:
            with suppress(Stalled):  # so that the cancelled tasks can end
                runner.get_loop().run_until_complete(asyncio.sleep(0))
            raise


@contextmanager
def _rare_collections() -> Iterator[None]:
    """Make garbage collection rare during the block.

    A simulation has up to millions of objects that live to its end. Searching them for cycles again and again would
    double the cost of a message. Nearly all other objects are freed by reference counting.
    """
    before = gc.get_threshold()
    gc.set_threshold(5_000_000, 50, 100)  # more objects than 10,000 gossip nodes use at the same time
    try:
        yield
    finally:
        gc.set_threshold(*before)
