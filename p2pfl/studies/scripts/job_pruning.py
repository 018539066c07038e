"""Frees the disk after a script's job, so that a site keeps its last model and no further copies."""

import asyncio
import logging
from collections.abc import Container

from p2pfl.errors import JournalError
from p2pfl.peer_protocol.member.pruning import prune_run
from p2pfl.peer_protocol.member.stored_runs import stored_runs
from p2pfl.studies.jobs.store import JobRecord, JobStore, save
from p2pfl.studies.trainings.plan import CHILD, REMOVED, UNPRUNED

__all__ = ["mark_for_pruning", "prune_ended_jobs"]

log = logging.getLogger("p2pfl.app")
_LOOK_SECONDS = 1.0  # the end of a job's task causes no event


def mark_for_pruning(record: JobRecord) -> None:
    """Call this before a job's script starts. A job without the mark keeps all its files."""
    save(record.folder / UNPRUNED, b"")


async def prune_ended_jobs(store: JobStore, busy: Container[str]) -> None:
    """Prune each marked job once it has ended, also before this start. This runs until it is cancelled.

    `busy`: the ids of the jobs that have a task. A task outlasts its job's process, and an ended job gets no new one.
    """
    seen: set[str] = set()
    while True:
        ended = [each for each in store.records.values() if each.id not in seen and each.ending is not None]
        for record in ended:
            if record.id not in busy:
                seen.add(record.id)
                if (record.folder / UNPRUNED).exists():
                    await asyncio.to_thread(_prune, record)
        await asyncio.sleep(_LOOK_SECONDS)


def _prune(record: JobRecord) -> None:
    """The mark goes last, so the next start of the service finishes what a crash has interrupted."""
    try:
        if not (record.folder / REMOVED).exists():
            for run in stored_runs(record.folder / CHILD):
                prune_run(run.home, may_resume=record.state != "done")
        (record.folder / UNPRUNED).unlink()
    except (JournalError, OSError) as error:  # no job may stop the service
        log.warning("job %s keeps its older models (%s); `p2pfl runs` can remove its run", record.id[:8], error)
