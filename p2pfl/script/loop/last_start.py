"""Stores a site's last start of a run, and whether its program has ended normally. starts.py judges the next one.

Leaving a group is not the end of a program, which may have further folds or an evaluation. So its runs are marked only
when its process ends. Under `p2pfl launch`, the program is all sites together, and that command marks them.
"""

import logging
import os
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path

import msgspec

from p2pfl.errors import JournalError
from p2pfl.host.launched import Launched
from p2pfl.journal.disk import Folder
from p2pfl.journal.json_lines import object_of
from p2pfl.script.loop.sources import SourceFile
from p2pfl.system.normal_exit import at_normal_exit

__all__ = ["STARTS_FILE", "LastStart", "endless_loop_in", "have_all_ended", "mark_ended", "note_own_run", "own_runs"]

log = logging.getLogger("p2pfl.events")
STARTS_FILE = "starts.json"
own_runs: dict[Path, int] = {}
"""The folders of the runs that this process has been in, each with its id, since a forked child inherits them."""


@dataclass(frozen=True, slots=True)
class LastStart:
    """The last start that a run has taken at this site."""

    run: str
    """Its id, since a folder that is partly deleted may get another run."""
    arguments: list[str]
    sources: dict[str, SourceFile]
    counts: list[int] = field(default_factory=list)
    """Those of the script's loops, as far as it has come."""
    rounds: int | None = None
    """Those in the model with which the script has left the last of these loops, in whatever way."""
    is_finished: bool = False
    """Whether that loop has had all its rounds, or the script has left a run that has ended."""
    has_ended: bool = False
    """Whether the program has since ended normally, with all its runs finished."""
    changes: list[str] = field(default_factory=list)
    """A line for each change that the run has taken, the oldest first."""
    endless_loop: int = 0
    """The number of the loop without a count, from 1; 0 if the script has begun none."""

    @classmethod
    def stored_in(cls, home: Path) -> LastStart | None:
        """Raises JournalError, and ValueError if the file is damaged."""
        content = Folder(home).read(STARTS_FILE)
        return None if content is None else msgspec.json.decode(content, type=cls)

    def store(self, home: Path) -> None:
        try:
            Folder(home).store(STARTS_FILE, msgspec.json.encode(self), durable=False)
        except JournalError as error:  # a full disk does not end a run
            log.warning("%s, so the next start is not compared with this one", error)


def endless_loop_in(home: Path) -> object:
    """See `LastStart.endless_loop`. None if the file is missing or damaged."""
    return object_of(home / STARTS_FILE).get("endless_loop")


def note_own_run(home: Path) -> None:
    """Count a run among those of this program. `home`: a resolved path, since a script may change its folder."""
    own_runs[home] = os.getpid()
    launched = Launched.here()
    if launched is not None and launched.run_list:
        launched.list_run(home)
    else:
        _watch_exit(os.getpid())


@cache  # once in each process
def _watch_exit(process: int) -> None:
    at_normal_exit(lambda: mark_ended([home for home, owner in own_runs.copy().items() if owner == process]))


def mark_ended(homes: Iterable[Path]) -> None:
    """Note the normal end of a program with these runs, unless the same command must still resume one of them."""
    starts = {home: _intact_start(home) for home in homes if home.exists()}  # a folder may have been temporary
    known = {home: start for home, start in starts.items() if start is not None}
    # Any one site may know it. Another may have left the run early, as when its privacy budget was spent.
    finished = {start.run for start in known.values() if start.is_finished}
    if len(known) == len(starts) and all(start.run in finished for start in known.values()):
        for home, start in known.items():
            replace(start, has_ended=True).store(home)


def have_all_ended(folder: Path) -> bool:
    """Whether there are runs below a folder, and all have ended normally. One without any result does not count."""
    starts = (_intact_start(file.parent) for file in folder.rglob(STARTS_FILE))
    ends = [start.has_ended for start in starts if start is not None and (start.counts or start.is_finished)]
    return bool(ends) and all(ends)


def _intact_start(home: Path) -> LastStart | None:
    with suppress(JournalError, ValueError):  # the next start of that run names the damage
        return LastStart.stored_in(home)
    return None
