"""The commands `p2pfl host` and `p2pfl join`: nodes with the defaults of a hub, and with those of an invitation."""

from pathlib import Path

from p2pfl.course.config import Config
from p2pfl.course.hosting.node_process.network_access import hub_key, hub_options, invited, leading_words
from p2pfl.course.hosting.options import Hosting, NodeOptions, Preset, host_command
from p2pfl.errors import require
from p2pfl.node.credentials.invitation import is_invitation
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.terminal.help import HelpPage
from p2pfl.terminal.parser import last_value, parse, wants_help
from p2pfl.text import shell_word

__all__ = ["hub_command", "hub_preset", "join_command", "join_preset"]

_COURSE = "course.toml"
_HOST_HELP = HelpPage(
    "listen advertise relay name data.source without-data course.rounds course.privacy topology.n topology.open policy "
    "fresh over verbose json",
    "p2pfl host [COURSE.toml]",
    f"Start the hub of a course: wait for the other sites, and show how they join. The course file is {_COURSE} by "
    "default. The same command resumes after an interruption.",
)
_JOIN_HELP = HelpPage(
    "data.source data.label column data.drop data.missing name policy dry-run code fresh verbose json",
    "p2pfl join [INVITATION]",
    "Train with others, on your own data. The data stay on this host. The same command resumes after an interruption."
    "\n\nINVITATION is the text that begins with p2pfl1, p2pfl8 or p2pfl9, a file with it, or - for standard input; "
    "by default the one that you used last in this folder.",
)


def hub_command(arguments: list[str]) -> int:
    """Run `p2pfl host`. Returns the exit code; raises UserError, and SystemExit after --help."""
    return _run(*hub_preset(arguments))


def hub_preset(arguments: list[str]) -> tuple[list[str], Preset]:
    """Separate the options from the course file, and make the network key if there is none. Raises UserError."""
    named = bool(arguments) and not arguments[0].startswith("-")
    course, rest = (arguments[0], arguments[1:]) if named else (_COURSE, arguments)
    program = f"p2pfl host {shell_word(course)}" if named else "p2pfl host"
    values = {**hub_options(), "invite": True}
    if "--dial-only" in rest:
        del values["listen"]
    if rest[-1:] in (["--help"], ["-h"]):  # the first page needs no course, whose algorithm may load torch
        parse(Hosting, rest[-1:], program, Hosting(Config(FedAvgSettings()), NodeOptions(**values)), _HOST_HELP)
    if not (named or Path(course).exists()):
        require(
            wants_help(rest), f"there is no {course} in this folder; write one with `p2pfl init`, or name your file"
        )
        course = "digits"  # the options of fedavg
    if not (wants_help(rest) or last_value("--network-key", rest)):
        hub_key()
    return rest, Preset(program, _HOST_HELP, course, values)


def join_command(arguments: list[str]) -> int:
    """Run `p2pfl join`. Returns the exit code; raises UserError, and SystemExit after --help."""
    return _run(*join_preset(arguments))


def join_preset(arguments: list[str]) -> tuple[list[str], Preset]:
    """Separate the options from the invitation, and store the invitation. Raises UserError."""
    given, rest = _split(arguments)
    if wants_help(rest):  # with --course, this shows the settings of that file
        host_command(rest, Preset("p2pfl join", _JOIN_HELP))
    return rest, Preset("p2pfl join", _JOIN_HELP, values=invited(given))


def _split(arguments: list[str]) -> tuple[str, list[str]]:
    """Separate the invitation from the options. A line break in it has made several arguments of one."""
    words, rest = leading_words(arguments)
    if words:
        return " ".join(words), rest
    place = next((place for place, each in enumerate(arguments) if is_invitation(each)), None)
    return ("", arguments) if place is None else (arguments[place], arguments[:place] + arguments[place + 1 :])


def _run(arguments: list[str], preset: Preset) -> int:
    from p2pfl.cli.node import run_host  # noqa: PLC0415 - loads the node, which --help does not need

    return run_host(arguments, preset)
