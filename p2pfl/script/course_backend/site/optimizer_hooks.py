"""Applies what an algorithm asks of a script's optimizer in one training after another, and reports the steps."""

from collections.abc import Callable

from p2pfl.compute.array_functions import Correction
from p2pfl.learn.training.corrected import MeasuredSteps
from p2pfl.rounds.script_hooks import WatchedSteps
from p2pfl.script.backend.models import SharedModel
from p2pfl.script.course_backend.run.course import ScriptCourse
from p2pfl.script.course_backend.site.trainings import OptimizerRequest
from p2pfl.system.launcher import has_other_ranks

__all__ = ["OptimizerHooks"]


class OptimizerHooks:
    """The script's side of a `ScriptLearner`. See `ScriptHooks` for `why_no_hooks` and `watched`."""

    def __init__(self, model: SharedModel, course: ScriptCourse) -> None:
        self.why_no_hooks = _why_no_hooks(model)
        self.watched = WatchedSteps()
        self._model = model
        self._course = course
        self._steps: MeasuredSteps | None = None
        self._earlier = WatchedSteps()  # of the training that the present one continues

    def begin(self, asks: OptimizerRequest, *, continues: bool) -> None:
        """`continues`: whether the script trains on from its own weights, after a lost mean."""
        self._earlier = self.watched if continues else WatchedSteps()
        correction = asks.correction
        if correction is None and (asks.momentum or self._may_read_steps):
            correction = Correction({}, 0.0, momentum=asks.momentum)
        if correction is not None:
            self._steps = MeasuredSteps(self._model.tree, *correction)

    @property
    def _may_read_steps(self) -> bool:
        """A built-in algorithm says so in its job. A user's own may read the steps and the rate of any training."""
        return not (self._course.shape.is_built_in or self.why_no_hooks)

    def end(self, has_same_weights: Callable[[], bool], *, is_counted: bool) -> float:
        """Report the training's steps, and return `MeasuredSteps.plain_steps`. Raises ConfigError."""
        measured = self._steps
        plain_steps = 0.0
        self.watched = self._earlier
        if measured is not None and is_counted:
            watched = WatchedSteps(why_no_rate="")  # an empty update, as of a site without a full batch
            if measured.steps or not has_same_weights():
                plain_steps = measured.plain_steps()
                watched = WatchedSteps(measured.steps, *measured.mean_rate())
            self.watched = self._earlier.then(watched)
        self.remove()
        return plain_steps

    def remove(self) -> None:
        """Leave the optimizer alone. May be called several times."""
        if self._steps is not None:
            self._steps.remove()
        self._steps = None


def _why_no_hooks(model: SharedModel) -> str:
    if model.module is None:
        return "which needs a torch module; give group.rounds one, or use an algorithm such as fedavg or dpsgd"
    if has_other_ranks():
        return "which a Group cannot on several ranks; use one rank, or an algorithm such as fedavg or dpsgd"
    return ""
