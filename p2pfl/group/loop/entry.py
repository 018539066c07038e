"""The stay of a program in a group: from the opening of its site, over its admission, until it has left."""

from __future__ import annotations

import asyncio
import logging
import sys
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from typing import Any, Protocol, TypeVar

from p2pfl.errors import UserError
from p2pfl.group.loop.last_loop import LastLoop
from p2pfl.group.loop.program import LastResult, Program, TreeCall
from p2pfl.group.loop.rounds import GroupRounds
from p2pfl.group.loop.settings import LoopSettings, checked_bits
from p2pfl.group.member.listed_place import listed_index, listed_size
from p2pfl.group.member.member import GroupMember, become_member
from p2pfl.group.member.site import GroupOptions, GroupSite, open_site
from p2pfl.group.status.pooled import PooledNumber
from p2pfl.host.interruption import interrupted_by
from p2pfl.host.tracker_processes import tracked
from p2pfl.node.node import Node
from p2pfl.sums.trees.flat import FlatTree

__all__ = ["GroupEntry", "GroupStay"]

log = logging.getLogger("p2pfl.events")
TreeT = TypeVar("TreeT")


class GroupStay(Protocol):
    """The work behind `Group`, which describes each part: of a single process, or of one rank among several."""

    @property
    def node(self) -> Node: ...

    @property
    def index(self) -> int: ...

    @property
    def size(self) -> int: ...

    @property
    def members(self) -> tuple[str, ...]: ...

    @property
    def leader(self) -> str | None: ...

    @property
    def step(self) -> int: ...

    @property
    def contributors(self) -> tuple[str, ...]: ...

    @property
    def counted(self) -> bool: ...

    @property
    def latest(self) -> Any: ...

    @property
    def history(self) -> list[PooledNumber]: ...

    @property
    def is_forked(self) -> bool:
        """Whether this process is a child of the one that has entered."""

    def invitation(self) -> str: ...

    def checked_bits(self, bits: int) -> int:
        """Raises ConfigError."""

    async def open(self) -> None:
        """Open the site, and begin the admission. Raises UserError and ListenFailed."""

    async def ready(self) -> None: ...

    async def call(self, asked: TreeCall[TreeT]) -> TreeT: ...

    def rounds(self, model: TreeT, settings: LoopSettings) -> GroupRounds[TreeT]: ...

    async def finish(self) -> None: ...

    async def close(self, error: type[BaseException] | None) -> None:
        """Leave the group; in good order, unless the program ends with an `error`."""


class GroupEntry:
    """See `GroupStay`. The admission takes as long as the other members need, so it has a task of its own."""

    def __init__(self, options: GroupOptions) -> None:
        self.site: GroupSite
        """Once it is open."""
        self.program: Program | None = None
        """Once this node is a member."""
        self._options = options
        self._stack = AsyncExitStack()
        self._trackers = self._stack.enter_context(ExitStack())  # they end last, with the whole history
        self._admission: asyncio.Task[Program] | None = None
        self._waiting = 0  # the callers of `admitted`
        self._loop = LastLoop()

    # -- what a member knows -----------------------------------------------------------------------------------------

    @property
    def member(self) -> GroupMember | None:
        return None if self.program is None else self.program.member

    @property
    def last(self) -> LastResult | None:
        """The result of this member's last call."""
        return None if self.program is None else self.program.last

    @property
    def node(self) -> Node:
        return self.site.node

    @property
    def index(self) -> int:
        return listed_index(self.site, None) if self.member is None else self.member.index

    @property
    def size(self) -> int:
        return listed_size(self.site)

    @property
    def members(self) -> tuple[str, ...]:
        return () if self.member is None else self.member.ids

    @property
    def leader(self) -> str | None:
        lead = None if self.member is None else self.member.commits.consensus.leadership
        record = None if lead is None else self.node.members.at(lead.seat)
        return None if record is None else record.id

    @property
    def step(self) -> int:
        return 0 if self.program is None else self.program.history.step

    @property
    def contributors(self) -> tuple[str, ...]:
        return () if self.last is None else self.last.contributors

    @property
    def counted(self) -> bool:
        return self.last is not None and self.last.is_counted

    @property
    def latest(self) -> Any:
        last = self.last
        return None if last is None else last.form.rebuilt(last.result.content)

    @property
    def history(self) -> list[PooledNumber]:
        return [] if self.program is None else self.program.recorder.history.numbers()

    @property
    def is_forked(self) -> bool:
        return self.node.home.is_forked

    def invitation(self) -> str:
        if (network := self.site.network) is None:
            raise UserError("a group on a node of your own does not know its key; give the others its address")
        if self.member is None:
            raise UserError("only a member can invite; call `group.ready()` first")
        hosts = self.member.hosts
        return network.invitation_to(self.node.id, None if hosts.position is None else hosts.addresses[hosts.position])

    # -- calls -------------------------------------------------------------------------------------------------------

    def checked_bits(self, bits: int) -> int:
        return checked_bits(bits, self._options)

    async def ready(self) -> None:
        await self.admitted()

    async def call(self, asked: TreeCall[TreeT]) -> TreeT:
        program = await self.admitted()
        return await program.call(asked, partial(FlatTree.of, asked.tree))

    def rounds(self, model: TreeT, settings: LoopSettings) -> GroupRounds[TreeT]:
        return GroupRounds(self._begin_rounds, model, settings)

    async def _begin_rounds(self, rounds: GroupRounds[Any]) -> Program:
        program = await self.admitted()
        self._loop.begin(rounds)
        return program

    async def finish(self) -> None:
        await self._loop.finish()

    # -- life --------------------------------------------------------------------------------------------------------

    async def open(self) -> None:
        self.site = await self._stack.enter_async_context(open_site(self._options))
        self._admission = asyncio.create_task(self._be_admitted())
        self._admission.add_done_callback(self._report_failure)

    async def _be_admitted(self) -> Program:
        site = self.site
        async with interrupted_by(site.trouble):
            member = await self._stack.enter_async_context(become_member(site, is_masked=self._options.masked))
        site.is_member = True
        self.program = Program(member)
        self._stack.callback(self.program.recorder.close)
        await self.program.noise.adopt(self._options.noise)
        if self._options.track:
            self._track(member)
        return self.program

    def _track(self, member: GroupMember) -> None:
        home = self.site.run.home
        assert home is not None, "a member with trackers has a folder"
        self._trackers.enter_context(tracked(home, self._options.track, _say, lambda: member.script.has_left))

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
        async with self._stack:
            error = self._loop.close(error)
            if self._admission is not None and self._admission.cancel():
                await asyncio.wait([self._admission])
            program = self.program
            if program is None or not self.site.node.is_running:
                return
            await program.await_background()  # the end of its loop has cancelled it
            if error is None or issubclass(error, Exception):
                await program.member.finish_founding()
            if error is None:
                await program.member.take_leave(program.ended_loops)


def _say(line: str) -> None:
    sys.stderr.write(f"{line}\n")
