"""Notices an optimizer that a restart has put back to its beginning, although all saved state was restored.

A script may compute its rate from a counter of its own, or fill a new optimizer from a variable. Neither can be
restored. But the first step of a round shows the loss, so each round records how that step has begun.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from p2pfl.errors import JournalError
from p2pfl.journal.disk import Folder

if TYPE_CHECKING:
    from p2pfl.modules.optimizer_state import OptimizerState

__all__ = ["FirstSteps"]


@dataclass(frozen=True, slots=True)
class _Step:
    """The first step of one form of optimizer in the latest round that had one. A rate is given for each group."""

    round: int
    has_moments: bool
    first_rates: list[float]
    """Those of the run's very first step."""
    rates: list[float]
    last_rates: list[float]
    """Those at the end of that round."""
    has_returned: bool = False
    """Whether the run has come back to its first rates by itself, as a cyclic schedule does."""

    @property
    def has_left_first(self) -> bool:
        return self.rates != self.first_rates or self.last_rates != self.first_rates


@dataclass(frozen=True, slots=True)
class _Record:
    origin: str
    steps: dict[str, _Step]


class FirstSteps:
    """The record of one loop. Its methods block."""

    def __init__(self, home: Path, stage: int, origin: str) -> None:
        """Raises JournalError."""
        self.problem: tuple[str, str] | None = None
        """The cause and the cure, once a step has shown a loss."""
        self._folder = Folder(home)
        self._name = f"first-steps-{stage}.json"
        self._record = _Record(origin, {})
        with suppress(ValueError):  # the file is not flushed, so a power cut may leave it empty
            stored = msgspec.json.decode(self._folder.read(self._name) or b"", type=_Record)
            if stored.origin == origin:
                self._record = stored
        self._unchecked = set(self._record.steps)  # the forms that have not stepped since the restart
        self._begun_empty: set[str] = set()  # those whose first step since then had no moments, perhaps rightly
        self._present: dict[str, OptimizerState] = {}  # those that have stepped in this round

    def had_moments(self, form: str, round: int) -> bool | None:
        """Whether this round's first step had any before the restart; None if it has not got that far."""
        step = self._record.steps.get(form)
        return step.has_moments if step is not None and step.round == round else None

    def begin_round(self) -> None:
        self._present = {}

    def note(self, state: OptimizerState, round: int, *, is_in_vain: bool) -> None:
        """Call it before an optimizer's first step in a round."""
        form = state.form
        rates = state.rates()
        if form in self._present or rates is None:
            return
        self._present[form] = state
        former = self._record.steps.get(form) or _Step(round, state.has_moments, rates, rates, rates)
        problem = self._loss(state, rates, round, former)
        if problem is not None:  # the record stays as it is, so that the next start stops too
            self.problem = problem
            del self._present[form]
        elif not is_in_vain:
            has_returned = round > former.round and rates == former.first_rates and former.has_left_first
            step = _Step(
                round, state.has_moments, former.first_rates, rates, rates, former.has_returned or has_returned
            )
            self._store(form, step)

    def end_round(self) -> None:
        """Note the last rates. They tell of a decay if a kill comes before the next round's first step."""
        for form, state in self._present.items():
            # A scheduler is restored, or else begins anew in each round.
            if state.optimizer() is None or "initial_lr" in state.param_groups[0]:
                continue
            step = self._record.steps[form]
            rates = state.rates()
            if rates is not None and rates != step.last_rates:
                self._store(form, replace(step, last_rates=rates))

    def _loss(self, state: OptimizerState, rates: list[float], round: int, former: _Step) -> tuple[str, str] | None:
        form = state.form
        cure = "build it once before the loop, or keep its state in a dict in local="
        lost_moments = f"the {state.kinds} has lost its moments in the restart", cure
        if form in self._begun_empty:
            self._begun_empty.remove(form)
            return lost_moments if state.has_moments else None
        if form not in self._unchecked:
            return None
        self._unchecked.remove(form)
        if not (state.has_moments or state.is_restored):
            if former.has_moments:
                return lost_moments
            if former.round < round:  # only the next round shows whether this one should have had some
                self._begun_empty.add(form)
        if former.round == round:
            had_other_rates = former.rates != rates
        else:
            had_other_rates = former.has_left_first and not former.has_returned
        if rates == former.first_rates and had_other_rates and not state.has_intended_rates():
            return (
                f"after the restart, the rate of the {state.kinds} is back at {rates[0]:g}, with which the run began",
                "compute it from the round, as with step = round.number * steps_per_round",
            )
        return None

    def _store(self, form: str, step: _Step) -> None:
        self._record.steps[form] = step
        with suppress(JournalError):  # the save of the local state reports a full disk
            self._folder.store(self._name, msgspec.json.encode(self._record), durable=False)
