"""Finds the runs in a member's folder, for commands that read them. runs.py describes the layout."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from p2pfl.group.calls.commits import stored_state
from p2pfl.group.calls.results import GroupState
from p2pfl.group.member.runs import places_in
from p2pfl.host.status.status_file import is_of_group
from p2pfl.journal.disk import Folder
from p2pfl.journal.journal import Journal

__all__ = ["StoredRun", "stored_runs"]


@dataclass(frozen=True, slots=True)
class StoredRun:
    """One run of a member, which may still be running."""

    folder: Path
    """The member's folder."""
    home: Path
    """See `KeptRun.home`."""

    @property
    def name(self) -> str:
        """The run's name, as far as that of its folder shows it."""
        return "" if self.home == self.folder else self.home.name.rpartition("-")[0]

    @property
    def written(self) -> float:
        """The time of its last change."""
        return max(path.stat().st_mtime for place in places_in(self.home) for path in place.glob("kept-*"))

    def state(self) -> GroupState:
        """The last committed state; the empty one if there is none. Raises JournalError."""
        for place in reversed(places_in(self.home)):
            seat = Journal(Folder(place), run="").intact("seat")
            if seat is not None and (state := stored_state(Journal(Folder(place), str(seat["run"])))) is not None:
                return state
        return GroupState()


def stored_runs(path: Path) -> list[StoredRun]:
    """The runs that a path names, the one that was written last first; none if it is not a group's.

    `path`: a member's folder, or `runs/NAME-HASH` in it. `runs/NAME` stands for that too.
    """
    if is_of_group(path):
        runs = [StoredRun(path, home) for home in (path, *path.glob("runs/*"))]
    elif path.parent.name == "runs" and is_of_group(folder := path.parent.parent):
        runs = [StoredRun(folder, home) for home in path.parent.glob("*")]
        runs = [run for run in runs if path.name in (run.home.name, run.name)]
    else:
        return []
    joined = [run for run in runs if any(run.home.glob("kept-*"))]
    return sorted(joined, key=lambda run: run.written, reverse=True)
