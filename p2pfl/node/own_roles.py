"""The roles that a program adds to a course with `roles=`. They run beside the course's roles, and end with them."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from p2pfl.errors import ConfigError, LinkError, RemoteError, require
from p2pfl.node.events import Event, Trouble

__all__ = ["RoleStopped", "SeatRoles", "check_seat_roles", "roles_at", "run_beside"]

SeatRoles = Callable[[int], Sequence[object]]
"""Makes the roles that a program adds to the node in a seat."""
_FIX = "give a function that takes a seat and returns a list, as in roles=lambda seat: [MyRole()]"


class _Seated(Protocol):
    """The part of a Node that `run_beside` needs."""

    @property
    def seat(self) -> int | None: ...

    @property
    def is_running(self) -> bool: ...

    def emit(self, event: Event) -> None: ...


@dataclass(frozen=True, slots=True)
class RoleStopped(Trouble):
    """The task of a program's own role has ended, because a peer has failed it. The course goes on."""

    role: str
    reason: str

    def __str__(self) -> str:
        return f"WARNING: {self.role}.run has stopped, and the course goes on: {self.reason}"


def check_seat_roles(roles: object) -> None:
    """Raise ConfigError unless the argument `roles` is a function, or None."""
    require(not isinstance(roles, type), f"roles is a class; {_FIX}")
    require(roles is None or callable(roles), f"roles is a {type(roles).__name__}; {_FIX}")


def roles_at(roles: SeatRoles | None, seat: int) -> Sequence[object]:
    """Make the program's roles of a seat. Raises ConfigError if its function returns no list."""
    if roles is None:
        return ()
    made: object = roles(seat)
    if not isinstance(made, list | tuple):
        raise ConfigError(f"roles returned a {type(made).__name__} for seat {seat}; {_FIX}")
    return made


async def run_beside[NodeT: _Seated](name: str, run: Callable[[NodeT], Awaitable[None]], node: NodeT) -> None:
    """Run the task of the role `name`. The failure of a peer ends only this task, and any other error is raised."""
    try:
        await run(node)
    except (LinkError, RemoteError) as error:
        if node.is_running:
            node.emit(RoleStopped(name, str(error)))
    except Exception as error:
        error.add_note(f"raised by {name}.run at seat {node.seat}")
        raise
