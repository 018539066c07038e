"""A loop of rounds on every rank of a site."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from p2pfl.errors import UserError
from p2pfl.peer_protocol.calls.frozen import FrozenHashes
from p2pfl.script.backend.interface import LoopOpener
from p2pfl.script.backend.settings import LoopSettings
from p2pfl.script.local.files import SiteRanks
from p2pfl.script.local.state import LoopPlace
from p2pfl.script.loop.best_round import BestObstacles
from p2pfl.script.loop.last_loop import LastLoop
from p2pfl.script.loop.open_loop import LOOP_ENDED, round_is_over
from p2pfl.script.loop.rounds import GroupRound, GroupRounds
from p2pfl.script.loop.skips import RoundEnd
from p2pfl.script.loop.stay import ProcessEntry
from p2pfl.script.ranks.calls import RankCalls
from p2pfl.script.ranks.trees import SplitTree
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.layout import TreeBytes
from p2pfl.sums.trees.walk import walk
from p2pfl.sums.vectors import Vector

__all__ = ["RankRounds"]


class RankRounds[ModelT](GroupRounds[ModelT]):
    """Rank 0 runs the plain loop on a copy of the whole model in host memory. Each rank then loads its share.

    A rank keeps its share of the common state. So it leaves the loop without the others, which after an error may be
    stuck in a collective of the program.
    """

    def __init__(self, calls: RankCalls, loops: LastLoop, model: ModelT, settings: LoopSettings) -> None:
        ranks = SiteRanks(calls.ranks.place, len(calls.ranks), partial(calls.ranks.exchange, "the next round"))
        super().__init__(self._admitted, calls.emit, model, settings, ranks)
        self._calls = calls
        self._loops = loops
        self._tree = SplitTree(calls.ranks, tuple)  # the model as it was read last; empty before the first round
        self._gathered_hashes = FrozenHashes()
        self._wanted: TreeBytes | None = None  # rank 0's loop has put it into the model, during the present call
        self._given_out: TreeBytes | None = None  # rank 0's common state, of which all have their shares
        self._share: tuple[FlatTree[Any], Vector] | None = None
        self._share_rounds = 0
        self._best_share: tuple[FlatTree[Any], Vector] | None = None  # since `break` cannot ask rank 0 for it
        self._best_rounds = 0
        self._copies = calls.copies()
        self._has_left = False  # on this rank

    async def _admitted(self, _: GroupRounds[Any], settings: LoopSettings) -> LoopOpener:
        return await self._calls.entry.opener(settings)

    # -- on every rank -----------------------------------------------------------------------------------------------

    async def advance(self) -> GroupRound[ModelT] | None:
        if self._has_left:
            raise UserError(LOOP_ENDED)
        return await self._calls.together(super().advance)

    async def _next_round(self) -> GroupRound[ModelT] | None:
        call = "the next round"
        if self._share is None:
            self._loops.begin(self)
            # Rank 0 decides for all, since the values of a shard may mislead.
            self._model.share_followers(await self._calls.on_rank_zero(call, self._choose_followers))
            await self._gather(call)
            await self._compare(self._copies.refuse_plain_shards, call)
            await self._compare(self._copies.check_start, call)
            frozen = self._calls.ranks.gathered(call, self._model.frozen())
            self._gathered_hashes = await asyncio.to_thread(FrozenHashes, frozen, self._model.unused())
        number = await self._on_rank_zero(call, self._next_number)
        if number is None:
            self.close()
            return None
        if not self._calls.ranks.is_rank_zero:
            self._round = GroupRound(self, number)
        return self._round

    async def _place(self) -> LoopPlace:
        work = super()._place

        async def run(_: ProcessEntry[Any]) -> list[Any]:
            return [*await work()]

        return LoopPlace(*await self._calls.on_rank_zero("the next round", run))

    async def _check_restored(self, *, goes_on: bool) -> None:
        work = super()._check_restored
        await self._calls.on_rank_zero("the next round", lambda _: work(goes_on=goes_on))

    async def _average(self, round: GroupRound[ModelT], weight: float) -> RoundEnd:
        if round is not self._round or self._has_left:
            raise round_is_over(round.number)
        work = super()._average

        async def run() -> list[bool]:
            return [*await work(round, weight)]

        async def call() -> RoundEnd:
            valid = self._tree
            try:
                await self._gather("round.average")
                await self._compare(self._copies.check_training, "round.average")
                return RoundEnd(*await self._on_rank_zero("round.average", run, weight))
            except BaseException:
                self._tree = valid  # the next round needs the places of the shards
                raise

        return await self._calls.together(call)

    async def _keep(self, rounds: int) -> None:
        work = partial(super()._keep, rounds)
        await self._calls.together(partial(self._on_rank_zero, "round.keep", work))

    async def obstacles(self) -> BestObstacles:
        work = super().obstacles

        async def run(_: ProcessEntry[Any]) -> list[str]:
            return [*await work()]

        return BestObstacles(*await self._calls.together(partial(self._calls.on_rank_zero, "the next round", run)))

    async def finish(self) -> None:
        work = super().finish
        await self._calls.together(lambda: self._calls.on_rank_zero("finish", lambda _: work()))

    def close(self) -> None:
        if self._has_left:
            return
        super().close()
        if self._share is not None:
            self._has_left = True
            self._task.note_end()
            if self._loads_kept:
                self._share = self._best_share or self._share
            self._script.load_last(*self._share)

    @property
    def is_open(self) -> bool:
        return self._share is not None and not self._has_left

    def _global_model(self) -> tuple[FlatTree[Any], Vector]:
        assert self._share is not None, "a round has begun"
        return self._share

    def _global_rounds(self) -> int:
        return self._share_rounds

    async def _gather(self, call: str) -> None:
        self._tree = await self._script.devices.run(partial(SplitTree, self._calls.ranks, self._model.tree))
        await asyncio.to_thread(self._tree.gather, call)

    async def _compare(self, check: Callable[[str, Any], None], call: str) -> None:
        if self._tree.is_valid:
            module = self._model.module
            model = dict(walk(self._model.tree())[0]) if module is None else module
            await asyncio.to_thread(check, call, model)

    async def _on_rank_zero(self, call: str, work: Callable[[], Awaitable[Any]], weight: float = 1) -> Any:
        """The result of rank 0's work. Each rank loads its share of what that has put into the model."""

        async def run(_: ProcessEntry[Any]) -> list[Any]:
            self._wanted = None
            result = await work()
            common = self._loop.taken.content
            loads = [common is not self._given_out, self._wanted is not None, self._wanted is common]
            best = self._loop.best.model
            return [result, self._loop.taken.rounds, 0 if best is None else best.rounds, *loads]

        try:
            answer = await self._calls.on_rank_zero(call, run, weight)
        finally:
            self._tree.release()
        result, self._share_rounds, best_rounds, is_common_new, is_put, wants_common = answer
        if best_rounds != self._best_rounds:
            self._best_rounds = best_rounds
            best = self._loop.best.content() if self._calls.ranks.is_rank_zero else None
            self._best_share = await self._scattered(call, best) if best_rounds else None
        if is_common_new or self._share is None:
            common = self._loop.taken.content if self._calls.ranks.is_rank_zero else None
            self._calls.last = self._share = await self._scattered(call, common)
            self._given_out = common
        if wants_common:
            self._calls.last = self._share
            await self._script.load(*self._share)
        elif is_put:  # after a lost mean, or with a fragment of the common state
            await self._script.load(*await self._scattered(call, self._wanted))
        self._wanted = None
        return result

    async def _scattered(self, call: str, content: TreeBytes | None) -> tuple[FlatTree[Any], Vector]:
        return self._tree.form, await asyncio.to_thread(self._tree.scatter, call, content)

    # -- on rank 0 ---------------------------------------------------------------------------------------------------

    async def _choose_followers(self, entry: ProcessEntry[Any]) -> list[str]:
        opener = await entry.opener(self._settings)
        return self._model.share_followers(opener.begun_names())

    async def _next_number(self) -> int | None:
        round = await super()._next_round()
        return None if round is None else round.number

    def _flat(self) -> FlatTree[Any]:
        return self._tree.whole()

    def _borrowed(self) -> FlatTree[Any]:
        return self._flat()

    def _frozen_hashes(self) -> FrozenHashes:
        return self._gathered_hashes

    async def _put(self, form: FlatTree[Any], content: TreeBytes) -> None:
        self._wanted = content

    def _put_last(self, form: FlatTree[Any], content: TreeBytes) -> None:
        self._wanted = content
