"""Gives a node its transport, and the identity of its folder."""

from typing import TYPE_CHECKING, Any, cast

from p2pfl.errors import require
from p2pfl.link.base import Simulated, Transport

if TYPE_CHECKING:
    from p2pfl.node.credentials.security import FolderIdentity

__all__ = ["own_transport"]


def own_transport(given: Transport | None, **securing: Any) -> tuple[Transport, FolderIdentity | None]:
    """The given transport or else WebSockets, and the identity that the node must lock. Raises ConfigError."""
    folder = securing["folder"]
    if given is not None:
        _refuse_settings(given, securing)
        if folder is None:
            return given, None
    from p2pfl.node.credentials.security import FolderIdentity, LinkSecurity  # noqa: PLC0415 - loads nacl

    if given is not None:
        # A network's seed never decides this identity, since the folder could later be used on a real host.
        own = FolderIdentity(folder)
        return cast("Simulated", given).with_identity(own.identity), own
    security = LinkSecurity.of(**securing)
    own = FolderIdentity(folder)
    return security.transport(own.identity), own


def _refuse_settings(given: Transport, securing: dict[str, Any]) -> None:
    """A given transport is set up already. Only a simulated one can still take the identity of a folder."""
    is_simulated = getattr(given, "in_process", False)
    for argument, value in securing.items():
        is_taken = value is None or (is_simulated and argument == "folder")
        require(is_taken, f"{argument} sets up a transport, and one is given; leave out one of the two")
