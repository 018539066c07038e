"""Finds and resumes the unfinished run of a host, or begins a new one."""

import asyncio
import threading
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from p2pfl.course.hosting.joining.seats import OwnSeat
from p2pfl.course.hosting.node_process.process_options import ProcessOptions
from p2pfl.course.identity import agreed_hash, completed, stored_differences
from p2pfl.course.run_files import REPORT, stored_tables
from p2pfl.course.runs.run_folder import (
    RunFolder,
    RunMark,
    all_unfinished,
    name_aside,
    read_mark,
    require_writable,
    set_aside,
    unfinished,
)
from p2pfl.course.runs.script_folders import is_course_run
from p2pfl.course.shape import CourseShape
from p2pfl.errors import JournalError, LinkClosed
from p2pfl.journal.disk import Folder
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Commit, Journal
from p2pfl.journal.json_lines import object_of
from p2pfl.journal.ledger import Ledger
from p2pfl.terminal.console import Display
from p2pfl.text import shell_word

__all__ = [
    "OpenRun", "RunFiles", "StoredRun", "begin", "begun", "concluded", "forget_votes", "interrupted", "left_behind",
    "resume_run",
]  # fmt: skip


class StoredRun(NamedTuple):
    """An unfinished run of this node: its folder and its mark."""

    path: Path
    mark: RunMark

    @property
    def own(self) -> OwnSeat:
        """The seat that this node has in the run."""
        return OwnSeat(self.mark.seat, self.mark.grant)

    @property
    def report(self) -> dict[str, Any]:
        """The contents of report.json; empty if it does not exist yet."""
        return object_of(self.path / REPORT)

    @property
    def course(self) -> dict[str, Any]:
        """The contents of course.json; empty if it is damaged."""
        return stored_tables(self.path)

    @property
    def journal(self) -> Journal:
        """The journal of the run, for reading only."""
        return Journal(Folder(self.path), self.mark.run)


class OpenRun(NamedTuple):
    """The files of a run on a host's disk, opened for writing."""

    mark: RunMark
    folder: RunFolder
    journal: Journal


class RunFiles:
    """Owns the files and locks of one run, so that a task that is cancelled at any `await` leaves none open."""

    def __init__(self) -> None:
        self._held, self._opening, self._is_closed = ExitStack(), threading.Lock(), False

    async def open[OpenT](self, work: Callable[[ExitStack], OpenT]) -> OpenT:
        """Open something on another thread. `work` puts it on the stack at once, because its result may be lost."""

        def unless_closed() -> OpenT:
            with self._opening:
                if self._is_closed:
                    raise LinkClosed("this node is stopping")
                return work(self._held)

        return await asyncio.to_thread(unless_closed)

    def close(self) -> None:
        """Wait for a thread that is opening something, and close everything. Nothing can be opened afterwards."""
        with self._opening:
            self._is_closed = True
            self._held.close()


def begun(options: ProcessOptions, peer: str, course: str | None = None, run: str | None = None) -> StoredRun | None:
    """The unfinished run of the node `peer`; None if there is none, or with --fresh.

    Unless `run` names it, a run that began with other addresses than --peers does not count.
    """
    if options.fresh:
        return None
    peers = options.peers if run is None else ()
    found = unfinished(options.runs, peer, course=course, run=run, name=options.run, peers=peers)
    return None if found is None else StoredRun(*found)


def concluded(options: ProcessOptions, peer: str, course: str | None = None) -> StoredRun | None:
    """The unfinished run of the node `peer` if it had run its last round. Such a run needs no other nodes to end."""
    found = begun(options, peer, course)
    last = None if found is None else found.journal.last()
    return None if last is None or not last.final else found


def interrupted(options: ProcessOptions, peer: str) -> StoredRun | None:
    """The unfinished run of the node `peer`, unless the node has finished another one since."""
    found = begun(options, peer)
    if found is None:
        return None
    since = (found.path / "log.txt").stat().st_mtime
    others = (report for report in options.runs.glob(f"*/{REPORT}") if report.parent != found.path)
    later = (read_mark(report.parent) for report in others if report.stat().st_mtime > since)
    return None if any(mark is not None and mark.peer == peer for mark in later) else found


def left_behind(options: ProcessOptions, peer: str, course: Mapping[str, Any], defaults: Mapping[str, Any]) -> str:
    """A warning about the unfinished run that a hub abandons by a new run; empty if there is none.

    `course`: the course of the new run, as nested tables; `defaults`: those of its algorithm.
    """
    runs = [StoredRun(*found) for found in all_unfinished(options.runs, None, options.run)]
    ours = [each for each in runs if each.mark.peer == peer] or [each for each in runs if each.mark.is_first]
    if not ours:
        return ""
    before = ours[0]
    last, reasons, fixes = before.journal.last(), [], []
    if before.mark.peer != peer:
        reasons.append(f"it belongs to the identity {before.mark.peer[:10]}, but this node has the key of {peer[:10]}")
        fixes.append("with that key (from a backup of .p2pfl, or --identity)")
    said = stored_differences(completed(before.course, defaults), course) if before.course else ""
    if said and before.mark.course != agreed_hash(course):
        reasons.append(f"its course is different ({said})")
        fixes.append("with those settings")
    if options.fresh:
        reasons.append("--fresh is given")
        fixes.append("without --fresh")
    if not reasons:
        reasons.append("its course.json is damaged")
        fixes.append("with that file from a backup")
    if options.run or options.fresh:
        kept = name_aside(before.path, "unfinished") if options.run else before.path
        fixes.append(f"{'with ' if options.fresh else ''}--run {shell_word(kept.name)}")
    return (
        f"{before.path} has an unfinished run, which stopped after round {0 if last is None else last.rounds}; "
        f"{' and '.join(reasons)}, so a new run begins at round 1; to resume the old run, stop this node and start it "
        f"{' and '.join(fixes)}"
    )


def begin(options: ProcessOptions, mark: RunMark, course: Mapping[str, Any]) -> OpenRun:
    """Make the folder for a new run of a course, given as nested tables.

    If an unfinished run of any node has the folder that --run names, its folder is renamed first.
    """
    if options.run and (before := next(all_unfinished(options.runs, None, options.run), None)) is not None:
        before[0].rename(name_aside(before[0], "unfinished"))
    set_aside(options.runs, options.run)
    mark = replace(mark, peers=options.peers)
    folder = RunFolder(options.runs, course, options.run)
    try:
        folder.mark(mark)
    except JournalError:
        folder.close()
        raise
    return OpenRun(mark, folder, Journal(Folder(folder.path), mark.run, Ledger(folder.path, endless=folder.is_endless)))


async def forget_votes(kept: OpenRun) -> None:
    """Make the voter of a new folder abstain, if its seat may have voted before. Raises JournalError."""
    if kept.mark.lost_votes:
        from p2pfl.consensus.voter import VOTE, Voter  # noqa: PLC0415 - only nodes that vote need it

        if VOTE not in kept.journal.names():
            await kept.journal.keep(VOTE, Voter.forgetful(kept.mark.run).state())


def resume_run(display: Display, before: StoredRun) -> OpenRun:
    """Open an unfinished run after its last committed round, and print a warning for each damaged file.

    Clients commit no rounds. They go on after the last round for which they have saved an update.
    """
    path, mark = before
    require_writable(path)  # before SQLite, whose errors do not say why
    journal = Journal(Folder(path), mark.run, Ledger(path, endless=CourseShape(before.course).is_endless))
    last = journal.last()
    rounds = 0 if last is None else last.rounds
    journal.held.states()  # reading them now finds any damage
    sent = 0
    for name in journal.names():
        kept = journal.kept(name)
        if name in (JournalEntry.UPDATE, JournalEntry.EDGE_MEAN) and kept is not None:
            sent = int(kept["round"]) + 1
    folder = RunFolder.reopen(path, rounds if last is not None else sent)
    if last is not None:
        _restore_metrics(folder, last)
    behind = f" after round {rounds}" if rounds else ""  # clients commit no rounds
    anew = "give the sites another --run" if is_course_run(path) else "use --fresh"
    display.line(f"resuming {path}{behind}; to begin a new run, {anew}")
    display.row("resumed", run=mark.run, round=rounds, folder=str(path))
    for sentence in journal.damage:
        display.line(f"WARNING: {sentence}")
        display.row("damage", text=sentence)
        folder.log(sentence)
    return OpenRun(mark, folder, journal)


def _restore_metrics(folder: RunFolder, last: Commit) -> None:
    """Add the last round to metrics.jsonl, if the node was stopped between its commit and that line."""
    before = folder.earlier[-1] if folder.earlier else {"round": 0}
    if before["round"] < last.rounds and last.metrics:
        known = len(last.certificate.contributions) if last.certificate else 1  # gossip commits name only the node
        row = {"round": last.rounds, "participants": known, "metrics": dict(last.metrics)}
        folder.earlier.append(row | {"bytes": before.get("bytes", 0)})
        folder.metrics(**folder.earlier[-1])
