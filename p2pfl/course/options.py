"""Command lines with a course file. Every setting of the course is an option, whose default is the file's value."""

from dataclasses import dataclass, field, replace
from itertools import chain, pairwise
from pathlib import Path
from typing import Any

from p2pfl.course.config import Config, check_config, read_config, with_given_rates, with_topology, written_tables
from p2pfl.course.default_data import default_data_notes
from p2pfl.course.files import YAML
from p2pfl.course.identity import names_setting
from p2pfl.course.permission import refuse_code_from_elsewhere
from p2pfl.errors import ConfigError, require
from p2pfl.learn.arithmetic import make_reproducible
from p2pfl.terminal.help import HelpPage
from p2pfl.terminal.options import Flat
from p2pfl.terminal.parser import last_value, parse, values_of, wants_help
from p2pfl.terminal.shared_options import CodeOptions
from p2pfl.text import shell_word

__all__ = ["CourseOptions", "names_course", "parse_course", "parse_options", "unnamed_data_notes"]


@dataclass(frozen=True, slots=True)
class CourseOptions(CodeOptions):
    """The options of all commands that simulate a course."""

    config: Flat[Config[Any]]
    json: bool = field(default=False, kw_only=True)
    """One JSON object per line on stdout instead of text."""


def parse_options(options: Any, arguments: list[str], program: str, page: HelpPage | None = None) -> Any:
    """Find the course file among the arguments, and parse the others.

    Raises ConfigError, and SystemExit after --help.
    """
    at = _place_of_course(arguments)
    if at is None and wants_help(arguments):
        return parse_course(options, Path("digits"), arguments, f"{program} COURSE.toml", page)  # those of fedavg
    if at is None:
        raise ConfigError(f"the course file is missing; name one, or an example: {program} digits")
    rest = [*arguments[:at], *arguments[at + 1 :]]
    require(
        all(len(files) < 2 for files in values_of("--data", rest)),
        "--data takes one file; for one at each site, write --data.files A B C --partition.scheme own",
    )
    parsed = parse_course(options, Path(arguments[at]), rest, f"{program} {shell_word(arguments[at])}", page)
    if parsed.config.partition.scheme != "natural" or last_value("--topology.n", rest):
        return parsed
    from p2pfl.course.build import with_natural_clients  # noqa: PLC0415 - loads numpy

    make_reproducible()  # before the data are read
    return replace(parsed, config=with_natural_clients(parsed.config, written_tables(Path(arguments[at]))))


def unnamed_data_notes(config: Config[Any], arguments: list[str]) -> list[str]:
    """The notes for a command line that has been parsed, if neither it nor its file names data. Raises ConfigError."""
    at = _place_of_course(arguments)
    assert at is not None, "parse_options has found it"
    is_typed = any(each.startswith("--data") for each in arguments)
    return [] if is_typed or "data" in written_tables(Path(arguments[at])) else default_data_notes(config)


def names_course(arguments: list[str]) -> bool:
    """Whether a course file is among the arguments."""
    return _place_of_course(arguments) is not None


def _place_of_course(arguments: list[str]) -> int | None:
    """Find the course file: the first argument or, after options, the first .toml file that is not an option's value.

    >>> _place_of_course(["course", "--json"]), _place_of_course(["--topology.file", "ring.toml", "--json", "a.toml"])
    (0, 3)
    """
    if arguments and not arguments[0].startswith("-"):
        return 0
    named = (
        place
        for place, (before, each) in enumerate(pairwise(arguments), 1)
        if each.lower().endswith((".toml", *YAML)) and not each.startswith("-") and before != "--topology.file"
    )
    return next(named, None)


def parse_course(
    options: Any, file: Path, arguments: list[str], program: str, page: HelpPage | None = None, **defaults: Any
) -> Any:
    """Parse arguments into the dataclass `options`. Its field `config` gets its defaults from the course file.

    `defaults`: those of its other fields.

    Options can change the algorithm, the world profile and the topology file. Raises ConfigError for a missing file, an
    unknown option, or code that needs --code, and SystemExit after --help.
    """
    typed, code = last_value("--course.name", arguments), list(chain(*values_of("--code", arguments)))
    code += [name for each in defaults.values() for name in getattr(each, "code", ())]
    config = read_config(file, typed, last_value("--world.profile", arguments), check=False, code=code)
    origin = file if file.exists() else f"the example {file}"
    note = f"The defaults shown are the values of {origin}. docs/reference/course-files.md has the usual defaults."
    page = replace(page or HelpPage(), note=note)
    parsed = parse(options, arguments, program, options(config=config, **defaults), page)
    if last_value("--course.coordinator", arguments) == "peers":
        contradiction = "--course.coordinator is peers, so every peer trains; leave out --course.no-server-trains"
        require(not values_of("--course.no-server-trains", arguments), contradiction)
    check_config(parsed.config)  # and not the file alone: an option may resolve a conflict in it
    refuse_code_from_elsewhere(file, config, (*code, *([typed] if typed else [])), parsed.config)
    topology = parsed.config.topology
    if topology.file != config.topology.file:
        topology = replace(topology, text="")

    def is_given(table: str, name: str) -> bool:
        is_typed = bool(values_of(f"--{table}.{name.replace('_', '-')}", arguments))
        return is_typed or names_setting(written_tables(file), table, name)

    return replace(parsed, config=with_given_rates(with_topology(replace(parsed.config, topology=topology)), is_given))
