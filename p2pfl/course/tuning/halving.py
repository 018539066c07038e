"""Successive halving and Hyperband: run many trials for a few rounds, and only the best ones for longer.

K. Jamieson, A. Talwalkar: "Non-stochastic Best Arm Identification and Hyperparameter Optimization", AISTATS 2016,
https://arxiv.org/abs/1502.07943. L. Li, K. Jamieson, G. DeSalvo, A. Rostamizadeh, A. Talwalkar: "Hyperband: A Novel
Bandit-Based Approach to Hyperparameter Optimization", JMLR 18 (2018), https://arxiv.org/abs/1603.06560.

BOHB is Hyperband whose new trials are proposed from earlier results: S. Falkner, A. Klein, F. Hutter: "BOHB: Robust and
Efficient Hyperparameter Optimization at Scale", ICML 2018, https://arxiv.org/abs/1807.01774. Deviations: the density
model is Optuna's TPE, and exactly every third trial stays random.

A promoted trial continues from its last round. Deviation: rounds are rounded up to whole numbers. So the last rung is
the end of the course, even if its number of rounds is no power of `eta`.
"""

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

__all__ = ["Bracket", "Rung", "TrialStep", "first_rung", "hyperband", "ladder"]


@dataclass(frozen=True, slots=True)
class Rung:
    """One stage of a search: so many trials run up to this round, and are then compared."""

    trials: int
    rounds: int


@dataclass(frozen=True, slots=True)
class TrialStep:
    """A task: run one trial up to this round."""

    trial: int
    rounds: int


def ladder(trials: int, first: int, last: int, eta: int) -> tuple[Rung, ...]:
    """The rungs of successive halving: the best one in `eta` trials continues for `eta` times the rounds, up to `last`.

    >>> [(rung.trials, rung.rounds) for rung in ladder(20, 5, 30, 3)]
    [(20, 5), (6, 15), (2, 30)]
    """
    rungs = [Rung(trials, min(first, last))]
    while rungs[-1].rounds < last and rungs[-1].trials >= eta:
        rungs.append(Rung(rungs[-1].trials // eta, min(rungs[-1].rounds * eta, last)))
    return tuple(rungs)


def first_rung(trials: int, last: int, eta: int) -> int:
    """Choose the rounds of the first rung so that the best of so many trials reach the round `last`.

    >>> first_rung(20, 30, 3)
    4
    """
    while trials >= eta:
        trials, last = trials // eta, math.ceil(last / eta)
    return last


def hyperband(first: int, last: int, eta: int) -> list[tuple[Rung, ...]]:
    """The ladders of Hyperband, from many trials that first stop after about `first` rounds to a few that never stop.

    >>> [(rungs[0].trials, rungs[0].rounds) for rungs in hyperband(1, 81, 3)]
    [(81, 1), (34, 3), (15, 9), (8, 27), (5, 81)]
    """
    most = 0
    while first * eta ** (most + 1) <= last:
        most += 1
    return [
        ladder(math.ceil((most + 1) * eta**s / (s + 1)), math.ceil(last / eta**s), last, eta)
        for s in range(most, -1, -1)
    ]


class Bracket:
    """The trials of one ladder. A ladder with a single rung eliminates no trial, as in a random or grid search.

    The caller asks for steps and reports their results in any order. The order does not affect the next steps.
    """

    def __init__(self, rungs: Sequence[Rung], first: int = 1) -> None:
        """`first`: the number of the first trial."""
        self.trials = range(first, first + rungs[0].trials)
        self.every = rungs[0].rounds if len(rungs) > 1 else 0
        """The rounds between checkpoints; 0: none. Later rungs are multiples of the first, or the end."""
        self._later = deque(rungs[1:])
        self._rounds = rungs[0].rounds
        self._next = deque(self.trials)
        self._open = len(self.trials)  # steps of this rung without a result
        self._merits: dict[int, float] = {}

    def ask(self) -> TrialStep | None:
        """The next step; None if results of this rung are still missing, or if the search is over."""
        return TrialStep(self._next.popleft(), self._rounds) if self._next else None

    def tell(self, trial: int, merit: float | None) -> None:
        """Report the result of a trial's last step.

        `merit`: higher is better; None: the trial failed and is eliminated.
        """
        self._open -= 1
        if merit is not None:
            self._merits[trial] = merit
        if not self._open and self._later:
            rung = self._later.popleft()
            best = sorted(self._merits, key=lambda trial: (-self._merits[trial], trial))[: rung.trials]
            self._next, self._open, self._rounds, self._merits = deque(best), len(best), rung.rounds, {}
