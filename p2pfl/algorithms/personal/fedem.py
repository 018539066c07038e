"""FedEM: each client uses its own mixture of several models.

All clients train these models, the components, together, but each has its own weights.

O. Marfoq, G. Neglia, A. Bellet, L. Kameni, R. Vidal: "Federated Multi-Task Learning under a Mixture of Distributions",
NeurIPS 2021, https://arxiv.org/abs/2108.10252. p_m is the probability that component m gives to an example's class. In
a round (Algorithm 2):

    q_m      <- pi_m p_m / sum(pi p)          for each example; pi <- the mean of q          # E, and M for the weights
    theta_m  <- theta_m - lr mean(q_m gradient of -log p_m)                                  # M for the components

The server averages the components. The clients train them by the likelihood of the mixture, which has exactly this
gradient.

Deviations: q is recomputed for each batch, instead of once per round. Before an evaluation, a client adapts its weights
to the newest components with another such step. A client that has never trained starts from equal weights. Weights have
a tiny lower bound, because the logarithm has no finite gradient below it. The authors' program,
https://github.com/omarfoq/FedEM, does not need this, because it takes no gradient of the weights.

FedEM helps if equal examples have different classes at different clients. If clients only hold different classes, it is
slower than federated averaging at first, because the components share each gradient. Multiplying train.lr by
`components` compensates for that.

The server's own model is the first component. A client ends with the component that has the largest weight, and
`client_accuracy` is of that model. `client_mixture_accuracy` is of the mixture, which the paper reports; secure
aggregation leaves it out.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import lru_cache

import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pfl.algorithms.personal.fedrep import fit_frozen
from p2pfl.algorithms.personal.ifca import beginnings
from p2pfl.bounds import bounded
from p2pfl.data.dataset import Shard
from p2pfl.errors import ConfigError
from p2pfl.formats.rounds import mixture_weights
from p2pfl.learn.arrays import Laid
from p2pfl.learn.evaluation.evaluate import Evaluation
from p2pfl.learn.model import Model
from p2pfl.learn.models.saved_names import SavedNames
from p2pfl.learn.params import Layout
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.subset import frozen
from p2pfl.rounds.algorithm import RoleState, Traits, as_tensor
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.requirement import Requirement, only
from p2pfl.rounds.server.settings import Evaluators, FedAvgSettings
from p2pfl.rounds.server.strategy import Averaging, Strategy, Trained, Training

__all__ = ["FEDEM", "WEIGHTS", "FedEmSettings", "mixture"]

_LEAST = 1e-30
"""The smallest weight of a component. Float32 can represent smaller numbers, but not their reciprocals."""
WEIGHTS = "weights"
"""The name of the entry that holds the mixture's weights. They train as all others do."""


@dataclass(frozen=True, slots=True)
class FedEmSettings(FedAvgSettings):
    """The settings of fedem, in the table [course] of a course file."""

    name: str = "fedem"
    evaluate: Evaluators = "clients"
    components: int = bounded(3, least=1)
    """The number of models in the mixture. The first starts as the initial model, the others are drawn by seed."""


@dataclass(frozen=True, slots=True, eq=False)
class Mixture:
    """A model of `count` components. Its outputs are logarithms of probabilities."""

    model: Model
    count: int
    _trainable: int  # elements of one component that train; the buffers follow after all of these

    def pack(self, components: Tensor, weights: Tensor) -> Tensor:
        """The mixture's vector, from components (count, layout.numel) and weights (count,), which sum to 1."""
        trained, rest = components[:, : self._trainable], components[:, self._trainable :]
        return torch.cat((trained.flatten(), weights, rest.flatten()))

    def unpack(self, vector: Tensor) -> tuple[Tensor, Tensor]:
        """The components and weights of a vector."""
        trained, weights, rest = vector.tensor_split((self.count * self._trainable, self.count * (self._trainable + 1)))
        parts = [part.view(self.count, -1) for part in (trained, rest) if len(part)]
        return torch.cat(parts, 1), weights


class _Mixed(SavedNames):
    def __init__(self, components: Iterable[nn.Module], count: int) -> None:
        super().__init__()
        self.components = nn.ModuleList(components)
        self.weights = nn.Parameter(torch.full((count,), 1 / count))

    def forward(self, x: Tensor) -> Tensor:
        logs = [functional.log_softmax(component(x), 1) for component in self.components]
        weighted = [log + weight.log() for log, weight in zip(logs, self.weights, strict=True)]
        return torch.logsumexp(torch.stack(weighted), 0)


@lru_cache(maxsize=8)
def mixture(model: Model, count: int) -> Mixture:
    """The mixture of `count` copies of `model`. Equal arguments return the same object, so that clients share it.

    Raises ConfigError if the model's loss is not the cross-entropy of classes.
    """
    if model.loss is not functional.cross_entropy:
        raise ConfigError("model.loss is not cross_entropy; only models with this loss can be mixed")
    if not model.plain:
        raise ConfigError("only models that take one tensor and predict one class can be mixed; choose another course")
    module = _Mixed((model.copy().module for _ in range(count)), count)
    layout, trainable = model.layout, model.layout.trainable_numel
    trained, rest = _copies(layout.schema[: layout.trainable], count), _copies(layout.schema[layout.trainable :], count)
    whole = Layout.packed((*trained, (WEIGHTS, (count,), (1,)), *rest), len(trained) + 1)
    initial = torch.cat((
        model.initial[:trainable].repeat(count), module.weights.detach(), model.initial[trainable:].repeat(count)
    ))  # fmt: skip
    return Mixture(model.around(module, whole, initial), count, trainable)


def _copies(schema: Laid, count: int) -> Laid:
    """These entries of each component, one component after the other."""
    return tuple((f"components.{at}.{name}", shape, stride) for at in range(count) for name, shape, stride in schema)


class Components(Averaging):
    """The server's half: averages all components."""

    broadcasts_mean = True
    _remembered = ("_components",)

    def __init__(self, components: Tensor) -> None:
        """`components`: a tensor of shape (count, layout.numel)."""
        self._components = components

    def broadcast(self, params: Tensor, round: int) -> Tensor:
        return self._components.flatten()

    def absorb(self, params: Tensor, mean: Tensor, share: float, round: int) -> Tensor:
        self._components = mean.view_as(self._components)
        return self._components[0].clone()

    def serve(self, params: Tensor) -> Tensor:
        return self._components.flatten()


class Weighing(Training):
    """The client's half: trains the components, and learns its own weights."""

    stateful = True
    _remembered = ("_weights",)

    def __init__(self, mixed: Mixture) -> None:
        names = frozenset(entry.name for entry in mixed.model.layout.entries)
        self._mixed = mixed
        self._of_components = frozen(mixed.model, frozenset({WEIGHTS}))
        self._of_weights = frozen(mixed.model, names - {WEIGHTS})
        self._weights = torch.full((mixed.count,), 1 / mixed.count)

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        components = received.view(self._mixed.count, -1)
        weights = await self._weighed(learner, components)
        start, spec = self._mixed.pack(components, weights), replace(learner.train, tier="auto")
        found = await fit_frozen(learner, self._of_components, start, round, train=spec)
        self._weights = weights
        return Trained(self._mixed.unpack(found.params)[0].flatten(), found.num_examples, found.loss)

    async def personal(self, learner: Learner, served: Tensor) -> Tensor:
        components = served.view(self._mixed.count, -1)
        return components[(await self._weighed(learner, components)).argmax()].clone()

    async def evaluate(self, learner: Learner, served: Tensor, shard: Shard) -> Evaluation:
        components = served.view(self._mixed.count, -1)
        weights = await self._weighed(learner, components)
        own = await learner.evaluate(components[weights.argmax()].clone(), shard)
        vector = self._mixed.pack(components, weights)
        mixed = await replace(learner, model=self._mixed.model).evaluate(vector, shard, own=False)
        return replace(own, own={**own.own, **{f"mixture_{name}": value for name, value in mixed.figures.items()}})

    async def _weighed(self, learner: Learner, components: Tensor) -> Tensor:
        """Compute the client's weights: the mean of q over its training examples.

        This is pi times the mean of p / sum(pi p). One step of gradient descent computes it, because the normalised
        cross-entropy has the slope 1 - mean(p / sum(pi p)) along pi.
        """
        before, start = self._weights, self._mixed.pack(components, self._weights)
        step = TrainSpec(lr=1.0, batch_size=512, accumulate=1_000_000)  # a single step over all examples
        found = await fit_frozen(learner, self._of_weights, start, 0, train=step, use="weights")
        means = before * (1 + self._mixed.unpack(found.params)[1] - before)
        means = means.clamp(min=_LEAST)
        return means / means.sum()  # the sum is 1, except for rounding

    def resume(self, state: RoleState) -> None:
        weights = mixture_weights(as_tensor(state.get("weights", self._weights)))
        self._weights = weights.clamp(min=_LEAST)


def _fedem(learner: Learner, settings: FedEmSettings) -> Strategy:
    count = settings.components
    mixed, components = mixture(learner.model, count), beginnings(learner, count)
    parts = Payload(learner.model, params=components.numel())
    return Strategy(parts, parts, lambda: Components(components), lambda: Weighing(mixed), served=parts)


_LAST = Requirement(
    {}, {"course.keep": only("last"), "course.finetune_epochs": only(0)}, "it has many models at a time"
)
FEDEM = server_algorithm(
    "fedem", FedEmSettings, _fedem, remembers=True, traits=Traits(only_fits=False, whole=False, requires=(_LAST,))
)
"""Each client mixes several global models. For clients that call equal examples by different classes.
https://arxiv.org/abs/2108.10252
"""
