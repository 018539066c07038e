"""Records which sites the sums of a script's jobs really had, since a job may lose a site that has consented."""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path

from p2pfl.errors import JournalError
from p2pfl.journal.owned import create_owned
from p2pfl.studies.jobs.store import JobRecord, load, read_records, save
from p2pfl.system.atomic import locked

__all__ = ["JobSums", "partial_sums"]

_PARTIAL_SUMS = "partial-sums.json"
_LOCK = "partial-sums.lock"


def partial_sums(record: JobRecord) -> set[frozenset[str]]:
    """The lists with fewer than all sites of a job to which this site has added. Raises JournalError."""
    return load(record.folder / _PARTIAL_SUMS, set[frozenset[str]]) or set()


class JobSums:
    """The `RelatedRuns` of a job's script. The script knows each site by a key of that job alone."""

    def __init__(self, folder: Path, keys: Collection[str], own_key: str) -> None:
        """`folder`: that of the job."""
        self.sites = frozenset(keys)
        self._folder = folder
        self._own_key = own_key
        self._entered = {self.sites}  # the service has reviewed the list of all sites

    @contextmanager
    def entering(self, members: frozenset[str]) -> Iterator[frozenset[str]]:
        if members in self._entered:
            yield self.sites
            return
        jobs = self._folder.parent
        try:
            create_owned(jobs / _LOCK)
            # Two jobs that run at once must not each lose a site without seeing the other's loss.
            with (jobs / _LOCK).open("r+b") as lock, locked(lock, wait=True):
                records = read_records(jobs, JobRecord)
                record = records[self._folder.name]
                site_of = {key: site for site, key in record.keys.items()}
                steady = frozenset.intersection(*_lists_of(site_of[self._own_key], record, records.values()))
                yield frozenset(record.keys[site] for site in steady)
                entered = frozenset(site_of[key] for key in members)
                save(self._folder / _PARTIAL_SUMS, partial_sums(record) | {entered})
        except OSError as error:
            raise JournalError(f"{jobs / _LOCK} cannot be used ({error.strerror}); check its owner") from error
        self._entered.add(members)


def _lists_of(site: str, record: JobRecord, records: Collection[JobRecord]) -> Iterator[frozenset[str]]:
    """The lists of this site's jobs of one script. A job that still waits counts, since it has the site's yes."""
    for each in records:
        if each.job.data == record.job.data and site in each.keys and (each.is_accepted or each.ending is None):
            yield frozenset(each.job.sites)
            yield from partial_sums(each)
