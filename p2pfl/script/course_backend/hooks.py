"""The `ScriptHooks` of any node in a script's run. site/hooks.py adds those that need the script itself."""

import asyncio
from collections.abc import Awaitable, Callable, Collection

from p2pfl.errors import P2pflError
from p2pfl.learn.arrays import Floats
from p2pfl.node.peer import Peer
from p2pfl.rounds.script_hooks import MadeMean, NoScript, ScriptTraits
from p2pfl.script.course_backend.seat import ScriptSeat

__all__ = ["NodeHooks"]


class NodeHooks(NoScript):
    """Has no state of its own: each answer comes from the part that owns it."""

    def __init__(self, seat: ScriptSeat) -> None:
        course = seat.course
        self.traits = ScriptTraits(
            owns_training=True,
            owns_run=True,
            has_free_weights=True,
            repeats_rounds=True,
            waits_like_peers=True,
            can_grow=course.shape.can_grow,
            scales_changes=course.scales_changes,
            lifted_limits=course.lifted_limits,
        )
        self._course = course
        self._meeting = seat.meeting
        self._tasks = seat.tasks
        self._runner = seat.runner
        self._means = seat.means
        self._store = seat.store
        self._progress = seat.progress
        self._referee = seat.referee
        self._rollback = seat.rollback
        self._missed = seat.missed
        self._comparison = seat.comparison

    @property
    def patience(self) -> float:
        return self._meeting.patience

    @property
    def has_later_sites(self) -> bool:
        return any(each.told.place.round > 0 for each in self._progress.last.values())

    @property
    def lacks_weights(self) -> bool:
        return self._referee.lacks_weights

    @property
    def awaits_company(self) -> bool:
        return self._missed.is_alone

    async def run_round(self, round: int, work: Callable[[], Awaitable[None]]) -> bool:
        async def whole_round() -> None:
            await self._hand_out(round)
            await work()

        return await self._runner.run(round, whole_round)

    async def _hand_out(self, round: int) -> None:
        """Store and hand out the mean of the round before this one, which is committed now."""
        if self._meeting.is_server:  # A first site that was left out may come after all others have gone, and asks.
            self._comparison.has_begun = True
        await self._rollback.begin_round(round)
        await self._store.publish(round)
        # Without `hears_all`, the user wants no slow site to hold up a round.
        if round and self._course.returns_means and self._course.config().course.hears_all:
            await self._referee.await_cohort(round - 1)

    async def note_mean(self, mean: MadeMean) -> None:
        await self._means.note(mean)
        await asyncio.sleep(0)  # This lets its news leave before the next round.

    def refuse(self, error: P2pflError) -> None:
        self._tasks.fail(error)

    def seats(self) -> Collection[int]:
        return self._meeting.roster.in_rounds()

    def note_attempt(self, *, keeps_failing: bool) -> None:
        self._referee.note_attempt(keeps_failing=keeps_failing)

    def take_newer_model(self) -> tuple[int, Floats] | None:
        return self._runner.take_newer_model()

    async def before_training(self, round: int) -> None:
        if self._course.has_server and not self._meeting.is_server:
            await self._rollback.keep(round)

    def has_gone_on(self, peer: Peer) -> bool:
        return self._missed.has_gone_on(peer)
