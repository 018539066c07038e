"""The model with which a site's course has ended, and the error of a site that lacks the common one."""

import asyncio

from p2pfl.bounds import ENDLESS
from p2pfl.course.runs.script_folders import COURSE_RUN
from p2pfl.errors import RoundsAbandoned
from p2pfl.learn.arrays import ArrayLayout, Floats
from p2pfl.rounds.finish.events import is_final
from p2pfl.script.course_backend.program import CourseProgram
from p2pfl.script.course_backend.trainings import SiteModel, Trainings
from p2pfl.script.stored.course_end import agreed_members

__all__ = ["FinalWeights"]


class FinalWeights:
    """Loads the final model once. The loop recognises it by identity, since its rounds do not show that it is final."""

    def __init__(self, program: CourseProgram, trainings: Trainings, layout: ArrayLayout, count: int) -> None:
        """`count`: the rounds of the script's loop."""
        self.model: SiteModel | None = None
        """None until `load` has returned."""
        self._program = program
        self._seat = program.seat
        self._course = program.seat.course
        self._trainings = trainings
        self._layout = layout
        self._count = count
        self._concluded: Floats | None = None
        self._lack = ""  # This says why `model` is not the final model of the run.

    @property
    def rounds(self) -> int:
        """The rounds after which the run ends: all of the loop, unless a script has ended it early."""
        end = self._seat.home.facts.end
        if end is None:
            return self._count
        return min(end, self._count)

    def note_concluded(self, params: Floats) -> None:
        """Keep the course's own final vector, so that `load` needs no second copy from the disk."""
        self._concluded = params

    async def load(self) -> SiteModel:
        """The final model. Call it once the course is over."""
        if self.model is not None:
            return self.model
        if self._concluded is None:  # The course has ended before this start, or without this site.
            weights = await self._seat.desk.final_model()
        else:
            weights = self._layout.views(self._concluded)
        self.model = await self._trainings.site_model(weights, self.rounds)
        shape = self._course.shape
        if self._seat.home.facts.lacks_final_model:
            self._lack = "the run has finished without this site, and no site may hand out its own model"
        elif not (self._course.has_server or shape.settings.finish == "agree" or shape.ends_with_own_models):
            self._tell_of_own_model()
        elif not self._course.has_server:
            members = self._seat.steering.minority
            if self._seat.was_finished:  # Each later start loads the same model.
                members = await asyncio.to_thread(agreed_members, self._seat.home.path / COURSE_RUN)
            if members and not is_final(members, shape.seats):
                self._lack = f"only {members} of {shape.seats} sites agreed on its model; the others were out of reach"
        return self.model

    def raise_if_lacking(self) -> None:
        """Raise RoundsAbandoned, but only once: a script that has caught it goes on with the model that it has."""
        lack = self._lack
        self._lack = ""
        if lack:
            raise RoundsAbandoned(
                f"this site lacks a final model, since {lack}; get one with `p2pfl export` at a site that has ended "
                "without this error, or begin a new run with another name in run="
            )

    def corrected(self, model: SiteModel, made_rounds: int) -> SiteModel:
        """The same model, unless it is the final one and the server has ended the course by itself before `rounds`.

        `made_rounds`: the rounds that have a mean by the server's record, or 0 if there is no record.
        """
        if model is self.model and self._course.has_server and 0 < made_rounds < model.rounds:
            self.model = model._replace(rounds=made_rounds)
            return self.model
        return model

    def tell_if_cut_short(self) -> None:
        """Tell of a final model with fewer rounds than the loop has."""
        if self.model is not None and self.model.rounds < self._count:
            cause = "the course has ended" if self._seat.home.facts.end is None else "other sites have ended the run"
            of_count = "" if self._count == ENDLESS else f" of {self._count}"
            self._program.note(f"this site stops after {self.model.rounds}{of_count} rounds, as {cause}")

    def _tell_of_own_model(self) -> None:
        made_rounds = self._seat.means.rounds  # It is 0 if the algorithm keeps no record.
        if 0 < made_rounds < self.rounds and not self._course.is_asynchronous:
            self._lack = f"it has missed all rounds after round {made_rounds}, and the sites agree on no model"
            return
        cause = "course.finish is 'own'"
        if self._course.is_masked:
            cause = "agreeing on one would show what the masks hide"
        self._program.note(f"each site ends with a model of its own, close to the others, since {cause}")
