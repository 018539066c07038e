"""Parses command lines into dataclasses. Every field is an option, and every mistake gives a one-sentence error."""

from __future__ import annotations

import io
import re
import sys
from argparse import ArgumentParser
from collections.abc import Iterable, Mapping
from contextlib import redirect_stderr, suppress
from dataclasses import fields, is_dataclass, replace
from difflib import get_close_matches
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Annotated, Any, NoReturn, TypeVar, get_origin, get_type_hints

import tyro
from tyro.constructors import ConstructorRegistry, StructConstructorSpec, StructFieldSpec, StructTypeInfo

from p2pfl.app.terminal.help import HelpPage, is_flat, options_of
from p2pfl.errors import ConfigError

__all__ = ["add_code", "answer_plain_help", "last_value", "parse", "parse_course", "parse_options", "wants_help"]

_ONLY_DOCSTRINGS = (tyro.conf.HelptextFromCommentsOff,)  # searching the comments for help texts would cost time

_SHORT = {"--compute": "--compute.name", "--data": "--data.source", "--label": "--data.label", "-v": "--verbose"}

_ONCE_SWITCHES = {
    "--data.standardise": ("--data.no-standardise", "auto"),
    "--course.adapt": ("--course.no-adapt", "round"),
}
"""Former switches that now have a third value: their old negative spelling, and that value. Old spellings still
work."""
_TRUTHS = {"true": "True", "false": "False"}  # as in a course file, and as tyro wants them


def parse(options: Any, arguments: list[str], program: str, default: Any = None, page: HelpPage | None = None) -> Any:
    """Parse arguments into the dataclass `options`. Raises ConfigError for a mistake, and SystemExit after --help."""
    kind, said = get_origin(options) or options, io.StringIO()
    if wants_help(arguments):
        _show((page or HelpPage()).text(kind, default, program, _topic(arguments), _SHORT))
    read = partial(
        tyro.cli, options, prog=program, args=_spelt_out(arguments), default=default, config=_ONLY_DOCSTRINGS
    )
    with suppress(SystemExit), redirect_stderr(io.StringIO()):  # after a mistake, all options are needed for the advice
        return read(description="", registry=_only_named(_spelt_out(arguments)))
    try:
        with redirect_stderr(said):
            return read()
    except SystemExit as end:
        if not end.code:
            raise
        known = {each.name: each.value for each in options_of(kind, default)}
        raise ConfigError(_of_switch(arguments, known) or _sentence(said.getvalue(), program, sorted(known))) from None


def answer_plain_help(arguments: list[str], page: HelpPage) -> None:
    """Print a written first page and raise SystemExit, if the arguments have --help without a topic."""
    if wants_help(arguments) and not _topic(arguments):
        _show(page.first())


def _topic(arguments: list[str]) -> str:
    topic = last_value("--help", arguments) or last_value("-h", arguments)
    return "" if topic.startswith("-") else topic


def _show(text: str) -> NoReturn:
    sys.stdout.write(text)
    sys.stdout.flush()  # a closed pipe must fail here, where the command handles it
    raise SystemExit(0)


def _only_named(arguments: list[str]) -> ConstructorRegistry:
    """Make tyro skip the fields that no argument names, and all docstrings. That saves a tenth of a command's start."""
    registry, typed = ConstructorRegistry(), " ".join(arguments).replace("-", "_")

    @registry.struct_rule
    def named_fields(info: StructTypeInfo) -> StructConstructorSpec | None:
        kind, default = get_origin(info.type) or info.type, info.default
        if not is_dataclass(default) or type(default) is not kind:
            return None
        hints = get_type_hints(kind, include_extras=True)
        names = (each.name for each in fields(default) if each.init)
        named = (name for name in names if name in typed or is_flat(hints[name]))
        specs = tuple(_field(name, hints[name], getattr(default, name)) for name in named)
        return StructConstructorSpec(partial(replace, info.default), specs)

    return registry


def _field(name: str, hint: Any, value: object) -> StructFieldSpec:
    """A field for tyro. A table gets the class of its value, because tyro loads typeguard for a generic class."""
    if isinstance(hint, TypeVar):
        hint = type(value)
    elif is_flat(hint):
        hint = Annotated[type(value), *hint.__metadata__]
    return StructFieldSpec(name, hint, value, helptext="")


def wants_help(arguments: list[str]) -> bool:
    """Whether a command line asks for help."""
    return any(each.partition("=")[0] in ("-h", "--help") for each in arguments)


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
    return parse_course(options, Path(arguments[at]), rest, f"{program} {arguments[at]}", page)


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
        if each.lower().endswith(".toml") and not each.startswith("-") and before != "--topology.file"
    )
    return next(named, None)


def parse_course(
    options: Any, file: Path, arguments: list[str], program: str, page: HelpPage | None = None, **defaults: Any
) -> Any:
    """Parse arguments into the generic dataclass `options`. Its field `config` gets its defaults from the course file.

    `defaults`: those of its other fields.

    Options can change the algorithm, the world profile and the topology file. Raises ConfigError for a missing file, an
    unknown option, or code that needs --code, and SystemExit after --help.
    """
    from p2pfl.app.course.config import check_config, read_config, with_topology  # noqa: PLC0415 - loads torch, which `parse` does not need
    from p2pfl.app.course.permission import refuse_code_from_elsewhere  # noqa: PLC0415 - the same

    arguments = _spelt_out(arguments)
    typed, code = last_value("--course.name", arguments), _all("--code", arguments)
    code += [name for each in defaults.values() for name in getattr(each, "code", ())]
    config = read_config(file, typed, last_value("--world.profile", arguments), check=False, code=code)
    origin = file if file.exists() else f"the example {file}"
    note = f"The defaults shown are the values of {origin}. docs/course-files.md has the defaults of a course file."
    page = replace(page or HelpPage(), note=note)
    parsed = parse(options[type(config.course)], arguments, program, options(config=config, **defaults), page)
    check_config(parsed.config)  # and not the file alone: an option may resolve a conflict in it
    refuse_code_from_elsewhere(file, config, (*code, *([typed] if typed else [])), parsed.config)
    topology = parsed.config.topology
    if topology.file != config.topology.file:
        topology = replace(topology, text="")
    return replace(parsed, config=with_topology(replace(parsed.config, topology=topology)))


def add_code(parser: ArgumentParser) -> None:
    """Add the option --code to an argparse parser."""
    words = "code that a run or a course file from elsewhere may run, such as my_model:Net"
    parser.add_argument("--code", nargs="+", action="extend", default=[], help=words)


def last_value(option: str, arguments: list[str]) -> str:
    """The last value of an option; empty if the option is not given.

    >>> last_value("--size", ["--size", "1", "--size=2", "--name", "x"])
    '2'
    """
    split = [part for each in arguments for part in (each.split("=", 1) if each.startswith(f"{option}=") else [each])]
    given = [value for name, value in pairwise(split) if name == option]
    return given[-1] if given else ""


def _all(option: str, arguments: list[str]) -> list[str]:
    """All values of an option that takes several.

    >>> _all("--code", ["--code", "a:b", "c:d", "--json", "--code=e:f"])
    ['a:b', 'c:d', 'e:f']
    """
    found, within = [], False
    for each in arguments:
        if each.startswith("--"):
            name, _, value = each.partition("=")
            within = name == option
            found += [value] if within and value else []
        elif within:
            found.append(each)
    return found


def _of_switch(arguments: list[str], known: Mapping[str, str]) -> str:
    """The error for a switch with true or false after it; empty if there is none. `known`: what each option takes."""
    for name, value in pairwise(part for each in arguments for part in each.split("=", 1)):
        if value.lower() in _TRUTHS and known.get(name.replace("_", "-")) == "":
            table, dot, last = name[2:].rpartition(".")
            right = name if value.lower() == "true" else f"--{table}{dot}no-{last}"
            return f"{name} is a switch, and takes no value; write {right} without {value}"
    return ""


def _sentence(said: str, program: str, known: Iterable[str] = ()) -> str:
    """Shorten tyro's error text to one line that says what is wrong and names the nearest option.

    tyro draws a box whose blocks are separated by lines. Without UTF-8 on stdout, there is only a line below the title.
    """
    lines = [line.strip("│ ") for line in said.splitlines() if line[:1] not in ("╭", "╰")]
    blocks = [block.split() for block in re.split(r"^[─-]{3,}$", "\n".join(lines), flags=re.MULTILINE)]
    wrong = " ".join(blocks[0] if said.startswith("╭") or len(blocks) == 1 else blocks[1])
    meant = re.findall(r"--[a-z][\w.-]*", " ".join(lines).partition("Perhaps you meant")[2])
    given = re.search(r"--[\w.-]+", wrong)
    nearest = get_close_matches(given[0], meant, 1, 0.0) if given else []
    if given:  # `--lr` stands for `--train.lr`
        nearest = [each for each in known if each.endswith(f".{given[0].removeprefix('--')}")] or nearest
    hint = f"did you mean {' or '.join(nearest)}?" if nearest else f"see {program} --help"
    return f"{wrong[:1].lower()}{wrong[1:].rstrip('.')}; {hint}"


def _spelt_out(arguments: list[str]) -> list[str]:
    """Replace short and former spellings of options: `--data FILE`, and switches that now take a value.

    >>> _spelt_out(["--compute", "ray", "--compute.workers=2", "--data.no-standardise"])
    ['--compute.name', 'ray', '--compute.workers=2', '--data.standardise=False']
    >>> _spelt_out(["--data", "my.csv"])
    ['--data.source', 'my.csv']
    >>> _spelt_out(["--course.adapt", "--data.standardise", "auto"])
    ['--course.adapt=True', '--data.standardise', 'auto']
    >>> _spelt_out(["--data.standardise", "true", "--course.adapt=false"])
    ['--data.standardise', 'True', '--course.adapt=False']
    """
    short = _SHORT | {off: f"{option}=False" for option, (off, _) in _ONCE_SWITCHES.items()}
    spelt: list[str] = []
    for each in arguments:
        name, equals, value = each.partition("=")
        if name in _ONCE_SWITCHES:
            value = _TRUTHS.get(value.lower(), value)
        elif spelt and spelt[-1] in _ONCE_SWITCHES:
            name = _TRUTHS.get(name.lower(), name)
        spelt.append(f"{short.get(name, name)}{equals}{value}")
    for at, (each, following) in enumerate(pairwise([*spelt, ""])):
        if each in _ONCE_SWITCHES and following not in ("True", "False", _ONCE_SWITCHES[each][1]):
            spelt[at] = f"{each}=True"
    return spelt
