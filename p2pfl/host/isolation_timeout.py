"""Stops a node with exit code 75 after too long without any peer, so that a service manager can react."""

import asyncio

from p2pfl.errors import PeersLost
from p2pfl.node.events import PeerJoined, PeerLost, RoundEnded
from p2pfl.node.node import Node

__all__ = ["isolated"]


async def isolated(node: Node, seconds: float, *, resuming: bool) -> PeersLost | None:
    """Wait until the node has had no link, and no round has ended, for `seconds`; 0: never. See `interrupted_by`.

    The time starts after the first link has been lost. If this node is `resuming`, it starts at once.
    """
    if not seconds:
        return None
    try:
        async with asyncio.timeout(seconds if resuming and not node.peers else None) as limit:
            with node.events() as events:
                async for event in events:
                    goes_on = isinstance(event, RoundEnded) and limit.when() is not None
                    if isinstance(event, PeerJoined):
                        limit.reschedule(None)
                    elif (goes_on or isinstance(event, PeerLost)) and not node.peers:
                        limit.reschedule(asyncio.get_running_loop().time() + seconds)
    except TimeoutError:
        return PeersLost(
            f"this node had no link to any node of the course for {seconds:g} s; committed rounds are safe: start this "
            "command again when the other nodes are back"
        )
    return None
