"""Hands the chain of voters to a member that has missed rounds, in pages that fit into a message."""

import asyncio
from collections.abc import Awaitable, Callable

import msgspec

from p2pfl.consensus.voter_chain import VoterChain, VoterChange
from p2pfl.errors import LinkClosed, RemoteProtocolError
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["ShowVoters", "VotersShown", "fetch_chain", "page_of"]

_PAGE_BYTES = 100_000  # a page ends with the change that exceeds this
_MOST_PAGES = 1000
_ANSWER_SECONDS = 10.0  # the asker answers no vote meanwhile


class VotersShown(Message, reveals=Reveals.DIGESTS):
    """The answer to ShowVoters: a part of the sender's chain, and whether later changes follow."""

    chain: VoterChain
    has_more: bool


class ShowVoters(Request[VotersShown], reveals=Reveals.NOTHING, task="show who has voted"):
    """Asks for the certificates at which the voters have changed, from this round on."""

    round: int


def page_of(chain: VoterChain, request: ShowVoters) -> VotersShown:
    """The answer from this chain."""
    wanted = [change for change in chain.changes if change.round >= request.round]
    page: list[VoterChange] = []
    size = 0
    while len(page) < len(wanted) and size < _PAGE_BYTES:
        page.append(wanted[len(page)])
        size += len(msgspec.json.encode(page[-1]))
    return VotersShown(VoterChain(tuple(page), chain.since), len(page) < len(wanted))


async def fetch_chain(ask: Callable[[ShowVoters], Awaitable[VotersShown]], round: int) -> VoterChain:
    """A member's chain from this round on, which is not checked yet. Raises a P2pflError."""
    changes: list[VoterChange] = []
    for _ in range(_MOST_PAGES):
        try:
            async with asyncio.timeout(_ANSWER_SECONDS):
                shown = await ask(ShowVoters(changes[-1].round + 1 if changes else round))
        except TimeoutError:
            raise LinkClosed("a site has not shown in time who has voted") from None
        changes += shown.chain.changes
        if not shown.has_more:
            return VoterChain(tuple(changes), shown.chain.since)
    raise RemoteProtocolError("received a chain of voters without an end")
