"""The commands `p2pfl node` and `p2pfl host`. The latter starts a hub with all that `p2pfl join` needs."""

from __future__ import annotations

import logging
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfl.app.course.config import Config
from p2pfl.app.course.options import last_value, wants_help
from p2pfl.app.host.options import NODE, NodeOptions, Preset, host_command
from p2pfl.app.host.service.network_access import hub_key, hub_options
from p2pfl.app.host.service.process import HostProgram, Preview, run_program
from p2pfl.app.host.service.supervisor import supervise
from p2pfl.app.host.trainer_node import TrainerNode
from p2pfl.app.terminal.exit_codes import Exit
from p2pfl.app.terminal.help import HelpPage
from p2pfl.errors import require
from p2pfl.learn.arithmetic import make_reproducible

if TYPE_CHECKING:
    from p2pfl.app.tuning.on_hosts import HubSearch

__all__ = ["hub_command", "hub_preset", "run_host"]

log = logging.getLogger("p2pfl.app")

_COURSE = "course.toml"
_HELP = HelpPage(
    "listen advertise name data.source without-data course.rounds course.privacy topology.n topology.open policy fresh "
    "over verbose json",
    "p2pfl host [COURSE.toml]",
    f"Start the hub of a course: wait for the other sites, and show how they join. The course file is {_COURSE} by "
    "default. The same command resumes after an interruption. --open is short for --topology.open.",
)


def hub_command(arguments: list[str]) -> int:
    """Run the command. Returns the exit code; raises UserError, and SystemExit after --help."""
    return run_host(*hub_preset(arguments))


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
    return rest, Preset(program, _HELP, course, values)


def run_host(arguments: list[str], preset: Preset = NODE) -> int:
    """Parse options, run the course or the search, handle signals. Returns the exit code; raises UserError."""
    death = supervise(arguments)
    if isinstance(death, Exit):
        return death
    options, config, data = host_command(arguments, preset)
    make_reproducible()

    def make(given: NodeOptions) -> HostProgram:
        nonlocal death
        if death is not None:
            log.warning("%s; it starts again", death)
            death = None
        given, course = (given, config) if search is None else search.trial(given)
        host = TrainerNode(given, course, data)
        return Preview(host.node, host.preview) if given.dry_run else host

    with _search(options, config) as search:
        if search is not None and not search.advance():
            return Exit.DONE
        return run_program(options, make, supervised=options.restarts > 0, more=search.advance if search else None)


def _search(options: NodeOptions, config: Config[Any] | None) -> AbstractContextManager[HubSearch | None]:
    if config is None or not options.tuning.over:
        return nullcontext()
    from p2pfl.app.commands.hub_search import open_search  # noqa: PLC0415 - loads the simulator and all of `tune`

    return open_search(options, config)
