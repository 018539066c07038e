"""The event loop and the context variables of a node."""

import asyncio
import os
from contextvars import Context, copy_context

from p2pfl.errors import UserError
from p2pfl.node.flow.handling import work_for_nobody
from p2pfl.system.forks import keep_loop_from_children

__all__ = ["Home"]


class Home:
    """Remembers the event loop and the context in which a node was entered. Handlers run in copies of that context.

    So a handler sees the context variables that the application had set when it entered the node, for example for
    logging and tracing. Changes that a handler makes to them end with the handler.
    """

    __slots__ = ("_context", "_loop", "_process")

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._context = Context()
        self._process = os.getpid()

    @property
    def is_forked(self) -> bool:
        """Whether the caller runs in a forked child of the node's process."""
        return os.getpid() != self._process

    def enter(self) -> None:
        """Remember the current event loop and context."""
        self._loop = asyncio.get_running_loop()
        self._process = os.getpid()
        keep_loop_from_children(self._loop)
        self._context = copy_context()
        self._context.run(work_for_nobody)  # the node may be entered by a handler of another one

    def check_entered(self, method: str) -> None:
        """Raise UserError if the node has not been entered. `method`: the call that needs it."""
        if self._loop is None:
            raise UserError(f"a node links to nobody before it is entered: async with node: await node.{method}(...)")

    def context(self) -> Context:
        """A context for one handler."""
        return self._context.copy()

    def check(self) -> None:
        """Raise UserError if the caller runs in another event loop, where it would wait forever."""
        if self._loop is not None and asyncio.get_running_loop() is not self._loop:
            raise UserError(
                "this node runs in another event loop than the caller: call it there, for example from another thread "
                "with asyncio.run_coroutine_threadsafe(peer.ask(request), loop).result()"
            )
