"""The stay of one rank in a group, behind the same `Group` that a single process has."""

import asyncio
import os
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NoReturn, cast

from p2pfl.errors import ConfigError, RankLost, UserError, require
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.peer_protocol.member.options import GroupOptions
from p2pfl.peer_protocol.status.pooled import PooledNumber
from p2pfl.privacy.record_guard import ONE_PROCESS
from p2pfl.script.backend.empty_result import LastResult
from p2pfl.script.backend.settings import LoopSettings
from p2pfl.script.backend.tree_calls import TreeCall
from p2pfl.script.loop.last_loop import LastLoop
from p2pfl.script.loop.rounds import GroupRounds
from p2pfl.script.loop.stay import ProcessEntry
from p2pfl.script.ranks.calls import RankCalls, seen_through
from p2pfl.script.ranks.rounds import RankRounds
from p2pfl.script.ranks.trees import SplitTree
from p2pfl.sums.trees.layout import TreeBytes
from p2pfl.sums.trees.walk import walk
from p2pfl.sums.vectors import Vector

if TYPE_CHECKING:
    from p2pfl.script.ranks.job import Ranks

__all__ = ["RankEntry", "ranks_of"]


async def ranks_of(options: GroupOptions) -> Ranks | None:
    """The ranks that enter a group with the same place as this one; None if it is a member by itself."""
    from p2pfl.script.ranks.meeting import meet_ranks  # noqa: PLC0415 - needs torch

    place = options.peers, options.listen, options.advertise, str(options.folder), options.run
    cancelled = threading.Event()
    return await seen_through(asyncio.to_thread(meet_ranks, repr(place), is_cancelled=cancelled.is_set), cancelled)


@dataclass(frozen=True)
class RankZeroNode:
    """Stands in for the site's node on the ranks that have none."""

    id: str
    name: str

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(f"only rank 0 has the site's node; use group.node.{name} under `if rank == 0`")


class RankEntry:
    """See `GroupStay`."""

    def __init__(self, options: GroupOptions, ranks: Ranks, entry: ProcessEntry[Any]) -> None:
        """`entry`: only rank 0 opens it."""
        self._entry = entry
        self._options = options
        self._ranks = ranks
        self._own_entry = entry if ranks.is_rank_zero else None
        self._calls = RankCalls(ranks, self._own_entry)
        self._copies = self._calls.copies()
        self._loop = LastLoop()
        self._process = os.getpid()

    # -- what a member knows -----------------------------------------------------------------------------------------

    @property
    def node(self) -> Node:
        if self._own_entry is not None:
            return self._own_entry.node
        return cast("Node", RankZeroNode(self._calls.facts.id, self._calls.facts.name))

    @property
    def index(self) -> int:
        return _known(self._calls.facts.place)

    @property
    def size(self) -> int:
        return _known(self._calls.facts.size)

    @property
    def members(self) -> tuple[str, ...]:
        return self._calls.facts.members

    @property
    def neighbours(self) -> list[Peer]:
        return [] if self._own_entry is None else self._own_entry.neighbours

    @property
    def leader(self) -> str | None:
        return self._calls.facts.leader

    @property
    def step(self) -> int:
        return self._calls.facts.step

    @property
    def contributors(self) -> tuple[str, ...]:
        return self._calls.facts.contributors

    @property
    def counted(self) -> bool:
        return self._calls.facts.counted

    @property
    def latest(self) -> Any:
        if self._calls.last is None:
            return None
        form, content = self._calls.last
        return form.rebuilt(content)

    @property
    def history(self) -> list[PooledNumber]:
        return self._calls.history.numbers()

    @property
    def is_forked(self) -> bool:
        return os.getpid() != self._process

    def invitation(self) -> str:
        if self._own_entry is None:
            raise UserError("an invitation holds the key, so only rank 0 gets it; ask for it under `if rank == 0`")
        return self._own_entry.invitation()

    # -- calls -------------------------------------------------------------------------------------------------------

    @property
    def needs_weights(self) -> bool:
        return self._entry.needs_weights

    @property
    def rank_count(self) -> int:
        return len(self._ranks)

    def checked_bits(self, bits: int) -> int:
        return self._entry.checked_bits(bits)

    def check_endless(self) -> None:
        self._entry.check_endless()

    async def ready(self) -> None:
        await self._calls.together(lambda: self._calls.on_rank_zero("ready", ProcessEntry.ready))

    async def call[TreeT](self, asked: TreeCall[TreeT]) -> TreeT:
        call = f"{asked.operation} with name={asked.name!r}" if asked.name else asked.operation
        tree = SplitTree(self._ranks, lambda: asked.tree)
        result: TreeBytes | None = None

        async def run(entry: ProcessEntry[Any]) -> Sequence[tuple[int, float]]:
            nonlocal result
            program = await entry.admitted()
            await program.call(self._loop.watching(asked, tree.whole), tree.whole)
            assert program.last is not None, "the call has a result"
            last: LastResult = program.last
            result = last.content
            return last.fractions

        async def make() -> Vector:
            await asyncio.to_thread(tree.gather, call)
            if tree.is_valid and asked.operation != "sum":  # a sum is never loaded as weights
                check = self._copies.check_start if asked.operation == "start_from" else self._copies.check_training
                await asyncio.to_thread(check, call, dict(walk(asked.tree)[0]))
            fractions = await self._calls.on_rank_zero(call, run, asked.weight)
            tree.form = tree.form.with_fractions(fractions)
            tree.release()
            return await asyncio.to_thread(tree.scatter, call, result)

        share = await self._calls.together(make)
        self._calls.last = tree.form, share
        rebuilt: TreeT = tree.form.rebuilt(share)
        return rebuilt

    def rounds[TreeT](self, model: TreeT, settings: LoopSettings) -> GroupRounds[TreeT]:
        require(settings.noise is None, ONE_PROCESS)
        return RankRounds(self._calls, self._loop, model, settings)

    async def finish(self) -> None:
        await self._loop.finish()

    # -- life --------------------------------------------------------------------------------------------------------

    async def open(self) -> None:
        require(self._options.noise is None, ONE_PROCESS)
        await self._calls.together(lambda: self._calls.on_rank_zero("the start of `with`", ProcessEntry.open))

    async def close(self, error: type[BaseException] | None) -> None:
        """After an error, a rank hangs up at once. Otherwise all wait until rank 0 has left."""
        try:
            error = self._loop.close(error)
            if error is None and self._ranks.is_open:
                await self._calls.together(lambda: self._calls.on_rank_zero("the end of `with`", _leave))
        finally:
            self._ranks.close()
            if self._own_entry is not None:
                await self._own_entry.close(error or RankLost)  # it does nothing if rank 0 has left


def _known(number: int | str) -> int:
    if isinstance(number, str):
        raise ConfigError(number)
    return number


async def _leave(entry: ProcessEntry[Any]) -> None:
    await entry.close(None)
