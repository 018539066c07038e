"""Simulates a course on tables or a vertical one, and counts the rows that its nodes recover from what they receive."""

import math
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import takewhile
from typing import Any, ClassVar

from p2pfl.compute.inline import Inline
from p2pfl.course.audit.results import AttackResult, OutOfTime, by_luck
from p2pfl.course.build import Setup
from p2pfl.node.events import Event, RoundEnded
from p2pfl.sim.loop import run_virtual
from p2pfl.sim.world import World
from p2pfl.tables.attacks.guesses import Guess, checked
from p2pfl.tables.attacks.totals import HeardTotal, guesses_of, noisy_guesses
from p2pfl.tables.sums.noisy import NoisyMethod

__all__ = ["RowAudit", "TableAudit"]

_RARE = 1e-3  # how often chance reaches a count that is called a success
_DECOYS = (-3, -2, -1, 0, 2, 3, 4, 5)  # counts that noise hides as well as a 1
_SHOWN = 8  # rows


@dataclass(eq=False)
class RowAudit(ABC):
    """The attacks on the rows of a course. `seat` is the party whose columns are attacked in a vertical course."""

    setup: Setup
    seat: int = 1
    rounds: float = math.inf
    seconds: float = math.inf
    """The time for the simulation, and for each attack."""
    about: str = field(default="", init=False)
    """A sentence on who has received what, after `simulate`."""
    attacks: ClassVar[tuple[str, ...]] = ("whole rows", "single values")

    @abstractmethod
    def simulate(self) -> None:
        """Run the course."""

    @abstractmethod
    def run(self, name: str) -> AttackResult:
        """Try one of `attacks`, after `simulate`."""

    def run_roles(self, roles: Mapping[int, tuple[object, ...]]) -> int:
        """Run these roles until the course, `rounds` or `seconds` end. Returns the number of rounds."""
        end, ended = time.monotonic() + self.seconds, [0]

        def observe(seconds: float, seat: int, event: Event) -> None:
            if isinstance(event, RoundEnded) and not seat:
                ended.append(event.round)
                if event.round >= self.rounds or time.monotonic() > end:
                    raise OutOfTime

        with suppress(OutOfTime):
            run_virtual(
                World(len(roles), lambda seat, _: roles[seat], Inline(), seed=self.setup.config.seed).run(observe)
            )
        return ended[-1]


@dataclass(eq=False)
class TableAudit(RowAudit):
    """The attacks of seat 0 on the totals that it adds."""

    heard: list[HeardTotal] = field(default_factory=list, init=False)
    _method: object = field(default=None, init=False)
    _is_late: bool = field(default=False, init=False)
    _found: list[list[dict[int, Guess]]] = field(default_factory=list, init=False)  # with noise, the decoys follow

    def simulate(self) -> None:
        if self.setup.budgets is not None:
            self.setup.budgets.accounts.clear()
        roles: dict[int, Any] = {seat: self.setup.roles(seat, Inline()) for seat in range(self.setup.topology.n)}
        adder = roles[0][0]
        adder.watch = lambda question, total: self.heard.append((replace(question, state=b""), total))
        self._method, rounds = adder.method, self.run_roles(roles)
        self.about = (
            f"totals of {len(self.setup.tables)} sites that seat 0 added: {len(self.heard)}, in {rounds} rounds"
        )

    def recovered(self, one: int = 1) -> list[dict[int, Guess]]:
        """For each of `attacks`, the right guesses by row. Rows are counted through the tables of all sites."""
        if isinstance(self._method, NoisyMethod):
            guesses = noisy_guesses(self.heard, self._method, one)
        else:
            guesses = guesses_of(self.heard, self.setup.config.shape.settings.by)
        found: list[dict[int, Guess]] = [{}, {}]
        end, tables = time.monotonic() + self.seconds, list(self.setup.tables.values())
        for row, guess in checked(takewhile(lambda _: time.monotonic() < end, guesses), tables):
            for rows in found[not guess.is_whole :]:
                rows.setdefault(row, guess)
        self._is_late |= time.monotonic() >= end
        return found

    def run(self, name: str) -> AttackResult:
        decoys = _DECOYS if isinstance(self._method, NoisyMethod) else ()
        self._found = self._found or [self.recovered(one) for one in (1, *decoys)]
        right, *others = (each[self.attacks.index(name)] for each in self._found)
        rows, hits, luck = sum(map(len, self.setup.tables.values())), len(right), sum(map(len, others))
        if decoys:  # the sign test: by chance, a right guess is as likely to be one of each decoy
            is_real = by_luck(hits, hits + luck, 1 / (1 + len(decoys))) < _RARE
            hits = is_real * round(hits - luck / len(decoys))
        what = (
            "every column that the method uses, as a value or a bin," if name == "whole rows" else "at least one value"
        )
        sentence = f"seat 0 recovers {what} of {hits:,} of {rows:,} rows ({hits / rows:.1%})"
        sentence += (
            f" beyond chance; {len(right)} guesses are right, and {luck / len(decoys):.3g} by chance" if decoys else ""
        )
        sentence += "; it ran out of time, so raise --seconds" * self._is_late
        shown = ["; ".join(map(str, guess.spans)) for guess in list(right.values())[: min(hits, _SHOWN)]]
        return AttackResult(name, "succeeded" if hits else "failed", sentence, hits / rows, 0.0, rows=shown)
