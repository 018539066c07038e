"""Robust gossip: a node combines its neighbours' models by a robust rule, because some may be malicious.

The rules for a server also work for a neighbourhood. They include the node's own model, and each model counts once, as
in BRIDGE: C. Fang, Z. Yang, W. U. Bajwa, "Byzantine-Resilient Decentralized Gradient Descent", IEEE TSIPN 2022,
https://arxiv.org/abs/1908.08649. The other rules use the distance to the node's own model. If a node has fewer models
than a rule needs, it keeps its own model in this round, and reports that.

In asynchronous gossip, models arrive one by one, and a mean of old ones would hold a node back. So there the rule only
screens them: the node keeps each neighbour's latest difference to its own model, and the rule finds their centre. A new
model is left out if it is among the `byzantine` farthest from the centre, and is otherwise mixed as without a rule. The
rules that use distances measure from the node's own model, and leave out or clip as they always do.
"""

from collections.abc import Collection, Mapping

import torch
from torch import Tensor

from p2pfl.aggregators.neighbors import nearest
from p2pfl.aggregators.robust import Updates, robust
from p2pfl.aggregators.rules import GOSSIP, function_of
from p2pfl.aggregators.spec import RobustSpec
from p2pfl.learn.import_path import taken
from p2pfl.node.events import AggregationFailed
from p2pfl.node.node import Node
from p2pfl.rounds.algorithm import SeatContext
from p2pfl.rounds.gossip.live_graph import LiveGraph
from p2pfl.rounds.gossip.node import finite_models
from p2pfl.rounds.gossip.settings import GossipSettings
from p2pfl.rounds.gossip.strategy import MixedModel
from p2pfl.rounds.gossip.synchronous import Mixer
from p2pfl.rounds.learner import LARGE, Learner
from p2pfl.rounds.seeds import seed_of
from p2pfl.system.declarations import signature_of
from p2pfl.system.offload import offload, on_thread_if

__all__ = ["ModelScreen", "RobustMixer", "check_robust_gossip"]

_LOOKED_AT = 16  # rounds to check if the graph changes in each round


class RobustMixer(Mixer):
    """A node that does not trust its neighbours' models."""

    async def _mixture(self, node: Node, round: int, shared: Tensor) -> MixedModel:
        """Send our model to this round's neighbours, and combine theirs by the robust rule."""
        heard = await self._exchange(node, round, shared)
        sound = await finite_models(node, round, heard)
        spec = self._settings.defence.without(len(heard) - len(sound))
        if not _suffice(node, spec, round, len(sound) + 1) or not sound:
            return MixedModel(shared.clone(), heard, 1, unused=heard.keys())
        _, row = self._shares(round, sound)
        mixed, used = await on_thread_if(shared.numel() >= LARGE, self._withstanding, spec, round, shared, sound, row)
        return MixedModel(mixed, heard, len(sound) + 1, unused=heard.keys() - used)

    def _withstanding(
        self, spec: RobustSpec, round: int, shared: Tensor, heard: Mapping[int, Tensor], row: Mapping[int, float]
    ) -> tuple[Tensor, set[int]]:
        """Apply the robust rule to our model and those of the neighbours. `row`: their mixing weights, by seat.

        Also returns the seats that it has used. Only the rules by distance tell which ones they leave out.
        """
        own = self._learner.seat
        if not spec.by_distance:
            everybody = [vector for _, vector in sorted([*heard.items(), (own, shared)], key=lambda each: each[0])]
            seed = seed_of(self._learner.seed, "robust", own, round)
            return robust(Updates(everybody, shared), spec, seed), set(heard)
        updates = Updates(list(heard.values()), shared)
        distances = updates.products().diagonal().sqrt()
        shares = torch.tensor([row[seat] for seat in heard], dtype=torch.float64)
        weights = _by_distance(spec, round / self._settings.rounds, shared, distances, shares)
        used = {seat for seat, weight in zip(heard, weights.tolist(), strict=True) if weight}
        return updates.made(lambda block: weights @ block), used


class ModelScreen:
    """Screens the models that arrive at a node in asynchronous gossip."""

    def __init__(self, learner: Learner, settings: GossipSettings) -> None:
        self._learner, self._settings = learner, settings
        self._differences: dict[int, Tensor] = {}  # by seat: its latest model minus ours at that time

    async def passed(
        self, node: Node, round: int, own: Tensor, arrived: Mapping[int, Tensor], neighbors: Collection[int]
    ) -> dict[int, Tensor]:
        """The models of `arrived` that may be mixed, by seat. They must be finite.

        None passes until the rule has enough models to compare. That is reported if too few neighbours are linked.
        """
        spec, linked = self._settings.defence, [seat for seat in sorted(neighbors) if node.hears(seat)]
        fresh = await offload(len(own), lambda: {seat: (model - own).nan_to_num_() for seat, model in arrived.items()})
        latest = self._differences | fresh
        known = self._differences = {seat: latest[seat] for seat in linked if seat in latest}
        if not _suffice(node, spec, round, len(linked) + 1) or len(known) + 1 < max(2, spec.fewest()):
            return {}
        shares = await offload(len(own), self._shares, round, own, known)
        kept = {seat: share for seat in sorted(arrived) if (share := shares.get(seat, 0.0))}
        return await offload(len(own), lambda: {seat: own.lerp(arrived[seat], share) for seat, share in kept.items()})

    def _shares(self, round: int, own: Tensor, known: Mapping[int, Tensor]) -> dict[int, float]:
        """The share of each difference that counts, by seat."""
        spec, centre = self._settings.defence, torch.zeros_like(own)
        if not spec.by_distance:
            seed = seed_of(self._learner.seed, "robust", self._learner.seat, round)
            centre = robust(Updates([centre, *known.values()], centre), spec, seed)
        distances = Updates(list(known.values()), centre).products().diagonal().sqrt()
        weights = _by_distance(spec, round / self._settings.rounds, own, distances, torch.ones_like(distances))
        # A rule that takes the mixing weights scales them. The others only choose neighbours.
        scales = spec.by_distance and "shares" in signature_of(function_of(spec.rule)).parameters
        shares = weights if scales else (weights > 0).double()
        return dict(zip(known, shares.tolist(), strict=True))


def _by_distance(spec: RobustSpec, progress: float, own: Tensor, distances: Tensor, shares: Tensor) -> Tensor:
    """The weights of the neighbours' differences. `shares`: those without a rule. Other rules count as `nearest`."""
    if not spec.by_distance:
        return nearest(distances, spec.byzantine)
    function = function_of(spec.rule)
    given = {"distances": distances, "shares": shares, "f": spec.byzantine, "radius": spec.radius, "progress": progress}
    given["norm"] = float(torch.linalg.vector_norm(own, dtype=torch.float64))
    weights: Tensor = function(**{name: given[name] for name in taken(spec.rule, function, given)})
    return weights


def _suffice(node: Node, spec: RobustSpec, round: int, members: int) -> bool:
    """Whether so many models are enough for the rule. If not, this is reported."""
    if members < (fewest := spec.fewest()):
        reason = f"there are {members} models; {spec.rule} with byzantine = {spec.byzantine} needs {fewest}"
        node.emit(AggregationFailed(round + 1, reason))
    return members >= fewest


def check_robust_gossip(context: SeatContext) -> None:
    """Raise ConfigError if nodes have too few neighbours for the robust rule."""
    if (spec := context.settings.defence).plain:
        return
    if isinstance(context.topology, LiveGraph):
        spec.check(GOSSIP, 1 + context.topology.overlay.degree, "a node with topology.degree neighbours has")
    elif not context.seat:  # seat 0 checks for all
        rounds = min(context.topology.period or _LOOKED_AT, _LOOKED_AT)
        graphs = map(context.topology.at, range(rounds))
        fewest, seat = min((len(graph.senders(seat)), seat) for graph in graphs for seat in range(graph.n))
        spec.check(GOSSIP, 1 + fewest, f"seat {seat} with its neighbours has")
