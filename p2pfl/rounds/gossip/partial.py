"""Partial sharing in gossip: a part of the model never leaves its node, and neighbours average the rest.

The module server/wrappers/partial.py does the same with a server: FedPer keeps the last layers, LG-FedAvg the first,
FedBN the normalisation. Here, `course.private` names the parts by patterns, for any algorithm of the D-PSGD family. For
numbers that neighbours do not send, a node uses its own.
"""

from collections.abc import Collection, Mapping, Sequence

from torch import Tensor

from p2pfl.errors import ConfigError, require
from p2pfl.learn.model import Model
from p2pfl.learn.subset import Pieces, matching
from p2pfl.learn.training.train import FitResult
from p2pfl.rounds.algorithm import RoleState, SeatContext
from p2pfl.rounds.gossip.strategy import Adapt
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.payload import Payload
from p2pfl.topology.graph import Topology

__all__ = ["PartialSharing", "keeping", "private_of"]


class PartialSharing(Adapt):
    """Wraps a mixing strategy, which handles whole models, so that only the shared part is sent."""

    def __init__(self, inner: Adapt, model: Model, private: Collection[str]) -> None:
        """`private`: names of the entries that stay. All parts that `inner` sends must be as long as the model."""
        names = {entry.name for entry in model.layout.entries}
        self._inner = inner
        self._initial = model.initial
        self._private = Pieces(model.layout, private)
        self._shared = Pieces(model.layout, names.difference(private))
        parts = Payload(model, **dict.fromkeys(inner.parts.sizes, self._shared.numel))
        super().__init__(parts.of_tensors(names.difference(private)))
        self._own = model.initial  # our own result of `inner.give` in this round

    async def fit(self, learner: Learner, params: Tensor, round: int) -> FitResult:
        return await self._inner.fit(learner, params, round)

    def give(self, params: Tensor, trained: Tensor) -> Tensor:
        self._own = self._inner.give(params, trained)
        given = self._inner.parts.split(self._own)
        return self.parts.join(**{name: self._shared.take(part) for name, part in given.items()})

    def row(self, graph: Topology, seat: int) -> dict[int, float]:
        return self._inner.row(graph, seat)

    def received(self, row: Mapping[int, float], heard: Collection[int]) -> dict[int, float]:
        return self._inner.received(row, heard)

    def own(self, row: Mapping[int, float]) -> float:
        return self._inner.own(row)

    def take(self, params: Tensor, trained: Tensor, mixed: Tensor, heard: Mapping[int, Tensor]) -> Tensor:
        whole = {seat: self._whole(vector) for seat, vector in heard.items()}
        return self._inner.take(params, trained, self._whole(mixed), whole)

    def shown(self, vector: Tensor) -> Tensor:
        """The shared part of the model in a sent vector."""
        return self.parts.split(vector)["params"]

    def shared_part(self, params: Tensor) -> Tensor:
        """The entries of a whole model that are sent."""
        return self._shared.take(params)

    def public(self, params: Tensor) -> Tensor:
        return self._private.put(params, self._private.take(self._initial))

    def adopt(self, params: Tensor, theirs: Tensor) -> Tensor:
        return self._private.put(theirs, self._private.take(params))

    def restart(self) -> None:
        self._inner.restart()

    def state(self) -> RoleState:
        return self._inner.state()

    def resume(self, state: RoleState) -> None:
        self._inner.resume(state)

    def _whole(self, shared: Tensor) -> Tensor:
        """Complete a neighbour's vector with our own numbers."""
        own, pieces = self._inner.parts.split(self._own), self.parts.split(shared)
        return self._inner.parts.join(**{name: self._shared.put(own[name], pieces[name]) for name in own})


def keeping(steps: Adapt, context: SeatContext) -> Adapt:
    """Wrap a mixing strategy so that the tensors in `course.private` stay at their node.

    Returns it unchanged if there are none. Raises ConfigError for patterns that match nothing or everything.
    """
    settings, model = context.settings, context.learner.model
    if not settings.private:
        return steps
    return PartialSharing(steps, model, private_of(model, settings.name, settings.private))


def private_of(model: Model, name: str, patterns: Sequence[str], by_default: Collection[str] = ()) -> frozenset[str]:
    """The names of the tensors that stay: those in `course.private`, or else `by_default`. `name`: the algorithm.

    Raises ConfigError if that is nothing or everything, or if a pattern matches nothing.
    """
    layout = model.layout
    for pattern in patterns:
        if not matching(layout, [pattern]):
            names = ", ".join(entry.name for entry in layout.entries)
            raise ConfigError(f"course.private has {pattern!r}, which matches no tensor of the model; it has {names}")
    found = matching(layout, patterns) if patterns else frozenset(by_default)
    hint = "name some of the model's tensors in course.private"
    require(bool(found), f"course.name is {name}, which keeps nothing of this model at its clients; {hint}")
    whole = len(found) == len(layout.entries)
    require(not whole, f"course.name is {name}, which shares nothing of this model; {hint}, but not all")
    return found
