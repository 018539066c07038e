"""The common parts of test_decisions.py: the task, the rows of the table, and a hand-written FedAvg.

A site has copies of one target, so neither the order nor the size of its batches changes a gradient. The level moves
from 0 towards the training targets, and passes those of the validation on its way. The sites' own best rounds differ.
"""

import time
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

ROUNDS = 6
RATE = 0.04
BATCH = 2
TARGETS = (0.8, 1.0, 1.3)
ROWS = (4, 8, 4)
HELD_OUT = (0.1, 0.45, 0.9)
HELD_OUT_ROWS = (2, 3, 1)
PATIENCE = 2
FACTOR = 0.5  # of the plateau, whose patience is 0
VICTIM = 1
KILL_SECOND = 1000  # all that comes before the victim's place is over by then


@dataclass(frozen=True)
class Script:
    """The options that a stock script gives its trainer. A round is an epoch of plain SGD on the squared error."""

    stops_early: bool = False
    has_plateau: bool = False
    keeps_best: bool = False
    evaluates_each_step: bool = False
    decays: bool = False
    """Whether the rate falls linearly to 0, step by step."""
    later_batch: int = BATCH
    """The victim's, after its restart."""
    stops_in: int | None = None
    """The round, from 0, at whose end a callback of the victim alone stops its trainer."""

    @property
    def monitors(self):
        return self.stops_early or self.has_plateau or self.keeps_best


@dataclass
class Start:
    """One start of one site. A trainer calls `reach` before each step, and when it has got a round's score."""

    script: Script
    index: int
    folder: Path
    batch: int = BATCH
    killed_at: tuple | None = None
    scores: dict = field(default_factory=dict)  # by round: all that the trainer's callbacks have seen

    def reach(self, number, place):
        if self.killed_at == (number, place):
            time.sleep(2 * KILL_SECOND)


@dataclass
class Ending:
    """The state of a site when its trainer returns."""

    level: float
    """That of the model which the script ships."""
    best_score: float | None = None
    best_level: float | None = None
    """That in the best checkpoint."""


def fedavg(script, restarted_in=ROUNDS):
    """The level and the pooled loss after each round."""
    levels, losses = [], []
    level, rate, bad_rounds = 0.0, RATE, 0
    for number in range(ROUNDS):
        trained = []
        for index, (target, rows) in enumerate(zip(TARGETS, ROWS, strict=True)):
            steps = rows // (script.later_batch if index == VICTIM and number >= restarted_in else BATCH)
            own = level
            for step in range(steps):
                share = 1 - (number + step / steps) / ROUNDS if script.decays else 1
                own -= rate * share * 2 * (own - target)
            trained.append(own)
        level = np.average(trained, weights=ROWS)
        loss = np.average((level - np.array(HELD_OUT)) ** 2, weights=HELD_OUT_ROWS)
        bad_rounds = 0 if loss < min(losses, default=np.inf) else bad_rounds + 1
        levels.append(level)
        losses.append(loss)
        if script.has_plateau and bad_rounds:
            rate *= FACTOR
        if (script.stops_early and bad_rounds == PATIENCE) or number == script.stops_in:
            break
    return levels, losses
