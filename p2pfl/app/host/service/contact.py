"""Stores the addresses of a run's other nodes, so that a restarted host finds them again."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import zip_longest
from pathlib import Path

from p2pfl.app.runs.run_folder import RunFolder, RunMark, unfinished
from p2pfl.errors import JournalError
from p2pfl.node.node import Node

__all__ = ["remembered", "remembering", "with_addresses"]

log = logging.getLogger("p2pfl.app")
_MAX_ADDRESSES = 16
_PAUSE_SECONDS = 1.0  # changes within this time are written together


def remembered(runs: Path, peer: str, name: str = "", peers: Collection[str] = ()) -> dict[str, str]:
    """The stored addresses of this node's last unfinished run that `peers`, the user's addresses, may mean.

    Each has the id of its node, or an empty text if that was not stored. They help if the node that gave
    us the course is gone.
    """
    begun = unfinished(runs, peer, name=name, peers=peers)
    return {} if begun is None else _stored(begun[1])


def _stored(mark: RunMark) -> dict[str, str]:
    return dict.fromkeys(mark.addresses, "") | dict(zip(mark.addresses, mark.owners, strict=False))


@contextmanager
def remembering(node: Node, mark: RunMark, folder: RunFolder) -> Iterator[None]:
    """Store the addresses of the other nodes whenever they change during the block."""
    task = asyncio.create_task(_remember(node, mark, folder))
    try:
        yield
    finally:
        task.cancel()


async def _remember(node: Node, mark: RunMark, folder: RunFolder) -> None:
    while True:
        current = with_addresses(node, mark)
        if [*_stored(current).items()] == [*_stored(mark).items()]:
            await node.change()
            await asyncio.sleep(_PAUSE_SECONDS)
        else:
            mark = current
            try:
                await asyncio.to_thread(folder.mark, mark)
            except JournalError as error:  # the run works without them
                log.warning("the addresses of other nodes cannot be stored: %s", error)


def with_addresses(node: Node, mark: RunMark) -> RunMark:
    """The mark with the addresses of the nodes that are known now.

    Former ones stay while there is room: a node that restarts before it has met anybody has nothing else to dial.
    """
    found = _addresses(node)
    known = {*found.values()} if mark.grant is not None else set()  # without a hub, a node knows only its neighbours
    former = [
        (address, owner) for address, owner in _stored(mark).items() if address not in found and owner not in known
    ]
    found = dict([*found.items(), *former][:_MAX_ADDRESSES])
    return replace(mark, addresses=tuple(found), owners=tuple(found.values()))


def _addresses(node: Node) -> dict[str, str]:
    """Choose addresses to store, each with its node's id: the first of each node, then the second of each, and so on.

    Linked nodes with a seat in our run come first. So no single node can fill the list.
    """
    linked = {peer.id for peer in node.peers}
    others = sorted(
        (member for member in node.members if member.id != node.id),
        key=lambda member: (node.members.seat_of(member.id) is None, member.id not in linked),
    )
    places = ([(place, member.id) for place in node.relay.places(member)] for member in others[:_MAX_ADDRESSES])
    chosen: dict[str, str] = {}
    for address, owner in (each for turn in zip_longest(*places) for each in turn if each is not None):
        if len(chosen) < _MAX_ADDRESSES:
            chosen.setdefault(address, owner)
    return chosen
