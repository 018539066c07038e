"""Finds the signs that a training has diverged, names the likely cause, and remembers a sound model. Needs no torch."""

import math
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from p2pfl.course.shape import CourseShape
from p2pfl.learn.arrays import ArrayLayout, Floats
from p2pfl.node.events import Event, RoundEnded, UpdateMissing
from p2pfl.rounds.client_events import ModelOverflowed

if TYPE_CHECKING:
    from p2pfl.compute.array_functions import ArrayJob, ArrayResult

__all__ = ["LOSSES", "LossHistory", "SoundModel", "TrainingWatch", "diverging", "explosion", "failure_sentence"]

_FAR = 10.0  # times the loss of guessing; even a model that is confidently wrong stays below this after one round
_GROWTH = 100.0  # times the first loss of a run, or times 1 if that is more
_REPEATED = 2  # so many broken trainings or updates at the end of a run are no accident
_REPORTED = ("client_loss", "train_loss")  # by other nodes, which may be wrong
LOSSES = ("loss", *_REPORTED)
"""The metrics of a round that are losses, the most telling first."""


def diverging(round: int, metrics: Mapping[str, float], classes: int) -> str:
    """Return a warning if the loss has exploded in the first round, else an empty text. Needs data with classes.

    >>> diverging(1, {"loss": 2.1}, 10), diverging(2, {"loss": math.inf}, 10)
    ('', '')
    """
    loss = next((metrics[name] for name in LOSSES if name in metrics), 0.0)
    guessing = math.log(max(classes, 2))
    if round != 1 or not classes or loss <= _FAR * guessing:
        return ""
    return (
        f"WARNING: training diverges: the loss after the first round is {loss:.3g}, while guessing gives "
        f"{guessing:.2g}; set data.standardise to true if features are large, or lower train.lr"
    )


def explosion(first: float, last: float) -> bool:
    """Whether a loss has grown so much that the training has diverged.

    >>> explosion(2.3, 20.0), explosion(2.3, 1e4), explosion(2.3, math.nan)
    (False, True, True)
    """
    return not last <= _GROWTH * max(1.0, abs(first))


def failure_sentence(evidence: str, shape: CourseShape, rounds: int | None, *, own_code: bool) -> str:
    """Say that a run has failed, and what may help. `rounds`: of the earlier model that it ends with, if it does."""
    sentence = f"training has diverged: {evidence}; {_remedy(shape, own_code=own_code)}"
    if rounds is None:
        return sentence
    kept = f"from after round {rounds}" if rounds else "from before the first round"
    return f"{sentence}. The run keeps its last sound model, {kept}"


def _remedy(shape: CourseShape, *, own_code: bool) -> str:
    local = "lower your learning rate, or clip gradients" if own_code else "lower train.lr, or set train.clip"
    if shape.noise_mode != "plain":
        return f"the noise may be too strong, so lower privacy.clip, or else {local}"
    if shape.settings.server_optimizer != "none":
        return f"the server's optimizer may overshoot, so lower course.server_lr or use plain fedavg, or else {local}"
    return f"the steps are likely too large, so {local}"


@dataclass(slots=True, eq=False)
class LossHistory:
    """The first and the last losses of a run, and its last rounds if they have brought no usable update."""

    _first: dict[str, float] = field(default_factory=dict)
    _last: dict[str, float] = field(default_factory=dict)
    _missing: list[UpdateMissing] = field(default_factory=list)  # in the current round
    _rejected: Counter[int] = field(default_factory=Counter)  # updates by round, since the last one that had some
    _reason: str = ""  # for the last of them
    overflow: str = ""
    """Words if a server's model has overflowed, and no round has brought updates since."""

    def add(self, rounds: Iterable[Mapping[str, float | None]]) -> None:
        """Take the metrics of further rounds. None is a loss that was not finite, as a run folder stores it."""
        for metrics in rounds:
            for name, value in metrics.items():
                if name.partition("@")[0] in LOSSES:
                    self._last[name] = math.nan if value is None else value
                    self._first.setdefault(name, self._last[name])

    def notice(self, event: Event) -> None:
        """Count the updates that a host has rejected, or that clients could not mask. A lost client is no such sign."""
        if isinstance(event, UpdateMissing) and not event.is_spent:
            self._missing.append(event)
        if isinstance(event, ModelOverflowed):
            self.overflow = str(event)
        if not isinstance(event, RoundEnded):
            return
        missing, self._missing = self._missing, []
        if event.participants:
            self._rejected.clear()
            self.overflow = ""
        elif missing and all(each.cause in ("unusable", "failed") for each in missing):
            self._rejected[event.round] = len(missing)
            self._reason = missing[-1].reason

    def growth(self, shape: CourseShape, *, reported: bool) -> str:
        """Words for a loss that has exploded, or empty. `reported`: also trust the losses that clients report."""
        if shape.noise_mode != "plain":  # noise may raise a loss to any value
            return ""
        if shape.settings.keep == "best":  # the best model is from before an explosion
            return ""
        for name, first in self._first.items():
            is_trusted = reported or name.partition("@")[0] not in _REPORTED
            is_defined = math.isfinite(first)  # it is not if nobody reports it, or if the rows have no labels
            if is_trusted and is_defined and explosion(first, self._last[name]):
                return f"{name} went from {first:.3g} to {self._last[name]:.3g}"
        return ""

    def rejection(self, shape: CourseShape) -> str:
        """A sentence if no update of the last rounds was usable; else empty."""
        if self._rejected.total() < _REPEATED or shape.noise_mode != "plain":  # clients stop when budgets are spent
            return ""
        return (
            f"no update was usable from round {min(self._rejected)} on, and the last error was: {self._reason}; if "
            "training has diverged, lower the learning rate"
        )


class SoundModel(NamedTuple):
    """A model after so many rounds."""

    rounds: int
    params: Floats


class TrainingWatch:
    """Follows trainings. Keeps the newest model from which one went well, and counts those that did not since."""

    def __init__(self, layout: ArrayLayout) -> None:
        self.layout = layout
        self.numel = layout.numel
        self.sound: SoundModel | None = None
        self._variances = [name for name in layout.shapes if name.endswith("running_var")]
        self._first_loss: float | None = None
        self._broken_losses = 0  # in a row, of the site's own code
        self._seats: set[int] = set()
        self._finite_round = -1  # the last one with a finite training
        self._spoiled: set[tuple[int, int]] = set()  # the rounds and seats of broken trainings since then

    def count(self, seat: int, round: int, *, is_finite: bool) -> None:
        """Count a training of a round (from 0). `is_finite`: whether its result is."""
        self._seats.add(seat)
        if is_finite and round > self._finite_round:
            self._finite_round = round
            self._spoiled = {each for each in self._spoiled if each[0] > round}
        elif round > self._finite_round:
            self._spoiled.add((round, seat))

    def offer(self, rounds: int, params: Floats, loss: float | None) -> None:
        """Keep the model after so many rounds, unless its loss has doubled. Nobody may write to `params` later."""
        if self.sound is not None and rounds <= self.sound.rounds:
            return
        if loss is not None and not math.isnan(loss):  # a private training hides its loss
            first = self._first_loss = loss if self._first_loss is None else self._first_loss
            if loss > first + max(1.0, abs(first)):
                return
        if not self._negative_variance(params):
            self.sound = SoundModel(rounds, params)

    def observe(self, job: ArrayJob, result: ArrayResult) -> None:
        """Take a training of the site's own code."""
        is_finite = _is_finite(result.params)
        self.count(job.seat or 0, job.round, is_finite=is_finite)
        if not is_finite:
            return
        if result.has_broken_loss and self._first_loss is not None:  # NaN from the start stands for no loss
            self._broken_losses += 1
        else:
            self._broken_losses = 0
            self.offer(job.round, job.params, result.loss)

    def broken_loss(self) -> str:
        """Words if the site's own code has reported no finite loss at the end, although its weights were finite."""
        if self._broken_losses < _REPEATED:
            return ""
        return f"the loss was not finite in the last {self._broken_losses} trainings"

    def examine(self, params: Floats, losses: LossHistory, shape: CourseShape) -> tuple[Floats, str]:
        """The model with which a client without torch ends, and a sentence if its training has diverged."""
        if shape.attack:  # the damage is the result of such an experiment
            return params, ""
        evidence = losses.overflow or self.flaw(params) or self.broken_loss() or losses.growth(shape, reported=True)
        if evidence and self.sound is not None:
            return self.sound.params, failure_sentence(evidence, shape, self.sound.rounds, own_code=True)
        evidence = evidence or self.spoiled()
        return params, evidence and failure_sentence(evidence, shape, None, own_code=True)

    def spoiled(self) -> str:
        """Words for the last trainings, if they were all broken; else empty. One sick site among others is no sign."""
        seats = {seat for _, seat in self._spoiled}
        is_repeated = len(self._spoiled) >= _REPEATED and len(seats) >= min(_REPEATED, len(self._seats))
        if not self._spoiled or not (is_repeated or self._finite_round < 0):
            return ""
        first, _ = min(self._spoiled)
        where = " on this node" if len(self._seats) == 1 else ""
        return f"every training{where} gave NaN or infinite numbers from round {first + 1} on"

    def flaw(self, params: Floats) -> str:
        """Words for what the weights alone show to be wrong; empty if they show nothing."""
        if not _is_finite(params):
            return "the model has NaN or infinite numbers"
        if name := self._negative_variance(params):
            return f"the model gives no finite output, because the variance {name!r} is negative"
        return ""

    def _negative_variance(self, params: Floats) -> str:
        views = self.layout.views(params) if self._variances else {}
        return next((name for name in self._variances if views[name].min(initial=0) < 0), "")


def _is_finite(vector: Floats) -> bool:
    return math.isfinite(vector.min(initial=0)) and math.isfinite(vector.max(initial=0))
