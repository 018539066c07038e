"""The commands `p2pfl host` and `p2pfl join`: nodes with the defaults of a hub, and with those of an invitation.

They load torch last, so that their help and a bad invitation need not wait for it.
"""

from __future__ import annotations

from pathlib import Path

from p2pfl.app.commands.main import loading
from p2pfl.app.course.options import answer_plain_help, last_value, wants_help
from p2pfl.app.host.preset import Preset
from p2pfl.app.host.service.invitation import is_invitation
from p2pfl.app.host.service.network_access import hub_key, hub_options, invited, leading_words
from p2pfl.app.terminal.help import HelpPage
from p2pfl.errors import require

__all__ = ["hub_command", "hub_preset", "join_command", "join_preset"]

_COURSE = "course.toml"
_HOST_HELP = HelpPage(
    usage="p2pfl host [COURSE.toml]",
    about=f"Start the hub of a course: wait for the other sites, and show how they join. The course file is {_COURSE} "
    "by default. The same command resumes after an interruption. --open is short for --topology.open.",
    written={
        "--listen TEXT ...": "Addresses to listen on, such as :7700 (this host only). (default: 0.0.0.0:7700)",
        "--advertise TEXT ...": "Addresses at which others can dial this node, if they differ from --listen: behind a "
        "proxy, or behind a router that forwards a port.",
        "--name TEXT": "Name of this node.",
        "--data, --data.source TEXT": "The path of your own data, or a name such as `digits`; see --help data.source.",
        "--without-data": "Start this node without training data.",
        "--course.rounds INT": "The maximum number of rounds.",
        "--course.privacy TEXT": "`plain`: the server sees the update of each client. `secagg`: it sees only their "
        "sum, if it follows the protocol. --help course.privacy lists the other protocols.",
        "--topology.n INT": "Number of nodes, with the server.",
        "--topology.open": "Let nodes join and leave at any time.",
        "--policy PATH": "A file with the rules of this site; by default policy.toml, if it exists.",
        "--fresh": "Begin a new run, even if this node has an unfinished run of the course.",
        "--over TEXT ...": "Search for the best value of a setting, with one run for each trial: a range such as "
        "`train.lr=0.001..1`, or a list such as `train.batch_size=8,16,32`.",
        "-v, --verbose": "Print every event, with peer ids.",
        "--json": "One JSON object per line on stdout instead of text.",
    },
    tables="course, general, topology, data, partition, model, train, metrics, compress, privacy, attack, network, "
    "devices, availability, policy, trust, monitor, compute",
)
_JOIN_HELP = HelpPage(
    usage="p2pfl join [INVITATION]",
    about="Train with others, on your own data. The data stay on this host. The same command resumes after an "
    "interruption."
    "\n\nINVITATION is the text that begins with p2pfl1 or p2pfl8, a file with it, or - for standard input; by "
    "default the one that you used last in this folder.",
    written={
        "--data, --data.source TEXT": "This host's own data, if it is not at the path that the course names.",
        "--label, --data.label TEXT": "The column to predict, if this host's own table has another name for it than "
        "the course.",
        "--column TEXT ...": "THEIRS=MINE: the name that this host's table has for a column of the course.",
        "--data.drop TEXT ...": "Columns of this host's table to leave out.",
        "--data.missing TEXT": "`refuse`, `drop` or `fill`: the treatment of empty cells at this host, if not that of "
        "the course.",
        "--name TEXT": "Name of this node.",
        "--policy PATH": "A file with the rules of this site; by default policy.toml, if it exists.",
        "--dry-run": "Print the terms of the course and exit: what would leave this site, who could read it, and which "
        "rules of the policy it breaks.",
        "--code TEXT ...": "Names in a peer's course that this host may run, open or download: import paths such as "
        "my_model:Net, and names or folders of pretrained models.",
        "--fresh": "Begin a new run, even if this node has an unfinished run of the course.",
        "-v, --verbose": "Print every event, with peer ids.",
        "--json": "One JSON object per line on stdout instead of text.",
    },
    tables="policy, trust, general, monitor, compute, data, model, train",
)


def hub_command(arguments: list[str]) -> int:
    """Run `p2pfl host`. Returns the exit code; raises UserError, and SystemExit after --help."""
    return _run(*hub_preset(arguments))


def hub_preset(arguments: list[str]) -> tuple[list[str], Preset]:
    """Separate the options from the course file, and make the network key if there is none. Raises UserError."""
    named = bool(arguments) and not arguments[0].startswith("-")
    course, rest = (arguments[0], arguments[1:]) if named else (_COURSE, arguments)
    program = f"p2pfl host {course}" if named else "p2pfl host"
    if not (named or Path(course).exists()):
        require(
            wants_help(rest), f"there is no {course} in this folder; write one with `p2pfl init`, or name your file"
        )
        course = "digits"  # the options of fedavg
    if not (wants_help(rest) or last_value("--network-key", rest)):
        hub_key()
    values = {**hub_options(), "invite": True}
    return rest, Preset(program, _HOST_HELP, course, values)


def join_command(arguments: list[str]) -> int:
    """Run `p2pfl join`. Returns the exit code; raises UserError, and SystemExit after --help."""
    return _run(*join_preset(arguments))


def join_preset(arguments: list[str]) -> tuple[list[str], Preset]:
    """Separate the options from the invitation, and store the invitation. Raises UserError."""
    given, rest = _split(arguments)
    if wants_help(rest):
        return rest, Preset("p2pfl join", _JOIN_HELP)
    return rest, Preset("p2pfl join", _JOIN_HELP, values=invited(given))


def _split(arguments: list[str]) -> tuple[str, list[str]]:
    """Separate the invitation from the options. A line break in it has made several arguments of one."""
    words, rest = leading_words(arguments)
    if words:
        return " ".join(words), rest
    place = next((place for place, each in enumerate(arguments) if is_invitation(each)), None)
    return ("", arguments) if place is None else (arguments[place], arguments[:place] + arguments[place + 1 :])


def _run(arguments: list[str], preset: Preset) -> int:
    answer_plain_help(arguments, preset.page)
    with loading():
        from p2pfl.app.commands.node import run_host  # noqa: PLC0415 - loads torch

    return run_host(arguments, preset)
