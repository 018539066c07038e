"""Makes the status of a group's member from its folder."""

import time
from functools import lru_cache
from pathlib import Path

import msgspec
from msgspec.structs import replace

from p2pfl.course.runs.group_runs import group_runs, rows_of_history, the_group_run
from p2pfl.course.runs.summaries import Result
from p2pfl.errors import ConfigError, JournalError
from p2pfl.host.monitoring.answers import with_exposure
from p2pfl.host.monitoring.status import GroupSummary, NodeStatus, Phrase, PrivacyAnswer, PrivacyStatus, TroubleRow
from p2pfl.host.monitoring.status_file import GROUP_STATUS, aged, is_of_group, read_status
from p2pfl.journal.disk import Folder
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal
from p2pfl.peer_protocol.member.runs import home_in, places_in, program_end_in
from p2pfl.peer_protocol.member.stored_runs import StoredGroupRun
from p2pfl.peer_protocol.status.history_file import GROUP_EPSILON, HistoryReader
from p2pfl.peer_protocol.status.round_record import latest_sum
from p2pfl.peer_protocol.status.sentences import add_ending, group_about, group_privacy
from p2pfl.sums.absences.left_out import read_left_out_by

__all__ = ["FolderStatus", "group_result", "group_status"]


def group_status(folder: Path) -> NodeStatus:
    """See `FolderStatus`."""
    return FolderStatus(folder)()


def group_result(path: Path, name: str) -> Result:
    """The results of the run that a path names, also if its votes are damaged. Raises ConfigError."""
    run = the_group_run(path)
    reader = HistoryReader(run.home)
    try:
        status = _saved(run) or _rebuilt(run, run.written)
    except JournalError as error:
        status = replace(_unjoined(), run=run.name, sentence=[Phrase("This run is damaged")], detail=str(error))
    status = _with_records(status, reader)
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
        return _with_records(status, self._reader)

    def _found(self) -> tuple[StoredGroupRun | None, NodeStatus]:
        run = self._named
        if run is None and (saved := read_status(self._path / GROUP_STATUS)) is not None:
            return StoredGroupRun(self._path, home_in(self._path, saved.run)), aged(saved, self._path / GROUP_STATUS)
        run = run or next(iter(group_runs(self._path).values()), None)
        return run, _unjoined() if run is None else _saved(run) or _rebuilt(run, run.written)


def _saved(run: StoredGroupRun) -> NodeStatus | None:
    """A folder has only the status of the run that was started last."""
    saved = read_status(run.folder / GROUP_STATUS)
    if saved is None or home_in(run.folder, saved.run) != run.home:
        return None
    return aged(saved, run.folder / GROUP_STATUS)


def _with_records(status: NodeStatus, reader: HistoryReader) -> NodeStatus:
    """With the parts that the run has in files of their own."""
    group = status.group or GroupSummary()
    reader.update()
    troubles = [*status.troubles]
    is_whole = status.state == "finished" and group.unit == "round"  # a running member may be catching up
    fault = reader.lack(None, status.round) if is_whole else reader.fault
    if fault and group.step:
        troubles.append(TroubleRow(key="history", kind="warning", title="Curves are missing", meaning=fault))
    privacy = with_exposure(status.privacy, read_left_out_by(reader.path.parent))
    return replace(status, troubles=troubles, group=group, pooled=reader.curves.shown(), privacy=privacy)


def _unjoined() -> NodeStatus:
    return NodeStatus(
        time=time.time(),
        utc_offset_seconds=time.localtime().tm_gmtoff,
        state="stopped",
        group=GroupSummary(),
        metric="seconds",
        curve_note="This folder has no measured value",
        sentence=[Phrase("This site has not joined a run")],
    )


@lru_cache(maxsize=64)  # a page asks each second, and the state has the whole model
def _rebuilt(run: StoredGroupRun, written: float) -> NodeStatus:
    """The status of a run that was changed last at this time. Its members and its leader are not known."""
    status = _unjoined()
    state = run.state()
    journal = Journal(Folder(places_in(run.home)[-1]), run="")
    seat = journal.kept(JournalEntry.SEAT)
    if seat is None and (journal.damage or state.version):
        file = Path(journal.place, "kept-seat.safetensors")
        raise JournalError(f"{file} is missing or damaged; ask another site for the status")
    if seat is None:
        return status
    left = program_end_in(journal)
    status.id = str(seat["id"])
    status.name = status.id[:10]
    status.seat = int(seat["seat"])
    status.run = run.name
    status.about = group_about(status.name, is_masked=bool(seat["masked"]))
    status.privacy = _with_epsilon(group_privacy(is_masked=bool(seat["masked"]), has_folder=True), run.home)
    status.round, last = latest_sum(state)
    status.group = group = GroupSummary(step=state.step, unit="round" if state.has_loops else "step")
    status.ends = written
    ended_loops = {} if left is None else left.loops
    is_abandoned = last is not None and last.loop is not None and last.call.position.stage not in ended_loops
    if left is not None and left.version == state.version and not is_abandoned:
        status.state = "finished"
        add_ending(status, group, written)
    else:
        status.sentence = [Phrase(f"Not finished, after {group.unit} {status.round:,}")]
        status.detail = "This run has no status. If its site no longer runs, the same program continues the run."
    return status


def _with_epsilon(privacy: PrivacyStatus, home: Path) -> PrivacyStatus:
    """With the epsilon after the run's last charge, if it has had RecordNoise. Raises JournalError."""
    if (content := Folder(home).read(GROUP_EPSILON)) is None:
        return privacy
    try:
        kept = msgspec.json.decode(content, type=PrivacyStatus)
    except ValueError:
        kept = PrivacyStatus(spent=PrivacyAnswer(detail=f"{GROUP_EPSILON} is damaged; the ledger has the steps."))
    return replace(privacy, spent=kept.spent, budget=kept.budget)
