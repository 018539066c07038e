"""Decides which of two models is better, by any metric, and when a course stops early. Needs no torch."""

import re
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, get_args

from p2pfl.errors import ConfigError
from p2pfl.learn.specs import BY_CLIENTS, CLIENT, UNSEEN, metric_name

__all__ = ["BETTER", "USUAL", "Better", "Goal"]

Better = Literal["auto", "highest", "lowest"]
BETTER = get_args(Better)
USUAL = ("accuracy", f"{CLIENT}accuracy", "loss", f"{CLIENT}loss")
"""The metrics to judge by if the settings name none; the first one that was measured is used."""
_OF_CLIENTS = (f"{CLIENT}accuracy", f"{CLIENT}loss")

_SUMMARY = r"(_(mean|min|max|bottom_decile|top_decile|bottom10|top10)|@.*)?"


def _direction(name: str) -> str:
    """The best value of a metric, or of its summary over clients; empty if the name does not tell it."""
    from p2pfl.learn.metrics.definitions import direction_of  # noqa: PLC0415 - commands start without numpy

    return "lowest" if name.lower().endswith("_std") else direction_of(re.sub(f"{_SUMMARY}$", "", name))


@dataclass(frozen=True, slots=True)
class Goal:
    """Decides which model is better and when a course stops early."""

    by: str = ""  # a metric; empty: accuracy, or else loss
    better: str = "auto"  # one of BETTER
    patience: int = 0  # stop after so many evaluations without improvement; 0: never
    target: float = 0.0  # stop when that metric reaches this value; 0: none
    target_accuracy: float = 0.0  # 0: none
    of_clients: bool = field(default=False, kw_only=True)
    """Whether only the clients' metrics describe the result; see `CourseShape.is_judged_by_clients`."""

    def merit(self, metrics: Mapping[str, float]) -> float | None:
        """The model's merit: higher is better. None if the metric was not measured.

        >>> Goal().merit({"loss": 2.0}), Goal("staleness", "lowest").merit({"staleness": 3.0})
        (-2.0, -3.0)
        """
        name = self.name_in(metrics)
        if name is None:
            return None
        return -metrics[name] if self.falls(name) else metrics[name]

    @property
    def names(self) -> tuple[str, ...]:
        """The metrics that may decide. The first one that was measured does."""
        if self.by:
            return (self.by,)
        return _OF_CLIENTS if self.of_clients else USUAL

    def name_in(self, metrics: Container[str]) -> str | None:
        """The metric that decides among these, or None if it was not measured."""
        return next((name for name in self.names if name in metrics), None)

    def accuracy(self, metrics: Mapping[str, float]) -> float:
        """The accuracy of the model that this goal judges; 0 if it was not measured."""
        of_clients = metrics.get(f"{CLIENT}accuracy", 0.0)
        if self.of_clients and self.by != "accuracy":
            return of_clients
        return metrics.get("accuracy", of_clients)

    def falls(self, name: str) -> bool:
        """Whether lower values of this metric are better.

        >>> [Goal().falls(name) for name in ("client_rmse_mean", "loss@north", "accuracy_std", "f1")]
        [True, True, True, False]
        """
        return (_direction(name) if self.better == "auto" else self.better) == "lowest"

    def check_direction(self, own: Sequence[str], setting: str = "course.best_is") -> None:
        """Raise ConfigError if the metric is a function of the user, and neither its name nor `setting` says whether
        it should rise or fall. `own`: the entries of `metrics.own`.
        """
        names = "|".join(re.escape(metric_name(path)) for path in own if ":" in path)
        if self.better != "auto" or not names or not re.fullmatch(f"({CLIENT}|{UNSEEN})?({names}){_SUMMARY}", self.by):
            return
        if not _direction(self.by):
            raise ConfigError(
                f"{self.by!r} is a metric of your own, and its name does not show which value is best; set {setting} "
                "to 'lowest' or 'highest'"
            )

    def check(self, metrics: Mapping[str, float], own: Sequence[str] = ()) -> None:
        """Check, after an evaluation, that the metric `best_by` is measured at all. Raises ConfigError if not.

        Metrics of clients are missing in a round in which no client has answered. A metric of the user's own is missing
        if it has failed. Neither is an error, because the next evaluation may have them. `own`: the paths of the user's
        metrics.
        """
        if any(self.by in (name, f"{CLIENT}{name}", f"{UNSEEN}{name}") for name in map(metric_name, own)):
            return
        expected = not self.by.startswith(BY_CLIENTS) or any(name.startswith(BY_CLIENTS) for name in metrics)
        if self.by and expected and self.by not in metrics:
            raise ConfigError(
                f"course.best_by is {self.by!r}, which is not measured; choose one of {', '.join(metrics)}"
            )

    def reached(self, metrics: Mapping[str, float]) -> str | None:
        """A sentence that says which target was reached, or None."""
        accuracy = self.accuracy(metrics)
        if self.target_accuracy and accuracy >= self.target_accuracy:
            return f"the accuracy {accuracy:.4f} has reached the target {self.target_accuracy}"
        value = metrics.get(self.by)
        if value is None or not self.target:
            return None
        met = value <= self.target if self.falls(self.by) else value >= self.target
        return f"{self.by} {value:.4f} has reached the target {self.target}" if met else None
