"""The checks of a site's training, which `GroupRounds` gives to the back end of any topology.

A back end only shows them the first weights, each update and each mean. Nothing is sent.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import partial

import numpy as np

from p2pfl.group.calls.outlier_news import OtherIsOutlier, OwnIsOutlier
from p2pfl.group.loop.accidents import AccidentCheck, JudgedMean, OwnSample
from p2pfl.group.loop.outlier_scale import OutlierScale
from p2pfl.group.loop.update_checks import VarianceCheck
from p2pfl.group.status.notices import ZeroUpdate
from p2pfl.node.node import Node
from p2pfl.offload import offload
from p2pfl.privacy.gate import Gate
from p2pfl.sums.trees.disclosures import DisclosureWatch
from p2pfl.sums.trees.layout import TreeBytes, TreeLayout, chunks_of
from p2pfl.sums.trees.values import TreeAddend

__all__ = ["TrainingChecks"]


class TrainingChecks:
    """Warns of the mistakes in one loop that no other site could see. Rounds count from 0."""

    def __init__(self, node: Node, gate: Gate, layout: TreeLayout) -> None:
        self._node = node
        self._gate = gate
        self._layout = layout
        self._has_told_of_zero = False
        self._disclosures = DisclosureWatch()
        self._trained: list[int]  # from `begin` on, like the next three
        self._variances: VarianceCheck
        self._scale: OutlierScale
        self._accidents: AccidentCheck

    def begin(self, statistics: Collection[int], variances: VarianceCheck, scale: OutlierScale) -> None:
        """Take what depends on the run. `statistics`: the numbers of the leaves that it treats as buffers."""
        self._trained = sorted(set(range(len(self._layout.leaves))) - set(statistics))
        self._variances = variances
        self._scale = scale
        self._accidents = AccidentCheck(self._layout, statistics, scale)

    async def check_update(self, own: TreeBytes, start: TreeBytes, round: int, *, relies_on_masks: bool) -> None:
        """Look at the trained model before it leaves."""
        self._variances.note_own(own)
        if not self._has_told_of_zero and self._is_unchanged(own, start):
            self._has_told_of_zero = True
            self._node.emit(ZeroUpdate(round, has_only_buffers=not self._trained))
        if relies_on_masks:
            await self._disclosures.check_rows(self._node, self._layout, own, start)

    def check_model(self, content: TreeBytes) -> None:
        """Look at the model that a round has given."""
        if (warning := self._variances.warning(content)) is not None:
            self._node.emit(warning)

    async def sample(self, own: TreeAddend, start: TreeBytes, fragment: int | None = None) -> OwnSample:
        """Keep enough of an update for `find_outlier`, since the mean will overwrite it."""
        return await offload(self._layout.numel, partial(self._accidents.own_sample, own, start, fragment))

    async def find_outlier(self, mean: JudgedMean, own: OwnSample | None) -> OwnIsOutlier | OtherIsOutlier | None:
        """The warning if one site's update has dominated a mean. `own`: None unless this site is in that mean."""
        warning = await offload(self._layout.numel, self._accidents.warning, mean, own)
        await self._scale.save()
        return warning

    def _is_unchanged(self, own: TreeBytes, start: TreeBytes) -> bool:
        """Whether all trained leaves are those of the global model. After a training, the first chunk tells.

        Statistics move in any forward pass, so they count only in a model that shares nothing else.
        """
        trained = self._trained or range(len(self._layout.leaves))
        pairs = ((self._layout.entries(own, at), self._layout.entries(start, at)) for at in trained)
        chunks = ((new[chunk], old[chunk]) for new, old in pairs for chunk in chunks_of(len(new)))
        return all(np.array_equal(*pair) for pair in chunks)
