"""JWINS: nodes send only the wavelet coefficients of their models that have changed most since they were last sent.

A. Dhasade, A.-M. Kermarrec, R. Pires, R. Sharma, M. Vujasinovic, J. Wigger: "Get More for Less in Decentralized
Learning Systems", ICDCS 2023, https://arxiv.org/abs/2306.04377.

y is the result of training x, and c are the Haar coefficients of y. V is how far each coefficient has changed, zero at
first:

    V <- V + haar(y - x);   draw alpha;   S <- the alpha d places where |V| is largest;   send c at S;   V <- 0 at S

A node uses its own values for coefficients that a neighbour has not sent. Then it mixes them as in D-PSGD, and
transforms the result back. Nodes remember nothing of others between rounds, so graphs may change, and messages may be
lost.

The Haar transform gives coarse means, and the details of each level: A. Haar: "Zur Theorie der orthogonalen
Funktionensysteme", Mathematische Annalen 69, 1910. The transform is orthonormal: it keeps norms and distances.

Deviations: places are sent in the code of Elias and Fano, and values as float32; the paper uses Elias' gamma code and
fpzip. The vector is padded with zeros to a multiple of 2^levels. Running statistics of normalisation layers are sent
unchanged.
"""

from collections.abc import Mapping
from dataclasses import dataclass

import torch
from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.errors import RemoteProtocolError, require
from p2pfl.learn.compression.sparsify import Places
from p2pfl.learn.model import Model
from p2pfl.learn.params import as_buffer, from_buffer, is_finite
from p2pfl.rounds.algorithm import Traits
from p2pfl.rounds.gossip.assemble import OWN_FORMAT, gossip_algorithm
from p2pfl.rounds.gossip.settings import MixingSettings
from p2pfl.rounds.gossip.strategy import Adapt
from p2pfl.rounds.learner import Learner, seed_of
from p2pfl.rounds.payload import Payload
from p2pfl.wire.tensor import Schema, Tensors, TensorSpec

__all__ = ["JWINS", "JwinsSettings", "JwinsStrategy", "haar", "padded", "unhaar"]

_MAX_LEVELS = 16
_HALF = 0.5**0.5


@dataclass(frozen=True, slots=True)
class JwinsSettings(MixingSettings):
    """The settings of jwins, in the table [course] of a course file."""

    name: str = "jwins"
    fractions: tuple[float, ...] = (0.1, 0.2, 0.3, 0.4, 1.0)
    """In every round, each node draws one of these shares, and sends so many of its coefficients."""
    levels: int = bounded(4, least=0, most=_MAX_LEVELS)
    """The number of levels of the wavelet transform; 0: send the parameters themselves."""

    def __post_init__(self) -> None:
        MixingSettings.__post_init__(self)
        fit = all(0 < fraction <= 1 for fraction in self.fractions)
        require(
            bool(self.fractions) and fit,
            f"course.fractions is {list(self.fractions)}; give one share or more, each in (0, 1]",
        )


def padded(numel: int, levels: int) -> int:
    """The number of coefficients for a vector of `numel` numbers, which is padded with zeros.

    >>> padded(17, 4)
    32
    """
    return -(-numel >> levels) << levels


def haar(vector: Tensor, levels: int) -> Tensor:
    """The coefficients (padded(n, levels),) of a vector (n,): the means, then the differences from coarse to fine.

    >>> [round(value, 4) for value in haar(torch.tensor([3.0, 1.0, 2.0, 2.0]), 2).tolist()]
    [4.0, 0.0, 1.4142, 0.0]
    """
    means = torch.nn.functional.pad(vector, (0, padded(len(vector), levels) - len(vector)))
    found: list[Tensor] = []
    for _ in range(levels):
        pairs = means.view(-1, 2)
        found.append((pairs[:, 0] - pairs[:, 1]) * _HALF)
        means = pairs.sum(dim=1) * _HALF
    return torch.cat([means, *reversed(found)])


def unhaar(coefficients: Tensor, levels: int, numel: int) -> Tensor:
    """The vector (numel,) with these coefficients."""
    at = len(coefficients) >> levels
    means = coefficients[:at]
    for _ in range(levels):
        differences = coefficients[at : 2 * at]
        means = torch.stack((means + differences, means - differences), dim=1).view(-1) * _HALF
        at *= 2
    return means[:numel]


class _Chosen(Payload):
    """A vector of coefficients (zero if not sent), flags that mark the sent ones, and unchanged running statistics."""

    def __init__(self, model: Model, settings: JwinsSettings) -> None:
        numel = model.layout.trainable_numel
        self.coefficients = padded(numel, settings.levels)
        super().__init__(model, params=self.coefficients, chosen=self.coefficients, buffers=model.layout.numel - numel)
        self.counts = [max(1, round(fraction * self.coefficients)) for fraction in settings.fractions]
        self._codes = {self._schema(Places(self.coefficients, count)): count for count in self.counts}
        self.schemas = tuple(self._schema(Places(self.coefficients, count)) for count in self.counts)
        self.schema = self.schemas[0]

    def tensors(self, vector: Tensor) -> Tensors:
        values, chosen, buffers = self.split(vector).values()
        where = chosen.nonzero()[:, 0]
        places = Places(self.coefficients, len(where))
        placed = [places.encode(where)] if len(where) < self.coefficients else []
        sent = [*placed, values[where], buffers]
        return Tensors(self._schema(places), tuple(as_buffer(each) for each in sent if len(each)))

    def vector(self, tensors: Tensors, *, finite: bool = True) -> Tensor:
        if tensors.schema not in self._codes:
            raise RemoteProtocolError(f"received {tensors}; the agreed tensors are {', '.join(map(str, self.schemas))}")
        places = Places(self.coefficients, self._codes[tensors.schema])
        vector = torch.zeros(self.numel)
        values, chosen, buffers = self.split(vector).values()
        if places.count == self.coefficients:
            where = torch.arange(self.coefficients)
        else:
            try:
                where = places.decode(torch.frombuffer(bytearray(tensors[places.spec.name]), dtype=torch.uint8))
            except ValueError as error:
                raise RemoteProtocolError(f"the places of the received coefficients are invalid: {error}") from error
        values[where], chosen[where] = from_buffer(tensors["values"], places.count), 1
        if len(buffers):
            buffers.copy_(from_buffer(tensors["buffers"], len(buffers)))
        if finite and not is_finite(vector):
            raise RemoteProtocolError("received a model with NaN or infinite numbers")
        return vector

    def _schema(self, places: Places) -> Schema:
        schema = [TensorSpec("values", "f32", (places.count,))]
        if places.count < self.coefficients:
            schema.insert(0, places.spec)
        if self.sizes["buffers"]:
            schema.append(TensorSpec("buffers", "f32", (self.sizes["buffers"],)))
        return tuple(schema)


class JwinsStrategy(Adapt):
    """One node's side of JWINS."""

    _remembered = ("_change",)

    def __init__(self, learner: Learner, settings: JwinsSettings) -> None:
        self._chosen = _Chosen(learner.model, settings)
        super().__init__(self._chosen)
        self._levels = settings.levels
        self._trainable = learner.model.layout.trainable_numel
        self._seed = learner.seed, learner.seat
        self._change = torch.zeros(self._chosen.coefficients)  # V
        self._own = self._change  # c of the current round

    def give(self, params: Tensor, trained: Tensor) -> Tensor:
        self._own = haar(trained[: self._trainable], self._levels)
        change = self._change + haar((trained - params)[: self._trainable], self._levels)
        rng = torch.Generator().manual_seed(seed_of(*self._seed, "jwins", self._round))
        count = self._chosen.counts[int(torch.randint(len(self._chosen.counts), (1,), generator=rng))]
        chosen = torch.zeros_like(change)
        chosen[torch.topk(change.abs(), count, sorted=False).indices] = 1
        self._change = change * (1 - chosen)
        return self.parts.join(params=self._own * chosen, chosen=chosen, buffers=trained[self._trainable :])

    def take(self, params: Tensor, trained: Tensor, mixed: Tensor, heard: Mapping[int, Tensor]) -> Tensor:
        return torch.cat((unhaar(self.shown(mixed), self._levels, self._trainable), self.parts.split(mixed)["buffers"]))

    def shown(self, vector: Tensor) -> Tensor:
        """The coefficients of a model, with our own for those that were not sent. They keep the models' distances."""
        parts = self.parts.split(vector)
        return parts["params"] + (1 - parts["chosen"]) * self._own

    def restart(self) -> None:
        self._change = torch.zeros_like(self._change)


_TRAITS = Traits(splits=False, requires=(OWN_FORMAT,))
JWINS = gossip_algorithm("jwins", JwinsSettings, lambda at: JwinsStrategy(at.learner, at.settings), traits=_TRAITS)
"""Sends only what has changed most. https://arxiv.org/abs/2306.04377"""
