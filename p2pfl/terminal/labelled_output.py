"""Prints the output of several processes, each line after the number of its process."""

import sys
from asyncio import StreamReader
from collections.abc import AsyncIterator
from typing import TextIO

__all__ = ["LabelledLines", "LabelledOutput"]

_CHUNK = 1 << 16
_TRACEBACK = "Traceback (most recent call last):"


class LabelledLines:
    """Writes the text of one process to a stream, line by line. Each state of a progress bar is a line, too."""

    def __init__(self, stream: TextIO, rank: int) -> None:
        self._stream = stream
        self._rank = rank
        self._unfinished = ""

    def write(self, text: str) -> None:
        *lines, self._unfinished = (self._unfinished + text).replace("\r", "\n").split("\n")
        self._stream.write("".join(f"[{self._rank}] {line}\n" for line in lines if line))
        self._stream.flush()


class LabelledOutput:
    """A mistake in a script usually fails in all its processes, and Ctrl-C reaches all. Neither needs a flood."""

    def __init__(self) -> None:
        self._first_ranks: dict[tuple[str, ...], int] = {}  # by the frames of a traceback

    async def show(self, rank: int, output: StreamReader) -> None:
        """Print a process's lines until it closes its output."""
        frames: list[str] = []  # of the traceback that is being read
        try:
            async for line in _lines(output):
                if line == _TRACEBACK or (frames and line.startswith(" ")):
                    frames.append(line)
                else:
                    _print(rank, *(self._shortened(rank, frames, line) if frames else [line]))
                    frames = []
        finally:
            _print(rank, *frames)

    def _shortened(self, rank: int, frames: list[str], error: str) -> list[str]:
        if error == "KeyboardInterrupt":
            return []
        first = self._first_ranks.setdefault(tuple(frames), rank)
        return [*frames, error] if first == rank else [f"at the same place as in [{first}]: {error}"]


async def _lines(output: StreamReader) -> AsyncIterator[str]:
    """Each state of a progress bar is a line, too."""
    rest = b""
    while chunk := await output.read(_CHUNK) or (rest and b"\n"):
        *lines, rest = (rest + chunk).replace(b"\r", b"\n").split(b"\n")
        for line in filter(None, lines):
            yield line.decode(errors="replace")


def _print(rank: int, *lines: str) -> None:
    sys.stdout.write("".join(f"[{rank}] {line}\n" for line in lines))
    sys.stdout.flush()
