"""The curve of a run: its most telling metric by round, in bounded memory."""

import math
from collections.abc import Mapping

from p2pfl.course.shape import CourseShape
from p2pfl.host.monitoring.status import CurvePoint, NodeStatus, PooledLoop
from p2pfl.peer_protocol.status.pooled import MEAN
from p2pfl.rounds.stopping import Goal

__all__ = ["MetricCurve", "add_pooled", "expected_metric", "metric_title"]

_PREFERRED = ("accuracy", "client_accuracy", "rmse", "client_rmse", "loss", "client_loss", "train_loss")
_OF_CLIENTS = ("client_accuracy", "client_rmse", "client_loss")
_LOCAL = ("loss", "rmse", "accuracy")
_MAX_POINTS = 400


def expected_metric(shape: CourseShape) -> str:
    """The metric that the curve of a course will show, for its title before the first value."""
    return "rmse" if shape.model_name == "matrix-factorization" or shape.task == "regression" else "accuracy"


def metric_title(metric: str) -> str:
    """The name of a metric at the beginning of a title.

    >>> metric_title("client_accuracy"), metric_title("rmse")
    ('Client accuracy', 'RMSE')
    """
    return metric.replace("_", " ").capitalize().replace("Rmse", "RMSE").replace("rmse", "RMSE")


def add_pooled(status: NodeStatus, loops: list[PooledLoop]) -> None:
    """Give the status of a course the curves of its script. The first one within rounds becomes the run's metric."""
    status.pooled = loops
    if loops and loops[0].loop is not None and (first := loops[0].curves[0]).name != MEAN:
        status.metric = first.name
        status.curve = [CurvePoint(point.round, point.value) for point in first.points]


class MetricCurve:
    """Collects the metrics of rounds. A long run keeps evenly spaced points, and the latest."""

    def __init__(self, *, is_local: bool = False, of_clients: bool = False) -> None:
        """`is_local`: whether a peer measures the values itself. The loss then comes first, and any metric will do.

        `of_clients`: whether the clients' metrics come first; see `Goal`.
        """
        self._preferred = (*_OF_CLIENTS, *_PREFERRED) if of_clients else _PREFERRED
        self._is_local = is_local
        self.metric = ""
        self.points: list[CurvePoint] = []
        self._gap = 1  # the fewest rounds between two points

    def add(self, round: int, metrics: Mapping[str, object]) -> None:
        """Add a round. The curve begins anew if it has a more telling metric than the rounds before."""
        found = {name: value for name, value in metrics.items() if isinstance(value, float) and math.isfinite(value)}
        order = (*_LOCAL, *filter(None, [self.metric]), *found) if self._is_local else self._preferred
        best = next((name for name in order if name in found or name == self.metric), "")
        if best not in found:
            return
        if best != self.metric:
            self.metric, self.points, self._gap = best, [], 1
        points = self.points
        while points and points[-1].round >= round:
            points.pop()
        if len(points) > 1 and points[-1].round - points[-2].round < self._gap:
            points.pop()
        spread = f"client_{best.removeprefix('client_')}"
        low, high = found.get(f"{spread}_bottom10"), found.get(f"{spread}_top10")
        points.append(CurvePoint(round, found[best], *((high, low) if Goal().falls(best) else (low, high))))
        if len(points) > _MAX_POINTS:
            self.points = points[::2]
            self._gap = max(2, (round - points[0].round) // (len(self.points) - 1))
