"""The script's side of `round.keep`: when a site may decide alone, and when it has to ask the others."""

from typing import NamedTuple

from p2pfl.errors import ConfigError, SumLost, UserError
from p2pfl.script.backend.best_file import BestModel, LoopId
from p2pfl.script.backend.interface import GlobalModel, LoopBackend, RoundMean
from p2pfl.sums.trees.layout import TreeBytes
from p2pfl.system.offload import offload

__all__ = ["BestObstacles", "BestRound"]

_OWN_LAYERS = "the personalized layers in local would stay those of the last round"


class BestObstacles(NamedTuple):
    """Two causes, each empty if there is none."""

    to_scoring: str
    """Why a pooled score does not describe one global model in each round."""
    to_keeping: str


class BestRound:
    """The best round of one loop, at the rank that has the node. Rounds count from 1 here, as those of a model do."""

    def __init__(self, backend: LoopBackend, *, has_own_layers: bool) -> None:
        self.obstacle = backend.why_no_global_model or (_OWN_LAYERS if has_own_layers else "")
        """Says why this loop can keep no round; empty if it can."""
        self._backend = backend
        self._models = backend.best
        self._seen = 0  # the last round whose mean this script has got
        self._has_seen_all = True  # so it knows the best score
        self._is_lost = False  # whether the present round's mean is
        self._mean: GlobalModel | None = None  # of the present round
        self._choice: BestModel | None = None  # the same, once the script has kept it

    async def open(self) -> None:
        if not self.obstacle:
            place = self._backend.place
            await self._models.follow(LoopId(place.stage, place.origin), self._backend.packed_size)

    @property
    def model(self) -> BestModel | None:
        """The model with which the loop would end now. `break` cannot ask the others, so it takes the script's word."""
        return None if self.obstacle else self._choice or self._models.model

    def content(self) -> TreeBytes | None:
        """That model, in the layout of the loop."""
        return None if self.model is None else self._backend.unpacked(self.model.content)

    def begin_mean(self, rounds: int) -> None:
        self._models.begin_scoring(rounds)

    def note_mean(self, rounds: int, mean: RoundMean) -> bool:
        """Returns whether the script has got the mean of its round. A straggler gets a later one."""
        self._is_lost = mean.is_lost or mean.model is None
        if mean.model is None or mean.is_lost or mean.model.rounds != rounds:
            return False
        self._mean = mean.model
        self._seen = rounds
        return True

    async def keep(self, rounds: int, *, is_averaged: bool) -> None:
        """See `GroupRound.keep`."""
        if self.obstacle:
            raise ConfigError(f"round.keep cannot be used, since {self.obstacle}; leave one of them out")
        if not is_averaged:
            raise UserError("round.keep keeps the mean of the present round; call it after round.average()")
        if self._is_lost:
            raise SumLost(
                f"the mean of round {rounds} is lost, so its score is that of the sites' own models; start the script "
                "again, and let it score and keep a round only if round.has_mean"
            )
        if self._mean is None:  # the sites that have this mean decide
            return
        content = await offload(self._backend.form.layout.numel, self._backend.packed, self._mean.content)
        self._choice = BestModel(rounds, content)
        if self._has_seen_all:
            await self._models.take(self._choice)

    async def end_round(self) -> None:
        """Make the script's choice that of the group. Call it before the best score is saved with the local state."""
        choice = self._choice
        if choice is not None:
            if not self._has_seen_all:
                await self._models.agree_on(choice)
            await self._models.compare()
        elif self._mean is not None:
            self._models.note_passed(self._mean.rounds)
        self._choice = None
        self._end_scoring()

    def leave(self) -> None:
        """Call it when the loop ends. After `break`, the others hear of the last choice when the group is left."""
        if self._choice is not None:
            self._backend.node.spawn(self._models.take(self._choice))
        self._end_scoring()

    def _end_scoring(self) -> None:
        self._mean = None
        self._is_lost = False
        self._models.begin_scoring(None)

    async def catch_up(self, rounds: int) -> None:
        """Get what the others have kept without this site. Call it before a round, and before the end.

        `rounds`: those before that round, or of the last model. A site that has seen every round sends nothing
        unless it has kept one.
        """
        has_missed = rounds > self._seen
        self._seen = rounds
        if has_missed:
            self._has_seen_all = False
        if self.obstacle or (self._has_seen_all and self._models.model is None):
            return
        await self._models.compare(anew=has_missed)
        if has_missed and self._models.model is not None:  # the others may still be scoring the last round
            await self._models.is_passed(rounds)
            await self._models.compare(anew=True)
