"""Runs the members of a function one at a time. Each has a thread, and the event loop stands still while that runs.

So a run repeats exactly, and a script's own code takes no virtual time.
"""

import asyncio
import ctypes
import math
import os
import queue
import threading
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterator
from concurrent.futures import Executor, Future, ProcessPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import Context, ContextVar, copy_context
from typing import Any

from p2pfl.errors import UserError
from p2pfl.script.simulation.deadlines import NewDeadlines
from p2pfl.sim.loop import VirtualLoop

__all__ = ["LOOK_SECONDS", "Killed", "ScriptLoop", "ScriptThread", "awaited", "outside_of_script"]

_SCRIPT: ContextVar[ScriptThread | None] = ContextVar("script", default=None)  # None in the tasks of its node
LOOK_SECONDS = 0.2  # between two looks for Ctrl-C, while a script computes


class Killed(BaseException):
    """Ends the script of a simulated member: in an outage, after another member's error, or after Ctrl-C."""


class ScriptLoop(VirtualLoop):
    """Gives each step of a script's tasks the state of that script's process."""

    _scheduled: list[asyncio.TimerHandle]  # asyncio's private heap

    def __init__(self, stop: threading.Event) -> None:
        """`stop`: any thread may set it, to end the simulation early."""
        super().__init__()
        self.stop_asked = stop
        self.interrupted: asyncio.Future[None] = self.create_future()
        """Done soon after `stop` is set."""
        self.before_jump: Callable[[float], bool] = lambda _: False
        """Gets the time of the next timer before the clock moves there. If it returns True, the loop looks again."""
        self.new_deadlines = NewDeadlines()
        self.set_task_factory(_new_task)

    def call_at(  # type: ignore[override]  # typeshed spells it with TypeVarTuple
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        timer = super().call_at(when, callback, *args, context=context)
        self.new_deadlines.note(callback, timer, self.time())
        return timer

    def idle(self) -> bool:
        return super().idle() or self.before_jump(self._scheduled[0].when() if self._scheduled else math.inf)

    def take_turn(self) -> bool:
        if self.stop_asked.is_set() and not self.interrupted.done():
            self.interrupted.set_result(None)
            return True
        return super().take_turn()

    def run_in_executor[ResultT](  # type: ignore[override]  # typeshed spells it with TypeVarTuple
        self, executor: Executor | None, func: Callable[..., ResultT], *args: Any
    ) -> asyncio.Future[ResultT]:
        """Run the function on the loop's own thread. On another one, it would draw from any member's generators."""
        if isinstance(executor, ProcessPoolExecutor):
            return super().run_in_executor(executor, func, *args)
        future: asyncio.Future[ResultT] = self.create_future()
        self.call_soon(_call_into, future, func, args)
        return future


def _call_into[ResultT](
    future: asyncio.Future[ResultT], function: Callable[..., ResultT], args: tuple[Any, ...]
) -> None:
    if future.cancelled():
        return
    if (script := _SCRIPT.get()) is not None:
        script.activate()
    try:
        future.set_result(function(*args))
    except (Exception, SystemExit, Killed) as error:  # noqa: BLE001 - its caller raises it
        future.set_exception(error)


def _new_task(loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> asyncio.Task[Any]:
    context = options.get("context")
    script = _SCRIPT.get() if context is None else context.get(_SCRIPT)
    if script is None:
        return asyncio.Task(work, loop=loop, **options)
    task: asyncio.Task[Any] = asyncio.Task(_Activating(work, script), loop=loop, **options)
    script.tasks[task] = None
    task.add_done_callback(script.tasks.pop)
    return task


class _Activating(Coroutine[Any, Any, Any]):
    """A coroutine of a script, whose process is activated before each step."""

    def __init__(self, work: Coroutine[Any, Any, Any], script: ScriptThread) -> None:
        self._work = work
        self._script = script

    def send(self, value: Any) -> Any:
        self._script.activate()
        return self._work.send(value)

    def throw(self, *error: Any) -> Any:
        self._script.activate()
        return self._work.throw(*error)

    def close(self) -> None:
        self._work.close()

    def __await__(self) -> Generator[Any, Any, Any]:
        return self._work.__await__()


@contextmanager
def outside_of_script() -> Iterator[None]:
    """The tasks that are made during the block need no script's process, which spares a swap for each message."""
    token = _SCRIPT.set(None)
    try:
        yield
    finally:
        _SCRIPT.reset(token)


class ScriptThread:
    """One start of a member's script. It is the `GroupThread` of the script's blocking groups."""

    def __init__(self, name: str, activate: Callable[[], None]) -> None:
        """`activate`: gives the process the state of this script."""
        self.activate = activate
        self.loop = asyncio.get_running_loop()
        self.is_killed = False
        self.tasks: dict[asyncio.Task[Any], None] = {}
        """Those that the script has begun, in order."""
        self._thread = threading.Thread(target=self._run_script, name=name, daemon=True)
        self._process = os.getpid()
        self._script: Callable[[], object]
        self._outcome: Future[Any] = Future()
        self._asked: queue.SimpleQueue[Callable[[], Awaitable[Any]] | None] = queue.SimpleQueue()  # None: its end
        self._answers: queue.SimpleQueue[Future[Any]] = queue.SimpleQueue()

    # -- on the event loop -------------------------------------------------------------------------------------------

    async def serve(self, script: Callable[[], object]) -> Future[Any]:
        """Run the script, and return its result or its error. A cancellation kills it, and waits for its clean-up."""
        in_script = copy_context()
        in_script.run(_SCRIPT.set, self)
        self._script = lambda: in_script.copy().run(script)
        self.activate()
        self._thread.start()
        while (work := self._next_work()) is not None:
            answer: Future[Any] = Future()
            await self._through(asyncio.create_task(self._answer(work, answer), context=in_script.copy()))
            if not answer.done():
                answer.set_exception(Killed())
            self.activate()
            self._answers.put(answer)
        self._thread.join()
        for task in tuple(self.tasks):  # as `asyncio.run` does at its end
            task.cancel()
            await self._through(task)
        outcome, self._outcome = self._outcome, Future()  # an error holds the script's frames, and so its tensors
        self._outcome.set_result(None)
        return outcome

    async def _through(self, task: asyncio.Task[Any]) -> None:
        while not task.done():
            try:
                await asyncio.wait([task])
            except asyncio.CancelledError:
                self.is_killed = True
                task.cancel()

    async def _answer(self, work: Callable[[], Awaitable[Any]], answer: Future[Any]) -> None:
        try:
            answer.set_result(await work())
        except BaseException as error:  # noqa: BLE001 - the script raises it; a SystemExit would end the loop
            answer.set_exception(Killed() if self.is_killed else error)

    def _next_work(self) -> Callable[[], Awaitable[Any]] | None:
        """Block the loop until the script needs it. Ctrl-C does not wait for the end of a long training."""
        loop = asyncio.get_running_loop()
        assert isinstance(loop, ScriptLoop), "only that loop activates a script's process"
        while True:
            with suppress(queue.Empty):
                return self._asked.get(timeout=LOOK_SECONDS)
            if loop.stop_asked.is_set() and not self.is_killed:
                self.is_killed = True
                thread = ctypes.c_ulong(self._thread.ident or 0)
                ctypes.pythonapi.PyThreadState_SetAsyncExc(thread, ctypes.py_object(Killed))

    # -- on the script's thread --------------------------------------------------------------------------------------

    @property
    def is_current(self) -> bool:
        """Whether the caller runs on this thread, and not in a child that the script has forked."""
        return threading.current_thread() is self._thread and os.getpid() == self._process

    def _run_script(self) -> None:
        try:
            self._outcome.set_result(self._script())
        except BaseException as error:  # noqa: BLE001 - the simulation reports it
            self._outcome.set_exception(error)
        finally:
            self._asked.put(None)

    def run[ResultT](self, work: Callable[[], Awaitable[ResultT]]) -> ResultT:
        """Let the loop and the other scripts run until `work()` has ended. Raises Killed."""
        if self._outcome.done():  # as when a trainer leaves its group at the exit of Python
            return asyncio.run(awaited(work))
        if not self.is_current:
            raise UserError("a Group cannot be simulated in another thread than the script's; use `p2pfl launch`")
        self._asked.put(work)
        result: ResultT = self._answers.get().result()
        return result

    def call[ResultT](self, function: Callable[[], ResultT]) -> ResultT:
        """Call a function on the event loop. No virtual time passes."""
        if not self.is_current:  # no other script runs meanwhile
            return function()

        async def work() -> ResultT:
            return function()

        return self.run(work)

    def stop(self) -> None:
        """The loop belongs to the simulation, and goes on."""


async def awaited[ResultT](work: Callable[[], Awaitable[ResultT]]) -> ResultT:
    """Call `work` on the event loop, and wait for its result."""
    return await work()
