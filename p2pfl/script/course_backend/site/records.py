"""Gets the record of a mean, from the node that has made it, or from a server that has finished the run."""

from dataclasses import replace

from p2pfl.script.course_backend.run.contributors import ContributorLog, MeanRecord
from p2pfl.script.course_backend.run.meeting import ScriptMeeting
from p2pfl.script.course_backend.run.missed_end import EndWatch
from p2pfl.script.course_backend.run.results import ScriptResults
from p2pfl.script.course_backend.run.tasks import NodeTasks
from p2pfl.script.course_backend.site.updates import SentUpdate

__all__ = ["RecordClient"]


class RecordClient:
    """Rounds count from 0."""

    def __init__(
        self, meeting: ScriptMeeting, means: ContributorLog, results: ScriptResults, missed: EndWatch, tasks: NodeTasks
    ) -> None:
        self._meeting = meeting
        self._means = means
        self._results = results
        self._missed = missed
        self._tasks = tasks
        self._course = meeting.course

    async def fetch(self, round: int, sent: SentUpdate) -> MeanRecord:
        """The record of a round's mean, which is also put into the history. It is empty if the course keeps none."""
        if self._course.is_asynchronous:  # An update counts in some later mean, which has not been made yet.
            return MeanRecord()
        # A server that has finished the run is no longer in it, and answers from its folder.
        record = await self._tasks.result_of(self._means.fetch(round), unless=lambda: self._missed.has_server_finished)
        if record is None:
            record = await self._tasks.result_of(self._missed.fetch_record(round))
        assert record is not None, "only an error ends that wait"
        if self._course.scales_changes:
            record = self._with_pooled_weights(record, sent)
        if not record.seats:
            return record
        if not self._results.had_mean(round):  # A round that a restart repeats may be in the history already.
            misses = dict(record.tally.misses).get(self._meeting.seat, 0) if record.tally else 0
            self._results.note_mean(round, record.seats, self._means.absent_from(round, record.seats), misses)
            self._results.curves.missing["lost"] += max(0, record.lost)
        return record

    def _with_pooled_weights(self, record: MeanRecord, sent: SentUpdate) -> MeanRecord:
        """Correct the record of a course that has mixed all sites equally, and so knows nothing of their weights."""
        if not self._course.is_masked:  # Masked neighbours say themselves whether they have added a training.
            record = record.without(sent.idle)
        return replace(record, weight=sent.mean_weight * record.members)

    async def fetch_if_linked(self, round: int) -> MeanRecord | None:
        """The record alone; None if the server cannot be asked."""
        # After a run that this site has seen to its end, the server may be gone.
        if self._meeting.home.facts.has_left:
            return None
        # It waits for no server that is away. The site has just got a model, so that is rare.
        record = await self._tasks.result_of(self._means.fetch(round), unless=self._is_server_away)
        if record is None and self._missed.has_server_finished:
            record = await self._tasks.result_of(self._missed.fetch_record(round), unless=self._is_server_unlinked)
        return record

    def _is_server_unlinked(self) -> bool:
        return self._course.has_server and not (self._meeting.is_server or self._meeting.hub.connected)

    def _is_server_away(self) -> bool:
        return self._is_server_unlinked() or self._missed.has_server_finished
