"""The command `p2pfl runs`: lists the runs of a folder, and removes old ones."""

import shutil
import sys
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import orjson
from rich.filesize import decimal

from p2pfl.course.run_files import REPORT, SITE_STATE
from p2pfl.course.runs.group_runs import group_runs
from p2pfl.course.runs.reservation import LOG, reserved
from p2pfl.course.runs.script_folders import MEMBER_KEY, course_runs, scripts_in
from p2pfl.course.shape import CourseShape
from p2pfl.errors import ConfigError, JournalError, require
from p2pfl.host.monitoring.status_file import is_of_group
from p2pfl.journal.json_lines import object_of, rows_of
from p2pfl.terminal.options import Positional
from p2pfl.terminal.parser import parse
from p2pfl.text import aligned, json_line, one_line

if TYPE_CHECKING:
    from p2pfl.studies.scripts.job_runs import JobRun

__all__ = ["runs_command"]

_DAY = 86_400
_GROUP, _SCRIPT = "group", "script"  # in place of an algorithm
# The files of a group's run without a name, which shares its folder with other runs.
_OF_A_GROUP = ("kept-*", "group.*", "older-model-*", "local-state-*", "after-loss-*/*")
_TAIL = 1 << 20  # bytes at the end of metrics.jsonl in which the last round is looked for
_PRECIOUS = ("*.key", "*.ledger", "*/course.json")  # identities, privacy budgets, other runs
_RESUMABLE = ("unfinished", "failed", "cancelled", "expired", "refused")  # the last four are states of jobs


@dataclass(frozen=True, slots=True)
class RunEntry:
    """One line of the list."""

    name: str
    state: str  # running, finished or unfinished; or that of a job
    algorithm: str
    round: int | None  # None at a client, which records no rounds
    changed: float  # seconds since 1970
    bytes: int


@dataclass(frozen=True, slots=True)
class RunsOptions:
    """List the runs in a folder, newest first, or remove some of them with their models.

    In a service's folder, the runs of scripts' jobs are among them, as jobs/ID.
    For example: p2pfl runs remove --older-than 30 --keep 5
    """

    action: Positional[Literal["list", "remove"]] = "list"
    """The action to take on the runs."""
    names: Positional[tuple[str, ...]] = ()
    """Only the runs with these names."""
    runs: Path = Path("runs")
    """The folder with the runs, or that of a script's site or server."""
    older_than: float | None = None
    """Only runs that have not changed for so many days."""
    keep: int | None = None
    """Leave out so many of the newest runs, and as many of the newest jobs."""
    unfinished: bool = False
    """Also remove runs that could be resumed."""
    yes: bool = False
    """Remove without asking."""
    json: bool = False
    """One JSON object per run."""


def runs_command(arguments: list[str]) -> int:
    """Run the command. Returns the exit code; raises UserError."""
    options = parse(RunsOptions, arguments, "p2pfl runs")
    for option, value in (("--keep", options.keep), ("--older-than", options.older_than)):
        require(value is None or value >= 0, f"{option} is {value}; it must be 0 or more")
    require(not options.runs.is_file(), f"--runs: {options.runs} is a file; name the folder that has the runs")
    try:
        state = options.runs.parent / SITE_STATE
        has_jobs = options.runs.name == "runs" and state.is_dir()
        jobs = _jobs_in(state) if has_jobs else {}
        runs = _chosen(options, jobs)
        if options.action == "remove":
            _remove(_removable(runs, options), options, jobs)
        else:
            _show(runs, options)
    except OSError as error:
        raise JournalError(f"{error.filename}: {error.strerror}; check the owner of {options.runs}") from error
    return 0


def _jobs_in(state: Path) -> dict[str, JobRun]:
    from p2pfl.studies.scripts.job_runs import job_runs_in  # noqa: PLC0415 - loads a whole node

    return {f"jobs/{job.folder.name}": job for job in job_runs_in(state)}


def _chosen(options: RunsOptions, jobs: Mapping[str, JobRun]) -> list[RunEntry]:
    base = options.runs
    folders = (file.parent for file in base.glob("*/course.json"))
    runs = [_read(each) for each in folders if not each.is_symlink() and (each / "log.txt").is_file()]
    runs += (_read_group(path, base) for path in group_runs(base))
    scripts = (*scripts_in(base), *(run.parent for run in course_runs(base) if base in run.parent.parents))
    runs += (_read_script(each, base) for each in scripts if not each.is_symlink())
    of_jobs = [entry for name, job in jobs.items() if (entry := _read_job(name, job)) is not None]
    names = {
        Path(name).name if Path(name).parent.resolve() in (base.resolve(), Path.cwd()) else name
        for name in options.names
    }
    for name in sorted(names - {run.name for run in (*runs, *of_jobs)}):
        raise ConfigError(f"{base} has no run {name!r}; `p2pfl runs` lists them, and --runs names another folder")
    # They are counted apart, or the jobs of other people would push the user's own runs out of --keep.
    older = [*_newest_first(runs)[options.keep or 0 :], *_newest_first(of_jobs)[options.keep or 0 :]]
    runs = [run for run in _newest_first(older) if not names or run.name in names]
    return [run for run in runs if not options.older_than or run.changed < time.time() - options.older_than * _DAY]


def _newest_first(runs: list[RunEntry]) -> list[RunEntry]:
    return sorted(runs, key=lambda run: (-run.changed, run.name))


def _read_job(name: str, job: JobRun) -> RunEntry | None:
    """None if the job has no run here, or no longer."""
    files = job.files()
    if not files:
        return None
    return RunEntry(name, job.state, job.script, job.round(), *_changed_and_size(files))


def _read(folder: Path) -> RunEntry:
    with reserved(folder) as free:
        over = (folder / REPORT).exists() and "stopped_after" not in object_of(folder / REPORT)  # else it is endless
        state = "running" if not free else "finished" if over else "unfinished"
    rows = []
    with suppress(FileNotFoundError), (folder / "metrics.jsonl").open("rb") as metrics:
        metrics.seek(max(0, metrics.seek(0, 2) - _TAIL))
        rows = rows_of(metrics.read())
    algorithm = CourseShape(object_of(folder / "course.json")).algorithm
    changed, size = _changed_and_size(folder.rglob("*"))
    return RunEntry(folder.name, state, algorithm, rows[-1]["round"] if rows else None, changed, size)


def _read_group(path: Path, base: Path) -> RunEntry:
    from p2pfl.course.status.stored_group import group_result  # noqa: PLC0415 - loads a whole node

    result = group_result(path, path.name)
    status, home = result.group, result.path
    assert status is not None, "it is the run of a group"
    state = {"finished": "finished", "stopped": "unfinished"}.get(status.state, "running")
    patterns = _OF_A_GROUP if is_of_group(home) else ("**/*",)
    changed, size = _changed_and_size(file for pattern in patterns for file in home.glob(pattern))
    return RunEntry("." if path == base else path.name, state, _GROUP, status.round, changed, size)


def _read_script(folder: Path, base: Path) -> RunEntry:
    from p2pfl.course.status.stored_script import script_result  # noqa: PLC0415 - loads a whole node

    with _members_reserved(folder) as free:
        state = "unfinished" if free else "running"
    round = None
    try:
        result = script_result(folder, folder.name)
        round = result.group.round if result.group else None
        are_all_over = all((run / REPORT).exists() for run in course_runs(folder))  # `result` is only the latest
        state = "finished" if free and result.report and are_all_over else state
    except (ConfigError, JournalError) as error:  # the other runs are still listed, and this one can be removed
        sys.stderr.write(f"note: {one_line(str(error))}\n")
    return RunEntry(str(folder.relative_to(base)), state, _SCRIPT, round, *_changed_and_size(folder.rglob("*")))


@contextmanager
def _members_reserved(folder: Path) -> Iterator[bool]:
    """`reserved` for all members of a script, also those of its baselines."""
    with ExitStack() as held:
        locks = (*folder.rglob("group.lock"), *(run / LOG for run in course_runs(folder)))
        yield all(held.enter_context(reserved(lock.parent, lock.name)) for lock in locks)


def _changed_and_size(paths: Iterable[Path]) -> tuple[float, int]:
    files = []
    for path in paths:
        with suppress(FileNotFoundError):  # a running node replaces its files
            files.append(path.lstat())
    sizes = {(file.st_dev, file.st_ino): file.st_size for file in files}  # an older model may be a second name
    return max((file.st_mtime for file in files), default=0.0), sum(sizes.values())


def _show(runs: list[RunEntry], options: RunsOptions) -> None:
    """Print the runs. Names are never shortened, because users copy them."""
    if options.json:
        sys.stdout.writelines(json_line(orjson.dumps(asdict(run))) for run in runs)
        return
    rows = [("run", "state", "algorithm", "round", "changed", "size")] if runs else []
    for run in runs:
        changed = time.strftime("%Y-%m-%d %H:%M", time.localtime(run.changed))
        rows.append(
            (one_line(run.name), run.state, one_line(run.algorithm), str(run.round or "-"), changed, decimal(run.bytes))
        )
    sys.stdout.writelines(f"{line}\n" for line in aligned(rows))
    sys.stdout.write(f"{_summed(runs)} in {options.runs}\n")


def _summed(runs: list[RunEntry]) -> str:
    return f"{len(runs)} run{'s' * (len(runs) != 1)} ({decimal(sum(run.bytes for run in runs))})"


def _removable(runs: list[RunEntry], options: RunsOptions) -> list[RunEntry]:
    """The runs that may be removed. Raises ConfigError if the user has named another one."""
    said = options.names or options.keep is not None or options.older_than is not None
    require(bool(said), "say which runs to remove: give their names, --older-than DAYS or --keep N")
    found = []
    for run in runs:
        precious = _precious(options.runs / run.name, is_script=run.algorithm == _SCRIPT)
        if run.algorithm == _GROUP:
            why = "the other sites of its group rely on its votes; delete its folder by hand, on every host"
        elif run.state in ("running", "waiting"):
            why = "a running process uses it; stop that first"
        elif precious is not None:
            why = f"it contains {precious}; move that away first"
        elif run.state in _RESUMABLE and not options.unfinished:
            why = "it is unfinished; add --unfinished if nobody will resume it"
        else:
            found.append(run)
            continue
        sentence = one_line(f"{run.name} stays: {why}")
        require(not options.names, sentence)
        sys.stderr.write(f"{sentence}\n")
    return found


def _precious(folder: Path, *, is_script: bool) -> Path | None:
    """A file that must not be lost. The keys that were made for the members of a script serve no other run."""
    files = (file for each in _PRECIOUS for file in folder.rglob(each))
    made = {*folder.glob(f"site-*/*/{MEMBER_KEY}")} if is_script else set()
    made.update(run / "course.json" for run in course_runs(folder))  # those are the run itself
    return next((file for file in files if file not in made), None)


def _remove(runs: list[RunEntry], options: RunsOptions, jobs: Mapping[str, JobRun]) -> None:
    _show(runs, options)
    sys.stdout.flush()
    if runs and not options.yes:
        require(sys.stdin.isatty(), "nothing was removed; add --yes to remove these runs with their models")
        sys.stderr.write("Remove these runs with their models? [y/N] ")
        sys.stderr.flush()
        if sys.stdin.readline().strip().lower() not in ("y", "yes"):
            runs = []
    for run in runs:
        if run.name in jobs:
            _remove_job(run.name, jobs[run.name])
            continue
        reserve = _members_reserved if run.algorithm == _SCRIPT else reserved
        with reserve(options.runs / run.name) as free:
            require(free, f"{run.name} has just been resumed, so it stays; start this command again for the rest")
            shutil.rmtree(options.runs / run.name)
    sys.stderr.write(f"removed {_summed(runs)}\n")


def _remove_job(name: str, job: JobRun) -> None:
    with _members_reserved(job.folder) as free:
        require(free, f"the script of {name} has not ended yet, so its run stays; start this command again later")
        job.remove()
