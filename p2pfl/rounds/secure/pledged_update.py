"""A client's update as the vector of a masked sum."""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, replace

from torch import Tensor

from p2pfl.errors import SessionOutdated
from p2pfl.node.node import Node
from p2pfl.offload import offload
from p2pfl.rounds.secure.cuts import CutWatch
from p2pfl.rounds.secure.session import (
    SecAggContext,
    SessionInput,
    blurred,
    blurred_with_norms,
    grid_of,
    narrow_grid_of,
)
from p2pfl.sums.encoding import Doubles, ScaledEncoding
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.misfits import fit_ranges
from p2pfl.sums.narrow_encoding import NarrowEncoding
from p2pfl.sums.protocols.ranges import Measurement
from p2pfl.sums.protocols.secagg_masks import EncodingPass
from p2pfl.sums.secagg import AggregationSession

__all__ = ["PledgedUpdate"]


@dataclass(slots=True, eq=False)
class PledgedUpdate:
    """An update as the vector of one session; see SecretVector."""

    node: Node
    context: SecAggContext
    session: AggregationSession
    given: SessionInput | None
    """None once its round is over."""
    cuts: CutWatch
    minimums: SiteMinimums
    reread: Callable[[], Awaitable[Tensor]] | None = None
    """Reads the update from the journal. If it is set, the update leaves the memory when it is encoded."""
    lasting: bytes = b""
    """The secret of the blur that all norms of this site share."""
    cover: float | None = None
    _extents: Doubles | None = None
    _seed: bytes = b""  # of the last blur

    async def extents(self) -> Doubles:
        if self._extents is None:
            given = await self._input()
            self._seed = self._seed or given.seed
            self._extents = await offload(self.context.work, self.context.extents, given)
        return self._extents

    async def measurement(self, members: Collection[str]) -> Measurement:
        extents = await self.extents()
        self._seed = hashlib.sha256(self._seed).digest()
        seed = self.context.blurs.seed(self.node.id, self.session, members, self._seed)
        way = self.context.way
        if isinstance(way, NarrowEncoding):
            return blurred_with_norms(way, extents, seed, self.lasting)
        assert isinstance(way, ScaledEncoding), "a sum with a public scale has no ranges"
        return blurred(way, extents, seed)

    async def encoding(self, ranges: bytes) -> EncodingPass:
        context, round = self.context, self.session.round
        given = await self._input()
        if isinstance(context.way, ScaledEncoding):
            grid = grid_of(context.way, ranges)
            self.cuts.clipping(self.node, round, grid, await self.extents())
            self.cuts.weight(self.node, round, grid, given.weight, self.minimums, self.cover)
        if isinstance(context.way, NarrowEncoding):
            await self._check_narrow(context.way, ranges, given)
        ranges, noise = fit_ranges(self.node, ranges, await self.extents(), given.seed)
        words = context.terms.ring.empty(context.size)
        if self.reread is not None and self.given is not None:
            self.given = replace(given, update=given.update.new_empty(0))
        steps = await offload(context.work, context.encoding, words, given, self.session, ranges)
        return EncodingPass(words, steps, noise=noise)

    async def _check_narrow(self, way: NarrowEncoding, ranges: bytes, given: SessionInput) -> None:
        grid = narrow_grid_of(way, ranges, self.session)
        if way.whole.clip:  # norms do not show the largest entry
            extents = await offload(self.context.work, way.whole.extents, given.addend)
            self.cuts.clipping(self.node, self.session.round, grid.rest, extents)
        self.cuts.weight(self.node, self.session.round, grid.rest, given.weight, self.minimums, self.cover)

    async def _input(self) -> SessionInput:
        if (given := self.given) is None:
            raise SessionOutdated("the round of this session is over")
        if self.reread is None or len(given.update):
            return given
        return replace(given, update=await self.reread())
