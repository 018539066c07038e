"""Clients that split their updates into shares, one for each other client. The server only gets sums of shares."""

import asyncio

from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.rounds.secure.masked_client import PledgedTrainer
from p2pfl.rounds.secure.shares_server import AddShares, Split, SplitShares, agreed, packed
from p2pfl.sums.masked.member import SessionPledge
from p2pfl.sums.masked.messages import Masked, MaskedExtents, MeasureExtents
from p2pfl.sums.protocols.additive import Splitter
from p2pfl.sums.protocols.threshold_shares import Sharer
from p2pfl.sums.secagg import AdvertisedKeys, SessionStage
from p2pfl.sums.vectors import digest, tensors_of
from p2pfl.system.offload import unhurried

__all__ = ["AdditiveTrainer", "ThresholdTrainer"]


class AdditiveTrainer(PledgedTrainer[Splitter]):
    """A client that splits its update into shares."""

    client_type = Splitter

    async def run(self, node: Node) -> None:
        node.agree(*agreed(self._secrecy.size, self._secrecy.terms.ring))  # raises if the host lacks the memory
        await super().run(node)

    async def _joined(self, request: MeasureExtents | Split, peer: Peer) -> SessionPledge[Splitter]:
        """The pledge for a request. Accepts its list, unless an earlier stage has brought one."""
        pledge = await self._listed(peer, request.session, [member for member, _, _ in request.adverts])
        with self._watched(peer.node, pledge.round):
            if pledge.client.stage == SessionStage.ADVERTISED:
                pledge.client.join([AdvertisedKeys(*each) for each in request.adverts], request.threshold)
                self._enter_list(peer.node, pledge)
            await pledge.client.store_list()  # in each stage, since a repeated request may overtake the first write
            self._still(pledge)
        return pledge

    @MeasureExtents.handler
    async def measure_extents(self, request: MeasureExtents, peer: Peer) -> MaskedExtents:
        if self._finds_ranges:
            await self._joined(request, peer)
        return await super().measure_extents(request, peer)

    @Split.handler
    async def split(self, request: Split, peer: Peer) -> SplitShares:
        pledge = await self._joined(request, peer)
        with self._watched(peer.node, pledge.round):
            pledge.client.fix_ranges(request.ranges)
            sealed: list[memoryview] = []
            pledge.vector.cover = request.cover
            encoding = await pledge.vector.encoding(request.ranges)
            peer.node.agree(*agreed(len(encoding.words), self._secrecy.terms.ring))
            for share in pledge.client.splitting(await encoding.finished()):
                if share:
                    sealed.append(memoryview(share))
                await asyncio.sleep(0)
            await self._give(pledge)
            self._still(pledge)
        return SplitShares(packed(sealed))

    @AddShares.handler
    async def add(self, request: AddShares, peer: Peer) -> Masked:
        pledge = self._asked(peer, request.session)
        with self._watched(peer.node, pledge.round):
            await unhurried(pledge.client.adding(request.sealed.buffers, request.dealers))
            words = self._still(pledge).total()
            found = await digest(words)
            await self._pledges.reveal(pledge.basis, request.session)
            self._still(pledge)
        return Masked(tensors_of(words), pledge.client.sign(found))


class ThresholdTrainer(AdditiveTrainer):
    """A client whose shares still add up if some clients are lost."""

    client_type = Sharer
