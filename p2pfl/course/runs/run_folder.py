"""Run folders: the files that every run writes, such as metrics, the final model and a report.

runs/fedavg-1a2b3c-20260102-030405/
    course.json          the course with all defaults; `p2pfl simulate` accepts it as a course file
    course.seal          only for a course with code: proves that this user has started the course; see seal.py
    metrics.jsonl        one object per round
    clients.jsonl        one object per client and evaluation, if `metrics.clients` has `each`
    local.jsonl          among peers on hosts: one object per measurement on this site's own data
    log.txt              one line per event, except those that only count a round
    status.json, sent.jsonl    hosts and `simulate --live`: the latest status, and what has left; see course/status
    sent-earlier/        the older lines of sent.jsonl; see journal/sent_files.py
    checkpoint.safetensors    simulation only: the last checkpoint, from which `--resume` continues
    run.json, run-copy.json    host only: name of the run, node and seat; the same command resumes the run until its end
    given.json           host only: the settings that were not at their default; an upgrade may change the others
    hosts.json           host only: the values of [train] that this host has set; the hub has those of all hosts
    journal.sqlite, round-*.safetensors, kept-*.safetensors    host only: committed rounds; see p2pfl/journal
    model.safetensors    the final model, by parameter names
    seats.safetensors    simulation only: the models of seats that end with one of their own, by seat and parameter
    data.json            the columns, classes and scale of the data that the model needs; see model_inputs.py
    report.json          metrics of the whole run, with the model's hash

In an endless course, the other files of lines keep only their newest lines. Nothing here needs torch.
"""

import errno
import hashlib
import logging
import os
import platform
import sys
import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path
from typing import Any, Literal, Self

import msgspec
import numpy as np
import orjson
from safetensors.numpy import save

from p2pfl.course.identity import agreed_hash, short_name
from p2pfl.course.model_inputs import INPUTS, ModelInputs
from p2pfl.course.run_files import CHECKPOINT, EXPORT, GIVEN, HOSTS, MARKS, MODEL, REPORT, SEAL, SEATS, SENT, STATUS
from p2pfl.course.runs.method_results import result_files
from p2pfl.course.runs.reservation import LOG, reserved
from p2pfl.course.runs.script_folders import is_course_run
from p2pfl.course.runs.verdict_lines import HELD_OUT
from p2pfl.course.shape import CourseShape
from p2pfl.errors import ConfigError, JournalError, P2pflError, require_posix
from p2pfl.formats.door import upgraded
from p2pfl.journal.disk import Folder
from p2pfl.journal.json_lines import Lines, RecentLines, object_of, rows_of
from p2pfl.journal.ledger import LEDGER
from p2pfl.journal.owned import close_to_others, create_owned, make_owned_folder, write_owned
from p2pfl.journal.sent_files import SENT_EARLIER, SentFile
from p2pfl.journal.state import array_file
from p2pfl.journal.writable import check_writable, remedy_for
from p2pfl.learn.arrays import ArrayLayout, Floats
from p2pfl.learn.specs import CLIENT
from p2pfl.link.address import parse_address
from p2pfl.node.credentials.records import Grant
from p2pfl.remedy import Remedy
from p2pfl.sums.vectors import vector_hash
from p2pfl.system.atomic import lock_file, whole_file
from p2pfl.text import one_line

__all__ = [
    "RunFolder", "RunMark", "all_unfinished", "finished_trials", "fresh_folder", "name_aside", "read_mark",
    "reported_runs", "reports_each_stop", "require_writable", "reserved", "runs_of", "searches_under_way", "set_aside",
    "unfinished", "write_mark",
]  # fmt: skip

log = logging.getLogger("p2pfl.app")
_CLIENTS = "clients.jsonl"
_LOCAL = "local.jsonl"
_RECENT_BYTES = 1 << 19  # of each file of lines in an endless course
_GLANCE_SECONDS = 0.2  # another process may lock a folder for a moment, to see whether it is in use
_PASSING = (errno.ENOSPC, errno.EDQUOT, errno.EIO)  # temporary problems of a disk
_OF_TRACKERS = ("tracker-*.json", "events.out.tfevents.*")  # see tracker_export.py
_OF_A_RUN = (
    CHECKPOINT, MODEL, SEATS, INPUTS, *MARKS, REPORT, _CLIENTS, f"{LEDGER}*", "round-*", "kept-*", "models/*",
    "adapter_*", f"{EXPORT}/*", STATUS, SENT, f"{SENT_EARLIER}/*", SEAL, HOSTS, GIVEN, _LOCAL, *_OF_TRACKERS,
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class RunMark:
    """The contents of run.json: the run, node and seat to which a folder belongs."""

    run: str  # the name of the run, equal at all its nodes
    course: str  # the hash of the course
    peer: str
    seat: int
    addresses: tuple[str, ...] = ()  # the latest addresses of other nodes of the run
    ended: bool = False  # on this host: the same command then begins a new run
    grant: Grant | None = None  # proves the seat; None in a run with unsigned seats
    peers: tuple[str, ...] = ()  # the addresses that the user gave; empty for the hub
    owners: tuple[str, ...] = ()  # the id of the node at each of `addresses`, if known
    search: str = ""  # the code of the search, if the run is a trial of one
    trial: int = 0  # its number, from 1
    is_last_trial: bool = False
    lost_votes: bool = False  # whether this seat of a closed elected course may have voted before this folder was made

    @property
    def is_first(self) -> bool:
        """Whether this node has begun the run."""
        return self.seat == 0 if self.grant is None else self.grant.registrar == self.peer

    def may_be_at(self, peers: Collection[str]) -> bool:
        """Whether the user may mean this run by these addresses. None at all fit every run."""
        known = {_in_full(address) for address in (*self.peers, *self.addresses)}
        return not peers or not known.isdisjoint(map(_in_full, peers))


def _in_full(address: str) -> str:
    """An address in its long form. One of a link that is not over sockets stays as it is."""
    try:
        return str(parse_address(address))
    except ConfigError:
        return address


def unfinished(
    base: Path,
    peer: str,
    *,
    course: str | None = None,
    run: str | None = None,
    name: str = "",
    peers: Collection[str] = (),
) -> tuple[Path, RunMark] | None:
    """Find the newest unfinished run of a node. `course`, `run`: consider only this course or run.

    `peers`: skip runs that began with other addresses. They may belong to other people.
    """
    for path, mark in all_unfinished(base, peer, name):
        # where the user's addresses were not stored, only a node with rounds of its own has something to lose
        meant = mark.may_be_at(peers) or (not mark.peers and any(path.glob("round-*")))
        if course in (None, mark.course) and run in (None, mark.run) and meant:
            return path, mark
    return None


def finished_trials(base: Path, search: str, peer: str | None = None) -> list[tuple[Path, RunMark]]:
    """Find the folders of the ended runs of the search with this code, if any. `peer`: of this node only."""
    marks = ((path, read_mark(path)) for path in (_folders(base) if search else ()))
    return [
        (path, mark)
        for path, mark in marks
        if mark and mark.ended and mark.search == search and peer in (None, mark.peer)
    ]


def searches_under_way(base: Path) -> list[tuple[Path, RunMark]]:
    """Find the ended trials of the searches that this host has begun as their hub, and has not finished."""
    marks = ((path, read_mark(path)) for path in _folders(base))
    trials = [(path, mark) for path, mark in marks if mark and mark.search and mark.ended and mark.is_first]
    finished = {mark.search for _, mark in trials if mark.is_last_trial}
    return [(path, mark) for path, mark in trials if mark.search not in finished]


def reported_runs(base: Path, peer: str) -> set[str]:
    """The names of the runs that a node has ended with a report."""
    marks = (read_mark(path) for path in _folders(base) if (path / REPORT).exists())
    return {mark.run for mark in marks if mark and mark.ended and mark.peer == peer}


def runs_of(base: Path, peer: str) -> list[tuple[Path, RunMark]]:
    """Find the folders of all runs of a node, newest first."""
    marks = ((path, read_mark(path)) for path in sorted(_folders(base), key=_age))
    return [(path, mark) for path, mark in marks if mark and mark.peer == peer]


def all_unfinished(base: Path, peer: str | None, name: str = "") -> Iterator[tuple[Path, RunMark]]:
    """Find the folders of all unfinished runs that no other process uses, newest first. `peer`: of this node only."""
    for path in [base / name] if name else sorted(_folders(base), key=_age):
        mark = read_mark(path)
        if mark is not None and peer in (None, mark.peer) and not mark.ended and _is_free(path):
            yield path, mark


def _folders(base: Path) -> Iterator[Path]:
    return iter({path.parent for name in MARKS for path in base.glob(f"*/{name}")})


def _age(path: Path) -> float:
    return -(path / LOG).stat().st_mtime if (path / LOG).exists() else 0.0


def read_mark(path: Path) -> RunMark | None:
    """Read run.json or, if it is damaged, its copy. Returns None if neither can be read."""
    for name in MARKS:
        try:
            row = msgspec.json.decode((path / name).read_bytes(), type=dict[str, Any])
            if row.pop("digest", None) == _digest(row):
                return msgspec.convert(row, RunMark)
            log.warning("%s is damaged and is ignored", path / name)
        except FileNotFoundError, NotADirectoryError:
            pass
        except (OSError, msgspec.MsgspecError) as error:
            log.warning("%s is ignored: %s", path / name, error)
    return None


def _digest(row: Mapping[str, Any]) -> str:
    return hashlib.blake2b(orjson.dumps(row, option=orjson.OPT_SORT_KEYS), digest_size=16).hexdigest()


def _is_free(path: Path) -> bool:
    """Whether no process uses the folder. A read-only one is free too, so that its run is not passed over."""
    try:
        create_owned(path / LOG)
        with reserved(path) as free:
            return free
    except OSError:
        return False


class RunFolder:
    """The folder of one run, opened for writing.

    On a full disk, lines of logs and metrics are lost and the run continues. Other files raise JournalError.
    """

    def __init__(self, base: Path, course: Mapping[str, Any], name: str = "") -> None:
        """Makes the folder `base`/`name`, by default a new one with course, hash and date in its name.

        `course`: as nested tables. Raises ConfigError if the folder cannot be made, JournalError if the disk is full.
        """
        shape, stamp = CourseShape(course), time.strftime("%Y%m%d-%H%M%S")
        wanted = name or f"{short_name(shape.algorithm)}-{agreed_hash(course)[:6]}-{stamp}"
        self.path = base / wanted
        self.is_endless = shape.is_endless
        self.earlier: list[dict[str, Any]] = []  # the rounds of metrics.jsonl before a resume
        self._files: list[Lines | SentFile] = []
        try:
            if name:
                make_owned_folder(self.path)
            else:
                self.path = fresh_folder(base, wanted)
            self._claim()
            for pattern in _OF_A_RUN:  # left over from an earlier run with this name
                for old in self.path.glob(pattern):
                    old.unlink()
            os.truncate(self.path / LOG, 0)
            write_owned(self.path / "course.json", orjson.dumps(course, option=orjson.OPT_INDENT_2))
            self._metrics = self._opened("metrics.jsonl", "w")
        except OSError as error:
            raise self._unwritable(error) from error

    @classmethod
    def reopen(cls, path: Path, rounds: int, prolonged: Mapping[str, Any] | None = None) -> Self:
        """Open the folder to resume a run after so many rounds. Deletes the metrics of later rounds.

        `prolonged`: the course with more rounds, if the run had ended.

        Also deletes damaged lines, such as one that was being written when the process was killed. Raises ConfigError
        or JournalError, as the constructor does.
        """
        folder = cls.__new__(cls)
        folder.path, folder._files = path, []
        folder.is_endless = CourseShape(object_of(path / "course.json")).is_endless
        try:
            folder._claim()
            upgraded(path).save()
            create_owned(path / "metrics.jsonl")  # It is only a log, which a user may have deleted.
            rows = rows_of((path / "metrics.jsonl").read_bytes())
            folder.earlier = [row for row in rows if row["round"] <= rounds]
            folder._write("metrics.jsonl", _lines(folder.earlier))
            for name in (_CLIENTS, _LOCAL):
                if (path / name).exists():
                    rows = rows_of((path / name).read_bytes())
                    folder._write(name, _lines(row for row in rows if row["round"] <= rounds))
            if prolonged is not None:
                folder._write("course.json", orjson.dumps(prolonged, option=orjson.OPT_INDENT_2))
            if prolonged is not None or reports_each_stop(path):
                for outdated in (path / REPORT, *path.glob(f"{EXPORT}/*")):
                    outdated.unlink(missing_ok=True)
            folder._metrics = folder._opened("metrics.jsonl", "a")
        except (OSError, JournalError) as error:
            raise folder._unwritable(error) from error
        return folder

    def _claim(self) -> None:
        """Lock the folder until it is closed.

        This comes first, so that files of a running process are never changed.
        """
        require_posix("a run")
        self._clients: Lines | None = None  # few runs have any
        self._local: Lines | None = None
        self._log = self._opened(LOG, "a")
        try:
            lock_file(self._log, "exclusive")
        except BlockingIOError:
            time.sleep(_GLANCE_SECONDS)
            lock_file(self._log, "exclusive")
        check_writable(self.path)
        close_to_others(self.path)

    def _opened(self, name: str, mode: Literal["w", "a"]) -> Lines:
        path = self.path / name
        lines = RecentLines(path, mode, _RECENT_BYTES, in_place=name == LOG) if self.is_endless else Lines(path, mode)
        self._files.append(lines)
        return lines

    def _unwritable(self, error: Exception) -> P2pflError:
        self.close()
        return _refusal(self.path, error)

    def metrics(self, **row: object) -> None:
        """Add a line to metrics.jsonl."""
        self._metrics.add(orjson.dumps(row).decode())

    def clients(self, round: int, found: Mapping[int, Mapping[str, float]]) -> None:
        """Add a line to clients.jsonl for each client. `found`: the metrics of each client after a round, by seat."""
        if self._clients is None:
            self._clients = self._opened(_CLIENTS, "a")
        for seat, metrics in found.items():
            self._clients.add(orjson.dumps({"round": round, "seat": seat, **metrics}).decode())

    def local(self, round: int, metrics: Mapping[str, float]) -> None:
        """Add a line to local.jsonl."""
        if self._local is None:
            self._local = self._opened(_LOCAL, "a")
        self._local.add(orjson.dumps({"round": round, "metrics": metrics}).decode())

    def log(self, line: str, moment: float | None = None) -> None:
        """Add a line to log.txt, with the local date and time of `moment`, by default now."""
        if self._log.closed:  # a node goes on reporting while it leaves its run
            return
        self._log.add(f"{time.strftime('%Y-%m-%dT%H:%M:%S%z', time.localtime(moment))} {one_line(line)}")

    def sent(self) -> SentFile:
        """Open sent.jsonl, to add lines. Raises ConfigError or JournalError, as the constructor does."""
        try:
            file = SentFile(self.path)
        except OSError as error:
            raise self._unwritable(error) from error
        self._files.append(file)
        return file

    def status(self, content: bytes) -> None:
        """Replace status.json."""
        self._write(STATUS, content)

    def model(self, layout: ArrayLayout, params: Floats, name: str = MODEL) -> None:
        """Write a model atomically, by default as the final one."""
        if "/" in name:
            make_owned_folder(self.path / name.partition("/")[0])
        path = self.path / name
        Folder(path.parent).store(path.name, *array_file(_named(layout, params), {"hash": vector_hash(params)}))

    def adapter(self, module: object) -> None:
        """Let `PeftModel.from_pretrained` open the final model, if it consists of adapters."""
        make = getattr(module, "adapter_config", None)  # a user's module may have anything under this name
        settings = make() if callable(make) else None
        if settings and isinstance(settings, dict):
            self._write("adapter_config.json", orjson.dumps(settings, option=orjson.OPT_INDENT_2))
            self._write("adapter_model.safetensors", (self.path / MODEL).read_bytes())

    def seats(self, models: Mapping[int, tuple[ArrayLayout, Floats]]) -> None:
        """Write seats.safetensors, with the models that single seats of a simulation end with."""
        named = (_named(layout, params, f"{seat}.") for seat, (layout, params) in models.items())
        self._write(SEATS, save({name: array for each in named for name, array in each.items()}))

    def inputs(self, parts: Mapping[str, ModelInputs]) -> None:
        """Write data.json, which says what the model needs. `parts`: see `read_inputs`."""
        self._write(INPUTS, orjson.dumps(parts, option=orjson.OPT_INDENT_2))

    def mark(self, mark: RunMark) -> None:
        """Write run.json, which says to which run, node and seat the folder belongs."""
        write_mark(self.path, mark)

    def end(self) -> None:
        """Mark the run as ended on this host. The same command then begins a new run.

        Call this as the last step of the process. If the process were killed after this mark but before its end, a
        service manager would restart it, and it would begin an unwanted new run.
        """
        mark = read_mark(self.path)
        try:
            if mark is not None:  # a simulation has none
                self.mark(replace(mark, ended=True))
        except JournalError as error:
            log.warning("the run cannot be marked as ended, so the same command will show this result again: %s", error)

    def report(self, entries: dict[str, object]) -> None:
        """Write report.json, and before it the files of the result that it has from a method on tables."""
        for name, content in result_files(entries).items():
            self._write(name, content)
        metrics = entries.get("metrics")
        if isinstance(metrics, Mapping) and any(name.startswith(CLIENT) for name in metrics):
            entries = {**entries, HELD_OUT: True}
        self._write(REPORT, orjson.dumps({**entries, "versions": _versions()}, option=orjson.OPT_INDENT_2))

    def _write(self, name: str, content: bytes) -> None:
        _write_whole(self.path / name, content)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *ending: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all files and release the lock, so that another process can resume the run."""
        for lines in self._files:
            lines.close()

    def __repr__(self) -> str:
        return f"<RunFolder {self.path}>"


def require_writable(path: Path) -> None:
    """Raises ConfigError if a run folder cannot be written, and JournalError if its disk is full."""
    try:
        check_writable(path)
    except OSError as error:
        raise _refusal(path, error) from error


def _refusal(path: Path, error: Exception) -> P2pflError:
    cause = error.__cause__ or error
    if isinstance(cause, BlockingIOError):
        return ConfigError(
            t"{path} is in use by a running process; wait for its end, or give {Remedy('run')} another name"
        )
    if not isinstance(cause, OSError):
        return ConfigError(t"{Remedy('runs')}: {path} cannot be written ({error}); name another folder")
    if cause.errno in _PASSING:
        return JournalError(
            f"{path} cannot be written ({cause.strerror}); free the disk, then start this command again"
        )
    return ConfigError(t"{Remedy('runs')}: {path} cannot be written ({cause.strerror}); {remedy_for(cause)}")


def _versions() -> dict[str, str]:
    """The versions of Python, and of those packages that decide a result and that the run has loaded."""
    found = {"Python": platform.python_version()}
    for name in filter(sys.modules.get, ("p2pfl", "numpy", "polars", "torch")):
        with suppress(ImportError):  # p2pfl runs from its source folder, without installation
            found[name] = str(sys.modules[name].__version__)
    return found


def write_mark(folder: Path, mark: RunMark) -> None:
    """Write run.json and a copy, because a run without it cannot be resumed. Raises JournalError."""
    row = orjson.loads(orjson.dumps(mark))
    for name in MARKS:
        _write_whole(folder / name, orjson.dumps({**row, "digest": _digest(row)}, option=orjson.OPT_INDENT_2))


def _write_whole(path: Path, content: bytes) -> None:
    """Write a file atomically. Raises JournalError."""
    try:
        with whole_file(path, durable=False) as part:
            part.write_bytes(content)
    except OSError as error:
        raise JournalError(f"{path} cannot be written: {error.strerror or error}") from error


def _named(layout: ArrayLayout, params: Floats, prefix: str = "") -> dict[str, Floats]:
    views = layout.views(params).items()
    # `ascontiguousarray` makes a single number an array of one
    return {prefix + name: np.ascontiguousarray(array).reshape(array.shape) for name, array in views}


def _lines(rows: Iterable[Mapping[str, Any]]) -> bytes:
    return b"".join(orjson.dumps(row) + b"\n" for row in rows)


def set_aside(base: Path, name: str) -> None:
    """Rename the folder of a finished run, so that a new run can have its name, and say so."""
    path = base / name
    if name and (path / REPORT).exists() and _is_free(path):
        log.warning("%s has a finished run, which is now in %s", path, path.rename(name_aside(path, "earlier")))


def name_aside(path: Path, kind: str) -> Path:
    """A free name for the folder of an older run, such as `mine-earlier`."""
    names = (path.with_name(f"{path.name}-{kind}{f'-{number}' * (number > 1)}") for number in count(1))
    return next(name for name in names if not name.exists())


def fresh_folder(base: Path, name: str) -> Path:
    """Make a new folder with a unique name.

    Nodes that are started at the same time would otherwise choose the same one.
    """
    paths = (base / f"{name}{f'-{number}' * (number > 1)}" for number in count(1))
    while True:
        with suppress(FileExistsError):
            make_owned_folder(path := next(paths), exist_ok=False)
            return path


def reports_each_stop(path: Path) -> bool:
    """Whether a run has a report that is not its end. That of a script's endless loop is written only by `finish`."""
    return CourseShape(object_of(path / "course.json")).is_endless and not is_course_run(path)
