"""The command `p2pfl node SCRIPT.py`: runs a script on this host, with the options as its environment variables."""

import os
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import NoReturn

from p2pfl.script.course_backend.options import with_course_settings
from p2pfl.script.places.start_up import log_environment, loop_environment
from p2pfl.script.places.variables import HostSettings
from p2pfl.terminal.options import Flat, Hidden, Positional, ScriptArguments, with_values
from p2pfl.terminal.script_file import python_words
from p2pfl.terminal.shared_options import LogOptions

__all__ = ["node_script_command"]


@dataclass(frozen=True, slots=True, kw_only=True)
class ScriptHostOptions(HostSettings):
    """Run a script as one site, on this host. The same command resumes after an interruption."""

    script: Positional[Path]
    """The Python file, which enters a p2pfl.Group, or -m and a module such as package.train."""
    arguments: ScriptArguments = ()
    """For the script. If one begins with a hyphen, they come last, after --."""
    logs: Flat[LogOptions] = field(default_factory=LogOptions)
    is_module: Hidden[bool] = False
    """Whether -m precedes the script."""


def node_script_command(arguments: list[str]) -> NoReturn:
    """Become the script's process, so that it gets the signals and gives the exit code. Raises UserError."""
    given, settings = with_course_settings(ScriptHostOptions, arguments, "python -m p2pfl.node")
    options: ScriptHostOptions = with_values(ScriptHostOptions, given | {("course_settings",): settings})
    script = python_words(options.script, is_module=options.is_module)
    if options.course:
        from p2pfl.course.building.script_tables import check_file  # noqa: PLC0415 - --help needs none of it

        check_file(options.course.expanduser(), settings)
    command = [sys.executable, *script, *options.arguments]
    variables = {**os.environ, **options.environment, **loop_environment()}
    if options.logs != LogOptions():  # otherwise the script sets up its own log, or has Python's
        variables |= log_environment(options.logs)
    os.execve(sys.executable, command, variables)
