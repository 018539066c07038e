"""Notices an optimizer that a restart has put back to its beginning, although all saved state was restored.

A script may compute its rate from a counter of its own, or fill a new optimizer from a variable. Neither can be
restored. But the steps of a round show the loss, so each round records how they have begun and ended.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from p2pfl.errors import JournalError
from p2pfl.journal.disk import Folder

if TYPE_CHECKING:
    from p2pfl.script.local.optimizer_state import OptimizerState

__all__ = ["FirstSteps"]


@dataclass(frozen=True, slots=True)
class _Rates:
    """The rates of an optimizer's groups at one point of each round."""

    round: int
    """The latest round that has got to that point."""
    first: list[float]
    latest: list[float]
    has_left: bool = False
    """Whether the rates have been others than the first, there or since."""
    has_returned: bool = False
    """Whether the run has come back to them by itself, as a cyclic schedule does."""

    def after(self, rates: list[float], round: int) -> _Rates:
        has_returned = self.has_returned or (round > self.round and self.has_left and rates == self.first)
        return _Rates(round, self.first, rates, rates != self.first, has_returned)

    def are_rewound(self, rates: list[float], round: int) -> bool:
        if rates != self.first:
            return False
        if round == self.round:
            return rates != self.latest
        return self.has_left and not self.has_returned


@dataclass(frozen=True, slots=True)
class _Step:
    """The latest round of one form of optimizer."""

    has_moments: bool
    """At its first step."""
    opening: _Rates
    """At that step."""
    closing: _Rates | None = None
    """At the end of the training. A script that sets its rate after each step still opens with the restored one."""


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
        self._unchecked = set(self._record.steps)  # the forms that have ended no round since the restart
        self._begun_empty: set[str] = set()  # those whose first step since then had no moments, perhaps rightly
        self._round = 0
        self._is_discarded = False
        self._present: dict[str, OptimizerState] = {}  # those that have stepped in this round

    def had_moments(self, form: str, round: int) -> bool | None:
        """Whether this round's first step had any before the restart; None if it has not got that far."""
        step = self._record.steps.get(form)
        return step.has_moments if step is not None and step.opening.round == round else None

    def begin_round(self, round: int, *, is_discarded: bool) -> None:
        """A discarded round is checked, and not recorded."""
        self._round = round
        self._is_discarded = is_discarded
        self._present = {}

    def note(self, state: OptimizerState) -> None:
        """Call it before an optimizer's first step in a round."""
        form = state.form
        rates = state.rates()
        if form in self._present or rates is None:
            return
        former = self._record.steps.get(form) or _Step(state.has_moments, _Rates(self._round, rates, rates))
        is_rewound = form in self._unchecked and former.opening.are_rewound(rates, self._round)
        # After a loss, the record stays as it is, so that the next start stops too.
        if self._finds_lost_moments(state, former) or (is_rewound and self._finds_rewinding(state, rates)):
            return
        self._present[form] = state
        self._store(form, _Step(state.has_moments, former.opening.after(rates, self._round), former.closing))

    def end_training(self) -> None:
        """Call it before the update leaves."""
        for form, state, rates in self._stepped():
            step = self._record.steps[form]
            closing = step.closing or _Rates(self._round, rates, rates)
            # A warm restart repeats the end of the first round too, and `note` has passed its beginning.
            is_checked = form in self._unchecked and step.opening.latest != step.opening.first
            if not (is_checked and closing.are_rewound(rates, self._round) and self._finds_rewinding(state, rates)):
                self._store(form, replace(step, closing=closing.after(rates, self._round)))

    def end_round(self) -> None:
        """Note a decay since the first step. Nothing else tells of it if a kill comes before the next round's."""
        for form, state, rates in self._stepped():
            step = self._record.steps[form]
            # A scheduler is restored, or else begins anew in each round.
            if rates != step.opening.first and "initial_lr" not in state.param_groups[0]:
                self._store(form, replace(step, opening=replace(step.opening, has_left=True)))
        self._unchecked -= self._present.keys()

    def _stepped(self) -> Iterator[tuple[str, OptimizerState, list[float]]]:
        """The optimizers of this round that the script still has, with their present rates."""
        for form, state in self._present.items():
            rates = None if state.optimizer() is None else state.rates()
            if rates is not None and form in self._record.steps:
                yield form, state, rates

    def _finds_lost_moments(self, state: OptimizerState, former: _Step) -> bool:
        form = state.form
        is_lost = False
        if form in self._begun_empty:
            self._begun_empty.remove(form)
            is_lost = state.has_moments
        elif form in self._unchecked and not (state.has_moments or state.is_restored):
            is_lost = former.has_moments
            if not is_lost and former.opening.round < self._round:  # only the next round shows if it should have some
                self._begun_empty.add(form)
        if is_lost:
            cure = "build it once before the loop, or keep its state in a dict in local="
            self.problem = f"the {state.kinds} has lost its moments in the restart", cure
        return is_lost

    def _finds_rewinding(self, state: OptimizerState, rates: list[float]) -> bool:
        if state.has_intended_rates():
            return False
        self.problem = (
            f"after the restart, the rate of the {state.kinds} is back at {rates[0]:g}, as in the run's first round",
            "compute it from the round, as with step = round.number * steps_per_round",
        )
        return True

    def _store(self, form: str, step: _Step) -> None:
        if self._is_discarded or step == self._record.steps.get(form):
            return
        self._record.steps[form] = step
        with suppress(JournalError):  # the save of the local state reports a full disk
            self._folder.store(self._name, msgspec.json.encode(self._record), durable=False)
