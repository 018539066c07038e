"""The commands `p2pfl data`, which shows how data are read and divided, and `p2pfl check`, which checks a course."""

import sys
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rich.console import Console

from p2pfl.compute.inline import Inline
from p2pfl.course.build import Setup, prepare
from p2pfl.course.building.default_masks import with_masks
from p2pfl.course.building.notes import attack_notes, data_notes, privacy_notes
from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.config import Config, from_mapping, is_course_file, load_config, to_mapping, written_tables
from p2pfl.course.identity import names_setting
from p2pfl.course.options import names_course, parse_options
from p2pfl.course.own_code import why_not_script
from p2pfl.course.permission import code_notes, refuse_code_from_elsewhere
from p2pfl.course.policy.exposure import exposure_notes
from p2pfl.course.policy.terms import Terms
from p2pfl.course.shape import SCRIPT_MODEL, CourseShape
from p2pfl.data.described import reading_notes
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError, require
from p2pfl.terminal.console import plain_console, table, writing
from p2pfl.terminal.help import HelpPage
from p2pfl.terminal.options import Flat, Positional
from p2pfl.terminal.parser import parse, wants_help
from p2pfl.terminal.shared_options import CodeOptions
from p2pfl.text import one_line

if TYPE_CHECKING:
    from p2pfl.data.dataset import Dataset, Shard
    from p2pfl.learn.tasks.task import Task

__all__ = ["check_command", "data_command"]

_SHOW = "p2pfl data show"
_OF_DATA = ("--data", "--label", "--time")  # the beginnings of the options for [data]
_HELP = HelpPage(
    "data.source data.label data.task data.text data.tokenizer data.window data.image-size partition.scheme topology.n "
    "to code",
    usage=f"{_SHOW} [COURSE.toml]",
)


@dataclass(frozen=True, slots=True)
class DataOptions(CodeOptions):
    """Show how a course reads its data: the columns, the reader's notes, one example as the model gets it, and the
    size, classes and skew of each shard.

    Without a course, as with `--data images` alone, it takes only the settings of [data]. It then scales the
    example as for a built-in model, and shows no shards.
    """

    config: Flat[Config[Any]]
    to: Path | None = None
    """Draw the partition into this .svg file."""


@dataclass(frozen=True, slots=True)
class _DataAlone:
    """The options of `p2pfl data show` without a course."""

    data: DataSpec = field(default_factory=DataSpec)


@dataclass(frozen=True, slots=True)
class CheckOptions(CodeOptions):
    """Check that settings fit together, that every message has a sender and a handler, and that the course can end."""

    course: Positional[str]
    """A course file, a run folder, the name of an algorithm, or a module (path.py or dotted name)."""
    to: Path | None = None
    """Draw the message flow into this .svg or .mmd (Mermaid) file."""


def data_command(arguments: list[str]) -> int:
    """Run `p2pfl data`. Returns the exit code; raises UserError."""
    console = plain_console()
    rest = _after_show(arguments)
    if not names_course(rest) and not wants_help(rest):
        _show_alone(console, rest)
        return 0
    options: DataOptions = parse_options(DataOptions, rest, _SHOW, _HELP)
    if options.to is not None and options.to.suffix != ".svg":
        raise ConfigError(f"--to is {options.to}; name a file that ends in .svg")
    setup = prepare(options.config)
    _show_notes(console, code_notes(options.config))
    show = show_data if setup.kind.trains else _show_tables
    return show(console, setup, options.to)


def _after_show(arguments: list[str]) -> list[str]:
    """The arguments without the word `show`, and with --to after the course. Raises ConfigError."""
    rest = list(arguments)
    require("show" in rest or wants_help(rest), f"the action is missing; write {_SHOW} COURSE.toml")
    if "show" in rest:
        rest.remove("show")
    if rest[:1] == ["--to"] and len(rest) > 2:
        return [*rest[2:], *rest[:2]]
    return rest


def _show_alone(console: Console, arguments: list[str]) -> None:
    """Show data that only options name, as a course with one client and a built-in model reads them."""
    from p2pfl.course.building.seat_data import read_seats  # noqa: PLC0415 - loads torch
    from p2pfl.learn.tasks.task import Task  # noqa: PLC0415 - the same

    missing = f"the course file is missing; name one, as in {_SHOW} digits, or only data: {_SHOW} --data FILE"
    require(any(each.startswith("--data") for each in arguments), missing)
    others = [each for each in arguments if each.startswith("--") and not each.startswith(_OF_DATA)]
    require(not others, f"{', '.join(others)} can only be given with a course; name one, as in {_SHOW} digits")
    spec = parse(_DataAlone, arguments, _SHOW).data
    require(not spec.files, "data.files needs a course; name its file, or give one of the files as --data")
    model = "gcn" if spec.task == "links" else "mlp"
    config = replace(from_mapping({"course": {"name": "fedavg"}, "model": {"name": model}}), data=spec)
    found = read_seats(config, [1], None, None)
    dataset = found.dataset
    _show_columns(console, dataset)
    notes = reading_notes(dataset.columns, dataset.notes, standardised=spec.standardise is not False)
    _show_notes(console, [*notes, *dataset.record.lines()])
    console.print(one_line(repr(dataset)), markup=False)
    _show_example(console, found.shards[1], Task(), spec)


def show_data(console: Console, setup: Setup, to: Path | None) -> int:
    """Show the examples of a course that trains. `to`: the file for a picture. Returns the exit code."""
    if setup.parts:
        _show_reading(console, setup)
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
    for part in parts:
        _show_reading(console, part)
        _show_example_of(console, part)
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


def _show_reading(console: Console, setup: Setup) -> None:
    _show_columns(console, setup.dataset)
    notes = data_notes(setup)
    _show_notes(console, notes[1:] if setup.dataset.columns else notes)  # the first note repeats the columns


def _show_columns(console: Console, dataset: Dataset) -> None:
    """Every column of a table, and what was read from it."""
    rows = [
        [read.name, "date" if read.date else read.kind, read.describe(), str(read.missing or "")]
        for read in dataset.columns
    ]
    if rows:
        console.print(table(f"columns of {dataset.name}", ["column", "read as", "values", "missing cells"], rows))


def _show_notes(console: Console, notes: Iterable[str]) -> None:
    for note in notes:
        console.print(f"note: {one_line(note)}", markup=False)


def _show_example_of(console: Console, setup: Setup) -> None:
    """Show an example that the first client trains on."""
    for place, seat in enumerate(setup.shards):
        shard, _ = setup.divided(seat)
        if shard and not setup.has_external_model:
            own = setup.at(seat)
            spec = own.config.data
            source = spec.files[place] if spec.files else spec.source
            spec = replace(spec, source=source.replace("{seat}", str(seat)))
            _show_example(console, shard, own.model.task, spec)
            return


def _show_example(console: Console, shard: Shard, task: Task, spec: DataSpec) -> None:
    from p2pfl.cli.data_example import example_lines  # noqa: PLC0415 - loads torch

    console.print("one example, as the model gets it:")
    for line in example_lines(shard, task, spec):
        console.print(f"  {one_line(line)}", markup=False, emoji=False)


def _more(setup: Setup) -> dict[str, list[str]]:
    """More columns about the clients, left out if they are empty for all clients."""
    learners = [setup.learner(seat, Inline()) for seat in setup.shards]
    columns = {
        "held out": [str(len(each.validation or ())) for each in learners],
        "test": [str(len(setup.tests.get(seat, ()))) for seat in setup.shards],
        "shift": [str((each.shard and each.shard.shift) or "") for each in learners],
    }
    return {name: values for name, values in columns.items() if set(values) - {"0", ""}}


def _checked_file(options: CheckOptions) -> Config[Any]:
    file = Path(options.course)
    if CourseShape(written_tables(file)).model_name == SCRIPT_MODEL:
        from p2pfl.course.building.script_tables import chosen_tables, with_sites  # noqa: PLC0415 - loads the node
        from p2pfl.script.course_backend.run.course import ScriptCourse  # noqa: PLC0415 - loads torch

        config = ScriptCourse(with_sites(chosen_tables(file, {}), None), masked=True).config()
        refusal = why_not_script(config)
        require(not refusal, refusal)
        return config
    config = load_config(options.course, code=options.code)
    refuse_code_from_elsewhere(file, config, options.code)
    if config.partition.scheme != "own":  # "own": the files are on other hosts
        prepare(config)
    return config


def check_command(arguments: list[str]) -> int:
    """Run `p2pfl check`. Returns the exit code; raises UserError."""
    options = parse(CheckOptions, arguments, "p2pfl check")
    config = _checked_file(options) if is_course_file(options.course) else None
    from p2pfl.course.message_flow import check  # noqa: PLC0415 - loads the node, which `data` does not need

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
    if config is not None and not names_setting(written_tables(Path(options.course)), "course", "privacy"):
        config, _ = with_masks(config)  # the notes are about hosts
    rows = [] if config is None else exposure_notes(Terms(to_mapping(config)))
    for note in () if config is None else (*code_notes(config), *privacy_notes(config), *rows, *attack_notes(config)):
        sys.stdout.write(f"note: {one_line(note)}\n")
    for problem in flow.problems:
        sys.stderr.write(f"error: {problem}\n")
    if not flow.problems:
        sys.stdout.write("the message flow is sound\n")
    return 2 if flow.problems else 0


def _show_tables(console: Console, setup: Setup, to: Path | None) -> int:
    """Show the rows and columns of each site. Returns the exit code."""
    config = setup.config
    require(to is None, f"--to draws classes by seat, but {config.course.name} has none; leave --to out")
    held = [[str(seat), str(len(each)), ", ".join(each.columns)] for seat, each in setup.tables.items()]
    console.print(table(f"{len(held)} sites, by seat", ["seat", "rows", "columns"], held))
    for note in data_notes(setup):
        console.print(f"note: {one_line(note)}", markup=False)
    return 0
