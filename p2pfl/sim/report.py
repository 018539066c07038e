"""Collects the events of all simulated nodes into one result per round."""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field, replace
from statistics import fmean
from typing import NamedTuple

from p2pfl.learn.evaluation.fairness import summaries
from p2pfl.learn.specs import BY_CLIENTS, TESTED, MetricsSpec
from p2pfl.learn.training.per_seat import SeatTables
from p2pfl.node.events import CourseEnded, Event, RoundEnded, RoundStarted, Trouble, UpdateMissing
from p2pfl.rounds.client_events import CaughtUp, StoppedEarly
from p2pfl.rounds.client_metrics import ClientsEvaluated, weighted_mean
from p2pfl.rounds.finish.events import FinalModelMeasured
from p2pfl.rounds.stopping import Goal
from p2pfl.sim.network import Network

__all__ = ["NOBODY", "Departed", "OpenRecorder", "Recorder", "Round", "SeatRows", "Unbalanced", "seconds_to_accuracy"]

NOBODY = -1
"""The seat of events that belong to no seat."""
_LEVELS = (0.5, 0.8, 0.9, 0.95, 0.98, 0.99)
_ON_TESTS = tuple(prefix + TESTED for prefix in BY_CLIENTS)


@dataclass(frozen=True, slots=True)
class Round:
    """The result of one round over all nodes. Metrics are means over the honest nodes that reported them.

    Those of a node's own examples count by the number of these examples, as at a server.
    """

    round: int
    virtual_seconds: float  # when the last node ended the round
    bytes: int  # sent by all nodes so far
    participants: int
    metrics: dict[str, float] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Unbalanced(Trouble):
    """Averaging has broken an invariant, although no update was missing. Rounds count from 1."""

    round: int
    reason: str

    def __str__(self) -> str:
        return f"round {self.round} breaks an invariant: {self.reason}"


@dataclass(frozen=True, slots=True)
class Departed(Event):
    """The node has left an open course, or was killed."""

    def __str__(self) -> str:
        return "has left the course"


class SeatRows(NamedTuple):
    """The weights of a node's metrics: the examples that it trains on, and those that it evaluates on."""

    trained: int = 1
    measured: int = 1
    tested: int = 1


@dataclass(slots=True)
class Recorder:
    """An observer of a World that collects results.

    `expected`: the number of nodes that report each round's end, 1 with a server.
    """

    wire: Network
    expected: int
    ended: Callable[[Round], None]  # called for each round after all nodes have ended it
    told: Callable[[float, int, Event], None]  # called for every other event
    bytes_before: int = 0  # sent in earlier worlds of the same run
    measured: MetricsSpec = field(default_factory=MetricsSpec)
    attackers: Collection[int] = ()  # their metrics do not count
    tables: SeatTables = field(default_factory=SeatTables, kw_only=True)  # their seats have metrics of their own
    rows_of: Callable[[int], SeatRows] = field(default=lambda seat: SeatRows(), kw_only=True)
    rounds: list[Round] = field(default_factory=list)
    reason: str = ""
    missing: int = 0  # the number of missing updates
    skipped: int = 0  # the number of rounds that all honest nodes have skipped
    warning: str = ""  # the reason, if it warns of rounds that brought nothing from others
    _open: defaultdict[int, dict[int, RoundEnded]] = field(default_factory=lambda: defaultdict(dict))  # by seat
    _stopped: dict[int, int] = field(default_factory=dict)  # by seat, the last round of nodes that have stopped early
    _told_of: tuple[int, int] = (0, 0)  # the idle rounds and all rounds of the node that `reason` is of
    _final: dict[int, dict[str, float]] = field(default_factory=dict)  # the metrics of final models, by seat

    def __call__(self, seconds: float, seat: int, event: Event) -> None:
        match event:
            case RoundEnded(round) if self.expected == 1 and self.rounds and round <= self.rounds[-1].round:
                pass  # a second server led the same round before it heard of the first
            case RoundEnded():
                self._open[event.round][seat] = event
                self._close_whole(seconds, [event.round])
            case StoppedEarly(rounds):
                self._stopped[seat] = rounds
                self.told(seconds, seat, event)
                self._close_whole(seconds, sorted(self._open))
            case CaughtUp(behind, round) if self.expected > 1:
                self.told(seconds, seat, event)
                for skipped in range(behind, round):
                    self(seconds, seat, RoundEnded(skipped, 0, {}))
            case FinalModelMeasured(metrics):
                self._final[seat] = metrics
            case UpdateMissing():
                self.missing += 1
                self.told(seconds, seat, event)
            case CourseEnded():
                self._note_end(seat, event)
                self.told(seconds, seat, event)
            case _:
                self.told(seconds, seat, event)

    def conclude(self, seconds: float) -> None:
        """Give the last round the metrics of the final models, if the nodes have made these after it."""
        if self._final and self.rounds:
            last = self.rounds[-1]
            by_seat = {seat: RoundEnded(last.round, 1, metrics) for seat, metrics in self._final.items()}
            measured = FinalModelMeasured(self._metrics(seconds, by_seat))
            self.rounds[-1] = replace(last, metrics=measured.replacing(last.metrics))

    def _note_end(self, seat: int, event: CourseEnded) -> None:
        """Keep the reason of the honest node that was alone longest, or else of the one that ran longest."""
        if (self.expected == 1 or seat not in self.attackers) and (event.idle, event.rounds) >= self._told_of:
            self.reason, self.warning = event.reason, event.reason * bool(event.idle)
            self._told_of = event.idle, event.rounds

    def _close_whole(self, seconds: float, rounds: Iterable[int]) -> None:
        """Close those of these rounds that all nodes have ended, except nodes that stopped before."""
        for round in rounds:
            if len(self._open[round]) + sum(last < round for last in self._stopped.values()) == self.expected:
                self._close(seconds, self._open.pop(round))

    def _close(self, seconds: float, by_seat: dict[int, RoundEnded]) -> None:
        participants = sum(part.participants for part in by_seat.values())
        round, metrics = next(iter(by_seat.values())).round, self._metrics(seconds, by_seat)
        done = Round(round, seconds, self.bytes_before + self.wire.bytes, participants, metrics)
        self.rounds.append(done)
        self.ended(done)

    def _metrics(self, seconds: float, by_seat: dict[int, RoundEnded]) -> dict[str, float]:
        if self.expected > 1:
            by_seat = {seat: part for seat, part in by_seat.items() if seat not in self.attackers}
        parts = list(by_seat.values())
        self.skipped += self.expected > 1 and all(map(_is_skipped, parts))
        values: defaultdict[str, dict[int, float]] = defaultdict(dict)
        for seat, part in by_seat.items():
            for suffix in self.tables.suffixes(seat) if self.expected > 1 else ("",):
                for name, value in part.metrics.items():
                    values[name + suffix][seat] = value
        metrics = {name: self._mean(name, found) for name, found in sorted(values.items())}
        if self.expected > 1 and "accuracy" in values:
            metrics["accuracy_min"] = min(values["accuracy"].values())
        if self.expected > 1 and self.measured.clients:
            metrics |= self._spread(seconds, by_seat)
        return metrics

    def _mean(self, name: str, by_seat: dict[int, float]) -> float:
        weighted = None
        if len(by_seat) > 1 and name.startswith(_ON_TESTS):
            weighted = weighted_mean((value, self.rows_of(seat).tested) for seat, value in by_seat.items())
        elif len(by_seat) > 1 and name.startswith(BY_CLIENTS):
            weighted = weighted_mean((value, self.rows_of(seat).measured) for seat, value in by_seat.items())
        elif len(by_seat) > 1 and name.startswith("train_loss"):
            weighted = weighted_mean((value, self.rows_of(seat).trained) for seat, value in by_seat.items())
        return fmean(by_seat.values()) if weighted is None else weighted

    def _spread(self, seconds: float, by_seat: dict[int, RoundEnded]) -> dict[str, float]:
        """The spread of metrics over the nodes, as `metrics.clients` asks for it."""
        names = {f"{where}{name}" for where in ("", *BY_CLIENTS, *_ON_TESTS) for name in self.measured.names}
        found = {
            seat: {name: part.metrics[name] for name in part.metrics if name in names}
            for seat, part in sorted(by_seat.items())
        }
        scores = {seat: metrics for seat, metrics in found.items() if metrics}
        if scores and "each" in self.measured.clients:
            round = next(iter(by_seat.values())).round
            self.told(seconds, min(by_seat), ClientsEvaluated(round, scores))
        return summaries({seat: scores[seat] for seat in scores if "" in self.tables.suffixes(seat)}, self.measured)


@dataclass(slots=True)
class OpenRecorder(Recorder):
    """A Recorder for peers that come and go. A round ends when all nodes that have begun to train are past it."""

    _at: dict[int, int] = field(default_factory=dict)  # the round of each node, from 1
    _crowds: Counter[int] = field(default_factory=Counter)  # the number of nodes in each round

    def __call__(self, seconds: float, seat: int, event: Event) -> None:
        match event:
            case RoundEnded(round):
                if not self.rounds or round > self.rounds[-1].round:
                    self._open[round][seat] = event
                self._move(seconds, seat, round + 1)
                return
            case RoundStarted(round) | CaughtUp(_, round):
                self._move(seconds, seat, round)
            case Departed() | CourseEnded() | StoppedEarly():
                self._move(seconds, seat, None)
        if isinstance(event, CaughtUp | StoppedEarly):
            self.told(seconds, seat, event)
        else:
            Recorder.__call__(self, seconds, seat, event)

    def _move(self, seconds: float, seat: int, round: int | None) -> None:
        if (before := self._at.pop(seat, None)) is not None:
            self._crowds -= Counter((before,))
        if round is not None:
            self._at[seat] = round
            self._crowds[round] += 1
        while self._open and (first := min(self._open)) < min(self._crowds, default=first + 1):
            self._close(seconds, self._open.pop(first))


def _is_skipped(part: RoundEnded) -> bool:
    return not (part.participants or part.metrics)


def seconds_to_accuracy(rounds: Iterable[Round], target: float = 0.0, goal: Goal | None = None) -> dict[str, float]:
    """The virtual time at which each accuracy was first reached, for 0.5, 0.8, 0.9, 0.95, 0.98, 0.99 and `target`.

    This uses the accuracy that `goal` judges by; by default `accuracy` or, if there is none, `client_accuracy`.

    >>> seconds_to_accuracy([Round(1, 30.0, 0, 1, {"accuracy": 0.6}), Round(2, 60.0, 0, 1, {"accuracy": 0.85})], 0.7)
    {'0.5': 30.0, '0.7': 60.0, '0.8': 60.0}
    """
    reached: dict[str, float] = {}
    levels = sorted({*_LEVELS, target} - {0.0})
    for done in rounds:
        accuracy = (goal or Goal()).accuracy(done.metrics)
        reached |= {
            f"{level:g}": done.virtual_seconds for level in levels if f"{level:g}" not in reached and accuracy >= level
        }
    return reached
