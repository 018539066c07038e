"""Finds the runs in a member's folder, for commands that read them. runs.py describes the layout."""

from dataclasses import dataclass
from pathlib import Path

from p2pfl.errors import JournalError
from p2pfl.host.monitoring.status_file import is_in_group, is_of_group
from p2pfl.journal.disk import Folder
from p2pfl.journal.journal import Journal
from p2pfl.peer_protocol.calls.results import GroupState, StepResult
from p2pfl.peer_protocol.member.runs import home_in, last_state, places_in, program_end_in

__all__ = ["StoredGroupRun", "stored_runs"]

_UNNAMED = "no.name"  # as `runs/no.name`, it stands for the run without a name; no run's folder has a dot
_ATTEMPTS = 100  # a small model can make a round in about the time that it takes to read one


@dataclass(frozen=True, slots=True)
class StoredGroupRun:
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
    def path(self) -> Path:
        """A path for `stored_runs` that names only this run."""
        is_shared = self.home == self.folder and any(self.folder.glob("runs/*/kept-*"))
        return self.folder / "runs" / _UNNAMED if is_shared else self.home

    @property
    def written(self) -> float:
        """The time of its last change."""
        return max(map(_changed_at, [*self.home.glob("kept-*"), *self.home.glob("after-loss-*/kept-*")]), default=0.0)

    def state(self) -> GroupState:
        """The last committed state; the empty one if there is none. Raises JournalError.

        A running member reuses its files, but only after it has voted again. So a failure counts if the votes stood.
        """
        for _ in range(_ATTEMPTS):
            votes = self._votes()
            try:
                return last_state(places_in(self.home))
            except JournalError:
                if votes == self._votes():
                    raise
        raise JournalError(f"{self.home} changes faster than it can be read; try again, or stop the script")

    def _votes(self) -> list[bytes | memoryview | None]:
        files = (path for pattern in ("kept-vote*", "after-loss-*/kept-vote*") for path in self.home.glob(pattern))
        return [Folder(path.parent).read(path.name) for path in sorted(files)]

    def has_ended(self, state: GroupState, model: StepResult) -> bool:
        """Whether the script has come to the end of a model's loop, or without a loop to its own end."""
        stage = model.call.position.stage
        if any(each.call.position.stage > stage for each in state.results.values()):
            return True
        end = program_end_in(Journal(Folder(places_in(self.home)[-1]), run=""))
        if end is None or end.stayers:
            return False
        return end.version >= model.version and (model.loop is None or stage in end.loops)


def _changed_at(path: Path) -> float:
    try:
        return path.stat().st_mtime
    except FileNotFoundError:  # the member has just deleted it
        return 0.0


def stored_runs(path: Path) -> list[StoredGroupRun]:
    """The runs that a path names, the one that was written last first; none if it is not a group's.

    `path`: a member's folder, or `runs/NAME-HASH` in it. `runs/NAME` stands for that too.
    """
    if is_of_group(path):
        runs = [StoredGroupRun(path, home) for home in (path, *path.glob("runs/*"))]
    elif is_in_group(path):
        folder = path.parent.parent
        exact = folder if path.name == _UNNAMED else home_in(folder, path.name)
        named = (home for home in path.parent.glob("*") if path.name in (home.name, StoredGroupRun(folder, home).name))
        runs = [StoredGroupRun(folder, home) for home in ([exact] if exact.is_dir() else named)]
    else:
        return []
    joined = [run for run in runs if is_in_group(run.home) and any(run.home.glob("kept-*"))]
    return sorted(joined, key=lambda run: run.written, reverse=True)
