"""Caches the update that a client owes to its server.

It is made once, even if the server asks again or the client restarts.

This module does not need torch.
"""

import asyncio
from collections.abc import Awaitable, Callable

from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.state import State
from p2pfl.node.connection import LINK_LOST
from p2pfl.node.node import Node
from p2pfl.rounds.durable import RoundStore
from p2pfl.rounds.messages import Update
from p2pfl.system.offload import HUGE, offload
from p2pfl.wire.tensor import Tensors

__all__ = ["UPDATE", "UpdateCache"]

UPDATE = JournalEntry.UPDATE
"""The name of the saved update in the journal."""


class UpdateCache:
    """Keeps only the newest update, because a server asks for one round at a time.

    If the server is cut off, the work continues, and the server can ask again. With a journal, the update is saved
    before it is sent, so that a restarted client sends the same update again.
    """

    def __init__(
        self, durable: RoundStore, pack: Callable[[Tensors], State], unpack: Callable[[State], Tensors], numel: int = 0
    ) -> None:
        """`pack`: the state to save for an update with these tensors; `unpack`: the tensors from this state.

        `numel`: the length of an update. Huge ones are read and converted on another thread.
        """
        self._numel = numel
        self._durable = durable
        self._pack = pack
        self._unpack = unpack
        self._key = ""
        self._written: str | None = None  # the key of the last saved update; None: not read yet
        self._is_saved = False  # whether the journal has the update of `_work`
        self._work: asyncio.Task[Update] | None = None
        self._askers: list[asyncio.Task[Update]] = []  # the work that each open request waits for
        self._closed = False

    @property
    def kept(self) -> State | None:
        """The state that was saved with the last update."""
        found = None if self._durable.journal is None else self._durable.journal.kept(UPDATE)
        self._written = "" if found is None else str(found["key"])
        return found

    async def update(
        self, node: Node, key: str, make: Callable[[], Awaitable[Update]], *, outlasts_request: bool = False
    ) -> Update:
        """The update with this key, made only once. The key names the round and the model that training starts from.

        `outlasts_request`: whether the work goes on if the server withdraws its request. An elected successor may need
        it, and so may a script's server that is stopped and started again.
        """
        if key != self._key or self._work is None:
            self._drop()
            self._key = key
            self._work = asyncio.create_task(self._make(node, key, make))
        work = self._work
        self._askers.append(work)
        try:
            return await asyncio.shield(work)
        except asyncio.CancelledError as end:
            is_still_wanted = LINK_LOST in end.args or outlasts_request or self._askers.count(work) > 1
            if self._closed or not is_still_wanted:
                self._drop_if(work)
            raise
        except Exception:  # the server gets the error, and a new request tries again
            self._drop_if(work)
            raise
        finally:
            self._askers.remove(work)

    def forget(self) -> None:
        """Drop an update that has proved unusable, so that the next request trains again."""
        self._drop()
        self._written = ""

    def forget_abstention(self) -> bool:
        """Drop an answer with the weight 0, so that the next request trains again. Returns whether there was one."""
        update = self._finished
        if update is None or not update.abstains:
            return False
        self._drop()
        return True

    def release(self) -> bool:
        """Free a huge update that is saved, and return whether it was. A repeated request reads it from the journal."""
        if not self._is_saved or self._numel < HUGE or self._finished is None:
            return False
        self._drop()
        return True

    async def saved(self) -> Update | None:
        """The newest update in the journal; None if it is missing or damaged."""
        journal = self._durable.journal
        kept = None if journal is None else await offload(self._numel, journal.kept, UPDATE)
        return None if kept is None else await offload(self._numel, self._as_message, kept)

    def end_rounds(self, rounds: int) -> None:
        """Free the memory of an update of the first so many rounds, for which nobody can ask any more."""
        if (update := self._finished) is not None and update.round < rounds:
            self._drop()

    @property
    def _finished(self) -> Update | None:
        work = self._work
        if work is None or not work.done() or work.cancelled() or work.exception() is not None:
            return None
        return work.result()

    def close(self) -> None:
        """Stop accepting repeated requests. Requests in progress may still be answered while the node stops."""
        self._closed = True
        if not self._askers:
            self._drop()

    def _drop(self) -> None:
        """Cancel the work on an update that nobody needs any more."""
        if self._work is not None:
            self._work.cancel()
        self._work, self._key = None, ""
        self._is_saved = False

    def _drop_if(self, work: asyncio.Task[Update]) -> None:
        if work is self._work:
            self._drop()

    async def _make(self, node: Node, key: str, make: Callable[[], Awaitable[Update]]) -> Update:
        if self._written in (None, key):  # reading the saved update means reading a whole model
            kept = await offload(self._numel, lambda: self.kept)
            if kept is not None and kept["key"] == key:
                self._is_saved = True
                return await offload(self._numel, self._as_message, kept)
            del kept  # an older update, which training needs the memory of
        update = await make()
        if self._durable.journal is not None and not update.abstains:  # a restarted script may give a weight
            self._written = key
            state = await offload(self._numel, self._as_state, key, update)
            self._is_saved = await self._durable.keep(node, UPDATE, state)
            await self._durable.journal.forget_trainings(update.round + 1)
        return update

    def _as_state(self, key: str, update: Update) -> State:
        loss = {} if update.loss is None else {"loss": update.loss}
        facts: State = {"key": key, "round": update.round, "num_examples": update.num_examples, **loss}
        return {**self._pack(update.params), **facts}

    def _as_message(self, kept: State) -> Update:
        loss = float(kept["loss"]) if "loss" in kept else None
        saved = kept["num_examples"]
        weight = saved if isinstance(saved, float) else int(saved)
        return Update(int(kept["round"]), self._unpack(kept), weight, loss)
