"""The command `p2pfl join`: takes part in a course with an invitation and a file of one's own."""

from __future__ import annotations

import sys

from p2pfl.app.course.options import wants_help
from p2pfl.app.host.options import Preset
from p2pfl.app.host.service.invitation import Invitation, is_invitation
from p2pfl.app.host.service.network_access import accept, accepted_last, find_invitation
from p2pfl.app.host.trainer_node import run_host
from p2pfl.app.terminal.help import HelpPage
from p2pfl.errors import ConfigError

__all__ = ["join_command", "join_preset"]

_HELP = HelpPage(
    "data.source data.label column data.drop data.missing name policy dry-run code fresh verbose json",
    "p2pfl join [INVITATION]",
    "Train with others, on your own data. The data stay on this host. The same command resumes after an interruption."
    "\n\nINVITATION is the text that begins with p2pfl1, a file with it, or - for standard input; by default the one "
    "that you used last in this folder.",
)


def join_command(arguments: list[str]) -> int:
    """Run the command. Returns the exit code; raises UserError, and SystemExit after --help."""
    return run_host(*join_preset(arguments))


def join_preset(arguments: list[str]) -> tuple[list[str], Preset]:
    """Separate the options from the invitation, and store the invitation. Raises UserError."""
    given, rest = _split(arguments)
    if wants_help(rest):
        return rest, Preset("p2pfl join", _HELP)
    if given == "-" and sys.stdin.isatty():
        invitation = _asked()
    else:
        invitation = find_invitation(given) if given else accepted_last() or _asked()
    return rest, Preset("p2pfl join", _HELP, values=accept(invitation))


def _split(arguments: list[str]) -> tuple[str, list[str]]:
    """Separate the invitation from the options. A line break in it has made several arguments of one."""
    options = (place for place, each in enumerate(arguments) if each.startswith("--") or each in ("-h", "-v"))
    count = next(options, len(arguments))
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
