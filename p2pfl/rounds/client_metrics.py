"""Combines the metrics that clients measure: their weighted mean, and the other summaries that the settings ask for."""

import math
import re
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from p2pfl.learn.evaluation.fairness import summaries
from p2pfl.learn.specs import TESTED, MetricsSpec
from p2pfl.learn.training.per_seat import SeatTables
from p2pfl.node.events import Event
from p2pfl.rounds.messages import Rating, Score, number

__all__ = ["ClientScores", "ClientsEvaluated", "weighted_mean"]

_HUGE = 1e150  # counts as infinite, because sums of its squares would overflow
_MAX_FURTHER = 32  # metrics that the course does not name
_PLAIN = re.compile(r"[A-Za-z][A-Za-z0-9_./-]{0,47}")  # the name of such a metric


@dataclass(frozen=True, slots=True)
class ClientsEvaluated(Event):
    """The metrics of each client after a round, by seat. Rounds count from 1."""

    round: int
    clients: Mapping[int, Mapping[str, float]]

    def __str__(self) -> str:
        return f"{len(self.clients)} clients have evaluated the model of round {self.round}"


class ClientScores:
    """Collects the scores of clients. Ignores values that are not finite.

    A client's own code may measure more than the course names. A limited number of such metrics count, if their names
    are plain. Those that most clients report come first, so that one client cannot displace them.
    """

    def __init__(self, spec: MetricsSpec, tables: SeatTables | None = None) -> None:
        """`tables`: those of seats with their own data or model. Each of them gets its own means."""
        self._spec = spec
        self._tables = tables or SeatTables()
        self._by_table: dict[str, ClientScores] = {}  # by the suffix of their metrics
        self._answers: list[Rating] = []
        self._clients: dict[int, Rating] = {}

    def take(self, seat: int, score: Score) -> None:
        """Add the score that a seat has sent."""
        self._answers.append(score.rating)
        for suffix in self._tables.suffixes(seat) if self._tables.varied else ():
            self._by_table.setdefault(suffix, ClientScores(MetricsSpec(self._spec.own) if suffix else self._spec)).take(
                seat, score
            )
        if self._spec.clients:
            each = score.clients or {str(seat): score.rating}
            self._clients |= {int(place): rating for place, rating in each.items()}

    def merged(self, *, each: bool) -> Score:
        """Combine all scores into one.

        `each`: include the scores of single clients, if the settings ask for summaries of them.
        """
        clients = {str(seat): rating for seat, rating in sorted(self._clients.items())} if each else {}
        tested = sum(rating.num_tested for rating in self._answers)
        return Score(Rating(self._means(), self.num_examples).with_tested(tested), clients)

    @property
    def num_examples(self) -> int:
        """The number of examples behind all scores."""
        return sum(rating.num_examples for rating in self._answers)

    @property
    def by_client(self) -> dict[int, dict[str, float]]:
        """The metrics of each client by seat. Empty unless the settings ask for more than means."""
        names = self._names()
        return {seat: _finite(rating, names) for seat, rating in sorted(self._clients.items())}

    def metrics(self, prefix: str) -> dict[str, float]:
        """The means, weighted by the number of examples, and the summaries that the settings ask for."""
        if self._tables.varied:
            parts = sorted(self._by_table.items())
            return {name + suffix: value for suffix, part in parts for name, value in part.metrics(prefix).items()}
        found = self._means() | summaries(self.by_client, self._spec)
        return {f"{prefix}{name}": value for name, value in found.items()}

    def _means(self) -> dict[str, float]:
        names = self._names()
        known = [(_finite(rating, names), rating) for rating in self._answers]
        means = {name: weighted_mean((found.get(name), _rows(each, name)) for found, each in known) for name in names}
        return {name: value for name, value in means.items() if value is not None}

    def _names(self) -> tuple[str, ...]:
        named = self._spec.names
        counts = Counter(name for rating in self._answers for name in rating.metrics if name not in named)
        further = sorted(filter(_PLAIN.fullmatch, counts), key=lambda name: (-counts[name], name))
        return (*named, *sorted(further[:_MAX_FURTHER]))


def _rows(rating: Rating, name: str) -> int:
    return rating.num_tested if name.startswith(TESTED) else rating.num_examples


def _finite(rating: Rating, names: Iterable[str]) -> dict[str, float]:
    found = {name: number(rating.metrics.get(name)) for name in names}
    return {name: value for name, value in found.items() if value is not None and abs(value) < _HUGE}


def weighted_mean(weighted: Iterable[tuple[float | None, float]]) -> float | None:
    """The weighted mean of the values that are not None. The sum is exact, so the order does not matter."""
    there = [(value, weight) for value, weight in weighted if value is not None and weight > 0]
    total = sum(weight for _, weight in there)
    try:
        return number(math.fsum(value * weight for value, weight in there) / total) if total else None
    except OverflowError, ValueError:  # finite values, but too large to add
        return None
