"""The model with which a site's course has ended, and the error of a site that lacks the common one."""

import asyncio

from p2pfl.bounds import ENDLESS
from p2pfl.course.runs.script_folders import COURSE_RUN
from p2pfl.errors import RoundsAbandoned
from p2pfl.learn.arrays import ArrayLayout, Floats
from p2pfl.node.events import Note
from p2pfl.rounds.finish.events import is_final
from p2pfl.rounds.script_hooks import MadeMean
from p2pfl.script.course_backend.run.contributors import ContributorLog
from p2pfl.script.course_backend.run.meeting import ScriptMeeting
from p2pfl.script.course_backend.run.model_store import ModelStore
from p2pfl.script.course_backend.site.trainings import SiteModel, TrainingQueue
from p2pfl.script.stored.course_end import agreed_members

__all__ = ["FinalWeights"]


class FinalWeights:
    """Loads the final model once. The loop recognises it by identity, since its rounds do not show that it is final."""

    def __init__(
        self,
        meeting: ScriptMeeting,
        store: ModelStore,
        means: ContributorLog,
        trainings: TrainingQueue,
        layout: ArrayLayout,
        count: int,
    ) -> None:
        """`count`: the rounds of the script's loop."""
        self.model: SiteModel | None = None
        """None until `load` has returned."""
        self._meeting = meeting
        self._store = store
        self._means = means
        self._node = meeting.node
        self._home = meeting.home
        self._course = meeting.course
        self._trainings = trainings
        self._layout = layout
        self._count = count
        self._concluded: Floats | None = None
        self._mixed: MadeMean | None = None  # In gossip, this is the last mean that this site has made.
        self._minority = 0
        self._lack = ""  # This says why `model` is not the final model of the run.

    @property
    def rounds(self) -> int:
        """The rounds after which the run ends: all of the loop, unless a script has ended it early."""
        end = self._home.facts.end
        if end is None:
            return self._count
        return min(end, self._count)

    def note_concluded(self, params: Floats) -> None:
        """Keep the course's own final vector, so that `load` needs no second copy from the disk."""
        self._concluded = params

    def note_minority(self, members: int) -> None:
        self._minority = members

    def note_mixed(self, mean: MadeMean) -> None:
        self._mixed = mean

    async def before_agreement(self, model: SiteModel) -> SiteModel:
        """The same model, unless it is the final one of gossip. Then it is this site's last mean."""
        mixed = self._mixed
        if model is not self.model or mixed is None:
            return model
        return await self._trainings.site_model(self._layout.views(mixed.params.numpy()), mixed.round + 1)

    async def load(self) -> SiteModel:
        """The final model. Call it once the course is over."""
        if self.model is not None:
            return self.model
        if self._concluded is None:  # The course has ended before this start, or without this site.
            weights = await self._store.final_model()
        else:
            weights = self._layout.views(self._concluded)
        self.model = await self._trainings.site_model(weights, self.rounds)
        shape = self._course.shape
        if self._home.facts.lacks_final_model:
            self._lack = "the run has finished without this site, and no site may hand out its own model"
        elif not (self._course.has_server or shape.settings.finish == "agree" or shape.ends_with_own_models):
            self._tell_of_own_model()
        elif not self._course.has_server:
            members = self._minority
            if self._meeting.was_finished:  # Each later start loads the same model.
                members = await asyncio.to_thread(agreed_members, self._home.path / COURSE_RUN)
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
            cause = "the course has ended" if self._home.facts.end is None else "other sites have ended the run"
            of_count = "" if self._count == ENDLESS else f" of {self._count}"
            self._node.emit(Note(f"this site stops after {self.model.rounds}{of_count} rounds, as {cause}"))

    def _tell_of_own_model(self) -> None:
        made_rounds = self._means.rounds  # It is 0 if the algorithm keeps no record.
        if 0 < made_rounds < self.rounds and not self._course.is_asynchronous:
            self._lack = f"it has missed all rounds after round {made_rounds}, and the sites agree on no model"
            return
        cause = "course.finish is 'own'"
        if self._course.is_masked:
            cause = "agreeing on one would show what the masks hide"
        self._node.emit(Note(f"each site ends with a model of its own, close to the others, since {cause}"))
