"""The command `p2pfl join`: takes part in a course with an invitation and a file of one's own."""

from __future__ import annotations

import argparse
import sys

from p2pfl.app.host.service.invitation import Invitation, is_invitation
from p2pfl.app.host.service.network_access import accept, accepted_last, as_arguments, find_invitation
from p2pfl.errors import ConfigError

__all__ = ["join_arguments"]


def join_arguments(arguments: list[str]) -> list[str]:
    """Complete the arguments of `p2pfl join` to those of `p2pfl node`, and store the invitation.

    Options that the user gives count, because they come last. Raises UserError, and SystemExit after --help.
    """
    if {"-h", "--help"} & set(arguments):
        _parser().parse_args(["--help"])
    given, rest = _split(arguments)
    if given == "-" and sys.stdin.isatty():
        invitation = _asked()
    else:
        invitation = find_invitation(given) if given else accepted_last() or _asked()
    return [*as_arguments(accept(invitation)), *rest]


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "p2pfl join",
        usage="p2pfl join [INVITATION] [--data FILE] [OPTIONS]",
        description="Train with others, on your own data. The data stay on this machine.",
        epilog="All options of `p2pfl node --help` work too. The same command resumes after an interruption.",
    )
    parser.add_argument(
        "invitation",
        metavar="INVITATION",
        help="the text that begins with p2pfl1, a file with it, or - for standard input; by default the one that you "
        "used last in this folder",
    )
    parser.add_argument("--data", metavar="FILE", help="your table, or folder of images")
    parser.add_argument("--label", metavar="COLUMN", help="the column to predict, if yours has another name")
    parser.add_argument("--name", help="a name for this machine, which the others see")
    parser.add_argument("--policy", metavar="FILE", help="the rules of this site; by default policy.toml, if it exists")
    parser.add_argument("--dry-run", action="store_true", help="show what would leave this site, and do not join")
    return parser


def _split(arguments: list[str]) -> tuple[str, list[str]]:
    """Separate the invitation from the options. A line break in it has made several arguments of one."""
    count = next((place for place, each in enumerate(arguments) if each.startswith("--")), len(arguments))
    if count:
        return " ".join(arguments[:count]), arguments[count:]
    place = next((place for place, each in enumerate(arguments) if is_invitation(each)), None)
    return ("", arguments) if place is None else (arguments[place], arguments[:place] + arguments[place + 1 :])


def _asked() -> Invitation:
    """Ask the user to paste the invitation. So it gets neither into the shell's history nor into the process list."""
    if not sys.stdin.isatty():
        raise ConfigError("the invitation is missing; name a file that has it, or - to read it from standard input")
    sys.stderr.write("Paste the invitation, and press Enter: ")
    sys.stderr.flush()
    text = ""
    while True:
        line = sys.stdin.readline()
        text += line
        try:
            return Invitation.parse(text)
        except ConfigError:
            if not line.strip():  # an empty line ends an incomplete invitation
                raise
