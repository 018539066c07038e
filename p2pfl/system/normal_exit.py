"""Tells a normal end of this process from one by an error or by `sys.exit(143)`, which `atexit` does not."""

import atexit
import os
import sys
from collections.abc import Callable
from types import CodeType

from p2pfl.system.frames import outermost_code

__all__ = ["at_normal_exit"]

_TOOLS = (4, 3)  # Python sets the other ids of `sys.monitoring` aside for debuggers, profilers and the like


def at_normal_exit(act: Callable[[], None]) -> None:
    """Call `act` when this process ends with the code 0. A kill, `os._exit` and a forked child do not call it.

    Python shows the exception that ends a program only to `sys.monitoring`. If other tools have taken all of that, each
    orderly end counts as normal.
    """
    process = os.getpid()
    outermost = outermost_code()
    has_failed = False

    def note_unwinding(code: CodeType, offset: int, error: BaseException) -> None:
        nonlocal has_failed
        if code is outermost:
            has_failed = not (isinstance(error, SystemExit) and error.code in (None, 0))

    def act_if_normal() -> None:
        if os.getpid() == process and not has_failed:
            act()

    tool = next((each for each in _TOOLS if sys.monitoring.get_tool(each) is None), None)
    if tool is not None:
        sys.monitoring.use_tool_id(tool, "p2pfl")
        sys.monitoring.register_callback(tool, sys.monitoring.events.PY_UNWIND, note_unwinding)
        sys.monitoring.set_events(tool, sys.monitoring.events.PY_UNWIND)
    atexit.register(act_if_normal)
