"""The settings of the server's optimizer. Algorithms may have fields of the same names, which keep their meaning."""

import math
from dataclasses import dataclass, fields
from typing import Any, Literal

from p2pfl.bounds import bounded, check_bounds
from p2pfl.errors import require
from p2pfl.learn.specs import TrainSpec

__all__ = ["DEFAULTS", "OptimizerName", "OptimizerSpec", "RateSchedule"]

OptimizerName = Literal["none", "sgd", "adagrad", "adam", "yogi"]
RateSchedule = Literal["constant", "step", "cosine"]


@dataclass(frozen=True, slots=True)
class OptimizerSpec:
    """The optimizer of one course. `FedAvgSettings` describes the fields."""

    server_optimizer: OptimizerName = "none"
    server_lr: float = bounded(1.0, above=0, below=math.inf)
    server_schedule: RateSchedule = "constant"
    server_schedule_rounds: int = bounded(10, least=1)
    server_schedule_factor: float = bounded(0.1, least=0)
    server_momentum: float = -1.0
    server_nesterov: bool = False
    server_beta2: float = bounded(0.99, least=0, below=1)
    server_tau: float = bounded(1e-3, above=0)

    def __post_init__(self) -> None:
        check_bounds(self, "course")
        require(0 <= self.momentum < 1, f"course.server_momentum is {self.momentum}; it must lie in [0, 1)")

    @property
    def momentum(self) -> float:
        """The momentum that the server uses."""
        published = 0.0 if self.server_optimizer == "adagrad" else 0.9
        return published if self.server_momentum == -1 else self.server_momentum

    def rate(self, round: int) -> float:
        """The server's learning rate in a round (from 0)."""
        rates = TrainSpec(
            lr=self.server_lr,
            schedule=self.server_schedule,
            schedule_rounds=self.server_schedule_rounds,
            schedule_factor=self.server_schedule_factor,
        )
        return rates.rate(round)

    def require_effect(self, name: str) -> None:
        """Raise ConfigError if the optimizer does not use this setting."""
        kind = self.server_optimizer
        scheduled = (self.server_schedule != "constant", "course.server_schedule")
        is_used, fix = {
            "server_schedule_rounds": scheduled,
            "server_schedule_factor": scheduled,
            "server_nesterov": (kind == "sgd" and self.momentum > 0, "course.server_optimizer to 'sgd', with momentum"),
            "server_beta2": (kind in ("adam", "yogi"), "course.server_optimizer to 'adam' or 'yogi'"),
            "server_tau": (kind not in ("none", "sgd"), "course.server_optimizer to 'adagrad', 'adam' or 'yogi'"),
        }.get(name, (kind != "none", "course.server_optimizer"))
        require(is_used, f"course.{name} is given, but has no effect; set {fix}, or leave it out")


DEFAULTS: dict[str, Any] = {each.name: each.default for each in fields(OptimizerSpec)}
