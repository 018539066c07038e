"""Describes the tables of a course in the terminal."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from p2pfl.app.course.build import Setup
from p2pfl.app.course.building.notes import data_notes
from p2pfl.app.terminal.console import Display, table
from p2pfl.errors import require
from p2pfl.host.status.words import counted
from p2pfl.text import one_line

if TYPE_CHECKING:
    from rich.console import Console

    from p2pfl.app.simulation.checkpoint import Checkpoint

__all__ = ["show_course", "show_data"]


def show_course(display: Display, setup: Setup, course: str, compute: object, start: Checkpoint) -> None:
    """Print the words for a course, with its rows and its sites."""
    rows = sum(map(len, setup.tables.values()))
    display.line(f"{course}; {counted(rows, 'row')} at {counted(len(setup.tables), 'site')}")
    display.detail(repr(setup.topology))


def show_data(console: Console, setup: Setup, to: Path | None) -> int:
    """Show the rows and columns of each site. Returns the exit code."""
    config = setup.config
    require(to is None, f"--to draws classes by seat, but {config.course.name} has none; leave --to out")
    held = [[str(seat), str(len(each)), ", ".join(each.columns)] for seat, each in setup.tables.items()]
    console.print(table(f"{len(held)} sites, by seat", ["seat", "rows", "columns"], held))
    for note in data_notes(setup):
        console.print(f"note: {one_line(note)}", markup=False)
    return 0
