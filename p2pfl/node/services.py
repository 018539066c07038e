"""The interface of a node for its own parts, such as dialling, relaying and waiting."""

from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from p2pfl.link.base import Link, Transport
    from p2pfl.node.events import Event
    from p2pfl.node.flow.home import Home
    from p2pfl.node.membership import Membership
    from p2pfl.node.peer import Peer
    from p2pfl.node.run_links import RunLinks
    from p2pfl.node.settings import NodeSettings

__all__ = ["Guard", "Routes", "Services"]


class Routes(Protocol):
    """Makes links to peers, directly or through relays; see Relay."""

    @property
    def dedicated(self) -> list[Peer]: ...
    def ways(self, peer_id: str) -> list[str]:
        """Relayed addresses of a peer."""

    async def dial(self, address: str, expect: str | None = None, *, heard: bool = False) -> Link:
        """Link to the peer at an address. `heard`: the address came from a peer, not from the user."""

    def superfluous(self, link: Link) -> bool:
        """Whether a link is relayed although there is a direct one."""


class Guard(Protocol):
    """Keeps removed and uninvited sites away from a node; see AccessGuard."""

    def bars(self, peer_id: str) -> str:
        """The reason why no link to this id is made; empty if there is none."""

    def turns_away(self, link: Link) -> bool:
        """Whether a new link is refused. The guard then closes it."""

    def linked(self, peer: Peer) -> None:
        """Greet a peer that has a new link."""


class Services(Protocol):
    """The functions of a node that its parts use. `Node` describes each of them."""

    id: str
    settings: NodeSettings
    transport: Transport
    members: Membership
    home: Home
    relations: int
    runs: RunLinks

    @property
    def relay(self) -> Routes: ...
    @property
    def addresses(self) -> tuple[str, ...]: ...
    @property
    def peers(self) -> list[Peer]: ...
    def peer(self, peer_id: str) -> Peer: ...
    def accept(self, link: Link) -> None: ...
    def hang_up(self, link: Link) -> None: ...
    def emit(self, event: Event) -> None: ...
    def spawn(self, work: Coroutine[Any, Any, None]) -> object: ...
    def notify_change(self) -> None: ...
    @property
    def changes(self) -> int: ...
    async def change(self, since: int | None = None) -> None: ...
    @property
    def watch_waits(self) -> Callable[[], None]: ...
