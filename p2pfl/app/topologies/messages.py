"""The messages that the nodes of a script have in addition to those of their course."""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Literal

import numpy as np

from p2pfl.errors import ImpossibleValue
from p2pfl.sums.trees.layout import TreeLayout
from p2pfl.sums.trees.numbers import widened
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = [
    "MOST_LEAVES", "MOST_NUMBERS", "CallAnswered", "CallOutcome", "MeanMade", "MeanReturned", "PlaceTold", "PooledCall",
    "RunNews", "ScriptPlace", "ScriptSeated", "ScriptStage", "SeatScript",
]  # fmt: skip

MOST_NUMBERS = 16_384
"""Of a pooled pytree. That holds a confusion matrix of 128 classes, and an exact sum takes a tenth of a second."""
MOST_LEAVES = 256
"""Their names must fit into the head of a message."""


class ScriptStage(IntEnum):
    """The parts of a script."""

    BEFORE = 0
    LOOP = 1
    AFTER = 2
    LEFT = 3


@dataclass(frozen=True, slots=True, order=True)
class ScriptPlace:
    """The progress of a script. Calls at equal places are pooled."""

    stage: ScriptStage = ScriptStage.BEFORE
    round: int = -1
    is_after_mean: bool = False
    calls: int = 0

    @property
    def is_in_round(self) -> bool:
        return self.round >= 0


@dataclass(frozen=True, slots=True)
class PooledCall:
    """A call of `group.average` or `group.sum`, without its values."""

    operation: Literal["average", "sum"]
    name: str
    leaves: str
    """See `TreeLayout.encoded`."""
    curves: tuple[tuple[int, str], ...] = ()
    """See `NumberNames`."""

    def __post_init__(self) -> None:
        layout = self.layout
        is_sound = all(min(leaf.shape, default=0) >= 0 for leaf in layout.leaves)
        if len(layout.leaves) > MOST_LEAVES or layout.numel > MOST_NUMBERS or not is_sound:
            raise ImpossibleValue(f"a pooled pytree has at most {MOST_NUMBERS:,} numbers in {MOST_LEAVES} leaves")

    @property
    def layout(self) -> TreeLayout:
        return TreeLayout.parse(np.frombuffer(self.leaves.encode(), np.uint8))

    @property
    def widened(self) -> PooledCall:
        """Calls are pooled if they are equal in this, whatever the types of their single numbers."""
        return self.with_layout(widened(self.layout))

    def with_layout(self, layout: TreeLayout) -> PooledCall:
        return replace(self, leaves=layout.encoded.tobytes().decode())

    def __str__(self) -> str:
        return f"group.{self.operation}" + f" with name={self.name!r}" * bool(self.name)


@dataclass(frozen=True, slots=True)
class CallOutcome:
    """The result of the call that most sites have made at a place. Without `seats`, it has only a `failure`."""

    place: ScriptPlace
    call: PooledCall
    seats: tuple[int, ...] = ()
    ids: tuple[str, ...] = ()
    content: bytes = b""
    failure: str = ""
    unnamed_before: int | None = None
    """That of most sites, if they differ in it; see PlaceTold. Only those are in an unnamed call."""


class ScriptSeated(Message, reveals=Reveals.COURSE):
    """The answer to SeatScript. Only the hub gives a `run` or a `refusal`."""

    run: str = ""
    seat: int = 0
    refusal: str = ""


class SeatScript(Request[ScriptSeated], reveals=Reveals.COURSE, task="give this node a seat"):
    """Give me a seat in the course with these settings. `run`: its name in my script; None if I only aggregate."""

    settings: dict[str, str]
    run: str | None
    name: str
    seat: int | None
    former: int | None = None
    """My seat in my last run, which I prefer."""


class RunNews(Message, reveals=Reveals.NOTHING):
    """The facts of a run that become known after its start; see ScriptFacts."""

    run: str
    rounds: int | None
    end: int | None


class PlaceTold(Message, reveals=Reveals.CALL):
    """A script's place, for the node that adds. `adds`: whether it has a weight in the `call` that it waits in."""

    run: str
    place: ScriptPlace
    rounds: int | None = None
    call: PooledCall | None = None
    adds: bool = False
    awaits_model: bool = False
    unnamed_before: int | None = None
    """The number of its unnamed calls in the round before, if it has run that; see group/calls/comparison.py."""
    all_sites: int = 0
    """The number of sites that each sum must have, if its policy is all-sites."""


class CallAnswered(Message, reveals=Reveals.POOLED):
    """The outcome of the call that the receiver waits in. Its content travels apart."""

    outcome: CallOutcome
    content: Tensors


class MeanMade(Message, reveals=Reveals.NOTHING):
    """The mean of a round, from 0, has the updates of these seats."""

    round: int
    seats: tuple[int, ...]
    ids: tuple[str, ...]


class MeanReturned(MeanMade, reveals=Reveals.COMMON_MODEL):
    """The same with the new global model; see `ScriptCourse.returns_means`."""

    params: Tensors
