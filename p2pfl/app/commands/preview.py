"""The commands `p2pfl data`, which shows how data are partitioned, and `p2pfl check`, which checks a course."""

from __future__ import annotations

import sys
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

from rich.console import Console

from p2pfl.app.course.build import Setup, prepare
from p2pfl.app.course.building.notes import attack_notes, data_notes, privacy_notes
from p2pfl.app.course.catalogue import ALGORITHMS
from p2pfl.app.course.config import is_course_file, load_config, to_mapping
from p2pfl.app.course.permission import code_notes, refuse_code_from_elsewhere
from p2pfl.app.site.exposure import exposure_notes
from p2pfl.app.site.terms import Terms
from p2pfl.app.terminal.console import table, writing
from p2pfl.app.terminal.options import Positional
from p2pfl.app.terminal.parser import parse
from p2pfl.app.terminal.shared_options import CodeOptions
from p2pfl.compute.inline import Inline
from p2pfl.errors import ConfigError, require
from p2pfl.text import one_line

__all__ = ["check_command", "data_command"]


@dataclass(frozen=True, slots=True)
class DataOptions(CodeOptions):
    """Show how a course reads and partitions its data: columns, and the size, classes and skew of each shard."""

    action: Positional[Literal["show"]]
    """Show the shards of a course."""
    course: Positional[Path]
    """A course file."""
    to: Path | None = None
    """Draw the partition into this .svg file."""


@dataclass(frozen=True, slots=True)
class CheckOptions(CodeOptions):
    """Check that settings fit together, that every message has a sender and a handler, and that the course can end."""

    course: Positional[str]
    """A course file, a run folder, the name of an algorithm, or a module (path.py or dotted name)."""
    to: Path | None = None
    """Draw the message flow into this .svg or .mmd (Mermaid) file."""


def data_command(arguments: list[str]) -> int:
    """Run `p2pfl data`. Returns the exit code; raises UserError."""
    options = parse(DataOptions, arguments, "p2pfl data")
    if options.to is not None and options.to.suffix != ".svg":
        raise ConfigError(f"--to is {options.to}; name a file that ends in .svg")
    config = load_config(options.course, code=options.code)
    refuse_code_from_elsewhere(options.course, config, options.code)
    setup = prepare(config)
    console = Console(highlight=False, soft_wrap=True)
    for note in code_notes(config):
        console.print(f"note: {one_line(note)}", markup=False)
    return setup.kind.own(show_data)(console, setup, options.to)


def show_data(console: Console, setup: Setup, to: Path | None) -> int:
    """Show the examples of a course that trains. `to`: the file for a picture. Returns the exit code."""
    _show_columns(console, setup)
    if setup.parts:
        require(
            to is None,
            "--to draws how rows are partitioned, but the parties of this course hold columns; leave --to out",
        )
        tables = {seat: shard.dataset for seat, shard in setup.shards.items()}
        held = [[str(seat), str(len(each.x)), ", ".join(each.features)] for seat, each in tables.items()]
        console.print(table(f"{len(held)} parties, by seat; 0 has the labels", ["seat", "rows", "columns"], held))
        return 0
    parts = _by_dataset(setup)
    require(to is None or len(parts) == 1, "--to draws one data set, but [nodes] has others; leave --to out")
    for place, part in enumerate(parts):
        if place:
            _show_columns(console, part)
        _show_shards(console, part, to)
    return 0


def _by_dataset(setup: Setup) -> list[Setup]:
    """The course once for [data], and once for each other data set of [nodes], with only the seats that have it."""
    if (variants := setup.variants) is None:
        return [setup]
    seats: dict[int, list[int]] = {id(variants.general.dataset): []}
    for seat in setup.shards:
        seats.setdefault(id(variants[seat].dataset), []).append(seat)
    return [replace(setup.at(some[0]), shards={seat: setup.shards[seat] for seat in some}) for some in seats.values()]


def _show_shards(console: Console, setup: Setup, picture: Path | None) -> None:
    from p2pfl.data.splitting.skew import PartitionReport  # noqa: PLC0415 - only `data` needs it

    report = PartitionReport.of(list(setup.shards.values()))
    console.print(one_line(repr(setup.dataset)), markup=False)
    rows = report.table()
    columns = {name: [f"{row[name]:g}" for row in rows] for name in rows[0]}
    columns |= {"client": [str(seat) for seat in setup.shards], **_more(setup)}
    shown = [list(line) for line in zip(*columns.values(), strict=True)]
    console.print(table(f"{len(rows)} shards, by seat", list(columns), shown))
    console.print(
        f"mean total variation from the whole {report.total_variation:.3f}, Gini of sizes {report.quantity_gini:.3f}, "
        f"effective classes {report.effective_classes:.2f} of {len(report.classes)}"
    )
    if picture is not None:
        with writing("--to", picture):
            report.picture(picture)
        console.print(f"drawn in {picture}", markup=False)


def _show_columns(console: Console, setup: Setup) -> None:
    """Every column of a table, and what was read from it."""
    dataset = setup.dataset
    rows = [
        [read.name, "date" if read.date else read.kind, read.describe(), str(read.missing or "")]
        for read in dataset.columns
    ]
    if rows:
        console.print(table(f"columns of {dataset.name}", ["column", "read as", "values", "missing cells"], rows))
    for note in data_notes(setup)[bool(rows) :]:  # the first note repeats the table above
        console.print(f"note: {one_line(note)}", markup=False)


def _more(setup: Setup) -> dict[str, list[str]]:
    """More columns about the clients, left out if they are empty for all clients."""
    learners = [setup.learner(seat, Inline()) for seat in setup.shards]
    columns = {
        "held out": [str(len(each.validation or ())) for each in learners],
        "test": [str(len(setup.tests.get(seat, ()))) for seat in setup.shards],
        "shift": [str((each.shard and each.shard.shift) or "") for each in learners],
    }
    return {name: values for name, values in columns.items() if set(values) - {"0", ""}}


def check_command(arguments: list[str]) -> int:
    """Run `p2pfl check`. Returns the exit code; raises UserError."""
    options = parse(CheckOptions, arguments, "p2pfl check")
    config = None
    if is_course_file(options.course):
        config = load_config(options.course, code=options.code)
        refuse_code_from_elsewhere(Path(options.course), config, options.code)
        if config.partition.scheme != "own":  # "own": the files are on other hosts
            prepare(config)
    from p2pfl.app.message_flow import check  # noqa: PLC0415 - loads the node, which `data` does not need

    name, settings = (options.course, None) if config is None else (config.course.name, config.course)
    is_module = config is None and name not in ALGORITHMS
    flow = check.check_module(name) if is_module else check.check_course(ALGORITHMS[name], settings)
    for line in flow.lines():
        sys.stdout.write(f"{line}\n")
    if options.to is not None:
        if options.to.suffix not in (".svg", ".mmd"):
            raise ConfigError(f"--to is {options.to}; name a file that ends in .svg or .mmd")
        with writing("--to", options.to):
            draw = check.draw_svg if options.to.suffix == ".svg" else check.draw
            options.to.write_text(draw(flow), encoding="utf-8")
        sys.stdout.write(f"drawn in {options.to}\n")
    rows = [] if config is None else exposure_notes(Terms(to_mapping(config)))
    for note in () if config is None else (*code_notes(config), *privacy_notes(config), *rows, *attack_notes(config)):
        sys.stdout.write(f"note: {one_line(note)}\n")
    for problem in flow.problems:
        sys.stderr.write(f"error: {problem}\n")
    if not flow.problems:
        sys.stdout.write("the message flow is sound\n")
    return 2 if flow.problems else 0
