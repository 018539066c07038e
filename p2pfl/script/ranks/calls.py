"""The calls of a site with several ranks: all ranks come to each one, rank 0 makes it, and all get its outcome."""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from p2pfl.errors import ConfigError, UserError
from p2pfl.node.events import Event, Note
from p2pfl.node.waits.outlasting import outlast_cancellations
from p2pfl.peer_protocol.status.pooled import PooledHistory, PooledResult
from p2pfl.script.loop.stay import ProcessEntry
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.vectors import Vector

if TYPE_CHECKING:
    from p2pfl.script.ranks.copies import RankCopies
    from p2pfl.script.ranks.job import Ranks

__all__ = ["MemberFacts", "RankCalls", "seen_through"]


class MemberFacts(NamedTuple):
    """Rank 0's knowledge after the last call. All ranks read it from here, so that they take the same branches."""

    id: str = ""
    name: str = ""
    members: tuple[str, ...] = ()
    leader: str | None = None
    step: int = 0
    contributors: tuple[str, ...] = ()
    counted: bool = False
    place: int | str = 0
    """Or the sentence that says why it is unknown, as with `size`."""
    size: int | str = 0


class RankCalls:
    """The ranks talk on other threads, so rank 0's node goes on answering while it waits for them."""

    def __init__(self, ranks: Ranks, entry: ProcessEntry[Any] | None) -> None:
        """`entry`: None on the other ranks."""
        self.ranks = ranks
        self.facts = MemberFacts()
        self.last: tuple[FlatTree[Any], Vector] | None = None
        """This rank's share of the last result."""
        self.history = PooledHistory()
        """Rank 0's, as far as all ranks have got it."""
        self._untold: list[PooledResult | int] | None = None  # the rest and dropped steps, once rank 0 is a member
        self._own_entry = entry
        self._loop = asyncio.get_running_loop()
        self._cancelled: threading.Event | None = None  # during a call
        self._finding: tuple[str, str] | None = None  # the cause and the cure of a stop, during a call

    @property
    def entry(self) -> ProcessEntry[Any]:
        """Read it only within the work of `on_rank_zero`."""
        assert self._own_entry is not None, "only rank 0 works"
        return self._own_entry

    async def together[ResultT](self, call: Callable[[], Coroutine[Any, Any, ResultT]]) -> ResultT:
        """Make a call, which may use `on_rank_zero`. A cancellation waits until all ranks know of it."""
        if self._cancelled is not None:
            raise UserError(
                "another call of this group is under way; await it first, or put both pytrees into one dict"
            )
        self._cancelled = threading.Event()
        try:
            return await seen_through(call(), self._cancelled)
        finally:
            self._cancelled = None
            self._finding = None

    async def on_rank_zero(
        self, call: str, work: Callable[[ProcessEntry[Any]], Awaitable[Any]], weight: float = 1
    ) -> Any:
        """Once all ranks have come, rank 0 does the work. All get its result as JSON keeps it, or its error."""
        assert self._cancelled is not None, "it is called within `together`"
        self._compare(await asyncio.to_thread(self.ranks.exchange, call, weight))
        news = None if self._own_entry is None else Future[Any]()
        task = None if news is None else asyncio.create_task(self._work(work, news))
        try:
            result, facts, pooled = await asyncio.to_thread(self.ranks.outcome, call, news, self._cancelled.is_set)
        finally:
            if task is not None and task.cancel():
                await asyncio.wait([task])
        self.facts = msgspec.convert(facts, MemberFacts)
        for each in msgspec.convert(pooled, list[PooledResult | int]):
            if isinstance(each, int):
                self.history.drop(each)
            else:
                self.history.add(each)
        if self._untold is not None:
            del self._untold[: len(pooled)]
        return result

    async def _work(self, work: Callable[[ProcessEntry[Any]], Awaitable[Any]], news: Future[Any]) -> None:
        entry = self.entry
        try:
            if self._finding is not None:  # only rank 0 has the gate, and its error reaches all ranks
                (await entry.admitted()).noise.gate.stop("unequal_ranks", *self._finding)
            result = await work(entry)
            node = entry.node
            known = entry.members, entry.leader, entry.step, entry.contributors, entry.counted
            listed = _or_reason(lambda: entry.index), _or_reason(lambda: entry.size)
            if self._untold is None and entry.program is not None:
                self._untold = []
                entry.program.results.follow(self._untold.append)
                entry.program.results.on_drop = self._untold.append
            news.set_result([result, [node.id, node.name, *known, *listed], msgspec.to_builtins(self._untold or [])])
        except Exception as error:  # noqa: BLE001 - every rank raises it
            news.set_exception(error)

    def copies(self) -> RankCopies:
        """New checks of the ranks' copies. They run on any thread, and the next `on_rank_zero` raises their stop."""
        from p2pfl.script.ranks.copies import RankCopies  # noqa: PLC0415 - needs torch

        return RankCopies(self.ranks, lambda note: self._loop.call_soon_threadsafe(self.emit, Note(note)), self._stop)

    def emit(self, event: Event) -> None:
        """Does nothing on the other ranks, which have no node."""
        if self._own_entry is not None:
            self._own_entry.node.emit(event)

    def _stop(self, cause: str, cure: str) -> None:
        self._finding = cause, cure

    def _compare(self, weights: list[float]) -> None:
        if not any(weights):  # nothing leaves, so the ranks may train what they like
            self._finding = None
        elif any(each not in (weights[0], 0) for each in weights):  # a count may be known only to the first rank
            listed = ", ".join(f"{each:g}" for each in weights)
            cause = f"the ranks of this site pass the weights {listed}, and only the first one would count"
            self._stop(cause, "pass the number of examples of the whole site on every rank")


def _or_reason(read: Callable[[], int]) -> int | str:
    try:
        return read()
    except ConfigError as error:
        return str(error)


async def seen_through[ResultT](work: Coroutine[Any, Any, ResultT], cancelled: threading.Event) -> ResultT:
    """Await work that cannot be cut off, since it talks to other ranks. A cancellation sets the event, and waits."""
    return await outlast_cancellations(asyncio.create_task(work), hurry=cancelled.set)
