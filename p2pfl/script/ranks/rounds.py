"""A loop of rounds on every rank of a site."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from p2pfl.errors import UserError
from p2pfl.node.events import Event
from p2pfl.peer_protocol.calls.frozen import FrozenHashes
from p2pfl.script.backend.interface import LoopBackend
from p2pfl.script.backend.settings import LoopSettings
from p2pfl.script.local.files import SiteRanks
from p2pfl.script.local.state import LoopPlace
from p2pfl.script.loop.best_round import BestObstacles
from p2pfl.script.loop.last_loop import LastLoop
from p2pfl.script.loop.rounds import GroupRound, GroupRounds
from p2pfl.script.loop.skips import RoundEnd
from p2pfl.script.loop.stay import ProcessEntry
from p2pfl.script.ranks.trees import SplitTree
from p2pfl.script.ranks.voice import SiteVoice
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.layout import TreeBytes
from p2pfl.sums.trees.walk import walk
from p2pfl.sums.vectors import Vector

__all__ = ["RankRounds"]


class RankRounds[ModelT](GroupRounds[ModelT]):
    """The speaker runs the plain loop on a copy of the whole model in host memory. Each rank then loads its share.

    A rank keeps its share of the common state. So it leaves the loop without the others, which after an error may be
    stuck in a collective of the program.
    """

    def __init__(self, voice: SiteVoice, loops: LastLoop, model: ModelT, settings: LoopSettings) -> None:
        ranks = SiteRanks(voice.ranks.place, len(voice.ranks), partial(voice.ranks.exchange, "the next round"))
        super().__init__(self._admitted, model, settings, ranks)
        self._voice = voice
        self._loops = loops
        self._speaker: ProcessEntry[Any]
        self._tree: SplitTree  # the model as it was read last
        self._gathered_hashes = FrozenHashes()
        self._wanted: TreeBytes | None = None  # the speaker's loop has put it into the model, during the present call
        self._given_out: TreeBytes | None = None  # the speaker's common state, of which all have their shares
        self._share: tuple[FlatTree[Any], Vector] | None = None
        self._share_rounds = 0
        self._best_share: tuple[FlatTree[Any], Vector] | None = None  # since `break` cannot ask the speaker for it
        self._best_rounds = 0
        self._copies = voice.copies()
        self._has_left = False  # on this rank

    async def _admitted(self, _: GroupRounds[Any], settings: LoopSettings) -> LoopBackend:
        return await self._speaker.backend(settings)

    # -- on every rank -----------------------------------------------------------------------------------------------

    async def advance(self) -> GroupRound[ModelT] | None:
        if self._has_left:
            raise UserError("this loop of rounds has ended; call group.rounds again for another one")
        return await self._voice.together(super().advance)

    async def _next_round(self) -> GroupRound[ModelT] | None:
        call = "the next round"
        if self._share is None:
            self._loops.begin(self)
            # The speaker decides for all, since the values of a shard may mislead.
            self._model.share_followers(await self._voice.spoken(call, self._speak_followers))
            await self._gather(call)
            await self._compare(self._copies.refuse_plain_shards, call)
            await self._compare(self._copies.check_start, call)
            frozen = self._voice.ranks.gathered(call, self._model.frozen())
            self._gathered_hashes = await asyncio.to_thread(FrozenHashes, frozen, self._model.unused())
        number = await self._spoken(call, self._speak_number)
        if number is None:
            self.close()
            return None
        if not self._voice.ranks.speaks:
            self._round = GroupRound(self, number)
        return self._round

    async def _place(self) -> LoopPlace:
        work = super()._place

        async def speak(_: ProcessEntry[Any]) -> list[Any]:
            return [*await work()]

        return LoopPlace(*await self._voice.spoken("the next round", speak))

    async def _check_restored(self, *, goes_on: bool) -> None:
        work = super()._check_restored
        await self._voice.spoken("the next round", lambda _: work(goes_on=goes_on))

    async def _average(self, round: GroupRound[ModelT], weight: float) -> RoundEnd:
        if round is not self._round or self._has_left:
            raise UserError(f"round {round.number + 1} is over; call round.average() once in each round")
        work = super()._average

        async def speak() -> list[bool]:
            return [*await work(round, weight)]

        async def call() -> RoundEnd:
            valid = self._tree
            try:
                await self._gather("round.average")
                await self._compare(self._copies.check_training, "round.average")
                return RoundEnd(*await self._spoken("round.average", speak, weight))
            except BaseException:
                self._tree = valid  # the next round needs the places of the shards
                raise

        return await self._voice.together(call)

    async def _keep(self, rounds: int) -> None:
        work = partial(super()._keep, rounds)
        await self._voice.together(partial(self._spoken, "round.keep", work))

    async def obstacles(self) -> BestObstacles:
        work = super().obstacles

        async def speak(_: ProcessEntry[Any]) -> list[str]:
            return [*await work()]

        return BestObstacles(*await self._voice.together(partial(self._voice.spoken, "the next round", speak)))

    async def finish(self) -> None:
        work = super().finish
        await self._voice.together(lambda: self._voice.spoken("finish", lambda _: work()))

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

    def _emit(self, event: Event) -> None:
        if self._voice.ranks.speaks:
            super()._emit(event)

    def _global_model(self) -> tuple[FlatTree[Any], Vector]:
        assert self._share is not None, "a round has begun"
        return self._share

    def _global_rounds(self) -> int:
        return self._share_rounds

    async def _gather(self, call: str) -> None:
        self._tree = await self._script.devices.run(partial(SplitTree, self._voice.ranks, self._model.tree))
        await asyncio.to_thread(self._tree.gather, call)

    async def _compare(self, check: Callable[[str, Any], None], call: str) -> None:
        if self._tree.is_valid:
            module = self._model.module
            model = dict(walk(self._model.tree())[0]) if module is None else module
            await asyncio.to_thread(check, call, model)

    async def _spoken(self, call: str, work: Callable[[], Awaitable[Any]], weight: float = 1) -> Any:
        """The result of the speaker's work. Each rank loads its share of what that has put into the model."""

        async def speak(speaker: ProcessEntry[Any]) -> list[Any]:
            self._speaker = speaker
            self._wanted = None
            result = await work()
            common = self._taken.content
            loads = [common is not self._given_out, self._wanted is not None, self._wanted is common]
            best = None if self._best is None else self._best.model
            return [result, self._taken.rounds, 0 if best is None else best.rounds, *loads]

        try:
            answer = await self._voice.spoken(call, speak, weight)
        finally:
            self._tree.release()
        result, self._share_rounds, best_rounds, is_common_new, is_put, wants_common = answer
        if best_rounds != self._best_rounds:
            self._best_rounds = best_rounds
            best = None if self._best is None else self._best.content()
            self._best_share = await self._scattered(call, best) if best_rounds else None
        if is_common_new or self._share is None:
            common = self._taken.content if self._voice.ranks.speaks else None
            self._voice.last = self._share = await self._scattered(call, common)
            self._given_out = common
        if wants_common:
            self._voice.last = self._share
            await self._script.load(*self._share)
        elif is_put:  # after a lost mean, or with a fragment of the common state
            await self._script.load(*await self._scattered(call, self._wanted))
        self._wanted = None
        return result

    async def _scattered(self, call: str, content: TreeBytes | None) -> tuple[FlatTree[Any], Vector]:
        return self._tree.form, await asyncio.to_thread(self._tree.scatter, call, content)

    # -- on the speaker ----------------------------------------------------------------------------------------------

    async def _speak_followers(self, speaker: ProcessEntry[Any]) -> list[str]:
        backend = await speaker.backend(self._settings)
        return self._model.share_followers(backend.begun_names())

    async def _speak_number(self) -> int | None:
        round = await super()._next_round()
        return None if round is None else round.number

    def _flat(self) -> FlatTree[Any]:
        return self._tree.whole()

    def _borrowed(self) -> FlatTree[Any]:
        return self._flat()

    def _frozen_hashes(self) -> FrozenHashes:
        return self._gathered_hashes

    async def _put(self, content: TreeBytes) -> None:
        self._wanted = content

    def _put_last(self, content: TreeBytes) -> None:
        self._wanted = content
