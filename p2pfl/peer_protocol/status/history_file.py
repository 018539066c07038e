"""The file with the history of a run: a line of JSON for each `PooledResult`."""

import logging
import os
from pathlib import Path

import msgspec

from p2pfl.journal.json_lines import Lines, ends_within_a_line
from p2pfl.peer_protocol.status.curves import PooledCurves
from p2pfl.peer_protocol.status.pooled import PooledHistory, PooledResult
from p2pfl.system.atomic import whole_file

__all__ = ["GROUP_EPSILON", "HISTORY", "HistoryFile", "HistoryReader"]

log = logging.getLogger("p2pfl.events")
HISTORY = "group.history.jsonl"
GROUP_EPSILON = "group.epsilon"  # in the home of a run with RecordNoise
_CURE = "stop this site, and copy that file from the folder of another one"


class HistoryReader:
    """Follows the file in a run's home while it grows."""

    def __init__(self, home: Path) -> None:
        self.path = home / HISTORY
        self.fault = ""
        """A sentence if the history lacks a part of the file."""
        self._begin(inode=0)

    def _begin(self, inode: int) -> None:
        self.history = PooledHistory()
        self.curves = PooledCurves()
        self.history.follow(self.curves.add)
        self._inode = inode
        self._position = 0
        self._damaged = 0

    def update(self) -> None:
        """Read the lines that are new."""
        try:
            lines = self._new_lines()
        except FileNotFoundError:
            self.fault = f"{self.path} is missing; if it was lost, {_CURE}"
            return
        except OSError as error:
            self.fault = f"{self.path} cannot be read ({error.strerror}); check its owner and its permissions"
            return
        for line in lines:
            try:
                self.history.add(msgspec.json.decode(line, type=PooledResult))
            except ValueError:
                self._damaged += 1
        self.fault = f"{self.path} is damaged in {self._damaged:,} of its lines; {_CURE}" if self._damaged else ""

    def lack(self, stage: int | None, rounds: int) -> str:
        """`fault`, or else a sentence if the history of a loop ends well before so many rounds. None: the last loop.

        A kill may take the last round from it.
        """
        inside = [each for each in self.history.results if each.round is not None]
        stage = max((each.stage for each in inside), default=0) if stage is None else stage
        last = max((each.round or 0 for each in inside if each.stage == stage), default=0)
        if self.fault or last >= rounds - 1:
            return self.fault
        return f"{self.path} ends after {last} of {rounds} rounds; if it was cut, {_CURE}"

    def _new_lines(self) -> list[bytes]:
        with self.path.open("rb") as file:
            found = os.fstat(file.fileno())
            if found.st_ino != self._inode or found.st_size < self._position:  # it was thinned or replaced
                self._begin(found.st_ino)
            file.seek(self._position)
            *lines, rest = file.read().split(b"\n")  # the rest is being written, or a crash has cut it
            self._position = file.tell() - len(rest)
        return lines


class HistoryFile:
    """Keeps the file equal to a history, without a sync. If the disk fails, the run goes on with a warning."""

    def __init__(self, home: Path, history: PooledHistory, *, is_equal: bool) -> None:
        """`is_equal`: whether the file has that history already."""
        self._path = home / HISTORY
        self._history = history
        self._thinnings = history.thinnings
        self._lines: Lines | None = None
        self._open(rewrite=not is_equal)

    def add(self, result: PooledResult) -> None:
        """Write the result that the history has just got."""
        if self._thinnings != self._history.thinnings:
            self.rewrite()
        elif self._lines is not None:
            self._lines.add(result.line.decode().removesuffix("\n"))

    def rewrite(self) -> None:
        """Write the whole history, after it has lost results."""
        self._thinnings = self._history.thinnings
        self._open(rewrite=True)

    def _open(self, *, rewrite: bool) -> None:
        self.close()
        try:
            if rewrite or ends_within_a_line(self._path):
                with whole_file(self._path, durable=False) as part:
                    part.write_bytes(b"".join(result.line for result in self._history.results))
            self._lines = Lines(self._path, "a")
        except OSError as error:
            cure = "make room or check its permissions, and restart this site"
            log.warning("%s cannot be written (%s), so it lacks the next numbers; %s", self._path, error.strerror, cure)

    def close(self) -> None:
        if self._lines is not None:
            self._lines.close()
            self._lines = None
