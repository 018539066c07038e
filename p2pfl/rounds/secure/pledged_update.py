"""A client's update as the vector of a masked sum."""

import hashlib
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, replace

from torch import Tensor

from p2pfl.errors import AggregationAborted, PolicyError, SessionOutdated
from p2pfl.journal.journal import Journal
from p2pfl.node.node import Node
from p2pfl.rounds.script_hooks import script_of
from p2pfl.rounds.secure.cuts import CutWatch, admit_update
from p2pfl.rounds.secure.session import SecAggContext, SessionInput
from p2pfl.rounds.server.update_cache import UPDATE
from p2pfl.sums.encoding import Doubles
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.misfits import fit_ranges
from p2pfl.sums.protocols.ranges import Measurement
from p2pfl.sums.protocols.secagg_masks import EncodingPass
from p2pfl.sums.secagg import AggregationSession
from p2pfl.sums.trees.updates import UpdateEncoding
from p2pfl.system.offload import offload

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
    journal: Journal | None = None
    reread: Callable[[], Awaitable[Tensor]] | None = None
    """Reads the update from the journal. If it is set, the update leaves the memory when it is encoded."""
    lasting: bytes = b""
    """The secret of the blur that all norms of this site share."""
    cover: float | None = None
    _extents: Doubles | None = None
    _seed: bytes = b""  # of the last blur

    async def measurement(self, members: Collection[str]) -> Measurement:
        way = self.context.way
        assert isinstance(way, UpdateEncoding), "a sum with a public scale has no ranges"
        given = await self._input()
        self._seed = hashlib.sha256(self._seed or given.seed).digest()
        seed = self.context.blurs.seed(self.node.id, self.session, members, self._seed)
        measured = await offload(self.context.work, way.measurement, given.addend, seed, self.lasting)
        self._extents = measured.extents
        return measured

    async def encoding(self, ranges: bytes) -> EncodingPass:
        context, way, round = self.context, self.context.way, self.session.round
        given = await self._input()
        words = context.terms.ring.empty(context.size_for(ranges))
        clipped, noise = 0.0, b""
        if isinstance(way, UpdateEncoding):
            if self._extents is None:
                raise AggregationAborted("the ranges of the sum were found without this site")
            admit_update(self.node, self.minimums, given.weight, self.cover)
            clipped, excess = await offload(context.work if way.clip else 0, way.clipping, given.addend, ranges)
            self.cuts.clipping(self.node, round, way.clip, excess)
            await self._check_share(given.weight, way.total_weight(ranges))
            ranges, noise = fit_ranges(self.node, ranges, self._extents, given.seed)
        if self.reread is not None and self.given is not None:
            self.given = replace(given, update=given.update.new_empty(0))
        steps = await offload(context.work, context.encoding, words, given, self.session, ranges, clipped)
        return EncodingPass(words, steps, noise=noise)

    async def _check_share(self, weight: float, total: float) -> None:
        """Withdraw a weight that dominates, if the site's rules forbid it. Raises AggregationAborted."""
        script = script_of(self.node)
        try:
            script.check_share(weight / max(total, weight), self.minimums)
        except PolicyError as error:
            if self.journal is not None:  # or a mended site would offer the saved update, with its old weight
                await self.journal.drop(UPDATE)
            script.refuse(error)
            raise AggregationAborted("this site has withdrawn its update") from None  # the leader is not told why
        if not script.traits.has_free_weights:
            self.cuts.weight(self.node, self.session.round, total, weight)

    async def _input(self) -> SessionInput:
        if (given := self.given) is None:
            raise SessionOutdated("the round of this session is over")
        if self.reread is None or len(given.update):
            return given
        return replace(given, update=await self.reread())
