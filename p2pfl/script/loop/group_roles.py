"""Runs the tasks of a program's own roles during its stay, in the same way in every topology."""

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from contextvars import copy_context

from p2pfl.node.node import Node, Runs
from p2pfl.node.own_roles import run_beside

__all__ = ["GroupRoles"]

log = logging.getLogger("p2pfl.events")


class GroupRoles:
    """The roles in `roles=`."""

    def __init__(self, given: Sequence[object]) -> None:
        """Call it in the program's context. A simulation tells by that whose globals a task has."""
        self._given = given
        self._context = copy_context()
        self._is_admitted = asyncio.Event()
        self._failures: list[Exception] = []

    @asynccontextmanager
    async def on(self, node: Node) -> AsyncIterator[None]:
        """Have the roles during the block.

        The error of a task is logged at once and raised after the block, so that it does not cost the others a site.
        """
        node.dispatch.add(self._given)  # The node gets only their handlers, or its `run` would start them again.
        node.is_in_group = True
        runners = [role for role in self._given if isinstance(role, Runs)]
        tasks = [asyncio.create_task(self._run(role, node), context=self._context.copy()) for role in runners]
        try:
            yield
        finally:
            node.is_in_group = False
            node.dispatch.remove(self._given)
            for task in tasks:
                task.cancel()
            if tasks:
                await asyncio.wait(tasks)
        if self._failures:
            raise self._failures[0]

    def start(self) -> None:
        """Let the tasks begin, now that the node is a member."""
        self._is_admitted.set()

    async def _run(self, role: Runs, node: Node) -> None:
        await self._is_admitted.wait()
        name = type(role).__name__
        try:
            await run_beside(name, role.run, node)
        except Exception as error:
            self._failures.append(error)
            log.exception("%s.run has failed; the group goes on, and raises this when it is left", name)
