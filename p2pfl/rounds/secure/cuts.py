"""Warns when a secure sum changes a result: a value is cut to its bound, or the rounding is coarse.

This module does not need torch.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING

from p2pfl.node.events import Trouble
from p2pfl.node.node import Node
from p2pfl.privacy.encoding import Encoding

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["CutWatch", "SumDistorted"]

_COARSE = 0.01  # a rounding error in the entries of a mean that is comparable to a round's progress


@dataclass(frozen=True, slots=True)
class SumDistorted(Trouble):
    """A setting of [course.secagg] changes a result. Rounds count from 1. No peer is told."""

    round: int
    setting: str
    """Its name in the table."""
    cause: str
    fix: str
    times: int = 1

    def __str__(self) -> str:
        often = f" (in {self.times} rounds so far)" if self.times > 1 else ""
        return (
            f"WARNING: secure aggregation changes the result of round {self.round}{often}: {self.cause}; "
            f"{self.fix}, and start a new run"
        )


class CutWatch:
    """Compares the values of one node with the bounds. It reports the 1st, 10th, 100th... round of each kind."""

    def __init__(self) -> None:
        self._times: Counter[str] = Counter()
        self._last: dict[str, int] = {}

    def entries(self, node: Node, round: int, encoding: Encoding, vector: Tensor, weight: float) -> None:
        """Check the entries of a vector that goes into a sum with this weight, in a round from 0."""
        for part, start, end, bound in encoding.spans(len(vector)):
            if start < end and (largest := max(abs(float(x)) for x in vector[start:end].aminmax()) * weight) > bound:
                cause = f"this node's weighted entries reach {largest:.3g}, and are cut to {bound:g}"
                limit = f"the bound of {part!r} in Payload.bounded" if part else "course.secagg.clip"
                self._tell(node, round, "clip", cause, f"scale features and label, or raise {limit}")

    def examples(self, node: Node, round: int, most: int, count: int) -> None:
        """Check a node's number of examples. `most`: 0 if all updates have the same weight."""
        if 0 < most < count:
            cause = f"this node's {count} examples count as {most}"
            self._tell(
                node, round, "most_examples", cause, "set course.secagg.most_examples to the largest site's number"
            )

    def loss(self, node: Node, round: int, encoding: Encoding, loss: float | None) -> None:
        """Check a node's loss. A cut changes the reported `train_loss`, but not the model."""
        if loss is None or math.isnan(loss):
            cause = "this node has no loss, which counts as 0 in train_loss if others have one"
            self._tell(node, round, "most_loss", cause, "report the loss of each round")
        elif loss > encoding.most_loss:
            cause = f"this node's loss of {loss:.3g} counts as {encoding.most_loss:g} in train_loss"
            self._tell(node, round, "most_loss", cause, "scale the label, or raise course.secagg.most_loss")
        elif loss < 0:
            cause = f"this node's loss of {loss:.3g} counts as 0 in train_loss"
            self._tell(node, round, "most_loss", cause, "add a constant to model.loss")

    def rounding(self, node: Node, round: int, encoding: Encoding, members: int, weight: float) -> None:
        """Check the precision of a mean of `members` vectors, whose weights add up to `weight`."""
        if (error := encoding.error * math.sqrt(members) / (2 * weight)) > _COARSE:
            cause = f"rounding moves each entry of the model by about {error:.2g}"
            self._tell(node, round, "bits", cause, "raise course.secagg.bits, or lower its clip or most_examples")

    def _tell(self, node: Node, round: int, setting: str, cause: str, fix: str) -> None:
        if self._last.get(setting) == round:
            return
        self._last[setting] = round
        self._times[setting] += 1
        if str(times := self._times[setting]).rstrip("0") == "1":
            node.emit(SumDistorted(round + 1, setting, cause, fix, times))
