"""Keeps the models of single rounds in the run folder."""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from p2pfl.course.runs.run_folder import RunFolder
from p2pfl.errors import JournalError
from p2pfl.learn.arrays import ArrayLayout
from p2pfl.node.events import Event, Observer, RoundEnded

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["ModelKeeper"]

log = logging.getLogger("p2pfl.app")


@dataclass(frozen=True, slots=True, eq=False)
class ModelKeeper(Observer):
    """Writes the model after every so many rounds. It can observe a node."""

    folder: RunFolder
    layout: ArrayLayout
    every: int
    model: Callable[[], Tensor] | None = None
    """Returns the current model of the node that is observed."""

    def keep(self, round: int, model: Tensor) -> None:
        """Write the model after this round (from 1), if its turn has come."""
        if round % self.every:
            return
        try:
            self.folder.model(self.layout, model.numpy(), f"models/round-{round:04d}.safetensors")
        except JournalError as error:
            log.warning("the model of round %d is not kept: %s", round, error)

    def push(self, event: Event) -> None:
        if isinstance(event, RoundEnded) and self.model is not None:
            self.keep(event.round, self.model())
