"""Keeps the adder informed of where this script is, and takes its verdicts; see run/progress.py and referee.py."""

from dataclasses import replace
from typing import Any

from p2pfl.errors import TooFewMembers
from p2pfl.journal.journal import Journal
from p2pfl.node.peer import Peer
from p2pfl.peer_protocol.calls.identity import CallId
from p2pfl.peer_protocol.calls.own_pace import WorkTimer
from p2pfl.peer_protocol.status.notices import LoopLeftAlone
from p2pfl.script.course_backend.run.meeting import ScriptMeeting, keep_sent
from p2pfl.script.course_backend.run.messages import (
    LastingAbsence,
    LoopVerdict,
    PlaceTold,
    ScriptPlace,
    ScriptStage,
    Verdict,
)
from p2pfl.script.course_backend.run.progress import ProgressTable
from p2pfl.script.course_backend.run.tasks import NodeTasks
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.wire.message import Message

__all__ = ["ProgressReporter"]


class ProgressReporter:
    """The role that owns this script's `PlaceTold`."""

    def __init__(self, meeting: ScriptMeeting, progress: ProgressTable, tasks: NodeTasks, floors: SiteMinimums) -> None:
        run = meeting.home.facts.run
        fewest = 1
        if meeting.course.is_masked:
            fewest = floors.fewest(has_reader=0 in meeting.course.sites)
        self.timer = WorkTimer(Journal(meeting.home.disk, run))
        self.told = PlaceTold(run, ScriptPlace(), fewest=fewest, pace=self.timer.summary)
        self.verdict: Verdict | None = None
        """The adder's for the present place."""
        self.is_abandoned = False
        """Whether `raise_if_abandoned` has raised."""
        self._meeting = meeting
        self._progress = progress
        self._node = meeting.node
        self._adders: set[str] = set()  # the ids of all that this script has had
        self._node.add(self)
        tasks.start(lambda: keep_sent(self._node, self._outgoing))
        tasks.start(self.timer.keep_saved)

    @property
    def place(self) -> ScriptPlace:
        return self.told.place

    def tell(self, **changes: Any) -> None:
        if changes.get("place", self.place) != self.place:
            self.verdict = None
        self.told = replace(self.told, **changes)
        self._progress.note(self.told, self._progress.own)

    def move_to(self, place: ScriptPlace) -> None:
        """Never go back, since the script would get old results. An algorithm may repeat the number of a round."""
        self.tell(place=max(place, self.place))

    def end_half(self) -> None:
        """Let no further call in this half of a round wait for this script."""
        self.tell(place=self.place.beyond, ends=(*self.told.ends[-1:], self.place))

    def end_work(self, call: CallId) -> None:
        """Time the script's work up to a call, or up to a round's mean."""
        self.timer.begin_call(call)
        self.tell(pace=self.timer.summary, worked_seconds=self.timer.worked_seconds)

    def _outgoing(self) -> list[tuple[Peer, Message]]:
        """The report for the adder. Former adders get a blank one, so that they do not rely on the last."""
        adder = self._progress.adder() or ""
        if adder != self.told.adder:
            self.tell(adder=adder)
        if adder not in ("", self._node.id):
            self._adders.add(adder)
        blank = self.told if self.place.stage is ScriptStage.LEFT else PlaceTold(self.told.run, ScriptPlace())
        return [(self._node.peer(each), self.told if each == adder else blank) for each in sorted(self._adders)]

    @LoopVerdict.handler
    def hear_verdict(self, message: LoopVerdict, peer: Peer) -> None:
        if peer.id != self._progress.adder():
            return
        if message.verdict == "alone":
            self._update_exit(is_settled=True)
        elif message.place == self.place:
            self.verdict = message.verdict
            self._node.notify_change()

    def raise_if_abandoned(self) -> None:
        """Raise TooFewMembers if a site without consent will not come back."""
        if isinstance(self.verdict, LastingAbsence):
            self.is_abandoned = True
            raise TooFewMembers(f"the loop cannot go on without {self.verdict.words(self._meeting.shown_folder)}")

    # -- leaving -----------------------------------------------------------------------------------------------------

    @property
    def has_left_alone(self) -> bool:
        """Whether the script has left its loop, and the run has rounds beyond that."""
        leaving = self.told.exit
        return leaving is not None and leaving.is_settled and not self._meeting.is_cut(leaving.rounds)

    def confirm_exit(self) -> None:
        """The script goes on, so no error has ended its loop, or it has caught that error."""
        self._update_exit(is_meant=True)

    def _update_exit(self, **changes: Any) -> None:
        if self.told.exit is None or (leaving := replace(self.told.exit, **changes)) == self.told.exit:
            return
        self.tell(exit=leaving)
        is_expected = leaving.is_forced or self._meeting.home.facts.is_endless
        if leaving.is_meant and self.has_left_alone and not is_expected:
            self._node.emit(LoopLeftAlone())

    async def say_goodbye(self) -> None:
        """Tell all peers that the script has ended. In gossip, any of them may be the next adder."""
        self.tell(place=ScriptPlace(ScriptStage.LEFT), has_final_model=self._meeting.is_over)
        await self._node.tell_all(self._node.peers, self.told)
