"""Joins a course that other nodes have begun: asks a peer for the course, and the first node for a seat.

Nothing here needs torch.
"""

from __future__ import annotations

import asyncio
import hashlib
import re
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, TypeVar

import msgspec
import orjson

from p2pfl.app.host.added_settings import portable
from p2pfl.app.host.inquiry import FetchDraft
from p2pfl.app.host.registrar import CourseText, FetchCourse, Join
from p2pfl.errors import ConfigError, CourseError, LinkClosed, LinkError, RemoteError, RemoteUnready
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.records import Grant
from p2pfl.text import plain
from p2pfl.wire.message import Message, Request

__all__ = [
    "OwnSeat",
    "agreed_hash",
    "ask_registrar",
    "check_names",
    "differences",
    "fetch_course",
    "fetch_from_hub",
    "is_local_source",
    "short_name",
    "take_seat",
]

AnswerT = TypeVar("AnswerT", bound=Message)

_CHECKPOINTS = "checkpoint_seconds"
_HEAD_START_SECONDS = 3.0  # for the peers that the user has named, before others may offer the run that was begun
_NAME = re.compile(r"[a-z0-9-]{1,64}", re.ASCII)


def agreed_hash(course: Mapping[str, Any]) -> str:
    """The hash of a course, given as nested tables: 32 hex digits that must be equal on all nodes.

    The hash leaves out tables that only matter in simulation, the paths of local files, and the time between
    checkpoints. It treats "auto" in `data.standardise` like `false`, because the first host decides this.
    """
    course = portable(course)
    agreed = {name: table for name, table in course.items() if name not in ("network", "devices", "availability")}
    if "model" in agreed:
        agreed["model"] = {name: value for name, value in agreed["model"].items() if name != "start"}
    if "train" in agreed:
        agreed["train"] = {name: value for name, value in agreed["train"].items() if name != _CHECKPOINTS}
    if agreed.get("nodes"):
        agreed["nodes"] = {
            seats: {**table, "train": train}
            for seats, table in agreed["nodes"].items()
            if (train := {name: value for name, value in table["train"].items() if name != _CHECKPOINTS})
        }
    agreed["data"] = {**agreed["data"], "standardise": agreed["data"].get("standardise") is True}
    if is_local_source(agreed["data"]["source"]):
        agreed["data"]["source"] = "local files"
    encoded = msgspec.json.encode(agreed, order="sorted")
    return hashlib.blake2b(encoded, digest_size=16, person=b"p2pfl-course").hexdigest()


def is_local_source(source: str) -> bool:
    """Whether `data.source` is a path or a function, which each host names for itself."""
    return any(mark in source for mark in "/.{:")


def short_name(algorithm: str) -> str:
    """The name of an algorithm for a file's name. Of an import path, this is the part after the colon.

    >>> short_name("gossip-diloco"), short_name("./mine.py:My_Algorithm")
    ('gossip-diloco', 'my-algorithm')
    """
    return re.sub(r"[^a-z0-9]+", "-", algorithm.rpartition(":")[2].lower()).strip("-")[:64] or "own"


def check_names(run: str, course: str) -> None:
    """Raise CourseError if a peer's run or course has an invalid name. Files get these names; see `short_name`."""
    known = short_name(course) if ":" in course and course.isprintable() else course
    for what, name in (("run", run), ("course", known)):
        if not _NAME.fullmatch(name):
            raise CourseError(f"the name of the peer's {what} is invalid; install the same p2pfl on both hosts")


def differences(course: Mapping[str, Any], usual: Mapping[str, Any]) -> str:
    """List the settings of a course that differ from `usual`, both given as nested tables. Skips names not in `usual`.

    >>> differences({"train": {"lr": 0.5, "epochs": 1}, "seed": 7}, {"train": {"lr": 0.1, "epochs": 1}})
    'train.lr=0.5'
    """
    return " ".join(_differences(course, usual, ""))


def _differences(given: Mapping[str, Any], usual: Mapping[str, Any], where: str) -> Iterator[str]:
    for name in (name for name in given if name in usual):
        value, other = given[name], usual[name]
        if value and other and isinstance(value, Mapping) and isinstance(other, Mapping):
            yield from _differences(value, other, f"{where}{name}.")
        elif value != other and (value, other) != (False, "auto"):  # the first host has replaced "auto" by `false`
            yield f"{where}{name}={orjson.dumps(value).decode()}"  # a peer wrote it: no control characters


async def fetch_course(
    node: Node,
    say: Callable[[str], None],
    named: Collection[str] | None = None,
    begun: tuple[str, str] | None = None,
    *,
    drafts: bool = False,
) -> CourseText:
    """Ask the linked peers for the course until one sends it. `say` prints a line if a peer does not.

    `drafts`: also accept the draft of a course whose first host waits for a description of data.

    Only peers at the addresses `named` may choose the course, by default those at all addresses that the node was
    given. Any peer may send the course of the run that this host has `begun`, given by its name and the hash of its
    course.
    """
    refusals: dict[str, str] = {}  # the last one of each peer, which is printed once
    clock = asyncio.get_running_loop().time
    others_at = clock() + _HEAD_START_SECONDS
    with node.waiting("a peer that was named by its address and has the course"):
        while True:
            looked = node.changes
            chosen = {peer for address, peer in node.dialler.answered.items() if named is None or address in named}
            early = begun is not None and clock() < others_at
            for peer in sorted(node.peers, key=lambda peer: peer.id not in chosen):
                if peer.id not in chosen and (begun is None or early):
                    continue
                try:
                    course = await _asked(peer, drafts=drafts)
                except (RemoteError, LinkError) as error:
                    if (refusal := _refusal(peer, error)) != refusals.get(peer.id):
                        refusals[peer.id] = refusal
                        say(refusal)
                    continue
                if peer.id in chosen or begun == (course.run, course.hash):
                    return course
            with suppress(TimeoutError):
                async with asyncio.timeout_at(others_at if early else None):
                    await node.change(looked)


def _refusal(peer: Peer, error: Exception) -> str:
    if isinstance(error, RemoteUnready):
        return f"{peer.name} is still starting; this node asks it for the course again"
    return f"{peer.name} cannot send the course: {error}; this node keeps asking its peers"


async def _asked(peer: Peer, *, drafts: bool) -> CourseText:
    try:
        return await peer.ask(FetchCourse(placeholders=True))
    except RemoteUnready as unready:
        if drafts:
            with suppress(RemoteError):
                return await peer.ask(FetchDraft(placeholders=True))
        raise unready from None


class OwnSeat(NamedTuple):
    """The seat of this host in a run, and the signed grant that proves it to others; see RunMark."""

    seat: int
    grant: Grant | None


async def ask_registrar(node: Node, registrar: str, request: Request[AnswerT]) -> AnswerT:
    """Send a request to the node that began the run, whose peer id is `registrar`. Retries while that node restarts.

    Raises LinkClosed if the node says goodbye.
    """
    return await _answer_of(node, registrar, lambda peer: peer.ask(request))


async def fetch_from_hub(node: Node, registrar: str, *, drafts: bool = False) -> CourseText:
    """Ask the node that began the run for the course, or for its draft; see `ask_registrar`."""
    return await _answer_of(node, registrar, partial(_asked, drafts=drafts))


async def _answer_of(node: Node, registrar: str, ask: Callable[[Peer], Awaitable[AnswerT]]) -> AnswerT:
    while True:
        peer, looked = await _linked(node, registrar), node.changes
        try:
            return await ask(peer)
        except LinkClosed:
            raise
        except LinkError:
            continue  # asking twice is safe: a node gets the same seat again
        except RemoteUnready:
            await node.change(looked)  # it announces its seat as soon as it can give seats to others


async def take_seat(node: Node, registrar: str, run: str, wish: Join) -> OwnSeat:
    """Get a seat in a run from the node with the peer id `registrar`.

    Raises ConfigError if it refuses, CourseError if its grant has no valid signature, LinkClosed if it says goodbye.
    """
    seated = await ask_registrar(node, registrar, wish)
    if seated.seat is None:
        raise ConfigError(plain(seated.refusal))
    grant, signer = seated.grant, node.transport.signer
    if grant is not None and signer is not None:
        given = grant.registrar == registrar and grant.gives(run, seated.seat, node.id, signer.verifies)
        if not given:
            unsigned = f"{node.peer(registrar).label} gave seat {seated.seat} without a valid signature"
            raise CourseError(f"{unsigned}; install the same p2pfl on both hosts")
    return OwnSeat(seated.seat, grant)


async def _linked(node: Node, peer_id: str) -> Peer:
    with node.waiting(f"a link to {peer_id[:10]}, which began this run and gives the seats"):
        while not node.peer(peer_id).connected:
            if (member := node.members.get(peer_id)) is not None:
                node.dialler.want_peer(member)  # only this id counts; any node can claim the seat
            await node.change()
    return node.peer(peer_id)
