"""Shows the means of a course to the loop's check for outliers, which was made for plain weighted means."""

from __future__ import annotations

from dataclasses import replace

from p2pfl.app.script_courses.means import MeanRecord
from p2pfl.app.script_courses.messages import ScriptStage
from p2pfl.app.script_courses.seat import ScriptSeat
from p2pfl.app.script_courses.trainings import SiteModel
from p2pfl.group.calls.identity import Position
from p2pfl.group.calls.outlier_news import Episodes
from p2pfl.group.loop.accidents import JudgedMean, OwnSample
from p2pfl.group.loop.training_checks import TrainingChecks

__all__ = ["MeanWatch"]


class MeanWatch:
    """Judges the means of one loop."""

    def __init__(self, seat: ScriptSeat, checks: TrainingChecks) -> None:
        self._seat = seat
        self._checks = checks
        self._episodes = Episodes(seat.node)
        self._is_first = True
        shape = seat.course.shape
        self._only_averages = shape.entry.only_averages and shape.settings.server_optimizer == "none"

    async def judge(self, before: SiteModel, after: SiteModel, record: MeanRecord, own: OwnSample | None) -> None:
        """`own`: None unless this site's update is in the mean."""
        shape = self._seat.course.shape
        is_next = after.rounds == before.rounds + 1
        if not is_next or record.members < 2 or not shape.noise.plain:  # noise clips each update, and is long itself
            return
        # An algorithm may take steps of another size than the sites. Its first mean then only sets the scale.
        if self._is_first and not self._only_averages:
            own = None
        self._is_first = False
        total_weight = record.weight
        if own is not None and total_weight <= own.change.weight:  # the course has not weighted the sites
            total_weight = own.change.weight * record.members
        mean = JudgedMean(before.rounds, before.content, after.content, record.members, total_weight)
        if (warning := await self._checks.find_outlier(mean, own)) is not None:
            without_advice = replace(warning, is_skipping=True)  # outliers="skip" works only among peers
            self._episodes.warn(without_advice, Position(ScriptStage.LOOP, before.rounds))
