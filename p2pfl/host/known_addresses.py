"""Remembers the addresses of a run's other nodes, so that a restarted host finds them again."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping
from itertools import zip_longest

from p2pfl.errors import JournalError
from p2pfl.node.credentials.records import Member
from p2pfl.node.node import Node

__all__ = ["addresses_to_keep", "dial_remembered", "keep_addresses"]

log = logging.getLogger("p2pfl.app")
_MAX_ADDRESSES = 16
_PAUSE_SECONDS = 1.0  # changes within this time are written together


def dial_remembered(node: Node, remembered: Mapping[str, str]) -> None:
    """Keep links to stored addresses. Each has the id of its node, or an empty text if that was not stored."""
    for address, owner in remembered.items():
        node.dialler.want_address(address, heard=True, owner=owner)


async def keep_addresses(
    node: Node,
    stored: Mapping[str, str],
    choose: Callable[[Mapping[str, str]], dict[str, str]],
    store: Callable[[dict[str, str]], Awaitable[None]],
) -> None:
    """Store addresses whenever they change, until this is cancelled. `choose`: gives them from the stored ones."""
    while True:
        current = choose(stored)
        if list(current.items()) == list(stored.items()):
            await node.change()
            await asyncio.sleep(_PAUSE_SECONDS)
            continue
        stored = current
        try:
            await store(current)
        except JournalError as error:  # the run works without them
            log.warning("the addresses of other nodes cannot be stored: %s", error)


def addresses_to_keep(
    node: Node, members: Iterable[Member], former: Mapping[str, str], *, replaces: bool
) -> dict[str, str]:
    """The addresses of these members, each with its node's id. `replaces`: whether a node's former ones are dropped.

    Other former ones stay while there is room: a node that restarts before it has met anybody has nothing else to dial.
    """
    found = _addresses(node, members)
    replaced = set(found.values()) if replaces else set()
    for address, owner in former.items():
        if owner not in replaced and len(found) < _MAX_ADDRESSES:
            found.setdefault(address, owner)
    return found


def _addresses(node: Node, members: Iterable[Member]) -> dict[str, str]:
    """Choose the first address of each node, then the second of each, and so on.

    Linked nodes with a seat in our run come first. So no single node can fill the list.
    """
    linked = {peer.id for peer in node.peers}
    others = sorted(
        (member for member in members if member.id != node.id),
        key=lambda member: (node.members.seat_of(member.id) is None, member.id not in linked),
    )
    places = ([(place, member.id) for place in node.relay.places(member)] for member in others[:_MAX_ADDRESSES])
    chosen: dict[str, str] = {}
    for address, owner in (each for turn in zip_longest(*places) for each in turn if each is not None):
        if len(chosen) < _MAX_ADDRESSES:
            chosen.setdefault(address, owner)
    return chosen
