"""Serves the live page of a simulation, as seat 0 sees it.

The simulation's event loop runs on virtual time, so another thread serves the page. It only reads finished statuses.
"""

import asyncio
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Self, cast

from p2pfl.course.build import Setup
from p2pfl.course.runs.run_folder import RunFolder
from p2pfl.course.status.board import StatusBoard
from p2pfl.course.status.of_setup import facts_of
from p2pfl.course.status.sent import read_sent
from p2pfl.course.status.stored_runs import folder_named, runs_answer, runs_in
from p2pfl.errors import ListenFailed
from p2pfl.host.monitoring.routes import live_routes
from p2pfl.host.monitoring.status import NodeStatus, Phrase
from p2pfl.host.monitoring.status_file import SAVE_SECONDS
from p2pfl.host.token_file import new_token, own_token
from p2pfl.link.address import Address
from p2pfl.link.tcp.local_users import tells_users
from p2pfl.link.web.pages import PagePort, Pages
from p2pfl.node.events import Event, RoundEnded, RoundStarted
from p2pfl.node.node import Node
from p2pfl.sim.loop import VirtualLoop
from p2pfl.sim.world import Seat
from p2pfl.wire.packet import Incoming

__all__ = ["LiveSimulation"]

_FRESH_SECONDS = 0.25
_PARTING_SECONDS = 0.2  # for the last event to reach open pages


class LiveSimulation:
    """The page of one simulation: `with LiveSimulation(...) as live: simulate(..., made=live.watcher(...))`."""

    def __init__(self, where: Address, runs: Path, token: Path | None, round_seconds: float) -> None:
        """`round_seconds`: the least real time for a round."""
        self.url = ""
        self.status = NodeStatus(time=time.time(), simulated=True, sentence=[Phrase("The simulation is starting")])
        secret = own_token(token) or ("" if tells_users() else new_token())
        self._path = f"/live?token={'TOKEN' if token else secret}" if secret else "/live"
        self._round_seconds = round_seconds
        self._board: StatusBoard | None = None
        self._ended = asyncio.Event()
        self._opened: Future[asyncio.AbstractEventLoop] = Future()
        routes = live_routes(
            lambda: self.status,
            partial(runs_answer, runs),
            lambda run, skip: read_sent(folder_named(runs_in(runs), run or self.status.run), skip),
            secret,
            local=token is None,
            ended=self._ended,
        )
        self._thread = threading.Thread(target=lambda: asyncio.run(self._serve(where, Pages(routes=routes))))

    def __enter__(self) -> Self:
        """Raises ListenFailed."""
        self._thread.daemon = True
        self._thread.start()
        self._opened.result()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._board is not None:
            if error is None:
                self._board.end("finished")
            else:
                self._board.end("stopped", str(error) or "the simulation was interrupted")
            self.status = self._board.status()
        self._opened.result().call_soon_threadsafe(self._ended.set)
        self._thread.join()

    def watcher(self, setup: Setup, folder: RunFolder) -> Callable[[Seat], None]:
        """The function that the simulation calls for each node that it makes."""

        def made(seat: Seat) -> None:
            if seat.node.seat != 0:
                if setup.algorithm.rotates:
                    seat.node.observe(self)
            elif self._board is None:
                self._board = _PacedBoard(seat.node, partial(setattr, self, "status"), self._round_seconds)
                self._board.begin(facts_of(setup, 0, seat.roles), folder)
            else:
                self._board.watch(seat.node)
                self._board.tracker.facts = facts_of(setup, 0, seat.roles)

        return made

    def push(self, event: Event) -> None:
        """Show a round that another seat leads. Called by the nodes of a course in which a few work in each round."""
        if (board := self._board) is not None:
            new = isinstance(event, RoundStarted) and event.round > board.tracker.round
            if new or isinstance(event, RoundEnded):
                board.push(event)

    def finish(self) -> None:
        """Called by such a node after its last event."""

    async def _serve(self, where: Address, pages: Pages) -> None:
        try:
            port = await PagePort.open(where, pages)
        except ListenFailed as error:
            self._opened.set_exception(error)
            return
        self.url = port.address + self._path
        self._opened.set_result(asyncio.get_running_loop())
        saving = asyncio.create_task(self._keep_saved())
        await self._ended.wait()
        saving.cancel()
        await asyncio.sleep(_PARTING_SECONDS)
        port.close()

    async def _keep_saved(self) -> None:
        while True:
            await asyncio.sleep(SAVE_SECONDS)
            if self._board is not None:
                self._board.save(self.status)


class _PacedBoard(StatusBoard):
    """Publishes the status from time to time, and pauses the simulation after updates, so that people can follow."""

    def __init__(self, node: Node, publish: Callable[[NodeStatus], None], round_seconds: float) -> None:
        super().__init__(node, simulated=True)
        self._publish = publish
        self._round_seconds = round_seconds
        self._published = 0.0

    def push(self, event: Event) -> None:
        if isinstance(event, RoundEnded):
            self._pause(1.0)
        super().push(event)
        if isinstance(event, RoundStarted):  # when the requests are out, and before the training is computed
            cast("VirtualLoop", asyncio.get_running_loop()).when_idle(self._show)

    def received(self, peer: str, content: Incoming) -> None:
        tracker = self.tracker
        if content.buffers:
            self._pause((len(tracker.arrived) + 1) / (len(tracker.asked or tracker.facts.below) + 1))
        super().received(peer, content)

    def _pause(self, share: float) -> None:
        """Stop the whole simulation until this share of a round's real time is over. Virtual time stands still."""
        until = (self.tracker.started or 0.0) + min(1.0, share) * self._round_seconds
        if max(until, time.time()) - self._published > _FRESH_SECONDS:
            self._show()
        if (seconds := until - time.time()) > 0:
            time.sleep(min(seconds, self._round_seconds))

    def _show(self) -> None:
        self._publish(self.status())
        self._published = time.time()
