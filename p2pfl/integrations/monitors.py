"""The parts of a trainer that decide by a metric: early stopping, a plateau scheduler, the best checkpoint."""

from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from p2pfl.errors import require
from p2pfl.script.local.objects import CallbackStates
from p2pfl.script.loop.best_round import BestObstacles

__all__ = ["CallbackStates", "TrainerMonitor", "monitored_metrics"]


class TrainerMonitor(NamedTuple):
    """One such part."""

    title: str
    """As the script writes it, such as "EarlyStopping"."""
    metric: str
    settings: Mapping[str, Any]
    """All that decides beside the metric, such as its mode and its patience. The sites compare them as text."""
    steers: bool = True
    """Whether it changes the training or the trainer's last model. One that only writes files may decide alone."""
    loads_best: bool = False
    """Whether the trainer must end with the best round's model."""

    def __str__(self) -> str:
        return f"{self.title} {self.metric} {sorted(self.settings.items())}"


def monitored_metrics(
    monitors: Sequence[TrainerMonitor], obstacles: BestObstacles, named: Collection[str], *, is_masked: bool
) -> list[str]:
    """The metrics that the sites pool for these monitors. Raises ConfigError if one of them cannot work."""
    for each in monitors:
        obstacle = obstacles.to_keeping if each.loads_best else obstacles.to_scoring
        require(
            not (obstacle and each.steers),
            f"{each.title} needs one score for one global model in each round, but {obstacle}; leave one of them out",
        )
    if obstacles.to_scoring:
        return []
    for each in monitors:
        require(
            is_masked or each.metric in named,
            f"{each.title} decides by {each.metric}, which would leave this site without a mask; turn masks on, or "
            f"allow that with metrics=[{each.metric!r}] in the callback",
        )
    return sorted({each.metric for each in monitors})
