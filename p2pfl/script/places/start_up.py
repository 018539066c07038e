"""The event loop, the log and the error lines of a script that p2pfl starts. Other programs keep Python's own.

The script runs in a plain `python script.py`, so that its tracebacks, its arguments and its workers are as its author
knows them. So the command sets variables, which the script's `import p2pfl` reads.
"""

import os
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from p2pfl.terminal.shared_options import LogOptions

__all__ = ["LOOP", "adopt_command_defaults", "log_environment", "loop_environment", "prefer_uvloop"]

LOOP = "P2PFL_LOOP"
"""An environment variable: uvloop or asyncio."""
_BY_COMMAND = "P2PFL_BY_COMMAND"  # apart from LOOP, which users set too
_LOG = "P2PFL_LOG_OF_COMMAND"  # the format and the level


def loop_environment() -> dict[str, str]:
    """The variables for a script that is about to be started. Raises ConfigError."""
    from p2pfl.errors import require  # noqa: PLC0415 - each `import p2pfl` loads this module

    name = os.environ.get(LOOP) or "uvloop"
    require(name in ("uvloop", "asyncio"), f"{LOOP} is {name!r}; it must be uvloop or asyncio")
    return {LOOP: name, _BY_COMMAND: "1"}


def log_environment(options: LogOptions) -> dict[str, str]:
    """The variable that gives such a script the log of a command."""
    return {_LOG: f"{options.log} {options.log_level}"}


def adopt_command_defaults() -> None:
    """If a command has started this process: take its loop and log, show refusals as lines, and collect less."""
    if not os.environ.pop(_BY_COMMAND, ""):  # it is not meant for the programs that the script starts
        return
    from p2pfl.script.places.refusal_lines import show_refusals_as_lines  # noqa: PLC0415 - each import runs this
    from p2pfl.system.collector import collect_less  # noqa: PLC0415 - likewise
    from p2pfl.terminal.early_stop import exit_on_dropped_sigterm  # noqa: PLC0415 - likewise

    if os.environ.get(LOOP) == "uvloop":
        del os.environ[LOOP]
        prefer_uvloop()
    collect_less()
    exit_on_dropped_sigterm()
    is_json = False
    if words := os.environ.pop(_LOG, "").split():
        is_json = _begin_log(*words).log == "json"
    show_refusals_as_lines(is_logged=is_json)


def _begin_log(form: Any, level: Any) -> LogOptions:
    """Keep the log for as long as this process runs."""
    import logging  # noqa: PLC0415 - each `import p2pfl` loads this module

    from p2pfl.terminal.logs import StderrLog  # noqa: PLC0415 - likewise
    from p2pfl.terminal.shared_options import LogOptions  # noqa: PLC0415 - likewise

    options = LogOptions(form, level)
    StderrLog(options).__enter__()
    # The script's own `basicConfig` now does nothing, so its lines need this level. Libraries would flood DEBUG.
    logging.getLogger().setLevel(max(options.level, logging.INFO))
    return options


def prefer_uvloop() -> None:
    """Make each new event loop with uvloop, if it is installed. A `loop_factory` still makes its own."""
    import asyncio  # noqa: PLC0415 - each `import p2pfl` loads this module

    try:
        import uvloop  # noqa: PLC0415 - optional
    except ModuleNotFoundError:
        return
    # Policies end with Python 3.16, and nothing else reaches a script's `asyncio.run`, which uses the second name.
    asyncio.new_event_loop = asyncio.events.new_event_loop = uvloop.new_event_loop
