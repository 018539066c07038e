"""Warns a member of a masked sum if a setting cuts one of its values, or if the sum does not hide it.

This module does not need torch.
"""

import math
from collections import Counter
from dataclasses import dataclass

from p2pfl.errors import AggregationAborted, PolicyError
from p2pfl.node.events import Trouble
from p2pfl.node.node import Node
from p2pfl.rounds.script_hooks import script_of
from p2pfl.sums.cover import MOST_SHARE
from p2pfl.sums.minimums import NEARLY_ALL, SiteMinimums

__all__ = ["CutWatch", "SumDistorted", "SumDominated", "admit_update"]

_EVEN_OUT = 'ask for course.weights = "equal", or for a course.secagg.most_examples near the size of the other sites'


@dataclass(frozen=True, slots=True)
class SumDominated(Trouble):
    """This site has nearly all the weight of a masked sum. Rounds count from 1. No peer is told."""

    round: int
    share: float

    def __str__(self) -> str:
        return (
            f"WARNING: this site has {self.share:.0%} of the weight of the masked sum of round {self.round}, so the "
            f"sum is nearly its own update; {_EVEN_OUT}. On hosts, a site stops at {MOST_SHARE:.0%} unless it has "
            "--unequal-sums"
        )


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


def admit_update(node: Node, minimums: SiteMinimums, weight: float, cover: float | None) -> None:
    """`SiteMinimums.admit_share` for a member of a course, which stays out of the sum. Raises AggregationAborted."""
    try:
        minimums.admit_share(weight, cover)
    except PolicyError as error:
        script_of(node).refuse(error)
        raise AggregationAborted(  # the leader reads this, so it has no number
            "the other sites have too little weight to hide this site's update from a reader of the sum, and its "
            f"policy does not set unequal_sums; {_EVEN_OUT}, or allow it with --unequal-sums"
        ) from None


class CutWatch:
    """Compares the values of one node with the bounds. It reports the 1st, 10th, 100th... round of each kind."""

    def __init__(self) -> None:
        self._times: Counter[str] = Counter()
        self._last: dict[str, int] = {}
        self._has_dominated = False

    def weight(self, node: Node, round: int, total: float, weight: float) -> None:
        """Check a node's share of a sum, in a round from 0."""
        share = weight / max(total, weight)
        if share >= NEARLY_ALL and not self._has_dominated:
            self._has_dominated = True
            node.emit(SumDominated(round + 1, share))

    def clipping(self, node: Node, round: int, clip: float, excess: float) -> None:
        """Check whether the largest entries of a node's vector are cut; see `UpdateEncoding.clipping`."""
        if excess > 1:
            cause = f"this node's weighted entries reach {excess * clip:.3g}, and are cut to {clip:g}"
            self._tell(node, round, "clip", cause, "leave out course.secagg.clip")

    def examples(self, node: Node, round: int, most: int, count: float) -> None:
        """Check a node's number of examples. `most`: 0 if all updates have the same weight."""
        if 0 < most < count:
            cause = f"this node's {count} examples count as {most}"
            self._tell(node, round, "most_examples", cause, "leave out course.secagg.most_examples")

    def loss(self, node: Node, round: int, most: float, loss: float | None) -> None:
        """Check a node's loss. A cut changes the reported `train_loss`, but not the model."""
        if loss is None or math.isnan(loss):
            if script_of(node).traits.owns_training:  # such scripts pool their losses themselves
                return
            cause = "this node has no loss, which counts as 0 in train_loss if others have one"
            self._tell(node, round, "most_loss", cause, "report the loss of each round")
        elif 0 < most < loss:
            cause = f"this node's loss of {loss:.3g} counts as {most:g} in train_loss"
            self._tell(node, round, "most_loss", cause, "leave out course.secagg.most_loss")

    def _tell(self, node: Node, round: int, setting: str, cause: str, fix: str) -> None:
        if self._last.get(setting) == round:
            return
        self._last[setting] = round
        self._times[setting] += 1
        if str(times := self._times[setting]).rstrip("0") == "1":
            node.emit(SumDistorted(round + 1, setting, cause, fix, times))
