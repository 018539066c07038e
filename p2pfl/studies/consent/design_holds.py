"""Pauses a running job for a person. Its final design is known only after its first sums, and so after the yes."""

import asyncio
from collections.abc import Callable, Mapping

from p2pfl.errors import CourseError
from p2pfl.studies.consent.design_review import review_design
from p2pfl.studies.consent.review import JobReview
from p2pfl.studies.consent.site_studies import SiteStudies, StudyRuling
from p2pfl.studies.jobs.store import JobRecord
from p2pfl.studies.rows.served_data import ServedData
from p2pfl.tables.sums.supported import DesignFindings

__all__ = ["DesignHolds"]


class DesignHolds:
    """Decides on each design of the jobs that a site has accepted."""

    def __init__(
        self,
        data: Mapping[str, ServedData],
        studies: SiteStudies,
        deciding: asyncio.Lock,
        say: Callable[..., None],
        report: Callable[[JobRecord], None],
    ) -> None:
        """`deciding` guards the records of answers. `say` spreads a decision, and `report` tells the user."""
        self._data = data
        self._studies = studies
        self._deciding = deciding
        self._say = say
        self._report = report

    async def admit(self, record: JobRecord, review: JobReview, found: DesignFindings) -> None:
        """Return once the site may add on a design, and has recorded it. Raises CourseError if the job ends first."""
        while record.ending is None:
            standing = self._standing(record)
            if await self._is_admitted(record, review, found):
                return
            while record.ending is None and standing == self._standing(record):
                await review.local.node.change()
        raise CourseError("the job has ended")

    def _standing(self, record: JobRecord) -> object:
        return record.stored.approved, self._studies.standing(record)

    async def _is_admitted(self, record: JobRecord, review: JobReview, found: DesignFindings) -> bool:
        assert review.sets is not None, "only exact answers are judged"
        data = self._data[record.job.data]
        async with self._deciding:
            if record.ending is not None:  # the data may have a new version by now
                return False
            approved = int.from_bytes(record.stored.approved_rows)
            design = await asyncio.to_thread(review_design, found, review.local, review.sets, data, approved)
            ruling = self._studies.ruling(record, review.local.config, design.objections)
            if record.ending is not None:
                return False
            if ruling.is_held(record):
                self._pause(record, ruling)
                return False
            notes = ruling.notes(record) if design.objections else {}
            if record.stored.is_paused:
                self._say(record, "resumes", is_paused=False, **notes)
            elif notes:
                record.change(**notes)
            design.record(data)  # last, as it makes the same design pass without an entry in the log
            return True

    def _pause(self, record: JobRecord, ruling: StudyRuling) -> None:
        if ruling.defers:
            self._studies.bring_up(record)
        self._say(record, "pauses", ruling.reason, is_paused=True, defers=ruling.defers, objections=ruling.texts)
        self._report(record)
