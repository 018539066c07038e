"""The command line of `p2pfl init`: its own options, and every setting of a course."""

from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Any

import msgspec

from p2pfl.course.catalogue import DEFAULT_ALGORITHM
from p2pfl.course.config import Config, from_mapping
from p2pfl.data.specs import DataSpec, is_table
from p2pfl.errors import require
from p2pfl.terminal.help import HelpPage
from p2pfl.terminal.options import Flat, Given, Hidden, Positional, Repeated, with_values
from p2pfl.terminal.parser import given_options, last_value, wants_help

__all__ = ["ENCODER", "InitOptions", "read_options"]

ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
_HELP = HelpPage("data.source data.label data.time algorithm nodes open endless peers epsilon policy")
_SAME = {"course.name": "algorithm", "course.endless": "endless", "topology.n": "nodes", "topology.open": "open"}
"""Settings that have an option of their own, which other proposals depend on."""


@dataclass(frozen=True, slots=True)
class InitOptions:
    """Write a course file that fits your data, with the reason for each setting, and print the next commands.

    Every setting of a course is an option too, such as --course.rounds, --train.lr or --data.drop. A setting that you
    give is written to the file, in place of the proposal.
    """

    folder: Positional[Path] = Path()
    """The folder for course.toml."""
    data: Annotated[Repeated[str], "--data.source"] = ()
    """Your table, folder of images, or function (by default digits); for a simulation, a file for each site."""
    label: Annotated[str, "--data.label"] = ""
    """The column to predict; by default one with a usual name, or the last."""
    time: Annotated[str, "--data.time"] = ""
    """For cox and kaplan-meier: the column of times."""
    algorithm: str = DEFAULT_ALGORITHM
    """A name from docs/reference/algorithms.md, or ./mine.py:NAME; boost is recommended for tables."""
    nodes: int | None = None
    """The number of nodes, including the server if there is one; by default enough for masks, or one for each file."""
    open: bool = False
    """Let nodes join and leave at any time."""
    endless: bool = False
    """Train until the nodes are stopped."""
    peers: bool = False
    """Work without a server: all sites train one model by secure aggregation, and any of them may die. The exact sums
    of a method on tables wait for every site."""
    epsilon: float | None = None
    """Protect each row or person by differential privacy with this epsilon, such as 3; smaller is safer."""
    policy: bool = False
    """Write policy.toml, the rules of a site, and no course."""
    profile: Annotated[str, "--world.profile"] = ""
    """Ready-made networks and devices for a simulation, such as phones or hospitals."""
    spec: Annotated[DataSpec, "--data"] = field(default_factory=DataSpec)
    data_settings: Hidden[dict[str, Any]] = field(default_factory=dict)
    """The settings of [data] that the user has given, by names such as drop."""
    settings: Hidden[dict[str, Any]] = field(default_factory=dict)
    """The other settings that the user has given, by names such as train.lr."""


def read_options(arguments: list[str]) -> InitOptions:
    """Parse the command line. Raises ConfigError, and SystemExit after --help."""
    parsed = given_options(_options_class(arguments), arguments, "p2pfl init", page=_HELP)
    typed = {path: value for path, value in parsed.items() if path[0] != "config"}
    settings = _course_settings(parsed)
    for name, option in _SAME.items():
        if name in settings:
            value = settings.pop(name)
            require(typed.setdefault((option,), value) == value, f"--{option} and --{name} differ; give only one")
    if ("spec", "text") in typed:
        typed.setdefault(("spec", "tokenizer"), ENCODER)
    source: Given = {}
    if typed.get(("data",)):  # other settings depend on it
        source["spec", "source"] = typed["data",][0]
    options: InitOptions = with_values(InitOptions, typed | source)
    if len(options.data) > 1 and ("folder",) not in typed:  # the folder may follow the files
        last = Path(options.data[-1])
        if last.name and not (last.is_file() or is_table(last)):
            options = replace(options, folder=last, data=options.data[:-1])
    if options.profile:
        settings["world.profile"] = options.profile
    of_data = {name: value for name, value in msgspec.to_builtins(options.spec).items() if ("spec", name) in typed}
    of_data |= {name: value for name in ("label", "time") if (value := getattr(options, name))}
    return replace(options, data_settings=of_data, settings=settings)


def _options_class(arguments: list[str]) -> type:
    """InitOptions with the tables of a course. Its table [course] is that of the algorithm on the command line."""
    name = DEFAULT_ALGORITHM
    if wants_help(arguments) or any(each.startswith("--course.") for each in arguments):
        beginnings = ("--algorithm"[:length] for length in range(len("--a"), len("--algorithm") + 1))
        for option in (*beginnings, "--course.name"):
            name = last_value(option, arguments) or name
    config = from_mapping({"course": {"name": name}}, check=False)

    @dataclass(frozen=True, slots=True)
    class WithCourse(InitOptions):
        __doc__ = InitOptions.__doc__
        config: Flat[Config[Any]] = field(default_factory=lambda: config)

    return WithCourse


def _course_settings(parsed: Given) -> dict[str, Any]:
    """The settings outside of [data], as plain values."""
    settings = {".".join(path[1:]): value for path, value in parsed.items() if path[0] == "config"}
    for name, value in settings.items():
        require(value is not None, f"--{name} is None, which a course file cannot hold; leave the option out")
    plain: dict[str, Any] = msgspec.to_builtins(settings)
    return plain
