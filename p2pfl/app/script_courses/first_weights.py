"""The weights with which a script enters its loop. The hub takes one site's, and the others are told of the loss."""

from __future__ import annotations

from p2pfl.app.script_courses.course import ScriptCourse
from p2pfl.app.script_courses.trainings import SiteModel
from p2pfl.app.script_courses.vector import CourseVector
from p2pfl.errors import ConfigError
from p2pfl.group.loop.first_buffers import FirstBuffers
from p2pfl.group.loop.models import SharedModel
from p2pfl.group.loop.training_checks import TrainingChecks
from p2pfl.learn.first_model import FirstModel
from p2pfl.modules.paths import normalisation_layers
from p2pfl.offload import offload
from p2pfl.sums.trees.layout import TreeBytes, TreeLayout

__all__ = ["OwnFirstWeights"]


class OwnFirstWeights:
    """Holds this script's first weights until the course has given it a model."""

    def __init__(self, course: ScriptCourse, model: SharedModel, vector: CourseVector, content: TreeBytes) -> None:
        self._course = course
        self._model = model
        self._vector = vector
        self._content: TreeBytes | None = content

    def offer(self) -> FirstModel:
        """The weights as the first model of a course. The course calls this, also from other threads.

        Raises ConfigError after `replace_by`. The script has only trained weights then, which must not leave this way.
        """
        content = self._content
        if content is None:
            raise ConfigError("the hub asks for the first weights of your model, but it has trained; start it again")
        normalising: tuple[str, ...] = ()
        if self._course.shape.entry.finds_layers:
            normalising = normalisation_layers(self._model.module)
        return self._vector.first(content, normalising)

    async def replace_by(
        self, received: SiteModel, layout: TreeLayout, statistics: tuple[int, ...], checks: TrainingChecks
    ) -> None:
        """Free the weights, and warn if the run begins with other ones. `statistics`: see `LoopTerms`."""
        own = self._content
        self._content = None  # The course has begun, so nobody asks for them any more.
        # Only a site that gets the first round as it is can compare. A trained or compressed model differs anyway.
        if own is None or received.rounds or not self._course.config().compress.plain:
            return
        is_same = await offload(layout.numel, self._vector.is_same_model, own, received.content)
        if not is_same:
            checks.note_replaced(FirstBuffers(layout, own, statistics), received.content, is_resuming=False)
