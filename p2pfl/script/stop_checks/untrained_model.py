"""Stops a site that trains a copy of the model, so that its update is zero."""

from collections.abc import Callable

from p2pfl.node.events import Note
from p2pfl.script.stop_checks.interface import Stops
from p2pfl.script.stop_checks.watching.load_watch import TrainingFacts

__all__ = ["UntrainedCheck"]


class UntrainedCheck:
    """Watches the updates of one loop, until one of them changes the model."""

    def __init__(self, stops: Stops, *, has_parameters: bool) -> None:
        """`has_parameters`: whether the loop shares more than buffers."""
        self._stops = stops
        self._has_parameters = has_parameters
        self._has_changed = False  # in any update
        self._has_told_of_zero = False

    def check(self, training: TrainingFacts, is_unchanged: Callable[[], bool], round: int) -> Note | None:
        """Raises PolicyError. Without a trained copy, the cause may be a rate or a loss of 0, and gets one note."""
        # After one change, a training on a copy is known to be loaded. It may then be rejected, as for a worse loss.
        self._has_changed = self._has_changed or not is_unchanged()
        if self._has_changed:
            return None
        found = f"this site's update of round {round + 1} is exactly zero"
        if training.has_trained_copy:
            cure = "load the copy into the model before the mean, or pass weight=0 to add nothing"
            if not self._has_parameters:
                cure = "call requires_grad_() on the model before the loop, since only its buffers are shared"
            self._stops.stop("untrained_model", f"{found}, since its optimizer trains a copy of the model", cure)
        elif not self._has_told_of_zero:
            self._has_told_of_zero = True
            return Note(f"{found}; if that is not meant, check that the training changes this very model")
        return None
