"""The command `p2pfl topology`: shows and draws a topology before a course runs on it. Needs no torch."""

import sys
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Literal

import orjson
from rich.console import Console

from p2pfl.errors import ConfigError, require
from p2pfl.terminal.console import table, writing
from p2pfl.terminal.options import Positional
from p2pfl.terminal.parser import parse
from p2pfl.topology.draw import save
from p2pfl.topology.families import FAMILIES, build, parameters
from p2pfl.topology.file import TopologyFile, load, shelf
from p2pfl.topology.report import describe

__all__ = ["topology_command"]


@dataclass(frozen=True, slots=True)
class TopologyOptions:
    """Show a topology: its size, spectral gap and rounds to consensus, and a drawing."""

    action: Positional[Literal["show", "list"]]
    """`show`: one topology. `list`: all built-in topology files, and the families that files can name."""
    topology: Positional[str] = ""
    """A file, the name of a built-in one, or FAMILY:N, such as my.toml, three-hospitals or ring:16."""
    to: Path | None = None
    """Draw the topology into this .svg or .png file."""
    rounds: int = 30
    """The planned number of rounds; a note says if it is too small."""
    json: bool = False
    """One JSON object instead of a table."""


def topology_command(arguments: list[str]) -> int:
    """Run the command. Returns the exit code; raises UserError."""
    options = parse(TopologyOptions, arguments, "p2pfl topology")
    if options.action == "list":
        require(options == TopologyOptions("list"), "p2pfl topology list takes nothing more; did you mean show?")
        return _list()
    require(bool(options.topology), "TOPOLOGY is missing; name one, as in p2pfl topology show ring:16")
    return _show(options)


def _list() -> int:
    console = Console(highlight=False, soft_wrap=True)
    for path in sorted(shelf().glob("*.toml")):
        found = load(path)
        console.print(f"{path.stem:26} {found.schedule!r}", markup=False)
    console.print("\nfamilies and their parameters:", markup=False)
    for name in FAMILIES:
        console.print(f"  {name:22} {', '.join(map(str, parameters(name).values()))}", markup=False)
    return 0


def _show(options: TopologyOptions) -> int:
    found = _find(options.topology)
    report = describe(found.schedule)
    if options.to is not None:
        seats = [member.seat for member in found.members if member.address is None]
        with writing("--to", options.to):
            save(found.schedule, options.to, title=Path(options.topology).stem, dial_only=seats)
    if options.json:
        sys.stdout.write(orjson.dumps(asdict(report)).decode() + "\n")
        return 0
    console = Console(highlight=False, soft_wrap=True)
    console.print(table(options.topology, ["", "value"], [list(row) for row in report.rows()]))
    if found.members:
        rows = [
            [str(m.seat), m.name, found.schedule.union.role(m.seat), m.address or "dials out"] for m in found.members
        ]
        console.print(table("members", ["seat", "name", "role", "address"], rows))
    for note in found.notes(options.rounds):
        console.print(f"note: {note}", markup=False)
    if options.to is not None:
        console.print(f"drawn in {options.to}", markup=False)
    return 0


def _find(name: str) -> TopologyFile:
    family, colon, number = name.partition(":")
    if colon and not Path(name).exists():
        if not number.isdigit():
            raise ConfigError(f"topology is {name!r}; write the number of nodes after the colon, as in ring:16")
        return TopologyFile(build(family, int(number)), family)
    return load(name)
