"""Compares the source files of a course's own code between hosts.

Code never travels, so each host has its own copy of a user's model, algorithm or training function. If a copy differs,
the hosts compute different things, and nobody would know why their models differ.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from p2pfl.course.config import Config
from p2pfl.course.permission import bare_reaches, reaches
from p2pfl.errors import LinkError, RemoteError
from p2pfl.learn.import_path import source_hash
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["FetchSources", "SourceServer", "Sources", "common_code", "different_sources", "sources_of"]

_PATIENCE_SECONDS = 10.0


class Sources(Message, reveals=Reveals.SOURCES):
    """The hashes of this host's source files, by the part of an import path before the colon."""

    hashes: dict[str, str]


class FetchSources(Request[Sources], reveals=Reveals.NOTHING):
    """Send me the hashes of your source files for this course."""


class SourceServer:
    """Sends the hashes of this host's source files to nodes that ask for them."""

    def __init__(self, hashes: Mapping[str, str]) -> None:
        self._sources = Sources(dict(hashes))

    @FetchSources.handler
    async def fetch(self, request: FetchSources, peer: Peer) -> Sources:
        return self._sources


def common_code(config: Config[Any], *, is_bare: bool = False) -> list[str]:
    """The import paths in a course that all hosts use. A function that loads data is each host's own.

    `is_bare`: only those of a host with an external model. Its user has not allowed the others, so it opens none.
    """
    found = bare_reaches(config) if is_bare else reaches(config)
    return [reach.value for reach in found if reach.is_code and not reach.is_source]


def sources_of(config: Config[Any], *, is_bare: bool = False) -> dict[str, str]:
    """The hashes of the source files of `common_code`, by the part of an import path before the colon."""
    names = dict.fromkeys(path.rpartition(":")[0] for path in common_code(config, is_bare=is_bare))
    return {name: found for name in names if (found := source_hash(name))}


async def different_sources(node: Node, first: str, ours: Mapping[str, str]) -> list[str]:
    """The source files in `ours` that differ from those of the node with the peer id `first`, usually the hub.

    Empty if that node cannot tell, because it is not linked.
    """
    if not ours or not node.peer(first).connected:
        return []
    with suppress(RemoteError, LinkError, TimeoutError):
        async with asyncio.timeout(_PATIENCE_SECONDS):
            theirs = (await node.peer(first).ask(FetchSources())).hashes
        return [name for name, found in ours.items() if theirs.get(name, found) != found]
    return []
