"""Runs the tasks of a program's own roles during its stay, in the same way in every topology."""

import asyncio
import logging
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from contextvars import Context, copy_context
from types import FrameType

from p2pfl.node.events import Note
from p2pfl.node.node import Node, Runs
from p2pfl.node.own_roles import run_beside

__all__ = ["GroupRoles"]

log = logging.getLogger("p2pfl.events")


class GroupRoles:
    """The roles in `roles=`, and those that the program adds to `group.node`. See `RoleKeeper`."""

    def __init__(self, given: Sequence[object]) -> None:
        """Call it in the program's context. A simulation tells by that whose globals a task has."""
        self._given = given
        self._context = copy_context()
        self._is_admitted = asyncio.Event()
        self._runs: list[_RoleRun] = []

    @asynccontextmanager
    async def on(self, node: Node) -> AsyncIterator[None]:
        """Have the roles during the block.

        The error of a task is logged at once and raised after the block, so that it does not cost the others a site.
        """
        node.keeper = self
        self._node = node
        try:
            self._context.run(node.add, *self._given)
            yield
        finally:
            node.keeper = None
            node.remove(*self._given)
            await self._stop()
        for run in self._runs:
            if run.failure is not None:
                raise run.failure

    def start(self) -> None:
        """Let the tasks begin, now that the node is a member."""
        self._is_admitted.set()

    def adopt(self, role: Runs) -> None:
        if type(role).__module__.startswith("p2pfl.") or self.keeps(role):  # the group runs its own roles itself
            return
        run = _RoleRun(role, self._node)
        self._runs.append(run)
        is_given = any(role is each for each in self._given)
        if is_given or run.yield_to_program():
            run.start(self._is_admitted, copy_context())
        else:
            name = type(role).__name__
            self._node.emit(Note(f"the group does not start {name}.run, since it has __slots__; pass it in roles="))

    def keeps(self, role: object) -> bool:
        return any(run.role is role for run in self._runs)

    async def _stop(self) -> None:
        tasks = [run.task for run in self._runs if run.task is not None]
        for run in self._runs:
            run.stop()
        if tasks:
            await asyncio.wait(tasks)


class _RoleRun:
    """The one call of a role's `run`.

    A program may make that call by itself, at any time before or after `node.add`, and must not get a second one. So
    the group looks for an earlier call, and takes the place of the method until a later one.
    """

    def __init__(self, role: Runs, node: Node) -> None:
        self.role = role
        self.task: asyncio.Task[None] | None = None
        self.failure: Exception | None = None
        self._node = node
        self._method = role.run
        self._has_begun = False
        self._is_programs = False  # whether the program has called `run`, and so gets its errors

    def start(self, is_admitted: asyncio.Event, context: Context) -> None:
        self.task = asyncio.create_task(self._run(is_admitted), context=context)

    async def _run(self, is_admitted: asyncio.Event) -> None:
        await is_admitted.wait()
        if self._is_programs or self._is_running_elsewhere():
            return
        self._has_begun = True
        name = type(self.role).__name__
        try:
            await run_beside(name, self._method, self._node)
        except Exception as error:
            self.failure = error
            if not self._is_programs:
                log.exception("%s.run has failed; the group goes on, and raises this when it is left", name)

    def _is_running_elsewhere(self) -> bool:
        code = getattr(self._method, "__code__", None)
        frames = (frame for task in asyncio.all_tasks() for frame in _frames_of(task) if frame.f_code is code)
        return any(value is self.role for frame in frames for value in frame.f_locals.values())

    def yield_to_program(self) -> bool:
        """Catch the program's own call of `run`. Returns False for a role that cannot take an attribute."""
        if not hasattr(self.role, "__dict__"):
            return False
        vars(self.role)["run"] = self._run_for_program  # `setattr` would fail for a frozen dataclass
        return True

    async def _run_for_program(self, node: Node) -> None:
        self._restore_method()
        self._is_programs = True
        if self.task is None or not self._has_begun:
            await self._method(node)
            return
        await self.task  # the program's cancellation reaches it, as it would reach its own call
        failure, self.failure = self.failure, None
        if failure is not None:
            raise failure

    def _restore_method(self) -> None:
        with suppress(TypeError):  # it has __slots__
            if vars(self.role).get("run") == self._run_for_program:
                del vars(self.role)["run"]

    def stop(self) -> None:
        self._restore_method()
        if self.task is not None:
            self.task.cancel()


def _frames_of(task: asyncio.Task[object]) -> Iterator[FrameType]:
    """The frames of a task's coroutine, and of those that it awaits. `Task.get_stack` gives only the first."""
    coroutine: object = task.get_coro()
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        yield frame
        coroutine = getattr(coroutine, "cr_await", None)
