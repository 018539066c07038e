"""Adds the roles of `simulate(roles=...)` to the nodes of one simulated world."""

from collections.abc import Callable, Collection

from p2pfl.node.own_roles import SeatRoles, roles_at
from p2pfl.sim.world import Seat

__all__ = ["AddedRoles"]


class AddedRoles:
    """Gives each new node its roles. A client that has some stays awake, so that they run as on a host."""

    def __init__(self, roles: SeatRoles, sleepers: Collection[int], made: Callable[[Seat], None] | None) -> None:
        """`sleepers`: the seats that would sleep otherwise. `made`: is called for each node that has got its roles."""
        self._roles = roles
        self._made = made
        self._of_awake = {seat: found for seat in sleepers if (found := roles_at(roles, seat))}
        self.sleepers = sleepers
        """The seats that still sleep."""
        if self._of_awake:
            self.sleepers = dict.fromkeys(seat for seat in sleepers if seat not in self._of_awake).keys()

    def add_to(self, seat: Seat) -> None:
        """Add the roles to a node that has not started yet. Raises ConfigError and MessageError."""
        number = seat.tap.seat
        if number not in self.sleepers:
            seat.node.add_beside(*self._of_awake.pop(number, None) or roles_at(self._roles, number))
        if self._made is not None:
            self._made(seat)
