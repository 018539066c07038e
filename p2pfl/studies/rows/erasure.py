"""Removes from the folders of ended jobs all that may quote a row of an earlier version of the data."""

from __future__ import annotations

import shutil
from collections.abc import Iterable
from pathlib import Path

from p2pfl.app.runs.reservation import LOG
from p2pfl.errors import JournalError
from p2pfl.studies.jobs.store import JobRecord, save
from p2pfl.studies.training.plan import OUTCOME, PLAN, RUN

__all__ = ["erase", "erase_traces"]


def erase(path: Path) -> None:
    """Delete a file or a folder, if it is there. Raises JournalError."""
    try:
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)
    except OSError as error:
        raise JournalError(f"{path} cannot be deleted ({error.strerror}); check its owner, and erase again") from error


def erase_traces(records: Iterable[JobRecord]) -> None:
    """Errors and logs quote cells, and a training's plan has the levels. Results and decisions stay."""
    for record in records:
        if record.ending is None:
            continue
        erase(record.folder / PLAN)
        erase(record.folder / "training.log")
        if (log := record.folder / RUN / LOG).exists():
            save(log, b"")  # a run folder must have one
        if record.state != "done":
            erase(record.folder / OUTCOME)
            erase(record.folder / RUN)
            if record.stored.objections:
                record.change(objections=())
