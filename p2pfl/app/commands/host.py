"""The command `p2pfl host`: starts the hub of a course with all that `p2pfl join` needs."""

from __future__ import annotations

import argparse
from pathlib import Path

from p2pfl.app.host.service.network_access import HUB_IDENTITY, HUB_KEY, HUB_PORT, hub_key
from p2pfl.errors import require

__all__ = ["host_arguments"]

_COURSE = "course.toml"
_LISTEN = f"0.0.0.0:{HUB_PORT}"


def host_arguments(arguments: list[str]) -> list[str]:
    """Complete the arguments of `p2pfl host` to those of `p2pfl node`, and make the network key if there is none.

    Options that the user gives count, because they come last. Raises UserError, and SystemExit after --help.
    """
    if {"-h", "--help"} & set(arguments):
        _parser().parse_args(["--help"])
    named = bool(arguments) and not arguments[0].startswith("-")
    course, rest = (arguments[0], arguments[1:]) if named else (_COURSE, arguments)
    found = named or Path(course).exists()
    require(found, f"there is no {course} in this folder; write one with `p2pfl init`, or name your file")
    if not any(each.partition("=")[0] == "--network-key" for each in rest):
        hub_key()
    options = ["--listen", _LISTEN, "--identity", str(HUB_IDENTITY), "--network-key", str(HUB_KEY), "--invite"]
    return ["--course", course, *options, *rest]


def _parser() -> argparse.ArgumentParser:
    """The most useful options, for the help."""
    parser = argparse.ArgumentParser(
        "p2pfl host",
        usage="p2pfl host [COURSE.toml] [OPTIONS]",
        description="Lead a course: wait for the other machines, and show how they join.",
        epilog="All options of `p2pfl node --course COURSE.toml --help` work too. The same command resumes after an "
        "interruption.",
    )
    parser.add_argument("course", metavar="COURSE.toml", help=f"the course file; by default {_COURSE} in this folder")
    parser.add_argument("--listen", metavar="HOST:PORT", help=f"where to listen; by default {_LISTEN}")
    parser.add_argument("--advertise", metavar="HOST:PORT", help="the address for the others, if it is another one")
    parser.add_argument("--name", help="a name for this machine, which the others see")
    return parser
