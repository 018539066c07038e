"""The checks of a site's training, which are the same in every topology.

A back end builds them from the first weights, and shows them each update and each mean. Nothing is sent.
"""

from collections.abc import Collection
from functools import partial

import numpy as np

from p2pfl.node.node import Node
from p2pfl.script.stop_checks.interface import Stops
from p2pfl.script.stop_checks.large_update import LargeUpdateCheck, MeanShare
from p2pfl.script.stop_checks.mixed_masks import MaskCheck
from p2pfl.script.stop_checks.negative_variance import VarianceCheck
from p2pfl.script.stop_checks.own_weights import OwnWeightsCheck
from p2pfl.script.stop_checks.untrained_model import UntrainedCheck
from p2pfl.script.stop_checks.watching.load_watch import TrainingFacts
from p2pfl.sums.trees.layout import TreeBytes, TreeLayout, chunks_of

__all__ = ["TrainingChecks"]


class TrainingChecks:
    """Finds the mistakes in one loop that no other site could see. Rounds count from 0."""

    def __init__(
        self,
        node: Node,
        stops: Stops,
        layout: TreeLayout,
        statistics: Collection[int],
        variances: VarianceCheck,
        *,
        is_endless: bool,
    ) -> None:
        """`statistics`: the numbers of the leaves that the run treats as buffers."""
        self._node = node
        self._is_endless = is_endless
        self._stops = stops
        self._layout = layout
        self._training = TrainingFacts()
        self._trained = sorted(set(range(len(self._layout.leaves))) - set(statistics))
        self._own_weights = OwnWeightsCheck(self._stops, self._layout, self._trained)
        self._untrained = UntrainedCheck(self._stops, has_parameters=bool(self._trained))
        self._variances = variances
        self._masks = MaskCheck(self._stops, self._layout, statistics)
        self._large = LargeUpdateCheck(self._stops, self._layout, statistics, is_endless=self._is_endless)

    def note_training(self, facts: TrainingFacts) -> None:
        """They count only if an update follows. A site that sends nothing may train what it likes."""
        self._training = facts

    async def check_update(self, own: TreeBytes, start: TreeBytes, round: int, *, skips_outliers: bool = False) -> None:
        """Look at the trained model before it leaves. Raises PolicyError."""
        self._own_weights.check(self._training, own, start, round)
        note = self._untrained.check(self._training, partial(self.is_unchanged, own, start), round)
        if note is not None:
            self._node.emit(note)
        # Such a site sits the round out instead, and an endless loop has looked before it has chosen the weight.
        if not (skips_outliers or self._is_endless):
            self.check_size(own, start, round)
        self._masks.check_update(own, start)
        self._variances.note_own(own)

    def check_size(self, own: TreeBytes, start: TreeBytes, round: int) -> bool:
        """See `LargeUpdateCheck.check_update`."""
        return self._large.check_update(own, start, round, has_diverged=self._training.has_diverged)

    def check_model(self, content: TreeBytes) -> None:
        """Look at the model that a round has given. Raises PolicyError."""
        self._masks.check_mean(content)
        if (note := self._variances.check(content, self._stops)) is not None:
            self._node.emit(note)

    def check_share(self, content: TreeBytes, own: MeanShare) -> None:
        """Look at a model that has come from the last update and its start. Raises PolicyError."""
        self._large.check_mean(content, own)

    def is_unchanged(self, own: TreeBytes, start: TreeBytes) -> bool:
        """Whether all trained leaves are those of the global model. After a training, the first chunk tells.

        Statistics move in any forward pass, so they count only in a model that shares nothing else.
        """
        trained = self._trained or range(len(self._layout.leaves))
        pairs = ((self._layout.entries(own, at), self._layout.entries(start, at)) for at in trained)
        chunks = ((new[chunk], old[chunk]) for new, old in pairs for chunk in chunks_of(len(new)))
        return all(np.array_equal(*pair) for pair in chunks)
