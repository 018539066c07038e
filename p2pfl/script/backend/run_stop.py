"""Makes a stop that follows a mean the stop of the whole run.

Often only one site can see that a mean is spoilt, and the mean is committed by then. So that site tells all nodes that
it is linked with, and they pass it on. No further mean holds the others back after the last one, so each site asks
before it ends. A server, or the adder of gossip, asks on behalf of the sites that have no link to each other.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple, cast

from p2pfl.errors import JournalError, LinkClosed, PolicyError
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.peer_protocol.status.notices import ScriptWarning
from p2pfl.privacy.gate import Gate
from p2pfl.script.backend.stop_record import MeanStop, MeanWord, StopRecord
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["AskJudging", "Judging", "RunStop", "StopPlace", "TellStop"]

_ANSWER_SECONDS = 5.0  # as for a goodbye; a node that takes longer is frozen, or busy with its script
_JUDGING_SECONDS = 60.0  # for a site that has said that it still waits for the mean, which may be large
_FINDERS_LEAD_SECONDS = 3.0  # a job, a launch and a simulation name the first site that fails, which must be the finder


class Judging(Message, reveals=Reveals.NOTHING):
    """Whether the sender has yet to check a mean. It has told of any stop before it answers."""

    is_pending: bool = False


class TellStop(Request[Judging], reveals=Reveals.FAILURE, task="hear of a stop"):
    """The run is stopped. With `is_accepted`, the sender was started again to go on, which only a server needs."""

    stop: MeanStop
    is_accepted: bool = False


class AskJudging(Request[Judging], reveals=Reveals.NOTHING, task="say whether a mean is checked"):
    """Has the receiver checked the means up to this one, a stage and its rounds? With `waits`, answer once it has."""

    mean: tuple[int, int]
    is_from_relay: bool
    waits: bool = False


class StopPlace(NamedTuple):
    """The parts of a topology that `RunStop` needs."""

    node: Node
    home: Path | None
    is_member: Callable[[Peer], bool]
    is_relay: Callable[[], bool]
    keep_model_before: Callable[[int, int], None]
    """Keeps the newest model before a mean, a stage and its rounds, from being replaced. Raises OSError."""


class RunStop:
    """The role that knows whether a run is stopped."""

    def __init__(self, place: StopPlace, gate: Gate | None) -> None:
        """`gate`: None at a node without a script. Raises JournalError."""
        self._place = place
        self._node = place.node
        self._gate = gate
        self._record = StopRecord.stored_in(place.home)
        self._news: TellStop | None = None  # for all members
        self._spreading: asyncio.Task[None] | None = None
        self._awaited: tuple[int, int] | None = None  # the mean for which this site has an update under way
        self._unconfirmed: tuple[int, int] | None = None  # the last mean, until the others were asked about it
        self._relayed: tuple[object, asyncio.Task[None]] | None = None  # a relay's last poll, and its question

    def open(self) -> None:
        """Begin to answer, and take up the stop of an earlier start. Raises JournalError."""
        self._node.add(self)
        record = self._record
        if record is not None:
            if not record.is_accepted and self._accept(record.stop):
                record = replace(record, is_accepted=True)
                self._keep(record)
            self._announce(TellStop(record.stop, record.is_accepted))

    def close(self) -> None:
        self._node.remove(self)
        if self._spreading is not None:
            self._spreading.cancel()

    # -- for the script ----------------------------------------------------------------------------------------------

    @property
    def is_stopped(self) -> bool:
        return self._record is not None and not self._record.is_accepted

    def raise_if_stopped(self) -> None:
        if self._record is not None and self.is_stopped:
            raise self._record.error()

    async def raise_once_stopped(self) -> None:
        """Run it as a task whose error ends the script's waits."""
        with suppress(LinkClosed):  # the script's wait raises the reason
            await wait_while(self._node, lambda: not self.is_stopped, None)  # `_announce` ends this wait.
        self.raise_if_stopped()

    @contextmanager
    def awaiting(self, stage: int, rounds: int, *, has_update: bool) -> Iterator[None]:
        """The block from before an update leaves until its mean is checked."""
        self._awaited = (stage, rounds) if has_update else None
        try:
            yield
        finally:
            self._awaited = None
            self._node.notify_change()

    @contextmanager
    def judging(self, stage: int = 0, rounds: int = 0) -> Iterator[None]:
        """The block of the checks of a mean. If one of them stops this site, the run is stopped."""
        if rounds:
            self._unconfirmed = stage, rounds
        try:
            yield
        except PolicyError as error:
            self._note(StopRecord(MeanStop(cast("MeanWord", error.rules[0]), stage, rounds), is_own=True))
            raise

    async def confirm(self) -> None:
        """Wait for the others' checks of the last mean. Raises PolicyError."""
        if self._unconfirmed is not None:
            await self._poll(self._unconfirmed)
            self._unconfirmed = None
        self.raise_if_stopped()

    async def hand_on(self) -> None:
        """Call it before the node ends. It waits until all members know of a stop, also those behind a relay."""
        if self._record is not None and self.is_stopped:
            await self._poll(self._record.stop.mean)
            if not self._record.is_own:
                await asyncio.sleep(_FINDERS_LEAD_SECONDS)

    # -- the stop ----------------------------------------------------------------------------------------------------

    @TellStop.handler
    async def hear(self, news: TellStop, peer: Peer) -> Judging:
        record = self._record
        if not self._place.is_member(peer):
            return Judging()
        if not news.is_accepted:
            if record is None or not record.covers(news.stop):
                self._note(StopRecord(news.stop))
        elif self._gate is None and record is not None and self.is_stopped and news.stop.mean >= record.stop.mean:
            # Each site decides for itself. A server has no user to ask, so it follows the first site that goes on.
            self._keep(replace(record, is_accepted=True))
            self._news = None
        return Judging()

    def _note(self, record: StopRecord) -> None:
        stop = record.stop
        is_accepted = self._accept(stop)
        if self._record is not None and self.is_stopped and (is_accepted or self._record.stop.mean < stop.mean):
            return
        with suppress(OSError):  # `load_run` then gives an older model, and names its round
            self._place.keep_model_before(*stop.mean)
        self._keep(replace(record, is_accepted=is_accepted))
        self._announce(TellStop(stop))  # also if this site accepts it, since others may hear only from here
        if self._gate is None:
            self._node.emit(ScriptWarning(f"the sites stop with {stop.word}: {record.cause}"))

    def _accept(self, stop: MeanStop) -> bool:
        if self._gate is None or not self._gate.accepts(stop.word):
            return False
        self._gate.record(stop.word)
        return True

    def _keep(self, record: StopRecord) -> None:
        self._record = record
        try:
            if self._place.home is not None:
                record.store(self._place.home)
        except JournalError as error:  # the stop itself must still reach the script and the others
            self._node.emit(ScriptWarning(f"the folder lacks the present state of the run's stop: {error}"))

    def _announce(self, news: TellStop) -> None:
        self._news = news
        if self._spreading is None:
            self._spreading = self._node.spawn(self._spread())
        self._node.notify_change()

    async def _spread(self) -> None:
        """Tell each member once over each link, so that a site which returns hears of it too."""
        told: dict[Peer, object] = {}
        with suppress(LinkClosed):
            while True:
                looked = self._node.changes
                news = self._news
                due = [peer for peer in self._members if told.get(peer) != (peer.active, news)]
                told |= {peer: (peer.active, news) for peer in due}
                if due and news is not None:
                    self._node.spawn(self._ask(due, news, _JUDGING_SECONDS))
                await self._node.change(looked)  # `_announce` ends this wait, and so does a new link.

    # -- the question before the end ---------------------------------------------------------------------------------

    @property
    def _members(self) -> list[Peer]:
        return [peer for peer in self._node.peers if self._place.is_member(peer)]

    async def _poll(self, mean: tuple[int, int]) -> None:
        """Wait until the linked members have checked a mean. A stop then has reached this node, and all of them."""
        question = AskJudging(mean, self._place.is_relay())
        await self._tell(self._members)
        pending = await self._ask(self._members, question, _ANSWER_SECONDS)
        await self._ask(pending, replace(question, waits=True), _JUDGING_SECONDS)

    @AskJudging.handler
    async def answer(self, question: AskJudging, peer: Peer) -> Judging:
        if not self._place.is_member(peer):
            return Judging()
        poll = self._poll_for_all(question.mean) if self._place.is_relay() and not question.is_from_relay else None

        def is_pending() -> bool:
            is_own_pending = self._awaited is not None and self._awaited <= question.mean
            return is_own_pending or (poll is not None and not poll.done())

        if question.waits:
            await wait_while(self._node, is_pending, _JUDGING_SECONDS)  # The end of `awaiting` or of the poll ends it.
        answer = Judging(is_pending())  # first, so that no stop can be found between the telling and the answer
        await self._tell([peer])
        return answer

    def _poll_for_all(self, mean: tuple[int, int]) -> asyncio.Task[None]:
        """One poll serves all sites that ask about the same mean."""
        if self._relayed is None or self._relayed[0] != (mean, self._news):
            poll = self._node.spawn(self._poll(mean))
            poll.add_done_callback(lambda _: self._node.notify_change())
            self._relayed = (mean, self._news), poll
        return self._relayed[1]

    async def _tell(self, peers: list[Peer]) -> None:
        if self._news is not None:
            await self._ask(peers, self._news, _ANSWER_SECONDS)

    async def _ask(self, peers: list[Peer], request: TellStop | AskJudging, seconds: float) -> list[Peer]:
        """Returns the peers that have yet to check the mean. A node that is lost or silent holds up no other."""
        pending = []
        with suppress(TimeoutError, LinkClosed):
            async with asyncio.timeout(seconds), self._node.ask_all(peers, request) as replies:
                async for peer, reply in replies:
                    if reply.is_pending:
                        pending.append(peer)
        return pending
