"""The event loop of a script that p2pfl starts. A program that only imports p2pfl keeps Python's own.

The script runs in a plain `python script.py`, so that its tracebacks, its arguments and its workers are as its author
knows them. So the command sets a variable, which the script's `import p2pfl` reads.
"""

from __future__ import annotations

import os

__all__ = ["LOOP", "adopt_given_loop", "loop_environment", "prefer_uvloop"]

LOOP = "P2PFL_LOOP"
"""An environment variable: uvloop or asyncio."""


def loop_environment() -> dict[str, str]:
    """The variable for a script that is about to be started. Raises ConfigError."""
    from p2pfl.errors import require  # noqa: PLC0415 - each `import p2pfl` loads this module

    name = os.environ.get(LOOP) or "uvloop"
    require(name in ("uvloop", "asyncio"), f"{LOOP} is {name!r}; it must be uvloop or asyncio")
    return {LOOP: name}


def adopt_given_loop() -> None:
    """Use uvloop if the command that has started this process asks for it."""
    if os.environ.get(LOOP) == "uvloop":
        del os.environ[LOOP]  # it is not meant for the programs that the script starts
        prefer_uvloop()


def prefer_uvloop() -> None:
    """Make each new event loop with uvloop, unless that is not installed or the program has chosen a policy."""
    import asyncio  # noqa: PLC0415 - each `import p2pfl` loads this module

    try:
        import uvloop  # noqa: PLC0415 - optional
    except ModuleNotFoundError:
        return
    policy = asyncio.get_event_loop_policy()
    if type(policy) is asyncio.DefaultEventLoopPolicy:
        # uvloop's own policy would forget a loop that is set, and make none in `asyncio.get_event_loop`.
        policy.new_event_loop = uvloop.new_event_loop  # type: ignore[method-assign]  # only of this object
