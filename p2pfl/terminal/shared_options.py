"""Options that several commands share."""

import logging
from dataclasses import dataclass
from typing import Literal

from p2pfl.terminal.options import Repeated

__all__ = ["CodeOptions", "GoalOptions", "LogOptions", "WorldOptions"]

Level = Literal["auto", "debug", "info", "warning", "error"]


@dataclass(frozen=True, slots=True, kw_only=True)
class CodeOptions:
    """The option of all commands that read a course file or a run."""

    code: Repeated[str] = ()
    """Code that a run or a course file from elsewhere may run, such as my_model:Net."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GoalOptions:
    """The options of all commands that compare runs."""

    metric: str = ""
    """The metric to compare; by default accuracy, or else loss. For jobs, a validation metric comes before loss."""
    best: Literal["auto", "highest", "lowest"] = "auto"
    """Which value is best; auto: the lowest for a loss, else the highest. For a group, only if the name shows it."""
    target: float = 0.0
    """Compare how soon the runs reach this value of the metric; 0: a value that they do reach."""


@dataclass(frozen=True, slots=True)
class LogOptions:
    """Choose the format and the level of the log on stderr."""

    log: Literal["text", "json"] = "text"
    """json: one JSON object per line on stderr, including the node's events. stdout then has only what a script
    prints, or the rows of --json."""
    log_level: Level = "auto"
    """The lowest level that is logged. auto: warning, or info with --log json."""

    @property
    def level(self) -> int:
        """The level as a number of the module logging."""
        if self.log_level == "auto":
            return logging.INFO if self.log == "json" else logging.WARNING
        return logging.getLevelNamesMapping()[self.log_level.upper()]


@dataclass(frozen=True, slots=True)
class WorldOptions:
    """Choose the simulated network and devices."""

    profile: str = ""
    """A ready-made profile of network, devices and availability: lan, wan, phones or hospitals. It replaces these
    settings of the course file. Single options override it."""
