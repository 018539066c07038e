"""The stay of a program in a group, as far as it is the same in every topology.

A *stay* is all that happens within one `with Group(...)`. It opens the site, is admitted, makes the script's calls, and
leaves. `Group` only checks arguments, and passes each call on to its stay. The classes of stays are named `...Entry`.
"""

import asyncio
import logging
import sys
from abc import abstractmethod
from collections.abc import Callable
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from p2pfl.course.runs.tracker_processes import RunOutcome, tracked
from p2pfl.errors import PolicyError, UserError, require, worded_for
from p2pfl.host.monitoring.health import HealthChanged
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.waits.outlasting import outlast_cancellations
from p2pfl.peer_protocol.member.options import GroupOptions
from p2pfl.peer_protocol.status.pooled import PooledHistory, PooledNumber
from p2pfl.privacy.gate import Gate
from p2pfl.script.backend.best_models import BestModels
from p2pfl.script.backend.empty_result import LastResult
from p2pfl.script.backend.interface import LoopOpener
from p2pfl.script.backend.noise import GroupNoise
from p2pfl.script.backend.run_stop import RunStop
from p2pfl.script.backend.settings import LoopSettings
from p2pfl.script.backend.tree_calls import TreeCall
from p2pfl.script.loop.group_roles import GroupRoles
from p2pfl.script.loop.last_loop import LastLoop
from p2pfl.script.loop.rounds import GroupRounds
from p2pfl.script.loop.starts import ScriptStarts
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.terminal.logs import add_to_json_lines

__all__ = ["GroupStay", "MemberProgram", "ProcessEntry"]

log = logging.getLogger("p2pfl.events")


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
    def neighbours(self) -> list[Peer]: ...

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

    @property
    def needs_weights(self) -> bool:
        """Whether small means need `weight=`, as they do under masks; see `TreeCall.check_weight`."""

    @property
    def rank_count(self) -> int:
        """The number of processes that make this member's calls together."""
        return 1

    def invitation(self) -> str: ...

    def checked_bits(self, bits: int) -> int:
        """The `bits` of a call or a loop, if this topology supports them. Raises ConfigError."""

    def check_endless(self) -> None:
        """Raise ConfigError if a loop needs a count here."""

    async def open(self) -> None:
        """Open the site, and begin the admission. Raises UserError and ListenFailed."""

    async def ready(self) -> None: ...

    async def call[TreeT](self, asked: TreeCall[TreeT]) -> TreeT: ...

    def rounds[TreeT](self, model: TreeT, settings: LoopSettings) -> GroupRounds[TreeT]: ...

    async def finish(self) -> None: ...

    async def close(self, error: type[BaseException] | None) -> None:
        """Leave the group; in good order, unless the program ends with an `error`."""


class MemberProgram(Protocol):
    """The calls of a member that has been admitted. `Program` describes each part."""

    last: LastResult | None
    noise: GroupNoise
    stop: RunStop
    best: BestModels

    @property
    def step(self) -> int: ...

    @property
    def results(self) -> PooledHistory: ...

    async def call[TreeT](self, asked: TreeCall[Any], read: Callable[[], FlatTree[TreeT]]) -> TreeT: ...


class ProcessEntry[ProgramT: MemberProgram](GroupStay):
    """The stay of the process with the node. The admission takes as long as the others need, so it has its own task."""

    def __init__(self, options: GroupOptions) -> None:
        self.program: ProgramT | None = None
        """The program that makes the calls; None until this node is a member."""
        self._options = options
        self._stack = AsyncExitStack()
        self._trackers = self._stack.enter_context(ExitStack())  # they end last, with the whole history
        self._outcome: RunOutcome = "finished"  # for the trackers; `_close` knows of an error
        self._admission: asyncio.Task[ProgramT] | None = None
        self._waiting = 0  # the number of callers that wait in `admitted`
        self._loop = LastLoop()
        self._roles = GroupRoles(options.roles)
        self._starts: ScriptStarts | None = None  # from the admission on, if there is a folder to compare with

    @abstractmethod
    async def _new_opener(self, settings: LoopSettings) -> LoopOpener:
        """See `opener`."""

    @abstractmethod
    async def _open_site(self) -> None:
        """Open the folder and the node, without waiting for any other host."""

    @abstractmethod
    async def _be_admitted(self) -> ProgramT:
        """Wait for the others, and set `program`."""

    @abstractmethod
    async def _leave(self, program: ProgramT, error: type[BaseException] | None) -> None:
        """Take leave of the others while the node still runs. `error`: the one that has ended the program, if any."""

    @property
    @abstractmethod
    def _is_run_finished(self) -> bool:
        """After `_leave`: whether the run has ended, and not only this site's part in it."""

    @property
    @abstractmethod
    def _has_left_before(self) -> bool:
        """Whether an earlier start has left the run in good order, so that nobody waits for this site in a call."""

    @property
    def last(self) -> LastResult | None:
        """The result of this member's last call."""
        return None if self.program is None else self.program.last

    @property
    def step(self) -> int:
        return 0 if self.program is None else self.program.step

    @property
    def contributors(self) -> tuple[str, ...]:
        return () if self.last is None else self.last.contributors

    @property
    def counted(self) -> bool:
        return self.last is not None and self.last.is_counted

    @property
    def latest(self) -> Any:
        last = self.last
        return None if last is None else last.form.rebuilt(last.content)

    @property
    def history(self) -> list[PooledNumber]:
        return [] if self.program is None else self.program.results.numbers()

    @property
    def is_forked(self) -> bool:
        return self.node.home.is_forked

    def check_endless(self) -> None:
        require(self._options.job is None, "a job has frozen data and must end, so pass group.rounds a count")

    async def ready(self) -> None:
        await self.admitted()

    async def call[TreeT](self, asked: TreeCall[TreeT]) -> TreeT:
        program = await self.admitted()
        return await program.call(self._loop.watching(asked), partial(FlatTree.of, asked.tree))

    def rounds[TreeT](self, model: TreeT, settings: LoopSettings) -> GroupRounds[TreeT]:
        return GroupRounds(self._begin_rounds, self.node.emit, model, settings)

    async def opener(self, settings: LoopSettings) -> LoopOpener:
        """The opener of the next loop. Raises UserError."""
        try:
            with worded_for(self._options.wording):
                opener = await self._new_opener(settings)
            opener.stop.raise_if_stopped()
            if self._starts is not None:
                self._starts.begin_loop(settings.count)
        except Exception:
            if settings.is_endless:  # a service may outlive the task of its loop
                self.node.emit(HealthChanged("the loop of rounds has failed to begin"))
            raise
        return opener

    async def _begin_rounds(self, rounds: GroupRounds[Any], settings: LoopSettings) -> LoopOpener:
        opener = await self.opener(settings)
        self._loop.begin(rounds)
        return opener

    async def finish(self) -> None:
        await self._loop.finish()

    async def open(self) -> None:
        with worded_for(self._options.wording):
            await self._open_site()
        node = self.node
        add_to_json_lines(lambda: {"node": node.id, "seat": node.seat, "round": self._loop.round})
        await self._stack.enter_async_context(self._roles.on(self.node))
        self._admission = asyncio.create_task(self._be_admitted())
        self._admission.add_done_callback(self._note_admission)

    @property
    def _compares_starts(self) -> bool:
        """A simulation always begins anew, and each job is a run of its own."""
        return not self._options.is_simulated and self._options.job is None

    async def _compare_start(self, run: str, home: Path | None, gate: Gate) -> None:
        """See starts.py."""
        if home is None or not self._compares_starts:
            return
        self._starts = await asyncio.to_thread(ScriptStarts, run, home, gate, self.node.emit)
        self._starts.enter()

    def _track(self, home: Path | None) -> None:
        if self._options.track:
            assert home is not None, "a member with trackers has a folder"
            self._trackers.enter_context(tracked(home, self._options.track, _say, lambda: self._outcome))

    def _note_admission(self, admission: asyncio.Task[ProgramT]) -> None:
        """Start the roles, or log a failure that no caller waits for. With `wait=False`, a call may be far off."""
        if admission.cancelled():
            return
        error = admission.exception()
        if error is None:
            self._roles.start()
        elif not self._waiting:
            log.error("this node cannot join the group: %s", error)

    async def admitted(self) -> ProgramT:
        """Wait until this node is a member. Raises the error that prevents it."""
        admission = self._admission
        if admission is not None and not admission.done():
            self._waiting += 1
            try:
                # This ends when `_be_admitted` returns or fails, or when `close` cancels it. A plain `await` would pass
                # a caller's cancellation on to the admission, which must outlast any one call.
                await asyncio.wait([admission])
            finally:
                self._waiting -= 1
        if admission is None or admission.cancelled():
            raise UserError("the group was left during this call; await the call within `async with`")
        with worded_for(self._options.wording):
            return admission.result()

    async def close(self, error: type[BaseException] | None) -> None:
        try:
            # The loop ends first, since `_leave` saves where it has ended, and must know if its task has failed. That
            # is judged here, because it depends on which task leaves the group.
            error = self._loop.close(error)
        except BaseException as failure:
            error = type(failure)
            raise
        finally:
            closing = asyncio.create_task(self._close(error))
            await outlast_cancellations(closing, hurry=closing.cancel)

    async def _close(self, error: type[BaseException] | None) -> None:
        """A cancellation ends the waits for other sites. It comes only once, so all that follows is cleaned up."""
        if error is not None:
            self._outcome = "killed" if issubclass(error, KeyboardInterrupt | asyncio.CancelledError) else "failed"
        async with self._stack:  # its end stops the member's tasks and closes the site, whatever fails before
            # An admission that is under way would go on adding to the stack, and could still set `program`.
            if self._admission is not None:
                was_running = self._admission.cancel()
                if was_running:
                    await asyncio.wait([self._admission])
            if self.program is not None and self.node.is_running:
                await self._settle_stop(self.program.stop, error)
                if error is None:
                    await self.program.best.hand_on()
                # A second start may be meant for sites that have missed the end, and only a good leave waits for them.
                serves_late_sites = self._starts is not None and self._starts.is_stopped_at_end
                await self._leave(self.program, None if serves_late_sites and self._has_left_before else error)
                if error is None and self._starts is not None:
                    self._starts.leave(is_finished=self._is_run_finished)

    async def _settle_stop(self, stop: RunStop, error: type[BaseException] | None) -> None:
        """Raises PolicyError, since a script that has left its loop by `break` has not asked about its last mean.

        Neither has it seen a stop that has arrived after its last call.
        """
        try:
            if error is None:
                await stop.confirm()
        except PolicyError:
            self._outcome = "failed"
            raise
        finally:
            await stop.hand_on()


def _say(line: str) -> None:
    sys.stderr.write(f"{line}\n")
