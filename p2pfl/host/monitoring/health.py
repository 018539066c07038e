"""Lets the work on a node tell /healthz that it fails, although the node runs."""

import logging
from dataclasses import dataclass

from p2pfl.node.events import Bystander, Event, Observer

__all__ = ["HealthChanged", "HealthWatch"]


@dataclass(frozen=True, slots=True)
class HealthChanged(Event):
    """The node's work has begun or ceased to fail."""

    level = logging.DEBUG  # the cause has a warning or an error of its own

    problem: str
    """Empty if it is healthy. Other hosts may read it, so it quotes no data."""

    def __str__(self) -> str:
        return self.problem or "this site is healthy"


class HealthWatch(Bystander, Observer):
    """Keeps the present problem of a node."""

    problem = ""

    def push(self, event: Event) -> None:
        if isinstance(event, HealthChanged):
            self.problem = event.problem
