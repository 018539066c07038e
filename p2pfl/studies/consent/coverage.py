"""Tells whether a job lies within the study that it names."""

from collections.abc import Iterator
from typing import Any

from p2pfl.course.config import Config
from p2pfl.data.names import listed
from p2pfl.studies.jobs.jobs import StudyJob, StudyProposal
from p2pfl.studies.jobs.store import JobRecord, JobStore, StudyRecord
from p2pfl.studies.rows.served_data import ServedData

__all__ = ["covering_study", "excesses"]


def excesses(study: StudyProposal, job: StudyJob, data: ServedData, config: Config[Any]) -> Iterator[str]:
    """The ways in which a job goes beyond a study. `config`: the job's course, localised."""
    if (job.submitter, job.data) != (study.submitter, study.data):
        yield "it has another submitter, or other data"
    if not {*job.sites} <= {*study.sites}:
        yield "it has other partners"
    if config.shape.algorithm not in study.methods or config.shape.flow != "tables":  # its terms name no training
        yield f"it has the method {config.shape.algorithm}"
    if others := data.columns_beyond(config, study.columns):
        yield f"it reads {listed(others)}"


def covering_study(
    store: JobStore, record: JobRecord, data: ServedData, config: Config[Any], now: float
) -> StudyRecord | None:
    """The study that this site has approved, that is still in force here, and within which the job lies."""
    study = store.studies.get(record.job.study)
    if study is None or not study.is_approved_by(store.node, now) or data.rules.is_noise_only:
        return None
    return None if any(excesses(study.proposal, record.job, data, config)) else study
