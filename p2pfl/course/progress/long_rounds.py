"""Shows the progress of a round whose training takes long."""

import logging
import mmap
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from p2pfl.learn.training.pulse import PULSE, TrainingBeat
from p2pfl.terminal.console import Display

__all__ = ["LongRounds", "showing_long_rounds"]

_FIRST_SECONDS = 10.0  # of a round, before its first line; the pauses then double
_MAX_SECONDS = 60.0  # between two lines
_REPLIES = frozenset({"update", "evaluation"})  # what a server with very many clients counts
_AFTERWARDS = ("comparison with training alone", "cross-validation")


class LongRounds(logging.Handler):
    """Turns the reports of trainings into a few lines. Short rounds get none."""

    def __init__(self, display: Display) -> None:
        super().__init__()
        self._display, self._process = display, os.getpid()
        self._round = -1  # the highest so far: in a simulation without common rounds, those of the nodes alternate
        self._began = self._due = 0.0
        self._beats: dict[str, TrainingBeat] = {}
        self._ended = mmap.mmap(-1, 1)  # a flag that forked processes see too
        self._comparing = False

    def end_course(self, *, folds: bool = False) -> None:
        """Show all further trainings as those of the verdict, or of its folds, which belong to no round."""
        self._ended[0] = 1 + folds

    def emit(self, record: logging.LogRecord) -> None:
        """Called by the thread or the forked process that trains."""
        beat: TrainingBeat = vars(record)["beat"]
        now = time.monotonic()
        if not self._comparing and (self._ended[0] or beat.round > self._round):
            self._comparing = bool(self._ended[0])
            self._round, self._began, self._due, self._beats = beat.round, now, now + _FIRST_SECONDS, {}
        if beat.unit not in _REPLIES and not _REPLIES.isdisjoint(self._beats):
            return  # the clients train in many waves, and the steps of one say nothing about the round
        if beat.unit != "step":
            self._beats.clear()
        self._beats[beat.unit] = beat
        if now >= self._due:
            self._due = now + min(now - self._began, _MAX_SECONDS)
            places = ", ".join(f"{each.unit} {each.number} of {each.total}" for each in self._beats.values())
            what = _AFTERWARDS[self._ended[0] - 1] if self._comparing else f"round {self._round + 1}"
            with suppress(OSError):  # a closed output must not fail the training
                self._show(f"{what} after {now - self._began:.0f} s: {places}")

    def _show(self, line: str) -> None:
        if os.getpid() == self._process:
            self._display.log(line)
            self._display.line(line)
        elif self._display.is_for_people:  # a fork may have copied the display's locks while they were held
            over_bar = "\r\x1b[K" if self._display.is_terminal else ""
            os.write(1, f"{over_bar}{line} (worker process {os.getpid()})\n".encode())


@contextmanager
def showing_long_rounds(display: Display) -> Iterator[LongRounds]:
    """Show long rounds during the block, also those of the worker processes that are forked in it."""
    handler = LongRounds(display)
    PULSE.addHandler(handler)
    PULSE.setLevel(logging.DEBUG)
    PULSE.propagate = False
    try:
        yield handler
    finally:
        PULSE.removeHandler(handler)
        if not any(isinstance(other, LongRounds) for other in PULSE.handlers):
            PULSE.setLevel(logging.NOTSET)
            PULSE.propagate = True
