"""The stay of a program in a group: from the opening of its site, over its admission, until it has left."""

from __future__ import annotations

import asyncio
import logging
from contextlib import AsyncExitStack

from p2pfl.errors import UserError
from p2pfl.group.member import GroupMember, become_member
from p2pfl.group.program import LastResult, Program
from p2pfl.group.site import GroupOptions, GroupSite, open_site
from p2pfl.host.interruption import interrupted_by

__all__ = ["GroupEntry"]

log = logging.getLogger("p2pfl.events")


class GroupEntry:
    """The site opens at once. The admission takes as long as the others need, so it has a task of its own."""

    def __init__(self, options: GroupOptions) -> None:
        self.site: GroupSite
        """Once it is open."""
        self.program: Program | None = None
        """Once this node is a member."""
        self._options = options
        self._stack = AsyncExitStack()
        self._admission: asyncio.Task[Program] | None = None
        self._waiting = 0  # the callers of `admitted`

    @property
    def member(self) -> GroupMember | None:
        return None if self.program is None else self.program.member

    @property
    def last(self) -> LastResult | None:
        """The result of this member's last call."""
        return None if self.program is None else self.program.last

    async def open(self) -> None:
        """Open the site, and begin the admission. Raises UserError and ListenFailed."""
        self.site = await self._stack.enter_async_context(open_site(self._options))
        self._admission = asyncio.create_task(self._be_admitted())
        self._admission.add_done_callback(self._report_failure)

    async def _be_admitted(self) -> Program:
        site = self.site
        async with interrupted_by(site.trouble):
            member = await self._stack.enter_async_context(become_member(site, is_masked=self._options.masked))
        site.is_member = True
        self.program = Program(member)
        return self.program

    def _report_failure(self, admission: asyncio.Task[Program]) -> None:
        if not admission.cancelled() and (error := admission.exception()) is not None and not self._waiting:
            log.error("this node cannot become a member of the group: %s", error)

    async def admitted(self) -> Program:
        """Wait until this node is a member. Raises the error that prevents it."""
        admission = self._admission
        if admission is not None and not admission.done():
            self._waiting += 1
            try:
                await asyncio.wait([admission])
            finally:
                self._waiting -= 1
        if admission is None or admission.cancelled():
            raise UserError("the group was left during this call; await the call within `async with`")
        return admission.result()

    async def close(self, error: type[BaseException] | None) -> None:
        """Leave the group; in good order, unless the program ends with an `error`."""
        async with self._stack:
            if self._admission is not None and self._admission.cancel():
                await asyncio.wait([self._admission])
            program = self.program
            if program is None or not self.site.node.is_running:
                return
            if error is None or issubclass(error, Exception):
                await program.member.finish_founding()
            if error is None:
                await program.member.take_leave(program.ended_loops)
