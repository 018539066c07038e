"""Settings of algorithms without a server."""

import logging
from dataclasses import dataclass, field, replace
from functools import cache
from typing import Literal

from torch import Tensor

from p2pfl.aggregators.spec import RobustSpec
from p2pfl.bounds import bounded, check_bounds
from p2pfl.errors import ComputeError
from p2pfl.learn.specs import CLIENT, TESTED, UNSEEN
from p2pfl.learn.training.per_seat import check_allowance
from p2pfl.learn.training.train import FitResult
from p2pfl.rounds.common_settings import CommonSettings
from p2pfl.rounds.endless import lift_rounds
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.messages import number
from p2pfl.rounds.secure_settings import HoodSpec
from p2pfl.rounds.server.wrappers.finetuned import fit_newcomer
from p2pfl.rounds.stopping import Better, Goal

__all__ = ["DefendedSettings", "DpsgdSettings", "GossipSettings", "MixingSettings"]

log = logging.getLogger("p2pfl.rounds")


@cache
def _no_rule() -> RobustSpec:
    return RobustSpec()


@dataclass(frozen=True, slots=True)
class GossipSettings:
    rounds: int = bounded(30, least=1)
    """The number of rounds. Each node trains and averages once per round."""
    endless: bool = field(default=False, kw_only=True)
    """Train until the node is stopped, and read new data as they arrive. `rounds` then has no effect."""
    round_seconds: float = bounded(0.0, least=0, kw_only=True)
    """The least time from the start of one round to the start of the next; 0: no pause."""
    evaluate_every: int = bounded(1, least=1)
    """Evaluate after every so many rounds."""
    evaluate: Literal["test", "clients", "both", "none"] = "test"
    """The examples on which each node evaluates its own model. `test`: the test examples. `clients`: those of
    partition.holdout, or else its own test examples. `both`. `none`.
    """
    evaluators: int = -1
    """Only the first so many seats evaluate; -1: all."""
    rejoin_seconds: float = bounded(30.0, least=0)
    """The time to wait for missing neighbours at the beginning. After that, the others start. A node that is cut off
    near the end has the same time to return and learn the result.
    """
    finish: Literal["own", "agree"] = field(default="own", kw_only=True)
    """`own`: each node ends with its own model, so their hashes differ. `agree`: after the last round, all connected
    nodes take the mean of their models, and end with the same bytes.
    """
    finish_seconds: float = bounded(600.0, above=0, kw_only=True)
    """With `agree`: the time to wait for a linked neighbour that has not run its rounds. After three times as long
    without an agreement, a node keeps its own model.
    """
    finetune_epochs: int = bounded(0, least=0, kw_only=True)
    """Before each evaluation and at the end, each node trains a copy of its model for so many epochs on its examples,
    and is evaluated with that copy on its own examples. The copy is never sent, and is the node's final model.
    """
    finetune_lr: float = bounded(0.0, least=0, kw_only=True)
    """The learning rate of this training; 0: train.lr."""
    weights: Literal["auto", "equal", "examples"] = field(default="auto", kw_only=True)
    """`equal`: each site's model counts the same. `examples`: it counts by the site's rows, as with a server, and
    neighbours learn these numbers, or under masks their total. `auto`: `examples`, unless the algorithm, graph or
    protection rules that out.
    """
    hosts_may_set: tuple[str, ...] = field(default=(), kw_only=True, repr=False)
    """The settings of [train] that a joining host may choose for itself, as with `--train.batch-size`: any of
    `accumulate`, `batch_size`, `epochs`, `lr`, `steps` and `within_seconds`.
    """

    def __post_init__(self) -> None:
        lift_rounds(self)
        check_allowance(self.hosts_may_set)
        check_bounds(self, "course")

    @property
    def trains_personally(self) -> bool:
        """Whether each node also trains a model that is never sent."""
        return self.finetune_epochs > 0

    @property
    def has_finale(self) -> bool:
        """Whether a node makes its final model after the last round."""
        return self.finish == "agree" or self.trains_personally or self.is_steered

    @property
    def is_steered(self) -> bool:
        """Whether a node's metrics choose its final model or its last round."""
        return False

    def why_models_differ(self, *, common: bool) -> str:
        """A sentence for the end of a run, or nothing. `common`: whether the algorithm gives all nodes one model."""
        if self.is_personal:
            setting = "finetune_epochs" if self.finetune_epochs else "personal" if self.trains_personally else "private"
            return f"course.{setting} gives each node a model of its own"
        if common or self.finish == "agree":
            return ""
        why = "the nodes' hashes differ, because gossip only brings their models close to each other"
        if self.endless:
            return why
        if CommonSettings(self).has_secure_sums:
            return f'{why}; course.finish = "agree" would reveal what masked sums hide'
        return f'{why}; with course.finish = "agree", all end with the same'

    @property
    def is_personal(self) -> bool:
        """Whether each node's model is made for its own examples, and is also evaluated on them."""
        return self.trains_personally

    @property
    def has_only_personal_models(self) -> bool:
        """Whether each node ends with a model for its own examples, so that the mean of these suits none."""
        if self.trains_personally or CommonSettings(self).private:
            return True
        return self.is_personal and self.finish != "agree"

    @property
    def is_diagnosed(self) -> bool:
        """Whether to report how similar the mixed models are."""
        return False

    @property
    def defence(self) -> RobustSpec:
        """The table course.robust; the plain mean for algorithms without one."""
        found = getattr(self, "robust", None)
        return found if isinstance(found, RobustSpec) else _no_rule()

    def is_due(self, seat: int, round: int) -> bool:
        """Whether this seat evaluates after this round (from 0)."""
        chosen = self.evaluators < 0 or seat < self.evaluators
        return chosen and ((round + 1) % self.evaluate_every == 0 or round + 1 == self.rounds)

    async def finetuned(self, learner: Learner, params: Tensor) -> Tensor:
        """The model after fine-tuning, which always draws the same batches. If that fails, this is logged."""
        if learner.is_unseen and CommonSettings(self).private:  # its private tensors have their initial values
            params = await fit_newcomer(learner, params)
        if not self.finetune_epochs:
            return params
        train = replace(learner.train, epochs=self.finetune_epochs, steps=0, lr=self.finetune_lr or learner.train.lr)
        try:
            return (await learner.fit(params, 0, train=train, use="finetune")).params
        except ComputeError as error:
            log.warning("seat %d uses a model that was not fine-tuned: %s", learner.seat, error)
            return params

    async def measure(
        self,
        learner: Learner,
        params: Tensor,
        round: int,
        fitted: FitResult | None,
        distance: float | None = None,
        personal: Tensor | None = None,
    ) -> dict[str, float]:
        """The metrics of one node after a round (from 0). `fitted` is None if it has not trained.

        `personal`: the model to evaluate on its own examples, if that is not `params`; before fine-tuning.
        """
        found = {"train_loss": None if fitted is None else number(fitted.loss), "consensus_distance": number(distance)}
        told = {name: value for name, value in found.items() if value is not None}
        if not self.is_due(learner.seat, round):
            return told
        learner = learner.at(round)
        if self.evaluate in ("test", "both"):
            told |= await learner.test_figures(params)
        if self.is_personal or self.evaluate in ("clients", "both"):
            used = await self.finetuned(learner, params if personal is None else personal)
            own = await learner.figures(used, learner.measured)
            if learner.tested:
                own |= {TESTED + name: value for name, value in (await learner.figures(used, learner.tested)).items()}
            prefix = UNSEEN if learner.is_unseen else CLIENT
            told |= {f"{prefix}{name}": value for name, value in own.items()}
        return told


@dataclass(frozen=True, slots=True)
class DefendedSettings(GossipSettings):
    """The settings of the asynchronous algorithms that can use a robust rule."""

    robust: RobustSpec = field(default_factory=RobustSpec, kw_only=True)


@dataclass(frozen=True, slots=True)
class MixingSettings(GossipSettings):
    """The settings of all algorithms in which nodes train and mix in rounds."""

    deadline_seconds: float = bounded(0.0, least=0)
    """The time after training to wait for models. The round then mixes those that have arrived. 0: ten times the
    longest recent round, and at least five minutes. `round_seconds` is added, since neighbours pause at other times.
    """
    private: tuple[str, ...] = ()
    """Personalized layers: tensors of the model that never leave a node, as patterns of their names, such as
    `["head.*"]`. Each node's model is then also evaluated on its own held-out examples.
    """
    patience: int = bounded(0, least=0, kw_only=True)
    """A node stops after so many of its evaluations without improvement; 0: never."""
    target_accuracy: float = bounded(0.0, least=0, kw_only=True)
    """A node stops as soon as it reaches this accuracy; 0: never."""
    target: float = field(default=0.0, kw_only=True)
    """A node stops as soon as its metric `best_by` reaches this; 0: never."""
    keep: Literal["last", "best"] = field(default="last", kw_only=True)
    """The model that a node ends with, or brings to the agreement: that of its `last` round, or its `best`."""
    best_by: str = field(default="", kw_only=True)
    """The metric that `keep`, `patience` and `target` use. Empty: accuracy, or loss if there is no accuracy; with
    personal models, `client_accuracy` or `client_loss`.
    """
    best_is: Better = field(default="auto", kw_only=True)
    """Whether the `highest` or the `lowest` value is best; `auto`: as the name of the metric says."""

    @property
    def aim(self) -> Goal:
        return Goal(self.best_by, self.best_is, self.patience, self.target, self.target_accuracy)

    @property
    def is_steered(self) -> bool:
        return self.keep == "best" or any((self.patience, self.target, self.target_accuracy))

    @property
    def is_personal(self) -> bool:
        return bool(self.private) or self.trains_personally


@dataclass(frozen=True, slots=True)
class DpsgdSettings(MixingSettings):
    """The settings of dpsgd, in the table [course] of a course file."""

    name: str = "dpsgd"
    order: Literal["adapt", "combine"] = "adapt"
    """`adapt`: train first, then mix the trained models. `combine`: mix the models from before the training."""
    missing: Literal["self", "renormalise"] = "self"
    """The replacement for a missing model. `self`: the receiver's own model gets its weight. This keeps the mean of all
    models, provided that both ends of a link miss each other. `renormalise`: all available models share its weight.
    With the topology family moshpit, this is Moshpit SGD: the members of a group that are present average, which keeps
    the mean if they agree on who is present.
    """
    signed: bool = False
    """Whether nodes sign their models and compare signatures. A node that sends two different models in one round is
    banned for a day. In each round, 400 bytes of each node reach every other node, so this suits up to some hundreds of
    nodes.
    """
    diagnose: bool = False
    """Report, for each evaluation, how similar the mixed models are, as differences to the node's own earlier model:
    dissimilarity, gradient diversity, norm, and distance to their mean.
    """
    privacy: Literal["plain", "secagg-hood"] = "plain"
    """`plain`: a node sees its neighbours' models. `secagg-hood`: it sees only their sum."""
    personal: Literal["none", "ditto"] = field(default="none", kw_only=True)
    """`ditto`: each node also trains a model that is never sent, and is pulled towards the node's gossip model. It is
    evaluated on the node's own examples, and is the node's final model.
    """
    pull: float = bounded(0.1, least=0, kw_only=True)
    """With `ditto`: the strength of this pull, lambda; 0: each node trains that model alone."""
    personal_epochs: int = bounded(0, least=0, kw_only=True)
    """With `ditto`: the epochs for that model in each round; 0: the same as for the gossip model."""
    unseen: float = bounded(0.0, least=0, below=1, kw_only=True)
    """The share of the nodes that never train. They are drawn by seed, and only mix and evaluate. Their metrics are
    reported separately, as `unseen_accuracy` and `unseen_loss`.
    """
    secagg: HoodSpec = field(default_factory=HoodSpec)
    robust: RobustSpec = field(default_factory=RobustSpec)

    @property
    def is_diagnosed(self) -> bool:
        return self.diagnose

    @property
    def has_finale(self) -> bool:
        return super(DpsgdSettings, self).has_finale or bool(self.unseen and self.private)

    @property
    def trains_personally(self) -> bool:
        return self.finetune_epochs > 0 or self.personal != "none"
