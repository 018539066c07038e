"""Records the masked sums that one body of data has been in, over all runs.

A hub that begins a new run must get neither more sums in an hour, nor a second sum from the same model.

The record is bounded: a full file replaces the one before it, and begins again. A hub gains little from a forgotten
model, since it may always send a slightly different one. A script that may go on for months has a short record, of at
least its last 1,000 revealed sums. That keeps the models of sums with an unknown end for as long as a long one would.

A member's pledges go into the same lines, so that one sync covers both; see masked/pledges.py.
"""

import asyncio
import os
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

import msgspec

from p2pfl.errors import JournalError, SessionsExceeded
from p2pfl.journal.owned import create_owned, make_owned_folder
from p2pfl.system.atomic import locked, sync, sync_descriptor, whole_file

__all__ = ["SumRecord"]

_HOUR = 3600.0
_LINES = 100_000  # of a full file; a sum takes two, and one for its pledge that is not counted
_SHORT_LINES = 2_000
_MAX_GIVEN = 16


class _Line(msgspec.Struct, frozen=True, omit_defaults=True):
    """The start of a sum at some time, or the digest of a model whose sum was revealed, or of a vector sent."""

    run: str
    node: str
    time: float | None = None
    model: str = ""
    session: str = ""  # in which that sum was revealed
    given: str = ""


class SumRecord:
    """The record for one node in one run. Without a file, it lasts as long as the process.

    Other nodes of the same run that share the file have other parts of the data, so their lines do not count. All
    methods raise JournalError if the file is damaged or cannot be written. Nothing may be sent then.
    """

    def __init__(self, path: Path | None = None, run: str = "", node: str = "", *, is_short: bool = False) -> None:
        """`is_short`: only for the record of one script, whose sums all have the same limit."""
        self._path, self._run, self._node = path, run, node
        self._is_short = is_short
        self._full_lines = _SHORT_LINES if is_short else _LINES
        self._counts_hour = True  # whether a limit may need all sums of the last hour
        self.given: deque[str] = deque(maxlen=_MAX_GIVEN)
        """The digests of the last vectors that this node has sent in this run."""
        self.revealed_session = ""
        """The last session whose sum this node has helped to reveal in this run."""
        self._is_name_synced = False
        self._read = 0  # bytes of the file
        self._begun: deque[float] = deque()
        self._models: dict[str, None] = {}
        self._revealed: deque[str] = deque()  # those of the models that a short record may forget
        self._lines = 0  # of the file
        self._former: tuple[int, int] | None = None  # identifies the full file before it, as it was read
        self._former_end = 0.0  # the time of the last sum in that file
        with self._turn():
            pass

    @property
    def has_file(self) -> bool:
        """Whether the record outlasts its process."""
        return self._path is not None

    def begin(self, most: int, *, durable: bool = True) -> None:
        """Count a sum. Raises SessionsExceeded if `most` have begun within an hour; 0: no limit.

        Without `durable`, the line survives a power failure only after `flush`. Other processes see it at once.
        """
        now = asyncio.get_running_loop().time() if self._path is None else time.time()
        self._counts_hour = bool(most) or not self._is_short
        with self._turn() as file:
            while self._begun and (self._begun[0] < now - _HOUR or not self._counts_hour):
                self._begun.popleft()
            if most and len(self._begun) >= most:
                raise SessionsExceeded(f"more than {most} sessions within an hour break sessions_per_hour of this site")
            self._add(file, _Line(self._run, self._node, time=now), durable)

    def is_used(self, model: str) -> bool:
        """Whether a sum with an update from this model has been revealed."""
        with self._turn():
            return model in self._models

    def give(self, digest: str) -> None:
        """Record that a vector is sent. That needs a `flush` first."""
        with self._turn() as file:
            if digest not in self.given:
                self._add(file, _Line(self._run, self._node, given=digest), durable=False)

    def use(self, model: str, session: str = "", *, durable: bool = True) -> bool:
        """Record that a sum from this model is revealed. False if an earlier one was. See `begin` for `durable`."""
        with self._turn() as file:
            if model in self._models:
                return False
            self._add(file, _Line(self._run, self._node, model=model, session=session), durable)
            return True

    async def flush(self) -> None:
        """Make all lines survive a power failure, without holding up the event loop."""
        if self._path is None:
            return
        try:
            await asyncio.to_thread(sync, self._path)
            if not self._is_name_synced:
                await asyncio.to_thread(sync, self._path.parent)
                self._is_name_synced = True
        except OSError as error:
            raise self._unusable(error) from error

    def _unusable(self, error: Exception) -> JournalError:
        fix = "restore it from a copy, or name a folder that you can write with --privacy-ledgers (a script: --folder)"
        return JournalError(f"the record of masked sums {self._path} cannot be used ({error}); {fix}")

    @contextmanager
    def _turn(self) -> Iterator[BinaryIO | None]:
        """Lock the file, and read the lines that other processes have added."""
        if self._path is None:
            yield None
            return
        try:
            make_owned_folder(self._path.parent)
            create_owned(self._path)
            with self._path.open("r+b") as file, locked(file, wait=True):
                former = self._path.with_name(f"{self._path.name}.old")
                self._read_former(former)
                self._catch_up(file)
                is_former_needed = self._counts_hour and self._former_end >= time.time() - _HOUR
                if self._lines >= self._full_lines and not is_former_needed:
                    with whole_file(former) as part:
                        part.write_bytes(self._carried_over(former) + self._path.read_bytes())
                    file.truncate(0)  # after a crash before this, sums count twice
                yield file
        except (OSError, msgspec.DecodeError) as error:
            raise self._unusable(error) from error

    def _carried_over(self, former: Path) -> bytes:
        """The lines that outlast their file. A hub could push them out of a short one by sums that it never ends."""
        if not (self._is_short and former.exists()):
            return b""
        lines = msgspec.json.Decoder(_Line).decode_lines(former.read_bytes())
        unended = [line for line in lines if line.model and not line.session]
        return msgspec.json.Encoder().encode_lines(unended[-_LINES:])

    def _read_former(self, path: Path) -> None:
        """Begin again with the full file, if any process has replaced it."""
        if path.exists() and (found := ((stat := path.stat()).st_ino, stat.st_mtime_ns)) != self._former:
            lines = msgspec.json.Decoder(_Line).decode_lines(path.read_bytes())
            self._former, self._former_end = found, max((line.time or 0.0 for line in lines), default=0.0)
            self._read, self._lines, self._begun, self._models = 0, 0, deque(), {}
            self._revealed.clear()
            for line in lines:
                self._take(line)

    def _catch_up(self, file: BinaryIO) -> None:
        file.seek(self._read)
        for line in file.read().splitlines(keepends=True):
            if not line.endswith(b"\n"):  # cut by a crash, before anything was sent
                file.truncate(self._read)
                break
            found = msgspec.json.decode(line, type=_Line)
            self._take(found)
            self._read += len(line)
            if not found.given:
                self._lines += 1

    def _add(self, file: BinaryIO | None, line: _Line, durable: bool) -> None:
        if file is None:
            self._take(line)
            if len(self._models) > _LINES:
                del self._models[next(iter(self._models))]
            return
        file.seek(0, os.SEEK_END)
        file.write(msgspec.json.encode(line) + b"\n")  # the next turn reads it
        file.flush()
        if durable:
            sync_descriptor(file.fileno())

    def _take(self, line: _Line) -> None:
        if line.run == self._run and line.node != self._node:
            return
        if line.time is not None:
            self._begun.append(line.time)
        if line.model:
            self._models[line.model] = None
        if self._is_short and line.session:
            self._revealed.append(line.model)
            if len(self._revealed) > _SHORT_LINES // 2:
                self._models.pop(self._revealed.popleft(), None)
        if line.run == self._run and line.given:
            self.given.append(line.given)
        if line.run == self._run and line.session:
            self.revealed_session = line.session
