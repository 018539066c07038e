"""The file with the history of a run: a line of JSON for each `PooledResult`."""

from __future__ import annotations

import logging
from contextlib import suppress
from pathlib import Path

import msgspec

from p2pfl.atomic import whole_file
from p2pfl.group.status.pooled import PooledHistory, PooledResult
from p2pfl.journal.json_lines import Lines, ends_within_a_line

__all__ = ["HISTORY", "HistoryFile", "read_history"]

log = logging.getLogger("p2pfl.events")
HISTORY = "group.history.jsonl"
_CURE = "to get the numbers back, copy that file from another member while this one is stopped"


def read_history(home: Path) -> tuple[PooledHistory, str]:
    """What can be read of the history in a run's home, and a sentence if that is not all."""
    path = home / HISTORY
    try:
        *lines, _ = path.read_bytes().split(b"\n")  # the rest is being written, or a crash has cut it
    except FileNotFoundError:
        return PooledHistory(), f"{path} is missing, as in all runs of p2pfl 0.6.0 or earlier; if it was lost: {_CURE}"
    except OSError as error:
        return PooledHistory(), f"{path} cannot be read ({error.strerror}); check its owner and its permissions"
    results = []
    for line in lines:
        with suppress(ValueError):
            results.append(msgspec.json.decode(line, type=PooledResult))
    damage = f"{path} is damaged in {len(lines) - len(results)} of its {len(lines)} lines; {_CURE}"
    return PooledHistory(results), damage if len(results) < len(lines) else ""


class HistoryFile:
    """Keeps the file equal to a history, without a sync. If the disk fails, the run goes on with a warning."""

    def __init__(self, home: Path, history: PooledHistory, *, is_equal: bool) -> None:
        """`is_equal`: whether the file has that history already."""
        self._path = home / HISTORY
        self._history = history
        self._thinnings = history.thinnings
        self._lines: Lines | None = None
        self._open(rewrite=not is_equal or history.thinnings > 0)

    def add(self, result: PooledResult) -> None:
        """Write the result that the history has just got."""
        if self._thinnings != self._history.thinnings:
            self._thinnings = self._history.thinnings
            self._open(rewrite=True)
        elif self._lines is not None:
            self._lines.add(result.line.decode().removesuffix("\n"))

    def _open(self, *, rewrite: bool) -> None:
        self.close()
        try:
            if rewrite or ends_within_a_line(self._path):
                with whole_file(self._path, durable=False) as part:
                    part.write_bytes(b"".join(result.line for result in self._history.results))
            self._lines = Lines(self._path, "a")
        except OSError as error:
            cure = "make room or check its permissions, and restart this member"
            log.warning("%s cannot be written (%s), so it lacks the next numbers; %s", self._path, error.strerror, cure)

    def close(self) -> None:
        if self._lines is not None:
            self._lines.close()
            self._lines = None
