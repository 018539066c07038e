"""The settings that boosted trees and forests on the columns of several parties share."""

import math
from dataclasses import KW_ONLY, dataclass
from typing import Literal

from p2pfl.bounds import bounded
from p2pfl.data.specs import Option
from p2pfl.errors import require
from p2pfl.learn.columns.boosted_trees import TREES
from p2pfl.learn.specs import ModelSpec
from p2pfl.tables.vertical.settings import VerticalSettings

__all__ = ["MAX_CLASSES", "VerticalTreeSettings", "trees_part"]

MAX_CLASSES = 100
_MAX_DEPTH = 10


@dataclass(frozen=True, slots=True)
class VerticalTreeSettings(VerticalSettings):
    """The table [course] of vertical trees. A round grows one tree, or one for each of more than two classes."""

    rounds: int = 20
    depth: int = bounded(3, least=1, most=_MAX_DEPTH)
    """The number of splits from the root of a tree to a leaf."""
    bins: int = bounded(16, least=2, most=256)
    """The number of bins into which the values of a column are sorted. Splits lie between two bins."""
    _: KW_ONLY
    send: Literal["sums", "bins"] = "sums"
    """What a passive party sends. `sums`: encrypted sums by bin, for each node. `bins`: the bin number of each cell,
    once, without names and cuts. That gives the same trees much faster, and seat 0 knows the order of the bins."""
    column_epsilon: float = bounded(0.0, least=0, below=math.inf)
    """With `send = "bins"`, a passive party replaces some bin numbers at random. That limits what seat 0 learns of each
    cell, and costs accuracy. 0: no noise."""

    def __post_init__(self) -> None:
        VerticalSettings.__post_init__(self)
        given = f"course.column_epsilon is {self.column_epsilon}"
        unused = f'{given}, but no bin numbers are sent; set course.send to "bins", or leave it out'
        require(not (self.column_epsilon and self.encrypts), unused)

    def check_labels(self, classes: int) -> None:
        many = f"data.label has {classes} classes, but {self.name} takes at most {MAX_CLASSES}"
        require(classes <= MAX_CLASSES, f'{many}; set data.task to "regression" for numbers, or merge classes')
        other = f"data.label has {classes or 'numbers instead of'} classes"
        flips = f"course.label_epsilon flips labels between two classes, but {other}; leave it out"
        require(classes == 2 or not self.label_epsilon, flips)

    @property
    def encrypts(self) -> bool:
        return self.send == "sums"

    @property
    def exposed(self) -> str:
        """Notes for the user about what others learn in this course."""
        if self.encrypts:
            return (
                "seat 0 learns which rows lie on which side of each split of a passive party; it can work out in "
                f"which of {self.bins} ranges each value of a passive party lies, which for few values is the value\n"
                "a passive party learns which rows the trees put together, and these mostly have the same label\n"
                f"{self.exposed_labels}"
            )
        lines = [
            f"seat 0 learns in which of {self.bins} ordered ranges each value of a passive party lies, and which cells "
            "are missing; for a column with few values, that is the value; it learns no cuts and no names of columns",
            "a passive party learns where the trees use its columns, and in a prediction which rows reach its splits",
        ]
        if epsilon := self.column_epsilon:
            lines.append(
                f"a passive party replaces some of these ranges at random, so that training tells each with epsilon "
                f"{epsilon:g} at most (delta 0); the epsilons of a row's columns add up, and predictions have no noise"
            )
        return "\n".join(
            [*lines, *[self.exposed_labels] * bool(self.label_epsilon or (self.survey and self.short_noise))]
        )


def trees_part(settings: VerticalTreeSettings, *, averaged: bool = False) -> ModelSpec:
    """The model of a party. `averaged`: that of a forest."""
    shape: dict[str, Option] = {"trees": settings.rounds, "depth": settings.depth, "averaged": averaged}
    return ModelSpec(TREES, parameters=shape, loss="p2pfl.learn.columns.boosted_trees:no_loss")
