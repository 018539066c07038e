"""The membership table of a simulated world. All nodes are known from the start; records are made when needed."""

from collections.abc import Callable, Collection, Container
from dataclasses import replace
from typing import TYPE_CHECKING

from p2pfl.node.membership import Grant, Member, Membership, Spread
from p2pfl.sim.signer import SimulatedSigner

if TYPE_CHECKING:
    from p2pfl.crypto.signing import Signer

__all__ = ["Register", "id_of", "name_of", "seat_of"]


def id_of(seat: int) -> str:
    """The peer id of the simulated node in a seat."""
    return f"seat{seat:07d}"


def seat_of(peer_id: str) -> int:
    """The seat that a peer id names, which may not exist; -1 if the id names none."""
    digits = peer_id.removeprefix("seat")
    return int(digits) if digits.isdecimal() else -1


def name_of(seat: int) -> str:
    """The name of the simulated node in a seat."""
    return f"seat {seat}"


class Register:
    """The membership table that all nodes of a world share."""

    def __init__(
        self, n: int, sleepers: Container[int] = (), online: Callable[[int], bool] = lambda seat: True
    ) -> None:
        """`sleepers`: seats whose nodes exist only while needed; `online`: whether a seat is online now."""
        self.n = n
        self.sleepers = sleepers
        self.online = online
        self._made: dict[int, Member] = {}
        self._ids: dict[str, Member] = {}  # the same, by id

    def member(self, seat: int) -> Member | None:
        """The record of a seat, the same object until `drop` is called; None if there is no such seat."""
        member = self._made.get(seat)
        if member is None and 0 <= seat < self.n:
            peer_id = id_of(seat)
            member = Member(peer_id, name_of(seat), (f"memory:{peer_id}",), seat)
            self._made[seat] = self._ids[peer_id] = member
        return member

    def get(self, peer_id: str) -> Member | None:
        """The record of a peer id; None if there is no such node."""
        return self._ids.get(peer_id) or self.member(seat_of(peer_id))

    def drop(self, seat: int) -> None:
        """Forget the record of a seat, to free memory. It is made again when needed."""
        if (member := self._made.pop(seat, None)) is not None:
            del self._ids[member.id]

    def membership(self, seat: int) -> Membership:
        """The view of this shared table for the node in a seat."""
        member = self.member(seat)
        assert member is not None, f"there is no seat {seat}"
        return _Registered(self, member)

    def table(self, seat: int, version: int) -> Membership:
        """Make a separate table for the node in a seat, as if all nodes had already exchanged their records."""
        members = [member for each in range(self.n) if (member := self.member(each)) is not None]
        table = Membership(replace(members[seat], version=version), restarted=False)
        table.learn(member.signed(SimulatedSigner(member.id)) for member in members)
        return table


class _Registered(Membership):
    """One node's view of the shared table. The nodes need not exchange records."""

    is_shared = True

    def __init__(self, register: Register, own: Member) -> None:
        super().__init__(own, restarted=False)
        self._register = register
        self._member = own

    @property
    def own(self) -> Member:
        return self._member

    def get(self, peer_id: str) -> Member | None:
        return self._register.get(peer_id)

    def at(self, seat: int) -> Member | None:
        return self._register.member(seat)

    def seat_of(self, peer_id: str) -> int | None:
        member = self._register.get(peer_id)
        return None if member is None else member.seat

    def on_call(self, seat: int) -> bool:
        return seat in self._register.sleepers

    def would_wake(self, seat: int) -> bool:
        return self.on_call(seat) and self._register.online(seat)

    def authenticate(self, signer: Signer | None) -> None:
        """Do nothing: no node can change the shared table, so records need no signatures."""

    def bind(self, changed: Callable[[], None], spread: Spread) -> None:
        super().bind(changed, lambda ids, source: None)

    async def announce(
        self,
        *,
        addresses: tuple[str, ...] | None = None,
        seat: int | None = None,
        run: str | None = None,
        grant: Grant | None = None,
    ) -> None:
        self._changed()  # the shared table knows the seat already

    def greeting(self) -> Collection[str]:
        return ()
