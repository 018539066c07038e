"""The stages of a masked sum in a large group. The leader and the members of the sum notice no difference.

The list of keys and the closed sum are spread; see node/spread/. Sealed shares differ for each member, so their
owners also send them straight to their neighbours. A member puts its request to mask together from them, and uses it
only if it has the hash of the leader's own. Otherwise it fetches that one.
"""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any

from p2pfl.consensus.held_sums import HoldAndReveal, HoldingMember
from p2pfl.node.peer import Peer
from p2pfl.node.spread.grid import Runs, check_runs, numbers_in, runs_of
from p2pfl.node.spread.pieces import SpreadNotice
from p2pfl.node.spread.spreader import Spreader, tell_if_ready
from p2pfl.sums.masked.messages import Confirm, Confirmation, Mask, Masked, MeasuredShares, Seeds, Share, Shares
from p2pfl.wire.codec import encode
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = [
    "SealedShare",
    "ShortConfirm",
    "SpreadMask",
    "SpreadReveal",
    "SpreadShare",
    "SpreadSumMember",
    "spread_stage",
]

_MAX_SEALED_BYTES = 256


class SpreadShare(Request[Shares | MeasuredShares], tag="spread/share", reveals=Reveals.NOTHING, task="exchange keys"):
    """Stands for `Share`. The receiver also sends its sealed shares to its neighbours."""

    notice: SpreadNotice


class SealedShare(Message, tag="spread/sealed", reveals=Reveals.NOTHING):
    """The sender's shares of its seeds for the receiver, sealed as in `Shares`."""

    sealed: bytes


class SpreadMask(Request[Masked], tag="spread/mask", reveals=Reveals.RANGES, task="send a masked update"):
    """Stands for `Mask`. `rest` is that request without the sharers, and with only the leader's own sealed share."""

    notice: SpreadNotice
    sharers: Runs
    rest: Mask

    def __post_init__(self) -> None:
        check_runs(self.sharers)


class ShortConfirm(
    Request[Confirmation], tag="spread/confirm", reveals=Reveals.NOTHING, task="confirm who is in the sum"
):
    """`Confirm`, with a list that does not grow with the group."""

    session: str
    survivors: Runs

    def __post_init__(self) -> None:
        check_runs(self.survivors)


class SpreadReveal(Request[Seeds], tag="spread/reveal", reveals=Reveals.MASKED_SUM, task="help to unmask the sum"):
    """Stands for `HoldAndReveal`."""

    notice: SpreadNotice


@contextmanager
def spread_stage[ReplyT: Message](
    spreader: Spreader, requests: Mapping[Peer, Request[ReplyT]]
) -> Iterator[Mapping[Peer, Request[ReplyT]]]:
    """The requests to send for a stage of a sum. Wait for their answers within the block."""
    if not spreader.are_many(requests):
        yield requests
        return
    first = next(iter(requests.values()))
    short: dict[Peer, Request[Any]] = {}
    with ExitStack() as offers:
        if isinstance(first, Share | HoldAndReveal):
            peers = [peer for peer, request in requests.items() if request is first]
            for peer, notice in offers.enter_context(spreader.spread(first, peers)).items():
                short[peer] = SpreadShare(notice) if isinstance(first, Share) else SpreadReveal(notice)
        for peer, request in requests.items():
            if not peer.connected:  # the leader's own member, or one that may return later
                continue
            # Only `SpreadShare` makes the neighbours send their shares. Without them, each member would have to fetch.
            if isinstance(request, Mask) and spreader.has_spread(Share):
                notice = offers.enter_context(spreader.withhold(request, peer))
                own = {owner: sealed for owner, sealed in request.sealed.items() if owner == peer.node.id}
                short[peer] = SpreadMask(notice, runs_of(request.sharers), replace(request, sharers=[], sealed=own))
            elif isinstance(request, Confirm) and not request.is_early:
                short[peer] = ShortConfirm(request.session, runs_of(request.survivors))
        yield {**requests, **short}


class SpreadSumMember:
    """The role that turns these requests back into those that a member answers."""

    accompanies = True  # another role ends the node

    def __init__(self, spreader: Spreader, member: HoldingMember) -> None:
        self._spreader = spreader
        self._member = member
        self._listed: list[str] = []  # the ids in the last list of keys
        self._neighbours: frozenset[str] = frozenset()
        self._sealed: dict[str, bytes] = {}  # the last share of each member, by id

    @classmethod
    def beside(cls, role: object, spreader: Spreader) -> SpreadSumMember | None:
        """The one that a role needs; None unless it takes part in masked sums among peers."""
        return cls(spreader, role) if isinstance(role, HoldingMember) else None

    @SpreadShare.handler
    async def share(self, request: SpreadShare, peer: Peer) -> Shares | MeasuredShares:
        share = await self._spreader.gather(Share, request.notice, peer)
        shares = await self._member.answer(share, peer)
        self._listed = [member for member, _, _ in share.adverts]
        self._neighbours = frozenset(shares.sealed)
        self._sealed = {owner: sealed for owner, sealed in self._sealed.items() if owner in self._neighbours}
        for neighbour in peer.node.peers:
            if neighbour.id in shares.sealed and neighbour is not peer:
                tell_if_ready(neighbour, encode(SealedShare(shares.sealed[neighbour.id])))
        return shares

    @SealedShare.handler
    def keep_sealed(self, share: SealedShare, peer: Peer) -> None:
        if peer.seat is not None and len(share.sealed) <= _MAX_SEALED_BYTES:
            self._sealed[peer.id] = share.sealed

    @SpreadMask.handler
    async def mask(self, request: SpreadMask, peer: Peer) -> Masked:
        sharers = numbers_in(request.sharers)
        owners = (self._listed[number] for number in sharers if number < len(self._listed))
        known = self._sealed | request.rest.sealed
        sealed = {owner: known[owner] for owner in owners if owner in self._neighbours and owner in known}
        guess = replace(request.rest, sharers=sharers, sealed=sealed)
        return await self._member.answer(await self._spreader.gather(Mask, request.notice, peer, guess), peer)

    @ShortConfirm.handler
    async def confirm(self, request: ShortConfirm, peer: Peer) -> Confirmation:
        return await self._member.answer(Confirm(request.session, numbers_in(request.survivors)), peer)

    @SpreadReveal.handler
    async def reveal(self, request: SpreadReveal, peer: Peer) -> Seeds:
        return await self._member.answer(await self._spreader.gather(HoldAndReveal, request.notice, peer), peer)
