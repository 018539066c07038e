"""The runs of scripts' jobs in a service's folder, as `p2pfl runs` lists and removes them. No service needs to run."""

import shutil
from dataclasses import dataclass
from pathlib import Path

from p2pfl.errors import CourseError
from p2pfl.studies.jobs.script_request import is_script
from p2pfl.studies.jobs.store import JobRecord, read_records, save
from p2pfl.studies.scripts.published_runs import latest_points
from p2pfl.studies.trainings.plan import CHILD, PUBLISHED, REMOVED

__all__ = ["JobRun", "job_runs_in", "require_run"]

# All else is small and stays: the records of what has left the site, and the votes and pledges that bind it.
_OF_A_RUN = ("kept-held-*", "older-model-*", "*local-state-*", "group.history.jsonl")


@dataclass(frozen=True, slots=True)
class JobRun:
    """What a site keeps of the run of a script's job."""

    record: JobRecord

    @property
    def script(self) -> str:
        return self.record.job.data

    @property
    def state(self) -> str:
        return self.record.state

    @property
    def folder(self) -> Path:
        return self.record.folder

    def round(self) -> int | None:
        points = latest_points(self.folder / CHILD)
        return points[-1].round if points else None

    def files(self) -> list[Path]:
        own = (file for pattern in _OF_A_RUN for file in (self.folder / CHILD).rglob(pattern))
        return [*own, *filter(Path.is_file, (self.folder / PUBLISHED).rglob("*"))]

    def remove(self) -> None:
        save(self.folder / REMOVED, b"")  # first, so that nobody is given a part of the run
        for file in self.files():
            file.unlink(missing_ok=True)
        if (self.folder / PUBLISHED).exists():
            shutil.rmtree(self.folder / PUBLISHED)


def job_runs_in(state: Path) -> list[JobRun]:
    """`state`: the folder of a service's JobStore. Raises JournalError."""
    records = read_records(state / "jobs", JobRecord).values()
    return [JobRun(record) for record in records if is_script(record.job.tables)]


def require_run(record: JobRecord, site: str) -> None:
    """Raise CourseError if the user of this site, which has the name `site`, has removed the run of a job."""
    if (record.folder / REMOVED).exists():
        raise CourseError(
            f"{site} has removed the run of job {record.id[:8]} with `p2pfl runs`; ask another site for its model, or "
            "submit the job again"
        )
