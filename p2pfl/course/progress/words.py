"""Formats metrics and commands for people."""

import shlex
import shutil
import sys
from collections.abc import Mapping

from p2pfl.learn.evaluation.fairness import spread_names
from p2pfl.text import plain

__all__ = ["command_line", "measured", "measured_by_group"]


def measured(metrics: Mapping[str, float], at_most: int | None = None) -> str:
    """Metrics on one line, accuracy and loss first. Their spread over clients is left out.

    >>> measured({"auc": 0.75, "loss": 0.25, "accuracy": 0.5}, 2)
    'accuracy 0.5000  loss 0.2500'
    """
    spread = spread_names(metrics)
    names = [name for name in dict.fromkeys(("accuracy", "loss", *metrics)) if name in metrics and name not in spread]
    return "  ".join(f"{plain(name)} {metrics[name]:.4f}" for name in names[:at_most])


def measured_by_group(metrics: Mapping[str, float]) -> list[str]:
    """A line for each group of seats, or table of [nodes], that has metrics of its own.

    >>> measured_by_group({"loss": 0.5, "rmse@2": 0.25, "loss@2": 0.0625})
    ['2: rmse@2 0.2500  loss@2 0.0625']
    """
    groups: dict[str, list[str]] = {}
    for name, value in metrics.items():
        if group := name.partition("@")[2]:
            groups.setdefault(group, []).append(f"{plain(name)} {value:.4f}")
    return [f"{plain(group)}: {'  '.join(found)}" for group, found in groups.items()]


def command_line(*arguments: object) -> str:
    """A p2pfl command that works in the user's shell, even if the environment of this Python is not activated."""
    program = ("p2pfl",) if shutil.which("p2pfl") else (sys.executable, "-m", "p2pfl")
    return shlex.join((*program, *map(str, arguments)))
