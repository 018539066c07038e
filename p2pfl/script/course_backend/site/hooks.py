"""The `ScriptHooks` of a node that has a script."""

from p2pfl.errors import P2pflError
from p2pfl.peer_protocol.member.site_rules import gated
from p2pfl.rounds.script_hooks import MadeMean, WatchedSteps
from p2pfl.script.course_backend.hooks import NodeHooks
from p2pfl.script.course_backend.seat import ScriptSeat
from p2pfl.script.course_backend.site.loop import CourseLoop
from p2pfl.sums.minimums import SiteMinimums

__all__ = ["SiteHooks"]


class SiteHooks(NodeHooks):
    """Passes each question on to a part of the script's loop."""

    def __init__(self, seat: ScriptSeat, loop: CourseLoop) -> None:
        super().__init__(seat)
        self._floors = gated(seat.floors, loop.gate)
        self._program = loop.program
        self._trainings = loop.trainings
        self._deferral = loop.deferral
        self._optimizer = loop.optimizer
        self._first = loop.first
        self._final = loop.final

    @property
    def may_give_first(self) -> bool:
        return self._first.may_leave

    @property
    def wants_training(self) -> bool:
        return self._trainings.wants_training

    @property
    def is_withdrawn(self) -> bool:
        return self._trainings.is_withdrawn

    @property
    def why_no_hooks(self) -> str:
        return self._optimizer.why_no_hooks

    @property
    def watched(self) -> WatchedSteps:
        return self._optimizer.watched

    async def note_mean(self, mean: MadeMean) -> None:
        if not self._course.has_server:
            self._final.note_mixed(mean)
        await super().note_mean(mean)

    def refuse(self, error: P2pflError) -> None:
        if self._program.withdraws_for(error):
            self._deferral.withdraw()
        else:
            super().refuse(error)

    def note_given(self, digest: str) -> None:
        self._trainings.note_given(digest)

    def note_lost(self, round: int) -> None:
        self._program.note_lost(round)

    def claims(self) -> bytes:
        return self._program.received.result_claims()

    def check_share(self, share: float, minimums: SiteMinimums) -> None:
        self._floors.check_share(share)

    def note_minority(self, members: int) -> None:
        self._final.note_minority(members)
