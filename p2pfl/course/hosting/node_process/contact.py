"""Keeps the addresses of a course's other nodes in the mark of its run folder; see host/known_addresses.py."""

import asyncio
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from p2pfl.course.runs.run_folder import RunFolder, RunMark, unfinished
from p2pfl.host.known_addresses import addresses_to_keep, keep_addresses
from p2pfl.node.node import Node

__all__ = ["remembered", "remembering", "with_addresses"]


def remembered(runs: Path, peer: str, name: str = "", peers: Collection[str] = ()) -> dict[str, str]:
    """The stored addresses of this node's last unfinished run that `peers`, the user's addresses, may mean.

    Each has the id of its node, or an empty text if that was not stored. They help if the node that gave
    us the course is gone.
    """
    begun = unfinished(runs, peer, name=name, peers=peers)
    return {} if begun is None else _stored(begun[1])


@contextmanager
def remembering(node: Node, mark: RunMark, folder: RunFolder) -> Iterator[None]:
    """Store the addresses of the other nodes whenever they change during the block."""

    async def store(addresses: dict[str, str]) -> None:
        await asyncio.to_thread(folder.mark, _with(mark, addresses))

    task = asyncio.create_task(keep_addresses(node, _stored(mark), partial(_current, node, mark), store))
    try:
        yield
    finally:
        task.cancel()


def with_addresses(node: Node, mark: RunMark) -> RunMark:
    """The mark with the addresses of the nodes that are known now."""
    return _with(mark, _current(node, mark, _stored(mark)))


def _current(node: Node, mark: RunMark, former: Mapping[str, str]) -> dict[str, str]:
    has_hub = mark.grant is not None  # without one, a node knows only its neighbours
    return addresses_to_keep(node, node.members, former, replaces=has_hub)


def _stored(mark: RunMark) -> dict[str, str]:
    return dict.fromkeys(mark.addresses, "") | dict(zip(mark.addresses, mark.owners, strict=False))


def _with(mark: RunMark, addresses: Mapping[str, str]) -> RunMark:
    return replace(mark, addresses=tuple(addresses), owners=tuple(addresses.values()))
