"""Joins a course that other nodes have begun: asks a peer for the course, and the hub for a seat.

Nothing here needs torch.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from functools import partial
from typing import NamedTuple, TypeVar

from p2pfl.app.host.inquiry import FetchDraft, OfferData
from p2pfl.app.host.registrar import CourseText, FetchCourse, Join
from p2pfl.data.schema import DataSchema
from p2pfl.errors import ConfigError, CourseError, LinkClosed, LinkError, RemoteError, RemoteUnready, RunReplaced
from p2pfl.node.naming import called
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.records import Grant
from p2pfl.text import plain
from p2pfl.wire.message import Message, Request

__all__ = ["OwnSeat", "ask_registrar", "fetch_course", "fetch_from_hub", "offer_data", "take_seat"]

AnswerT = TypeVar("AnswerT", bound=Message)

_HEAD_START_SECONDS = 3.0  # for the peers that the user has named, before others may offer the run that was begun
_PAUSE_SECONDS = 1.0


async def fetch_course(
    node: Node,
    say: Callable[[str], None],
    named: Collection[str] | None = None,
    begun: tuple[str, str] | None = None,
    *,
    drafts: bool = False,
    over: Collection[str] = (),
    check: Callable[[CourseText, str], None] = lambda course, sender: None,
) -> CourseText:
    """Ask the linked peers for the course until one sends it. `say` prints a line if a peer does not.

    `drafts`: also accept the draft of a course whose hub waits for a description of data. A draft that has the outline
    of the data is always accepted. `over`: runs that this node has finished, but a slower hub may still offer.

    Only peers at the addresses `named` may choose the course, by default those at all addresses that the node was
    given. Any peer may send the course of the run that this host has `begun`, given by its name and the hash of its
    course. `check` raises CourseError for an unfit course. That error is passed on once all `named` have sent one.
    """
    refusals: dict[str, str] = {}  # the last one of each peer, which is printed once
    unfit: set[str] = set()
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
                    if course.run not in over and (peer.id in chosen or begun == (course.run, course.hash)):
                        check(course, peer.id)
                        return course
                except (RemoteError, LinkError, CourseError) as error:
                    if isinstance(error, CourseError):
                        unfit.add(peer.id)
                        if all(node.dialler.answered.get(address) in unfit for address in named or ()):
                            raise
                    if (refusal := _refusal(peer, error)) != refusals.get(peer.id):
                        refusals[peer.id] = refusal
                        say(refusal)
            with suppress(TimeoutError):
                async with asyncio.timeout_at(others_at if early else None):
                    await node.change(looked)


def _refusal(peer: Peer, error: Exception) -> str:
    name = called(peer.id, peer.node.members) or "a peer"
    if isinstance(error, RemoteUnready):
        return f"{name} is still starting; this node asks it for the course again"
    return f"{name} cannot send the course: {error}; this node keeps asking its peers"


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


async def offer_data(node: Node, draft: CourseText, kind: DataSchema | None) -> CourseText:
    """Offer data for the joint preparation, and wait for the hub's complete course. `kind`: see OfferData.

    Raises RunReplaced if the hub has begun another run, and RemoteError if it refuses.
    """
    with node.waiting("the other sites, to prepare the data together"):
        while (course := await _offered(node, draft, kind)).draft and course.run == draft.run:
            with suppress(TimeoutError):  # the hub stops, and may come back
                async with asyncio.timeout(_PAUSE_SECONDS):
                    await node.change()  # raises if this node is the one that stops
    if course.draft or (course.run, course.hash) != (draft.run, draft.hash):
        raise RunReplaced("the hub has begun another run")
    return course


async def _offered(node: Node, draft: CourseText, kind: DataSchema | None) -> CourseText:
    """The hub's answer to an offer; the draft itself if the hub has stopped."""
    with suppress(LinkClosed):
        try:
            return await ask_registrar(node, draft.registrar, OfferData(kind))
        except RemoteError:  # a restarted hub may be past this step, or have another run
            course = await fetch_from_hub(node, draft.registrar, drafts=True)
            if course.draft and course.run == draft.run:
                raise
            return course
    return draft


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
