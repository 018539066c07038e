"""The identity of a call. Members whose calls have the same one take part in the same step."""

import hashlib
from dataclasses import dataclass, field
from typing import Literal

import msgspec

from p2pfl.errors import ImpossibleValue, InvalidTree
from p2pfl.sums.narrow import NARROW_BITS, WIDE_BITS

__all__ = ["MAX_NAME", "MEAN_PLACE", "NO_ROUND", "SKIP", "CallId", "Operation", "Position", "loop_key", "order_error"]

Operation = Literal["start_from", "average", "sum", "buffers", "rounds", "round.average", "join", "finish"]
"""`buffers` averages those of a new loop's model, and `rounds` gets the loop's common state.

`join` gets the round with which a member goes on.
"""
MAX_NAME = 100
MEAN_PLACE = 1 << 30
"""That of a round's mean, however many calls come before it. So members whose other calls differ still meet there."""
NO_ROUND = -1
SKIP = "skip"
"""The name of a round's mean from which outliers withdraw. Any other has none."""


@dataclass(frozen=True, slots=True, order=True)
class Position:
    """A point in the members' program. A later one is greater."""

    stage: int = 0
    """0 before the first loop of `rounds`, 1 within it, 2 after it, 3 within the second, and so on."""
    round: int = NO_ROUND
    place: int = 0
    """The number of earlier calls in the round; from its mean on, counted from MEAN_PLACE."""

    @property
    def is_in_loop(self) -> bool:
        return self.stage % 2 == 1


@dataclass(frozen=True, slots=True)
class CallId:
    """Within a round, a call is known by its position. Outside, it is known by its name and its tree's layout."""

    operation: Operation
    layout: str = ""
    """The digest of its tree's layout."""
    name: str = ""
    position: Position = field(default_factory=Position)
    repeat: int = 0
    """The number of earlier calls with this name in the round. Outside of rounds, only starts are counted."""
    bits: int = WIDE_BITS
    """Of an entry of a mean that has a last result."""
    is_overlapped: bool = False
    """Whether it is the mean of a round that adds one fragment, beside the training of the next round."""

    def __post_init__(self) -> None:
        if len(self.name) > MAX_NAME or not (self.layout == "" or self.layout.isalnum()):
            raise ImpossibleValue("a call has an overlong name, or a layout that is no digest")
        if self.bits not in (*NARROW_BITS, WIDE_BITS) or (self.is_overlapped and self.operation != "round.average"):
            raise ImpossibleValue("a call has bits or an overlap that it cannot have")

    @property
    def is_in_round(self) -> bool:
        return self.position.round != NO_ROUND

    @property
    def is_start(self) -> bool:
        """Whether its result is one member's tree, which is no step."""
        return self.operation in ("start_from", "rounds")

    @property
    def is_opening(self) -> bool:
        """Whether it is one of the two calls that open a loop."""
        return self.operation in ("buffers", "rounds")

    @property
    def is_step(self) -> bool:
        """Whether it is a sum that the program has asked for, and that `group.step` counts."""
        return self.is_sum and not self.is_opening

    @property
    def is_pooling(self) -> bool:
        return self.operation in ("average", "sum")

    @property
    def is_mean(self) -> bool:
        return self.operation in ("average", "buffers", "round.average")

    @property
    def is_sum(self) -> bool:
        """Whether it adds the members' values."""
        return self.has_tree and not self.is_start

    @property
    def skips_outliers(self) -> bool:
        return self.operation == "round.average" and self.name == SKIP

    @property
    def has_tree(self) -> bool:
        return self.operation not in ("join", "finish")

    @property
    def scope(self) -> tuple[int, str]:
        """All that tells the call apart outside of rounds, besides its tree."""
        return self.position.stage, self.name

    @property
    def key(self) -> str:
        """The name under which the group keeps the latest result of such calls. A start shares it with its means."""
        if self.operation == "buffers":
            return f"buffers-{self.position.stage}-{self.layout}"
        if self.operation not in ("start_from", "average", "sum"):
            return loop_key(self.position.stage)
        key = f"{'sum' if self.operation == 'sum' else 'mean'}-{self.layout}"
        if self.scope == (0, ""):
            return key
        scope = msgspec.json.encode([self.scope, self.repeat if self.is_in_round else None])
        return f"{key}-{hashlib.blake2b(scope, digest_size=8).hexdigest()}"

    def other_settings(self, theirs: CallId) -> str:
        """Name the setting in which the others' call differs; empty if there is none."""
        if self.bits != theirs.bits:
            return f"bits is {self.bits} here, and {theirs.bits} at the others"
        if self.skips_outliers != theirs.skips_outliers:
            here, there = ("skip", "warn") if self.skips_outliers else ("warn", "skip")
            return f'outliers is "{here}" here, and "{there}" at the others'
        if self.is_overlapped != theirs.is_overlapped:
            return "overlap, or with it the count of rounds, differs from the others'"
        return ""

    def __str__(self) -> str:
        if self.operation == "buffers":
            return "rounds (for a model with buffers)"
        is_named_by_user = self.name and self.operation not in ("rounds", "round.average")
        return f"{self.operation} with name={self.name!r}" if is_named_by_user else self.operation


def loop_key(stage: int) -> str:
    """The key of the common state of the loop in this stage."""
    return f"rounds-{stage}"


def order_error(call: object) -> InvalidTree:
    return InvalidTree(
        f"this site makes other calls than the others, or in another order, so this {call} could mix different "
        "quantities; make the same calls in the same order everywhere, and give each its own name, as in name='loss'"
    )
