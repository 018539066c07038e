"""Lets commands and notebooks reach the service of their folder, over a socket that only its user can open."""

import os
import shutil
import socket
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from p2pfl.course.run_files import REPORT, SITE_STATE
from p2pfl.course.runs.fetched_scripts import ScriptOrigin, fetched_runs, fetched_script
from p2pfl.errors import ConfigError, CourseError, require_posix
from p2pfl.studies.jobs.jobs import EXPIRES_SECONDS, JobView, PooledRound, PublishedData, SiteView
from p2pfl.studies.jobs.script_request import SCRIPT
from p2pfl.text import one_line

if TYPE_CHECKING:
    from p2pfl.studies.sites.proposing import StudyScope

__all__ = ["SiteClient", "socket_address"]

"""The folder in which a service keeps everything but its keys and ledgers."""
_SOCKET = "control"
_MAX_ADDRESS = 100  # bytes
_OPEN_FILES = Path("/proc/self/fd")


@contextmanager
def socket_address(state: Path) -> Iterator[str]:
    """The address of the socket in a folder, whose own path may be too long for one. Raises OSError."""
    descriptor = os.open(state, os.O_RDONLY)
    try:
        path = min(str(state / _SOCKET), os.path.relpath(state / _SOCKET), key=len)
        if len(os.fsencode(path)) <= _MAX_ADDRESS:
            yield path
        elif (opened := _OPEN_FILES / str(descriptor)).is_dir():
            yield str(opened / _SOCKET)
        else:  # macOS has no /proc
            with tempfile.TemporaryDirectory() as private:
                shortcut = Path(private, "site")
                shortcut.symlink_to(state.absolute())
                yield str(shortcut / _SOCKET)
    finally:
        os.close(descriptor)


class SiteClient:
    """Blocking calls to the service that runs in a folder. The beginning of a job's id is enough.

    They raise ConfigError for a mistake, and if no service runs.
    """

    def __init__(self, folder: str | Path = ".") -> None:
        self.folder = Path(folder).expanduser().absolute()

    def sites(self) -> list[SiteView]:
        """All members, with the data that they offer."""
        return self._call(list[SiteView], "sites")

    def propose(self, data: str, scope: StudyScope) -> str:
        """Propose a study to all sites that offer these data. Returns its id, or that of an equal earlier study."""
        return self._call(str, "propose", data, *msgspec.structs.astuple(scope))

    def submit(
        self,
        tables: Mapping[str, Any],
        data: str,
        expires_seconds: float = EXPIRES_SECONDS,
        *,
        at: Sequence[str] = (),
        study: str = "",
    ) -> str:
        """Give a course to the sites named in `at`, or to all with these data. Returns the id of a new or equal job."""
        return self._call(str, "submit", tables, data, expires_seconds, at, study)

    def submit_script(
        self,
        script: str,
        arguments: Sequence[object] = (),
        expires_seconds: float = EXPIRES_SECONDS,
        *,
        at: Sequence[str] = (),
    ) -> str:
        """Ask the sites named in `at`, or all that list this script, to run it. Returns the id of a new job."""
        return self._call(str, "submit_script", script, [str(each) for each in arguments], expires_seconds, at)

    def continue_job(self, job_id: str, expires_seconds: float = EXPIRES_SECONDS) -> str:
        """Go on with a script's job that has stopped, from its last round. Returns the id of the job that does so."""
        return self._call(str, "continue_job", job_id, expires_seconds)

    def curves(self, job_id: str) -> list[PooledRound]:
        """The numbers that the scripts of a job have pooled in their latest rounds."""
        return self._call(list[PooledRound], "curves", job_id)

    def jobs(self) -> list[JobView]:
        """All jobs and studies, the oldest first."""
        return self._call(list[JobView], "jobs")

    def job(self, job_id: str) -> JobView:
        """One job, or one study."""
        return self._call(JobView, "job", job_id)

    def wait(self, job_id: str, seconds: float | None = None) -> JobView:
        """The job as soon as it has ended, or as it is after so many seconds.

        If a site stands aside, this and `result` follow the question to the job that asks the other sites.
        """
        return self._call(JobView, "wait", job_id, seconds)

    def follow(self, job_id: str, tell: Callable[[str], object], *, advised: str = "") -> JobView:
        """Wait for the end of a job. Meanwhile, tell each change of its state, and a script's rounds and warnings.

        `advised`: advice that the caller has told already.
        """
        told = ""
        shown: set[str] = set()
        while not (job := self.wait(job_id, 3.0)).is_final:
            if job.standing != told:
                told, way = job.standing, f"; see `p2pfl jobs show {job.id[:8]}`" * job.needs_approval
                advice = "" if job.advice == advised else job.advice
                tell(one_line(f"job {job.id[:8]}: {told}{way}" + (advice and f". {advice}")))
            self._tell_rounds(job, shown, tell)
        self._tell_rounds(job, shown, tell)
        return job

    def _tell_rounds(self, job: JobView, shown: set[str], tell: Callable[[str], object]) -> None:
        if job.method != SCRIPT or not (job.state in ("running", "done") or job.is_stopped):
            return
        rounds = [one_line(point.line) for point in self.curves(job.id)]
        for line in (*rounds, *(f"WARNING: {each}" for each in job.warnings)):
            if line not in shown:  # a round is told again if the script has added numbers to it
                shown.add(line)
                tell(line)

    def result(self, job_id: str) -> bytes:
        """The published result, as JSON. Raises CourseError, with the reason, if the job has none."""
        return self._call(bytes, "result", job_id)

    def fetch(self, job_id: str, to: str | Path) -> Path:
        """Copy the run folder of a finished training, or of a script that has stopped, to a new folder.

        `p2pfl predict` or `p2pfl.load_run` opens it. The result of a script may replace an earlier copy of itself.
        """
        source = Path(self._call(str, "fetch", job_id))
        try:
            if not fetched_runs(source):
                return Path(shutil.copytree(source, to))
            origin, warnings = self._call(tuple[ScriptOrigin, tuple[str, ...]], "result_notes", job_id)
            return _copy_with_notes(source, Path(to), origin, warnings)
        except OSError as error:
            raise ConfigError(f"{to} cannot be written ({error.strerror or error}); name a new folder") from error

    def fetch_stopped(self, job: JobView, to: Path) -> CourseError:
        """Fetch the run so far of a job that `is_stopped`. Returns the error that says so, and how to go on."""
        try:
            kept = f"its unfinished run is in {self.fetch(job.id, to)}"
        except (ConfigError, CourseError) as error:  # the reason for the stop matters more
            kept = f"nothing is fetched ({error})"
        cure = f"go on with `p2pfl jobs continue {job.id[:8]}`"
        return CourseError(f"job {job.id[:8]} has stopped: {job.standing}; {kept}; {cure}")

    def approve(self, job_id: str) -> JobView:
        """Accept a job or a study that waits for a person at this site."""
        return self._call(JobView, "approve", job_id)

    def refuse(self, job_id: str) -> JobView:
        """Refuse a job or a study that waits for a person at this site."""
        return self._call(JobView, "refuse", job_id)

    def cancel(self, job_id: str) -> JobView:
        """End a job at all sites, or a study at this site. A study's submitter ends it at all sites."""
        return self._call(JobView, "cancel", job_id)

    def publish(self, data: str, *, erase: bool = False) -> PublishedData:
        """Serve the present content of a data set's file and dictionary. `erase`: delete all earlier copies."""
        return self._call(PublishedData, "publish", data, *[True] * erase)

    def page(self) -> str:
        """The secret link to the page on which jobs are approved. It changes when the service restarts."""
        return self._call(str, "page")

    def _call[ReplyT](self, kind: type[ReplyT], name: str, *arguments: object) -> ReplyT:
        require_posix("a standing site")
        try:
            request = msgspec.json.encode((name, arguments)) + b"\n"
        except TypeError as error:
            raise ConfigError(f"a course holds only text, numbers, lists and tables ({error}); convert it") from error
        try:
            with socket.socket(socket.AF_UNIX) as link, socket_address(self.folder / SITE_STATE) as address:
                link.connect(address)
                link.sendall(request)
                with link.makefile("rb") as replies:
                    status, value = msgspec.json.decode(replies.readline())
        except (OSError, msgspec.DecodeError) as error:
            raise ConfigError(f"no service of yours answers in {self.folder}; start `p2pfl serve` there") from error
        if status != "ok":
            raise (ConfigError if status == "mistake" else CourseError)(value)
        return msgspec.convert(value, kind)


def _copy_with_notes(source: Path, to: Path, origin: ScriptOrigin, warnings: tuple[str, ...]) -> Path:
    """The origin is this member's own knowledge, so it replaces whatever a site has written. Raises OSError."""
    former = (fetched_script(run) for run in fetched_runs(to))
    is_same_job = any(each and each.origin and each.origin.job == origin.job for each in former)
    shutil.copytree(source, to, dirs_exist_ok=is_same_job)
    for run in fetched_runs(to):
        about = fetched_script(run)
        assert about is not None, "`fetched_runs` has found it"
        about = msgspec.structs.replace(about, origin=origin, warnings=(*warnings, *about.warnings))
        (run / REPORT).write_bytes(msgspec.json.encode(about))
    return to
