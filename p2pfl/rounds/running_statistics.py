"""The rule for running statistics, which are the entries of a model after its trained ones.

They describe data and have no gradient. So they are averaged or stay local, whatever an algorithm does to the weights:
a correction, a momentum or a stale difference could make a variance negative. The statistics of normalisation layers
stay local beside weights that do, because those weights were trained on the node's own batch statistics.

`Stepping` applies the rule in gossip, and server/wrappers/statistics.py with a server. It changes no message's format.
"""

from collections.abc import Collection

import torch
from torch import Tensor

from p2pfl.learn.model import Model
from p2pfl.learn.params import Layout
from p2pfl.learn.subset import Pieces
from p2pfl.rounds.messages import MODEL
from p2pfl.rounds.payload import Payload

__all__ = ["GossipStatistics", "SentStatistics", "local_statistics", "with_sound_variances", "with_statistics"]

_VARIANCE = "running_var"
_OF_NORMALISATION = ("running_mean", _VARIANCE)


def _names(layout: Layout) -> list[str]:
    return [entry.name for entry in layout.entries[layout.trainable :]]


def local_statistics(layout: Layout, shared: Collection[str]) -> Pieces:
    """The statistics that stay local if only the tensors in `shared` are averaged; none if all weights are."""
    if all(entry.name in shared for entry in layout.entries[: layout.trainable]):
        return Pieces(layout, ())
    return Pieces(layout, {name for name in _names(layout) if name in shared and name.endswith(_OF_NORMALISATION)})


def with_statistics(layout: Layout, params: Tensor, source: Tensor) -> Tensor:
    """The weights of `params` with the statistics of `source`. Neither is written to."""
    if layout.trainable == len(layout.entries):
        return params
    count = layout.trainable_numel
    return _replaced(params, slice(count, layout.numel), source[count:])


def with_sound_variances(layout: Layout, params: Tensor, before: Tensor) -> Tensor:
    """`params` with the variances of `before` in place of negative ones. Neither is written to.

    Even a mean can be negative: by rounding near zero, or if messages that were differences are lost.
    """
    for entry in layout.entries[layout.trainable :]:
        place = slice(entry.offset, entry.offset + entry.numel)
        if entry.name.endswith(_VARIANCE) and bool((params[place] < 0).any()):
            params = _replaced(params, place, torch.where(params[place] < 0, before[place], params[place]))
    return params


def _replaced(vector: Tensor, place: slice, values: Tensor) -> Tensor:
    """A copy of the vector with these values in that place; the vector itself if it has them."""
    if vector[place].equal(values):
        return vector
    changed = vector.clone()
    changed[place] = values
    return changed


class SentStatistics:
    """The place of the statistics in a sent vector. There is none if an algorithm has a format of its own."""

    def __init__(self, layout: Layout, parts: Payload) -> None:
        size, names = 0, set[str]()
        if type(parts) is Payload:
            size = parts.sizes[MODEL]
            if size == sum(entry.numel for entry in layout.entries if parts.has_tensor(entry.name)):
                names = {name for name in _names(layout) if parts.has_tensor(name)}
        self.in_model = Pieces(layout, names)
        self.place = slice(size - self.in_model.numel, size)

    def __bool__(self) -> bool:
        return bool(self.in_model.numel)

    def into_vector(self, vector: Tensor, values: Tensor) -> Tensor:
        """A sent vector with these statistics. It is not written to."""
        return _replaced(vector, self.place, values)

    def into_model(self, params: Tensor, values: Tensor) -> Tensor:
        """A whole model with these statistics. It is not written to."""
        if self.in_model.take(params).equal(values):
            return params
        return self.in_model.put(params, values)


class GossipStatistics:
    """Averages the statistics of one node with its neighbours', in their place in the vectors of a mixing strategy."""

    def __init__(self, model: Model, parts: Payload, *, is_mean: bool) -> None:
        """`is_mean`: whether the mixture is a mean of vectors that all neighbours get."""
        layout = self._layout = model.layout
        self._sent = SentStatistics(layout, parts)
        self._is_averaged = is_mean and bool(self._sent)
        self._local = local_statistics(layout, {entry.name for entry in layout.entries if parts.has_tensor(entry.name)})
        self._stand_in = self._local.take(model.initial)  # is sent in place of the local ones

    def hidden(self, params: Tensor) -> Tensor:
        """The model without the statistics that stay local."""
        if not self._local.numel:
            return params
        return self._local.put(params, self._stand_in)

    def restored(self, params: Tensor, own: Tensor) -> Tensor:
        """The model with the statistics of `own` that stay local."""
        if not self._local.numel:
            return params
        return self._local.put(params, self._local.take(own))

    def into(self, given: Tensor, trained: Tensor) -> Tensor:
        """The vector to send: that of the strategy, with the statistics as the training has left them."""
        if not self._is_averaged:
            return given
        return self._sent.into_vector(given, self._sent.in_model.take(self.hidden(trained)))

    def out_of(self, mixed: Tensor, given: Tensor) -> Tensor | None:
        """Take the mean of the statistics out of a mixture, and write the strategy's own numbers in its place."""
        if not self._is_averaged:
            return None
        mean = mixed[self._sent.place].clone()
        mixed[self._sent.place] = given[self._sent.place]
        return mean

    def settled(self, taken: Tensor, trained: Tensor, mean: Tensor | None) -> Tensor:
        """The next model: the weights that the strategy has made, with the statistics that the rule gives."""
        if mean is not None:
            taken = self._sent.into_model(with_statistics(self._layout, taken, trained), mean)
        return with_sound_variances(self._layout, self.restored(taken, trained), trained)
