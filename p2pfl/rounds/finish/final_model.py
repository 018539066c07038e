"""Makes the model with which a node of a gossip course ends, if that is not the model of its last round."""

import math

from torch import Tensor

from p2pfl.errors import ConfigError
from p2pfl.learn.subset import Pieces
from p2pfl.node.node import Node
from p2pfl.rounds.algorithm import SeatContext
from p2pfl.rounds.common_settings import CommonSettings
from p2pfl.rounds.finish.agreeing import Agreeing
from p2pfl.rounds.finish.events import FinalModelMeasured
from p2pfl.rounds.gossip.node import Gossiping
from p2pfl.rounds.gossip.partial import private_of
from p2pfl.rounds.gossip.settings import GossipSettings
from p2pfl.rounds.gossip.strategy import Stepping
from p2pfl.rounds.payload import Payload

__all__ = ["FinalModel", "finishing"]


class FinalModel:
    """The role that holds the final model. The gossip role keeps its own state, so that a run can be prolonged."""

    def __init__(self, context: SeatContext, gossip: Gossiping) -> None:
        settings, model = context.settings, context.learner.model
        self._settings = settings
        self._learner = context.learner
        self._gossip = gossip
        self._reads_examples = not context.privacy.per_example
        self._final: Tensor | None = None
        patterns = CommonSettings(settings).private
        private = private_of(model, settings.name, patterns) if patterns else frozenset()
        self._shared = Pieces(model.layout, {entry.name for entry in model.layout.entries} - private)
        self._shares_all = not private  # then the vectors are passed on as they are, since a copy is a whole model
        parts = Payload(model, params=self._shared.numel)
        self.agreeing = Agreeing(context, parts, lambda: gossip.neighbors) if settings.finish == "agree" else None

    @property
    def params(self) -> Tensor:
        """The final model; before the end, the model of the gossip role."""
        return self._gossip.params if self._final is None else self._final

    async def make(self, node: Node) -> None:
        """Make and measure the final model after the last round: agree first, and then make it personal."""
        settings, gossip = self._settings, self._gossip
        params = gossip.kept if isinstance(gossip, Stepping) else gossip.params
        if self.agreeing is not None:
            rows = 0 if gossip.row_counts is None else gossip.row_counts.final_weight(node)
            agreed = await self.agreeing.agree(node, self._sent(params), self._loss, rows)
            params = self._whole(params, agreed)
        personal, last = gossip.personal if isinstance(gossip, Stepping) else None, settings.rounds - 1
        self._final = await settings.finetuned(self._learner.at(last), params if personal is None else personal)
        node.emit(FinalModelMeasured(await settings.measure(self._learner, params, last, None, None, personal)))

    def _sent(self, params: Tensor) -> Tensor:
        """The part of a model that nodes agree on."""
        if isinstance(self._gossip, Stepping):
            params = self._gossip.statistics.hidden(params)
        return params if self._shares_all else self._shared.take(params)

    def _whole(self, params: Tensor, shared: Tensor) -> Tensor:
        """Our model with these shared tensors. It keeps the running statistics that stay local."""
        whole = shared if self._shares_all else self._shared.put(params, shared)
        if isinstance(self._gossip, Stepping):
            return self._gossip.statistics.restored(whole, params)
        return whole

    async def _loss(self, shared: Tensor) -> float:
        """The loss of a model with these shared tensors on the examples that this node trains on; NaN if unknown."""
        if not self._reads_examples:  # with DP-SGD, only training may read them
            return math.nan
        learner = self._learner.at(self._settings.rounds - 1)
        metrics = await learner.figures(self._whole(self._gossip.params, shared), learner.training_shard)
        return metrics.get("loss", math.nan)


def finishing(roles: tuple[object, ...], context: SeatContext) -> tuple[object, ...]:
    """The roles of a seat, and those that make its final model, if it needs any. The last one then holds that model.

    Raises ConfigError for a user's algorithm that has no gossip role.
    """
    if not isinstance(context.settings, GossipSettings) or not context.settings.has_finale:
        return roles
    gossip = next((role for role in roles if isinstance(role, Gossiping)), None)
    if gossip is None:
        lacks = "the algorithm in course.name has no role derived from Gossiping"
        raise ConfigError(
            lacks, remedy="leave out course.finish and course.finetune_epochs", settings=("course.finish",)
        )
    final = FinalModel(context, gossip)
    gossip.finale = final.make
    return *roles, *filter(None, [final.agreeing]), final
