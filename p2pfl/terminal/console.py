"""Output of a run: a progress bar on a terminal, one line per round elsewhere, or JSON."""

import logging
import os
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Self

import orjson
from rich.console import Console
from rich.text import Text

from p2pfl.errors import ConfigError
from p2pfl.text import json_line, log_line, printable

if TYPE_CHECKING:
    from rich.progress import Progress, TaskID
    from rich.table import Table

__all__ = ["Display", "LoggedDisplay", "plain_console", "spread_table", "table", "writing"]

log = logging.getLogger("p2pfl.app")
_WIDE = 240
_MAX_EARLY = 1000  # lines that wait for the log of a run


class Display:
    """The output of a command. With `as_json`, stdout has one JSON object per line and nothing else.

    `quiet`: print no text for people, who read the log instead. `bar`: show a progress bar on a terminal.
    `verbose`: print details too.
    """

    def __init__(
        self, *, as_json: bool, total: int, quiet: bool = False, bar: bool = True, verbose: bool = False
    ) -> None:
        self.verbose = verbose
        self._json = as_json
        self._console = plain_console(stderr=as_json)
        self.is_for_people = not (as_json or quiet)
        """Whether stdout has text, and neither JSON nor nothing."""
        self.is_terminal = self._console.is_terminal and self.is_for_people
        """Whether people see the text on a terminal, so that nothing stores it."""
        self._live = self.is_terminal and bar
        self._task: TaskID | None = None
        self._total = total
        self._heard = True
        self._log: Callable[[str, float], None] | None = None
        self._early: deque[tuple[str, float]] = deque(maxlen=_MAX_EARLY)

    @cached_property
    def _progress(self) -> Progress:
        from rich import progress  # noqa: PLC0415 - only a terminal needs it

        text = progress.TextColumn("{task.description}", markup=False)
        columns = progress.BarColumn(), progress.MofNCompleteColumn(), progress.TimeElapsedColumn()
        return progress.Progress(text, *columns, console=self._console)

    def line(self, text: str) -> None:
        """Print one line of text for people."""
        if self.is_for_people:
            with self._lossy():
                self._console.print(printable(text))

    def lines(self, texts: Iterable[str], prefix: str = "") -> None:
        """Print several lines, each after the prefix."""
        for text in texts:
            self.line(prefix + text)

    def detail(self, text: str) -> None:
        """Write a line to the log of the run, and print it with -v."""
        self.log(text)
        if self.verbose:
            self.line(text)

    def progress(self, text: str) -> None:
        """Print a line about progress, unless the bar shows it. With -v, print it in any case."""
        if self.verbose or not (self._live and self._console.is_interactive):
            self.line(text)

    def log(self, text: str) -> None:
        """Write a line to the log of the run, as soon as there is one."""
        if self._log is None:
            self._early.append((text, time.time()))
        else:
            self._log(text, time.time())

    def log_to(self, write: Callable[[str, float], None] | None) -> None:
        """Pass each line of the log and its time to `write`: those so far, and all others until the display ends."""
        self._log = write
        while self._early and write is not None:
            write(*self._early.popleft())

    def row(self, kind: str, **values: object) -> None:
        """Print one JSON object, with --json only."""
        if self._json:
            with self._lossy():
                sys.stdout.write(json_line(orjson.dumps({"kind": kind, **values})))
                sys.stdout.flush()

    def step(self, done: int, text: str, total: int | None = None) -> None:
        """Advance the progress bar to `done`. `total`: the new total, if it has changed."""
        if self._live:
            if self._task is None:
                self._task = self._progress.add_task(text, total=total or self._total)
            self._progress.update(self._task, completed=done, description=text, total=total)

    def table(self, table: Table) -> None:
        """Print a table for people."""
        if self.is_for_people:
            with self._lossy():
                self._console.print(table)

    @contextmanager
    def _lossy(self) -> Iterator[None]:
        """Keep the run going if stdout fails, as on a full disk or a closed terminal. A broken pipe still ends it."""
        try:
            yield
        except BrokenPipeError:
            raise
        except OSError as error:
            if self._heard:
                log.warning("cannot write to stdout: %s; the run continues", error.strerror)
            self._heard = False

    def __enter__(self) -> Self:
        if self._live:
            self._progress.start()
        return self

    def __exit__(self, *ending: object) -> None:
        self._log = None
        if self._live:
            self._progress.stop()


class LoggedDisplay(Display):
    """For a node within another program, which owns stdout."""

    def __init__(self) -> None:
        super().__init__(as_json=False, total=0, quiet=True)

    def line(self, text: str) -> None:
        level = logging.WARNING if text.startswith("WARNING") else logging.INFO
        log_line(logging.getLogger("p2pfl.events"), level, printable(text))


def plain_console(*, stderr: bool = False) -> Console:
    """Make a console that prints text as it is, without markup.

    If neither a terminal nor the variable COLUMNS gives a width, tables are as wide as they need to be.
    """
    console = Console(stderr=stderr, highlight=False, soft_wrap=True, markup=False, emoji=False)
    if not console.is_terminal and "COLUMNS" not in os.environ:
        console.width = _WIDE
    return console


@contextmanager
def writing(option: str, path: Path) -> Iterator[None]:
    """Translate errors of a block that writes the file named by `option`. Raises ConfigError if writing fails."""
    try:
        yield
    except OSError as error:
        raise ConfigError(f"{option}: {path} cannot be written ({error.strerror}); name another file") from error


def table(title: str, columns: list[str], rows: list[list[str]]) -> Table:
    """Make a table with right-aligned cells."""
    from rich.table import Table  # noqa: PLC0415 - most runs print none

    made = Table(title=Text(printable(title)), title_justify="left")
    for column in columns:
        made.add_column(Text(printable(column)), justify="right")
    for row in rows:
        made.add_row(*(Text(printable(cell)) for cell in row))
    return made


def spread_table(found: Mapping[str, Mapping[str, float]]) -> Table:
    """Make a table of how metrics differ between clients; see p2pfl.learn.evaluation.fairness."""
    names = dict.fromkeys(name for values in found.values() for name in values)
    rows = [[name, *(f"{values[name]:.4f}" if name in values else "" for values in found.values())] for name in names]
    return table("spread over clients in the last round", ["", *found], rows)
