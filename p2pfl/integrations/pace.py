"""Divides the steps of a trainer among the rounds of a run."""

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass
from typing import Any

from p2pfl.modules.same_memory import same_memory

__all__ = ["PlannedRound", "StepPlanner", "TrainerLength", "keeping_rates"]


@dataclass(frozen=True, slots=True)
class TrainerLength:
    """The length of a training, and of a round in it, in steps of the optimizer."""

    steps: int | None
    """None if the trainer has no end, or does not know it."""
    round_steps: int | None
    """None if a round is an epoch of unknown length."""
    depends_on_data: bool
    """Whether one is given in epochs and the other in steps, so that sites with unequal data count different rounds."""
    setting: str
    """The trainer's argument that makes it longer."""

    @property
    def rounds(self) -> int | None:
        """The rounds that the trainer would make by itself."""
        if self.steps is None or self.round_steps is None:
            return None
        return math.ceil(self.steps / self.round_steps)


@dataclass(frozen=True, slots=True)
class PlannedRound:
    """The steps of one round at this site."""

    first: int
    """The trainer's step count when the round begins."""
    end: int | None = None
    """The step count at the exchange; None if that comes at the end of the epoch."""


class StepPlanner:
    """Gives each round its steps. The trainer only ever moves forward, since a loop cannot get its epochs back."""

    def __init__(self, length: TrainerLength, rounds: int, *, by_epoch: bool) -> None:
        """`rounds`: those of the run. `by_epoch`: whether a round of the usual length is an epoch."""
        self._length = length
        self._rounds = rounds
        self._by_epoch = by_epoch
        self._is_fitted = length.depends_on_data and length.rounds not in (None, rounds)
        self._origin_round = 0
        self._origin_step = 0
        self._number: int | None = None

    def plan(self, number: int, step: int) -> PlannedRound:
        """The steps of round `number`, counted from 0, for a trainer that has counted `step`."""
        is_first = self._number is None
        is_repeated = number == self._number
        self._number = number
        if self._length.round_steps is None:
            return PlannedRound(step)
        is_ahead = is_repeated or (is_first and step >= self._first_step(number + 1))
        is_out_of_reach = self._length.steps is not None and self._first_step(number) >= self._length.steps
        if is_ahead or is_out_of_reach:
            self._origin_round = number
            self._origin_step = step
        first = max(step, self._first_step(number))
        if self._by_epoch and not self._is_even:
            return PlannedRound(first)
        return PlannedRound(first, max(first + 1, self._first_step(number + 1)))

    def rounds_within_reach(self, step: int) -> int | None:
        """The rounds for which a trainer at `step` has steps left; None if that is all of the run's, or unknown."""
        steps = self._length.steps
        if steps is None or self._length.round_steps is None or self._number is None:
            return None
        if step >= steps:
            return 0
        if self._first_step(self._rounds - 1) < steps:
            return None
        return math.ceil((steps - self._first_step(self._number)) / self._length.round_steps)

    def steps_before(self, number: int) -> int:
        """The count of a trainer that has made so many rounds."""
        assert self._length.steps is not None, "a group refuses a trainer without an end"
        return min(self._length.steps, self._first_step(number))

    def _first_step(self, number: int) -> int:
        if self._is_even:
            return self._even_step(number)
        return self._usual_step(number)

    def _usual_step(self, number: int) -> int:
        assert self._length.round_steps is not None, "only such rounds are planned"
        return self._origin_step + (number - self._origin_round) * self._length.round_steps

    def _even_step(self, number: int) -> int:
        """The first step of a round if all rounds from the origin on share the trainer's remaining steps equally."""
        assert self._length.steps is not None, "only then can they be shared"
        steps = self._length.steps - self._origin_step
        rounds = self._rounds - self._origin_round
        return self._origin_step + (number - self._origin_round) * steps // rounds

    @property
    def _has_step_for_each_round(self) -> bool:
        if self._length.steps is None:
            return False
        return self._length.steps - self._origin_step >= self._rounds - self._origin_round > 0

    @property
    def _is_even(self) -> bool:
        """Whether the rounds give up their usual length, so that the trainer ends with the run."""
        steps = self._length.steps
        own_rounds = self._length.rounds
        if steps is None or own_rounds is None or not self._has_step_for_each_round:
            return False
        if self._is_fitted:
            return True
        is_set_too_short = own_rounds < self._rounds and not self._length.depends_on_data
        return self._usual_step(self._rounds - 1) >= steps and not is_set_too_short


@contextmanager
def keeping_rates(schedulers: Sequence[Any]) -> Iterator[None]:
    """Put these schedulers and their rates back after the block, which may load a save. Then move them to the round.

    The save counts the steps of the last start, and with another batch size those are another part of the schedule.
    """
    before = [
        (each, each.state_dict(), [deepcopy(group["lr"]) for group in each.optimizer.param_groups])
        for each in schedulers
        if hasattr(each, "state_dict") and hasattr(getattr(each, "optimizer", None), "param_groups")
    ]
    yield
    for scheduler, state, rates in before:
        scheduler.load_state_dict(state)
        groups = scheduler.optimizer.param_groups
        with same_memory(groups):  # a compiled step holds a rate that is a tensor
            for group, rate in zip(groups, rates, strict=True):
                group["lr"] = rate
