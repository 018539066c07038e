"""Makes the status of a group's member from its folder, also from one that an earlier release wrote."""

from __future__ import annotations

import json
import time
from functools import lru_cache
from pathlib import Path

from msgspec.structs import replace

from p2pfl.app.runs.group_runs import group_runs, rows_of_history, the_group_run
from p2pfl.app.runs.summaries import Result
from p2pfl.errors import ConfigError
from p2pfl.group.member.runs import KeptRun, places_in
from p2pfl.group.member.stored_runs import StoredRun
from p2pfl.group.status.history_file import HistoryReader
from p2pfl.group.status.round_record import latest_sum
from p2pfl.group.status.sentences import add_ending, group_about, group_privacy
from p2pfl.group.status.watching import GROUP_STATUS
from p2pfl.host.status.status import GroupSummary, NodeStatus, Phrase, TroubleRow
from p2pfl.host.status.status_file import aged, is_of_group, read_status
from p2pfl.journal.disk import Folder
from p2pfl.journal.journal import Journal

__all__ = ["FolderStatus", "group_result", "group_status"]


def group_status(folder: Path) -> NodeStatus:
    """See `FolderStatus`."""
    return FolderStatus(folder)()


def group_result(path: Path, name: str) -> Result:
    """The results of the run that has this path in `group_runs`. Raises ConfigError and JournalError."""
    run = the_group_run(path)
    reader = HistoryReader(run.home)
    status = _with_curves(_saved(run) or _rebuilt(run, run.written), reader)
    report = {"ended": "the script has ended"} if status.state == "finished" else {}
    return Result(run.home, name, "group", rows_of_history(reader.history.numbers()), report, group=status)


class FolderStatus:
    """The status of one run, or of whichever is the latest in a member's folder. It reads only what is new."""

    def __init__(self, path: Path) -> None:
        """Raises ConfigError."""
        self._path = path
        self._named = None if is_of_group(path) else the_group_run(path)
        self._reader: HistoryReader | None = None

    def __call__(self) -> NodeStatus:
        """The last status that the member wrote, or else one from its votes. Raises ConfigError and JournalError."""
        try:
            run, status = self._found()
        except OSError as error:
            raise ConfigError(f"{self._path} cannot be read ({error.strerror}); ask as the user who runs it") from error
        if run is None:
            return status
        if self._reader is None or self._reader.path.parent != run.home:
            self._reader = HistoryReader(run.home)
        return _with_curves(status, self._reader)

    def _found(self) -> tuple[StoredRun | None, NodeStatus]:
        run = self._named
        if run is None and (saved := read_status(self._path / GROUP_STATUS)) is not None:
            home = _home_of(self._path, saved.run)
            return None if home is None else StoredRun(self._path, home), aged(saved, self._path / GROUP_STATUS)
        run = run or next(iter(group_runs(self._path).values()), None)
        return run, _unjoined() if run is None else _saved(run) or _rebuilt(run, run.written)


def _home_of(folder: Path, name: str) -> Path | None:
    return next(folder.glob(f"runs/*-{KeptRun(None, name, ()).tag[:8]}"), None) if name else folder


def _saved(run: StoredRun) -> NodeStatus | None:
    """A folder has only the status of the run that was started last."""
    saved = read_status(run.folder / GROUP_STATUS)
    if saved is None or _home_of(run.folder, saved.run) != run.home:
        return None
    return aged(saved, run.folder / GROUP_STATUS)


def _with_curves(status: NodeStatus, reader: HistoryReader) -> NodeStatus:
    group = status.group or GroupSummary()
    reader.update()
    troubles = [*status.troubles]
    if reader.fault and group.step:
        troubles.append(TroubleRow(key="history", kind="warning", title="Curves are missing", meaning=reader.fault))
    return replace(status, troubles=troubles, group=replace(group, pooled=reader.curves.shown()))


def _unjoined() -> NodeStatus:
    return NodeStatus(
        time=time.time(),
        utc_offset_seconds=time.localtime().tm_gmtoff,
        state="stopped",
        group=GroupSummary(),
        metric="seconds",
        curve_note="This folder has no measured value",
        sentence=[Phrase("This member has not joined a run")],
    )


@lru_cache(maxsize=64)  # a page asks each second, and the state has the whole model
def _rebuilt(run: StoredRun, written: float) -> NodeStatus:
    """The status of a run that was changed last at this time. Its members and its leader are not known."""
    status = _unjoined()
    seat = Journal(Folder(places_in(run.home)[-1]), run="").intact("seat")
    if seat is None:
        return status
    state = run.state()
    left = Journal(Folder(run.home), run="").intact("left")
    status.id = str(seat["id"])
    status.name = status.id[:10]
    status.seat = int(seat["seat"])
    status.run = run.name
    status.about = group_about(status.name, is_masked=bool(seat["masked"]))
    status.privacy = group_privacy(is_masked=bool(seat["masked"]), has_folder=True)
    status.round, last = latest_sum(state)
    status.group = group = GroupSummary(step=state.step, unit="round" if state.has_loops else "step")
    status.ends = written
    ended_loops = {} if left is None else json.loads(str(left.get("loops", "{}")))
    is_abandoned = last is not None and last.loop is not None and str(last.call.position.stage) not in ended_loops
    if left is not None and int(left["version"]) == state.version and not is_abandoned:
        status.state = "finished"
        add_ending(status, group, written)
    else:
        status.sentence = [Phrase(f"Not finished, after {group.unit} {status.round:,}")]
        status.detail = "This run has no status. If its member no longer runs, the same program continues the run."
    return status
