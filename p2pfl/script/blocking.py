"""The parts of `BlockingGroup`, for a program without asyncio: the thread of its node, and its rounds."""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import suppress

from p2pfl.errors import UserError
from p2pfl.script.loop.rounds import GroupRound, GroupRounds
from p2pfl.script.places.simulated import GroupThread

__all__ = ["BlockingRound", "BlockingRounds", "LoopThread"]

_LOOK_SECONDS = 0.5  # on Windows, only a wait with a time-out lets Ctrl-C through


class LoopThread:
    """An event loop in a thread of its own."""

    def __init__(
        self, name: str = "p2pfl group", new_loop: Callable[[], asyncio.AbstractEventLoop] | None = None
    ) -> None:
        self._began = Future[tuple[asyncio.AbstractEventLoop, asyncio.Event]]()
        self._thread = threading.Thread(target=self._serve, args=(new_loop,), name=name, daemon=True)
        self._thread.start()
        self.loop, self._stopping = self._began.result()

    def _serve(self, new_loop: Callable[[], asyncio.AbstractEventLoop] | None) -> None:
        async def serve() -> None:
            stopping = asyncio.Event()
            self._began.set_result((asyncio.get_running_loop(), stopping))
            await stopping.wait()

        try:
            with asyncio.Runner(loop_factory=new_loop) as runner:
                runner.run(serve())
        except BaseException as error:
            if self._began.done():
                raise
            self._began.set_exception(error)

    def run[ResultT](self, work: Callable[[], Awaitable[ResultT]]) -> ResultT:
        """Await `work()` in the loop. Ctrl-C at any moment cancels it, and is raised once it has ended."""
        if not self._thread.is_alive():
            raise UserError("the group has been left; call it within `with Group(...) as group:`")
        if threading.current_thread() is self._thread:
            raise UserError("a handler cannot wait for a call of this group; make the call in your own loop")
        started = Future[asyncio.Task[ResultT]]()
        ended = threading.Event()

        async def working() -> ResultT:
            return await work()

        def start() -> None:
            task = self.loop.create_task(working())
            task.add_done_callback(lambda _: ended.set())
            started.set_result(task)

        def cancel() -> None:
            if started.done():
                started.result().cancel()
            else:
                ended.set()

        try:
            self.loop.call_soon_threadsafe(start)
            while not ended.wait(_LOOK_SECONDS):
                pass
        except BaseException:
            self.loop.call_soon_threadsafe(cancel)
            ended.wait()
            raise
        return started.result().result()

    def call[ResultT](self, function: Callable[[], ResultT]) -> ResultT:
        """Call a function in the loop, or here once that has ended."""
        if not self._thread.is_alive() or threading.current_thread() is self._thread:
            return function()

        async def work() -> ResultT:
            return function()

        return self.run(work)

    def stop(self) -> None:
        """End the loop, and wait for its thread."""
        self.end()
        self.join()

    def soon(self, function: Callable[[], object]) -> None:
        """Call a function in the loop without waiting for it, unless the loop has ended."""
        with suppress(RuntimeError):
            self.loop.call_soon_threadsafe(function)

    def end(self) -> None:
        self.soon(self._stopping.set)

    def join(self) -> None:
        self._thread.join()


class BlockingRound[TreeT]:
    """See `GroupRound`."""

    def __init__(self, round: GroupRound[TreeT], thread: GroupThread) -> None:
        self.number = round.number
        self._round = round
        self._thread = thread

    @property
    def counted(self) -> bool:
        return self._round.counted

    @property
    def skipped(self) -> bool:
        return self._round.skipped

    @property
    def has_mean(self) -> bool:
        return self._round.has_mean

    @property
    def state(self) -> TreeT:
        return self._round.state

    @state.setter
    def state(self, tree: TreeT) -> None:
        self._round.state = tree

    def average(self, weight: float = 1) -> None:
        self._thread.run(lambda: self._round.average(weight))

    def keep(self) -> None:
        self._thread.run(self._round.keep)

    def __repr__(self) -> str:
        return repr(self._round)


class BlockingRounds[TreeT]:
    """See `GroupRounds`."""

    def __init__(self, rounds: GroupRounds[TreeT], thread: GroupThread) -> None:
        self._rounds = rounds
        self._thread = thread

    @property
    def state(self) -> TreeT:
        return self._rounds.state

    def __len__(self) -> int:
        return len(self._rounds)

    def __bool__(self) -> bool:
        return bool(self._rounds)

    def __iter__(self) -> Iterator[BlockingRound[TreeT]]:
        self._rounds.claim_steps()
        try:
            while (round := self._thread.run(self._rounds.advance)) is not None:
                yield BlockingRound(round, self._thread)
        finally:
            self._thread.call(self._rounds.drop)
