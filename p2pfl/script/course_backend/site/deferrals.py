"""A site's side of a round whose mean cannot be made without it, while its script has the weight 0.

1. The site answers the course's training with the weight 0, as always. The course repeats that answer by itself, so the
   server never waits for a script that pauses, and makes the mean as soon as other sites are enough.
2. `LoopReferee` finds that too many sites are quiet. `round.average` then returns at those, and the round is
   *deferred*: their scripts repeat it, and its pooled calls are answered from the folder.
3. A script that has a weight at last *reopens* its training. The server asks again once the reports promise a mean.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from p2pfl.node.events import WaitKind
from p2pfl.script.course_backend.pooling.program import CourseProgram
from p2pfl.script.course_backend.run.meeting import ScriptMeeting
from p2pfl.script.course_backend.run.messages import ScriptPlace, ScriptStage
from p2pfl.script.course_backend.run.progress import ProgressTable
from p2pfl.script.course_backend.site.trainings import TrainingQueue, TrainingRequest
from p2pfl.script.course_backend.site.updates import SentUpdate

__all__ = ["RoundDeferral"]


class RoundDeferral:
    """Keeps the deferred round of one loop, and tells the adder of it."""

    def __init__(
        self, meeting: ScriptMeeting, progress: ProgressTable, program: CourseProgram, trainings: TrainingQueue
    ) -> None:
        self.round: int | None = None
        """None unless the script's present round is deferred. The report names it longer, for calls after its mean."""
        self._program = program
        self._report = program.report
        self._meeting = meeting
        self._progress = progress
        self._trainings = trainings
        self._sent: SentUpdate | None = None  # The script waits for the mean of this update.

    @property
    def is_due(self) -> bool:
        """Whether `round.average` must return without a mean. A spent budget does not grow, so that site waits."""
        return self._report.verdict == "quiet" and self._report.told.abstains and not self._program.noise.is_spent

    def wait_kind(self) -> WaitKind:
        """The kind of the wait for a model. The last verdict says nothing about a server that is away."""
        return "quiet" if self._report.verdict == "quiet" and self._progress.adder() else "other"

    def begin(self, round: int) -> None:
        self.round = round
        self._report.tell(deferred_round=round, abstains=False)

    def repeat(self) -> int | None:
        """Go back to the start of the deferred round and return it, unless it has got its mean or is left out."""
        round = self.round
        if round is None:
            return None
        is_over = self._meeting.is_over or self._meeting.is_cut(round) or self._program.shortage
        if is_over or self._trainings.due is not self._asked_again(round):
            self.round = None
            return None
        self._report.tell(place=ScriptPlace(ScriptStage.LOOP, round))
        self._report.timer.begin_work()  # The pause is no part of this script's pace.
        return round

    def reopen(self) -> None:
        """Let the course ask for another training. From now on, the calls after the mean wait for this script."""
        self.round = None
        self._trainings.reopen()
        self._report.tell(deferred_round=None)

    @contextmanager
    def awaiting_mean(self, sent: SentUpdate, weight: float) -> Iterator[None]:
        """The block after an update. The adder now hears from `abstains` that this script is quiet."""
        self.round = None
        if self._report.told.deferred_round == self._report.place.round:
            self._report.tell(deferred_round=None)
        self._report.tell(abstains=not weight)
        self._sent = sent
        try:
            yield
        finally:
            self._sent = None

    def withdraw(self) -> None:
        """Leave the script with the weight 0, since this site's update was refused in its sum."""
        # Without `_sent`, the update is from before a restart, so the script has yet to train this round.
        self._trainings.withdraw(must_train=self._sent is None)
        if self._sent is None:
            return
        self._sent.weight = 0
        self._sent.is_withdrawn = True
        self._report.tell(abstains=True)

    def training(self, round: int) -> TrainingRequest | None:
        """Take the course's new request for a deferred round, if there is one."""
        asked = self._asked_again(round)
        if asked is not None:
            self._program.lost_round = None  # This site had no update in a sum that was lost meanwhile.
        return asked

    def _asked_again(self, round: int) -> TrainingRequest | None:
        due = self._trainings.due
        return due if due is not None and due.start.rounds == round else None
