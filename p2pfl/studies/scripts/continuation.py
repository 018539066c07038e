"""A job that continues a stopped one. At each site it takes over the folder of the script's groups, with its key.

To the script, that is a restart like any other. The job itself is a new one, so all rules of the sites hold again.
"""

from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from p2pfl.errors import ConfigError, CourseError, JournalError
from p2pfl.studies.consent.review import OpenRefusal
from p2pfl.studies.jobs.objections import Objection
from p2pfl.studies.jobs.script_request import ScriptRequest, is_script
from p2pfl.studies.jobs.store import JobRecord
from p2pfl.studies.trainings.plan import CHILD, KEY, OUTCOME, REMOVED
from p2pfl.system.atomic import sync

__all__ = ["Continuation", "continuation_of", "review_continuation", "take_over"]


@dataclass(frozen=True)
class Continuation:
    """That which a site adds to its review of a job."""

    key_file: Path
    terms: tuple[str, ...] = ()
    objections: tuple[Objection, ...] = ()


def continuation_of(record: JobRecord, records: Collection[JobRecord]) -> JobRecord | None:
    """The latest job that continues this one, and has begun or may yet begin."""
    found = None
    for each in records:
        is_alive = each.is_accepted or each.ending is None
        if is_alive and each.job.submitter == record.job.submitter and is_script(each.job.tables):
            with suppress(ConfigError):  # the sites refuse such a job
                if record.id in ScriptRequest.read(each.job).continues:
                    found = each
    return found


def review_continuation(record: JobRecord, records: Mapping[str, JobRecord], own: str) -> Continuation:
    """Hold a job against those that it continues, if any. `own`: the id of this site. Raises OpenRefusal."""
    request = ScriptRequest.read(record.job)
    if not request.continues:
        return Continuation(record.folder / KEY)
    formers = [records.get(job_id) for job_id in request.continues]
    if not all(each is not None and _is_same_training(each, record) for each in formers):
        raise OpenRefusal("it knows no job with the same submitter, sites and arguments to continue; submit anew")
    last = records[request.continues[-1]]
    name = f"job {last.id[:8]}"
    if not last.is_stopped:
        raise OpenRefusal(f"{name} is {last.state} there, and cannot be continued; submit anew")
    if continuation_of(last, [each for each in records.values() if each is not record]) is not None:
        raise OpenRefusal(f"another job continues {name} already; see `p2pfl jobs`")
    holder = _holder(request, records)
    if holder is None:
        raise OpenRefusal(f"it no longer has the run of {name}; submit anew")
    terms = ("", f"It continues {name} from its last round.")
    seat = record.job.sites.index(own)
    if ScriptRequest.read(last.job).digests[seat] == request.digests[seat]:
        return Continuation(holder.folder / KEY, terms)
    changed = Objection("digest", f"this site's code has changed since {name}, whose run it would continue")
    return Continuation(holder.folder / KEY, terms, (changed,))


def _is_same_training(former: JobRecord, record: JobRecord) -> bool:
    old = former.job
    new = record.job
    if not former.is_accepted or (old.submitter, old.data, old.sites) != (new.submitter, new.data, new.sites):
        return False
    old_request = ScriptRequest.read(old)
    new_request = ScriptRequest.read(new)
    # The script's addresses follow from the names, and its `{job}` from the first job.
    is_in_line = (*old_request.continues, former.id) == new_request.continues[: len(old_request.continues) + 1]
    return is_in_line and (old_request.arguments, old_request.names) == (new_request.arguments, new_request.names)


def _holder(request: ScriptRequest, records: Mapping[str, JobRecord]) -> JobRecord | None:
    """The job that has the folder. It need not be the last, which may have stopped before its turn came here."""
    formers = (records[job_id] for job_id in reversed(request.continues))
    holder = next((each for each in formers if (each.folder / KEY).exists()), None)
    return None if holder is None or (holder.folder / REMOVED).exists() else holder


def take_over(record: JobRecord, records: Mapping[str, JobRecord]) -> None:
    """Move the folder to an accepted job, once the earlier ones' processes have ended. Raises P2pflError."""
    request = ScriptRequest.read(record.job)
    if not request.continues or (record.folder / KEY).exists():  # it has been moved before a restart
        return
    holder = _holder(request, records)
    if holder is None:
        raise CourseError("the run to continue has been removed; submit anew")
    if holder.keys != record.keys:
        raise CourseError("a site has another key than in the run to continue; submit anew")
    try:
        # The outcome goes first. After a crash in between, it would otherwise pass for that of the new job.
        (holder.folder / OUTCOME).unlink(missing_ok=True)
        sync(holder.folder / CHILD)
        (holder.folder / CHILD).rename(record.folder / CHILD)
        sync(record.folder)
    except OSError as error:
        raise JournalError(f"{holder.folder / CHILD} cannot be moved ({error.strerror}); check its owner") from error
