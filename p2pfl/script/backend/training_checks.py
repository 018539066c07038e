"""The checks of a site's training, which `GroupRounds` gives to the back end of any topology.

A back end only shows them the first weights, each update and each mean. Nothing is sent.
"""

from __future__ import annotations

from collections.abc import Collection

import numpy as np

from p2pfl.modules.load_watch import TrainingFacts
from p2pfl.node.events import Note
from p2pfl.node.node import Node
from p2pfl.privacy.gate import Gate
from p2pfl.script.backend.accidents import AccidentCheck, MeanShare
from p2pfl.script.backend.update_checks import MaskCheck, VarianceCheck
from p2pfl.sums.trees.layout import TreeBytes, TreeLayout, chunks_of

__all__ = ["TrainingChecks"]


class TrainingChecks:
    """Finds the mistakes in one loop that no other site could see. Rounds count from 0."""

    def __init__(self, node: Node, gate: Gate, layout: TreeLayout, *, is_endless: bool) -> None:
        self._node = node
        self._is_endless = is_endless
        self._gate = gate
        self._layout = layout
        self._training = TrainingFacts()
        self._has_changed = False  # in any update
        self._has_told_of_zero = False
        self._trained: list[int]  # from `begin` on, like the next three
        self._variances: VarianceCheck
        self._masks: MaskCheck
        self._accidents: AccidentCheck

    def begin(self, statistics: Collection[int], variances: VarianceCheck) -> None:
        """Take what depends on the run. `statistics`: the numbers of the leaves that it treats as buffers."""
        self._trained = sorted(set(range(len(self._layout.leaves))) - set(statistics))
        self._variances = variances
        self._masks = MaskCheck(self._gate, self._layout, statistics)
        self._accidents = AccidentCheck(self._gate, self._layout, statistics, is_endless=self._is_endless)

    def note_training(self, facts: TrainingFacts) -> None:
        """They count only if an update follows. A site that sends nothing may train what it likes."""
        self._training = facts

    async def check_update(self, own: TreeBytes, start: TreeBytes, round: int, *, skips_outliers: bool = False) -> None:
        """Look at the trained model before it leaves. Raises PolicyError."""
        if self._training.undoing is not None:
            self._gate.stop("own_weights", *self._training.undoing)
        # After one change, a training on a copy is known to be loaded. It may then be rejected, as for a worse loss.
        self._has_changed = self._has_changed or not self.is_unchanged(own, start)
        if not self._has_changed:
            self._check_idle(round)
        # Such a site sits the round out instead, and an endless loop has looked before it has chosen the weight.
        if not (skips_outliers or self._is_endless):
            self.check_accident(own, start, round)
        self._masks.check_update(own, start)
        self._variances.note_own(own)

    def check_accident(self, own: TreeBytes, start: TreeBytes, round: int) -> bool:
        """See `AccidentCheck.check_update`."""
        return self._accidents.check_update(own, start, round, has_diverged=self._training.has_diverged)

    def check_model(self, content: TreeBytes) -> None:
        """Look at the model that a round has given. Raises PolicyError."""
        self._masks.check_mean(content)
        if (note := self._variances.check(content, self._gate)) is not None:
            self._node.emit(note)

    def check_share(self, content: TreeBytes, own: MeanShare) -> None:
        """Look at a model that has come from the last update and its start. Raises PolicyError."""
        self._accidents.check_mean(content, own)

    def _check_idle(self, round: int) -> None:
        """Without a trained copy, the cause may be a rate of 0, accumulated gradients, or a loss of 0."""
        found = f"this site's update of round {round + 1} is exactly zero"
        if self._training.has_trained_copy:
            cure = "load the copy into the model before the mean, or pass weight=0 to add nothing"
            if not self._trained:
                cure = "call requires_grad_() on the model before the loop, since only its buffers are shared"
            self._gate.stop("untrained_model", f"{found}, since its optimizer trains a copy of the model", cure)
        elif not self._has_told_of_zero:
            self._has_told_of_zero = True
            self._node.emit(Note(f"{found}; if that is not meant, check that the training changes this very model"))

    def is_unchanged(self, own: TreeBytes, start: TreeBytes) -> bool:
        """Whether all trained leaves are those of the global model. After a training, the first chunk tells.

        Statistics move in any forward pass, so they count only in a model that shares nothing else.
        """
        trained = self._trained or range(len(self._layout.leaves))
        pairs = ((self._layout.entries(own, at), self._layout.entries(start, at)) for at in trained)
        chunks = ((new[chunk], old[chunk]) for new, old in pairs for chunk in chunks_of(len(new)))
        return all(np.array_equal(*pair) for pair in chunks)
