"""The hook through which a simulation gives a script's `Group` its node and its event loop."""

import os
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import TYPE_CHECKING, Protocol

from p2pfl.errors import UserError
from p2pfl.system.main_guard import require_main_guard

if TYPE_CHECKING:
    from pathlib import Path

    from p2pfl.peer_protocol.member.options import GroupOptions
    from p2pfl.privacy.noise import Source
    from p2pfl.script.loop.stay import GroupStay

__all__ = ["SIMULATED", "SIMULATING", "GroupThread", "SimulatedHost", "refuse_in_simulation", "simulated_host"]


class GroupThread(Protocol):
    """Does the work of a blocking program on the event loop of its node. `LoopThread` describes each part."""

    def run[ResultT](self, work: Callable[[], Awaitable[ResultT]]) -> ResultT: ...

    def call[ResultT](self, function: Callable[[], ResultT]) -> ResultT: ...

    def stop(self) -> None: ...


class SimulatedHost(Protocol):
    """The host of one simulated member."""

    def entry(self, options: GroupOptions) -> GroupStay:
        """Call it on the event loop. Raises UserError."""

    def thread(self) -> GroupThread:
        """Raises UserError."""

    def noise_home(self) -> tuple[Path, Source]:
        """For a RecordNoise: the folder of this member's ledgers, and a source that follows from the seed."""


SIMULATED: ContextVar[SimulatedHost | None] = ContextVar("simulated", default=None)
SIMULATING = "P2PFL_SIMULATING"
"""An environment variable. A script's own threads and processes lack the context, and must not dial its real hosts."""


def simulated_host() -> SimulatedHost | None:
    """The host of the calling script; None outside of a simulation. Raises UserError."""
    if (host := SIMULATED.get()) is None:
        refuse_in_simulation("a Group in a thread or a process that the script has started")
    return host


def refuse_in_simulation(what: str) -> None:
    """Raise UserError if a script is being simulated."""
    if SIMULATING in os.environ:
        require_main_guard()  # `launch` would not help a script that lacks it
        raise UserError(f"{what} cannot be simulated; run the script with `p2pfl launch`")
