"""Fine-tuning: a client trains its model a little more on its own examples before it uses the model.

With federated averaging, this is the baseline of G. Cheng, K. Chadha, J. Duchi: "Fine-tuning is Fine in Federated
Learning", 2021, https://arxiv.org/abs/2108.07313. The server never sees the fine-tuned model.

In some algorithms, a model or a part of it stays with each client: in FedPer the head, in `local` everything. A client
that has never trained, such as those of `course.unseen`, has only the initial values for this part. So it trains the
whole model for 5 epochs before each evaluation and at the end. Training only the missing part gives worse results.

With `course.finetune_reset`, some tensors are drawn anew by `Model.redrawn`, and only these are trained. Each
evaluation draws the same tensors and the same batches.
"""

import logging
from collections.abc import Sequence
from dataclasses import replace

from torch import Tensor

from p2pfl.data.dataset import Shard
from p2pfl.errors import ComputeError, ConfigError, PrivacySpent, require
from p2pfl.learn.bare_model import BareModel
from p2pfl.learn.evaluation.evaluate import Evaluation
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.subset import Pieces, frozen, matching
from p2pfl.rounds.learner import Learner, seed_of
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import Strategy, Training, WrappedTraining
from p2pfl.system.offload import offload

__all__ = ["Tuned", "fit_newcomer", "tuned"]

log = logging.getLogger("p2pfl.rounds")

_NEWCOMER_EPOCHS = 5


class Tuned(WrappedTraining):
    """Wraps a client's half: fine-tunes the client's own model before it is used."""

    def __init__(self, inner: Training, train: TrainSpec, reset: frozenset[str] = frozenset()) -> None:
        """`train`: the settings for fine-tuning; `reset`: the tensors that it draws anew, and trains alone."""
        super().__init__(inner)
        self._reset = reset
        self._train = train

    async def personal(self, learner: Learner, served: Tensor) -> Tensor:
        start = await self._inner.personal(learner, served)
        if not self._reset:
            return (await learner.fit(start, 0, train=self._train, use="finetune")).params
        model, pieces = learner.model, Pieces(learner.model.layout, self._reset)
        drawn = await offload(model.layout.numel, model.redrawn, seed_of(learner.seed, "reset"))
        start = pieces.put(start, pieces.take(drawn))
        part = frozen(model, frozenset(entry.name for entry in model.layout.entries) - self._reset)
        found = await replace(learner, model=part.model).fit(part.enter(start), 0, train=self._train, use="finetune")
        return part.leave(found.params)

    async def evaluate(self, learner: Learner, served: Tensor, shard: Shard) -> Evaluation:
        return await learner.evaluate(await self.personal(learner, served), shard)


def tuned(strategy: Strategy, learner: Learner, settings: FedAvgSettings) -> Strategy:
    """Wrap a strategy so that clients fine-tune their models, if the settings ask for that. Raises ConfigError."""
    if (train := settings.finetuning(learner.train)) is None:
        return strategy
    reset = _to_reset(learner, settings.finetune_reset) if settings.finetune_reset else frozenset()
    return replace(strategy, local=lambda: Tuned(strategy.local(), train, reset))


def _to_reset(learner: Learner, patterns: Sequence[str]) -> frozenset[str]:
    """The names of the tensors of `course.finetune_reset`. Raises ConfigError unless they can be trained."""
    model, layout = learner.model, learner.model.layout
    own = "course.finetune_reset is set, but this site's own code has the model; leave it out"
    require(not isinstance(model, BareModel), own)
    trained = [entry.name for entry in layout.entries[: layout.trainable]]
    for pattern in patterns:
        if matching(layout, [pattern]).isdisjoint(trained):
            raise ConfigError(f"course.finetune_reset has {pattern!r}; it must match some of {', '.join(trained)}")
    return matching(layout, patterns)


async def fit_newcomer(learner: Learner, start: Tensor) -> Tensor:
    """Train a model for a client that has never trained, starting from `start`.

    Some clients cannot train, for example with a single example and batch normalisation, or with too few steps of
    DP-SGD left. They use `start`, so that the course does not fail.
    """
    train = learner.train  # a script makes its usual training, which is its first
    if not learner.is_script:
        train = replace(train, epochs=_NEWCOMER_EPOCHS, steps=0)
    try:
        return (await learner.allowing(1).fit(start, 0, train=train, use="newcomer")).params
    except (ComputeError, PrivacySpent) as error:
        log.warning("seat %d uses a model that was not fine-tuned: %s", learner.seat, error)
        return start
