"""The event loop and the error lines of a script that p2pfl starts. Other programs keep Python's own.

The script runs in a plain `python script.py`, so that its tracebacks, its arguments and its workers are as its author
knows them. So the command sets variables, which the script's `import p2pfl` reads.
"""

from __future__ import annotations

import os

__all__ = ["LOOP", "adopt_command_defaults", "loop_environment", "prefer_uvloop"]

LOOP = "P2PFL_LOOP"
"""An environment variable: uvloop or asyncio."""
_BY_COMMAND = "P2PFL_BY_COMMAND"  # apart from LOOP, which users set too


def loop_environment() -> dict[str, str]:
    """The variables for a script that is about to be started. Raises ConfigError."""
    from p2pfl.errors import require  # noqa: PLC0415 - each `import p2pfl` loads this module

    name = os.environ.get(LOOP) or "uvloop"
    require(name in ("uvloop", "asyncio"), f"{LOOP} is {name!r}; it must be uvloop or asyncio")
    return {LOOP: name, _BY_COMMAND: "1"}


def adopt_command_defaults() -> None:
    """If a command has started this process: take its loop, show refusals without a traceback, and collect less."""
    if not os.environ.pop(_BY_COMMAND, ""):  # it is not meant for the programs that the script starts
        return
    from p2pfl.script.places.refusal_lines import show_refusals_as_lines  # noqa: PLC0415 - each import runs this
    from p2pfl.system.collector import collect_less  # noqa: PLC0415 - likewise

    if os.environ.get(LOOP) == "uvloop":
        del os.environ[LOOP]
        prefer_uvloop()
    collect_less()
    show_refusals_as_lines()


def prefer_uvloop() -> None:
    """Make each new event loop with uvloop, if it is installed. A `loop_factory` still makes its own."""
    import asyncio  # noqa: PLC0415 - each `import p2pfl` loads this module

    try:
        import uvloop  # noqa: PLC0415 - optional
    except ModuleNotFoundError:
        return
    # Policies end with Python 3.16, and nothing else reaches a script's `asyncio.run`, which uses the second name.
    asyncio.new_event_loop = asyncio.events.new_event_loop = uvloop.new_event_loop
