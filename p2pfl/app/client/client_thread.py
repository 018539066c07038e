"""Runs a client on a thread and an event loop of its own, so that links stay alive while the user's thread trains.

Requests of the course wait in a queue until the user's thread takes them.
"""

from __future__ import annotations

import asyncio
import atexit
import logging
import time
from collections.abc import Callable, Mapping
from concurrent.futures import FIRST_COMPLETED, Future, wait
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, TypeVar

from p2pfl.app.client.array_client import ArrayClient, JoinedCourse, Script
from p2pfl.app.client.arrivals import Arrivals
from p2pfl.app.host.joining.offers import CourseText
from p2pfl.app.host.service.process import loop_factory
from p2pfl.app.host.service.process_options import SiteOptions
from p2pfl.app.runs.run_folder import RunFolder
from p2pfl.compute.array_functions import Correction
from p2pfl.errors import CourseError, PrivacySpent, RunReplaced, require, require_posix
from p2pfl.group.blocking import LoopThread
from p2pfl.learn.arrays import ArrayLayout, Floats
from p2pfl.learn.own_weights import OwnWeights
from p2pfl.learn.specs import TrainSpec
from p2pfl.modules.meanings import meanings_difference, meanings_of
from p2pfl.node.events import Event, PeerJoined, PeerLost, RoundAsked, RoundEnded

__all__ = ["ClientThread", "Errand", "EvaluationRequest", "Item", "ModelToRate", "ModelToTrain", "TrainingRequest"]

log = logging.getLogger("p2pfl.app")

Metrics = Mapping[str, float]
ResultT = TypeVar("ResultT")


@dataclass(frozen=True, slots=True)
class ModelToTrain:
    """The weights from which a training starts, and its settings. Rounds count from 0."""

    round: int
    seed: int
    spec: TrainSpec
    correction: Correction | None
    weights: dict[str, Floats]


@dataclass(frozen=True, slots=True)
class TrainingRequest(ModelToTrain):
    """The server asks for a training."""

    answer: asyncio.Future[tuple[int, Metrics, int | None] | PrivacySpent]
    """The number of examples, the metrics, and the steps of the optimizer if they were counted."""


@dataclass(frozen=True, slots=True)
class ModelToRate:
    """The weights of an evaluation."""

    round: int
    seed: int
    weights: dict[str, Floats]


@dataclass(frozen=True, slots=True)
class EvaluationRequest(ModelToRate):
    """The server asks for an evaluation: the number of examples, and metrics by name."""

    answer: asyncio.Future[tuple[int, Metrics] | Exception]


@dataclass(frozen=True, slots=True)
class Errand:
    """The client needs something from the model, which only the user's thread may read."""

    work: Callable[[], Any]
    answer: Future[Any]

    def run(self) -> None:
        """Do the work on this thread. The client gets its result or its error."""
        try:
            self.answer.set_result(self.work())
        except Exception as error:  # noqa: BLE001 - the client raises it
            self.answer.set_exception(error)


Item = JoinedCourse | TrainingRequest | EvaluationRequest | Errand | RunFolder | Exception
"""The last item is the run folder with the final model, or the error that has ended the client."""


class ClientThread:
    """A client on its own thread. The user's thread calls its methods, except those of an Observer."""

    def __init__(self, options: SiteOptions, weights: OwnWeights, script: Script, *, evaluates: bool) -> None:
        """`weights`: the user's model, which must fit the course; `evaluates`: whether it takes part in evaluations."""
        self.neighbors: tuple[str, ...] = ()
        self.mixed_at: float | None = None
        """For both, see `TrainingNode`. The client's thread sets them."""
        self.options = options
        self.is_embedded = script.is_embedded
        self._weights = weights
        self._script = replace(script, first=partial(self._from_model, script.first))
        self._sends_errands = False
        self._has_told_of_meanings = False
        self._closed = Future[None]()
        self._evaluates = evaluates
        self._items: asyncio.Queue[Item] = asyncio.Queue()
        self._closing = asyncio.Event()
        self._arrivals: Arrivals
        self._lingering: asyncio.Task[None] | None = None
        self._thread: LoopThread  # once it is started

    def start(self, *, sends_errands: bool = False) -> None:
        """Start the client. Its errors are items of the queue. `sends_errands`: it does not read the model itself."""
        require_posix("a course")
        require(not self._closed.done(), "these rounds have been left; call p2pfl.join again for further ones")
        self._sends_errands = sends_errands
        self._thread = thread = LoopThread("p2pfl client", loop_factory(self.options.loop))
        asyncio.run_coroutine_threadsafe(self._main(), thread.loop).add_done_callback(lambda _: thread.end())
        atexit.register(self.close)  # for programs that end without leaving the block

    def next(self) -> Future[Item]:
        """The next item, once there is one."""
        return asyncio.run_coroutine_threadsafe(self._next(), self._thread.loop)

    def answer(self, item: TrainingRequest | EvaluationRequest, result: object) -> None:
        """Answer an item. Does nothing if the server no longer waits for it."""

        def set_result() -> None:
            if not item.answer.done():
                item.answer.set_result(result)  # type: ignore[arg-type]  # each item has its own type of answer

        self._thread.soon(set_result)

    def leave(self) -> None:
        """Ask the client to say goodbye and stop. Returns at once."""
        self._thread.soon(self._closing.set)

    def close(self, last_round: int | None = None) -> None:
        """Stop the client, and wait for it. `last_round`: it first lets this round, from 0, reach the other scripts."""
        if last_round is None:
            self.leave()
        else:
            self._thread.soon(partial(self._linger, last_round))
        try:
            self._thread.join()
        finally:
            self.leave()  # Ctrl-C ends the wait for others
        atexit.unregister(self.close)

    def _linger(self, round: int) -> None:
        self._lingering = asyncio.create_task(self._arrivals.wait_for_others(round))
        self._lingering.add_done_callback(lambda _: self._closing.set())

    async def _next(self) -> Item:
        while True:
            item = await self._items.get()
            if not self._is_outdated(item):
                return item

    def _is_outdated(self, item: Item) -> bool:
        """Whether the server has withdrawn this request. If a script has left in its round, this loop may do so too."""
        if not isinstance(item, (TrainingRequest, EvaluationRequest)) or not item.answer.cancelled():
            return False
        may_be_last = isinstance(item, TrainingRequest) and item.round == self._arrivals.left_in
        return not (may_be_last and self._items.empty())

    async def _main(self) -> None:
        running = asyncio.create_task(self._run())
        await self._closing.wait()
        self._closed.set_result(None)
        if self._lingering is not None and not self._lingering.done():
            self._lingering.cancel()
        running.cancel()
        await asyncio.wait([running])

    async def _run(self) -> None:
        """Run the course to its end. If the server begins another run, join that one."""
        score = self._score if self._evaluates else None
        while True:
            try:
                client = ArrayClient(
                    self.options, self._fit, score, check=self._check, entered=self._enter, script=self._script
                )
                self._node = client.node
                self._node.observe(self)
                self._arrivals = Arrivals(self._node)
                self._node.add(self._arrivals)
                item: Item = await client.run()
            except RunReplaced as replaced:
                log.warning("%s; this client joins the new run", replaced)
                self.options = replace(self.options, fresh=False)  # the new run must protect no less
                continue
            except Exception as error:  # noqa: BLE001 - the user's thread raises it
                item = error
            self._items.put_nowait(item)
            return

    def push(self, event: Event) -> None:
        """Observe the node, on the client's thread."""
        if isinstance(event, (PeerJoined, PeerLost, RoundEnded, RoundAsked)):
            self.neighbors = tuple(sorted(peer.stable_name for peer in self._node.peers if peer.seat is not None))
        if isinstance(event, RoundAsked) or (isinstance(event, RoundEnded) and event.participants > 1):
            self.mixed_at = time.time()

    def finish(self) -> None:
        """The node has stopped."""
        self.neighbors = ()

    def _enter(self, entry: JoinedCourse) -> None:
        self._arrivals.note_seat(trains=entry.seat in entry.trainers)
        self._items.put_nowait(entry)

    def _check(self, course: CourseText) -> None:
        self._from_model(partial(self._weights.check, ArrayLayout(course.layout).shapes, course.frozen))
        module = getattr(self._weights, "module", None)  # a dict of arrays has none
        own = {} if module is None else meanings_of(module)
        has_local_layers = course.terms.has_local_layers
        if has_local_layers:
            own.pop("labels", None)  # a local head may have its own
        if difference := meanings_difference(own, course.meanings):
            anew = "if the course has begun with the wrong one, start its first site again with fresh=True"
            require(has_local_layers, f"{difference}; {anew}")
            if not self._has_told_of_meanings:
                log.warning("%s, unless the course keeps those layers local", difference)
            self._has_told_of_meanings = True

    def _from_model(self, work: Callable[[], ResultT]) -> ResultT:
        """Do work that reads the model. It blocks, so the client calls it from a further thread."""
        if not self._sends_errands:
            return work()
        answer = Future[Any]()
        self._thread.loop.call_soon_threadsafe(self._items.put_nowait, Errand(work, answer))
        wait([answer, self._closed], return_when=FIRST_COMPLETED)
        if not answer.done():
            raise CourseError("this client has left the course")
        result: ResultT = answer.result()
        return result

    async def _fit(
        self, weights: dict[str, Floats], spec: TrainSpec, round: int, seed: int, correction: Correction | None = None
    ) -> tuple[dict[str, Floats], int, Metrics, int | None]:
        answer: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._items.put_nowait(TrainingRequest(round, seed, spec, correction, weights, answer))
        self._arrivals.note_arrival(round)
        if isinstance(trained := await answer, PrivacySpent):
            raise trained
        return weights, *trained  # the user's thread has written the trained weights into these arrays

    async def _score(self, weights: dict[str, Floats], round: int, seed: int) -> tuple[int, Metrics]:
        answer: asyncio.Future[tuple[int, Metrics] | Exception] = asyncio.get_running_loop().create_future()
        self._items.put_nowait(EvaluationRequest(round, seed, weights, answer))
        if isinstance(found := await answer, Exception):
            raise found
        return found
