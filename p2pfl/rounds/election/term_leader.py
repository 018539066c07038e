"""The leader of a course among peers. Each peer can make one from any state: to lead, or to repeat another's step."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import field

import numpy as np
from torch import Tensor

from p2pfl.consensus.replica import RoundStep, TensorHash
from p2pfl.learn.known_hashes import remember_hash
from p2pfl.node.connection import Connection
from p2pfl.node.node import Node
from p2pfl.node.waits.pace import PaceSummary
from p2pfl.rounds.algorithm import RoleState
from p2pfl.rounds.election.exchange import ExchangedMean
from p2pfl.rounds.election.finishing import PeerMasks
from p2pfl.rounds.election.sliced import SlicedMean
from p2pfl.rounds.messages import Train, number
from p2pfl.rounds.server.attempts import RoundHeldUp, RoundRetried
from p2pfl.rounds.server.collector import Collected
from p2pfl.rounds.server.roll_call import RollCall
from p2pfl.rounds.server.server import CENTRAL, Leader
from p2pfl.sums.sliced.recipe import Recipe
from p2pfl.sums.vectors import Vector, by_hash, hash_of
from p2pfl.text import plain
from p2pfl.wire.message import Message
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = ["PeersGivenUp", "Propose", "RoundWaits", "TermLeader", "digest_of"]

_MAX_REASON = 500  # characters
_SUCCESSORS = 4  # peers that are told the paces; telling all would cost the leader the square of their number
_PACES_IN_A_ROUND = 25  # about 12 kB; in a larger course, the rest follow in the next rounds

Propose = Callable[[Node, Collected, Mapping[str, float]], Awaitable[str]]
"""Lets a quorum commit the leader's state after a round, and returns its hash. Raises Deposed."""


class RoundWaits(Message, reveals=Reveals.NOTHING):
    """The leader says why it tries a round again. Rounds count from 1."""

    round: int
    reason: str
    is_lasting: bool

    def event(self) -> RoundRetried | RoundHeldUp:
        """The leader's event, for the receiver."""
        return (RoundHeldUp if self.is_lasting else RoundRetried)(self.round, plain(self.reason[:_MAX_REASON]))


class PeersGivenUp(Message, reveals=Reveals.NODE):
    """The seats that the leader has waited for in vain in this round. So the next leader has them on probation too."""

    seats: list[int]
    paces: dict[str, PaceSummary] = field(default_factory=dict)
    """By id, the paces by which it gives peers up."""


async def digest_of(tensors: Tensors) -> str:
    """A hash of tensors as they are sent, as long as that of a state.

    It always reads them, so that a state that has decayed in memory is found before anybody trains from it.
    """
    hashes = [await hash_of(np.frombuffer(buffer, np.uint8)) for buffer in tensors.buffers]
    for buffer, digest in zip(tensors.buffers, hashes, strict=True):
        remember_hash(buffer, digest)
    return await hash_of(np.frombuffer("".join(hashes).encode(), np.uint8))


class TermLeader(Leader):
    """Runs the rounds of one term. A quorum commits each of them."""

    _base = ""  # the hash of the state with which the current round began
    _propose: Propose
    _judges_alone = False  # whether the best model is chosen on this node's own examples
    _is_at_target = False
    _shared: Mapping[str, PaceSummary] = {}  # the paces that were sent ...
    _informed: Sequence[Connection | None] = ()  # ... on these links

    @property
    def rounds(self) -> int:
        """The number of rounds that have ended."""
        return self._round

    @property
    def reason(self) -> str:
        """The reason why the course is over; empty while it goes on."""
        return self._reason

    @property
    def sent(self) -> Tensors | None:
        """The model of the current round, as it would be sent."""
        return self._clients.known_model and self._clients.known_model[0]

    @property
    def hung_seconds(self) -> float | None:
        """The time after which this leader has given up its own part of the last round, if it has."""
        return self._clients.given_up.get(self._learner.seat)

    async def lead_term(self, node: Node, base: str, propose: Propose) -> None:
        """Run rounds until the course is over, or `hung_seconds` is set. `base`: this state's hash. Raises Deposed."""
        self._base, self._propose = base, propose
        if not self._round and (isinstance(self._clients.absences, RollCall) or self._settings.min_clients):
            await self._clients.begin(node)
        if self._best.params is not None and self._best.value is None:  # measured on another leader's examples
            self._best.value = self._goal.merit(await self._measure(self._best.params, self._round - 1))
        try:
            await self.lead(node)
        finally:  # both lie in reference cycles, which would hold models until a garbage collection
            del self._propose
            self._clients.known_model = None
            self._clients.overdue.close()

    async def _run_round(self, node: Node, round: int) -> None:
        self._clients.given_up.clear()
        await super()._run_round(node, round)
        if self.hung_seconds is not None:
            self._stop = self._round

    async def _evaluate(self, node: Node, round: int) -> dict[str, float]:
        """Empty if this node's training hangs, since its evaluation would queue behind that."""
        return await super()._evaluate(node, round) if self.hung_seconds is None else {}

    async def _ask(self, round: int) -> Train:
        request = await super()._ask(round)
        self._clients.known_model = request.params, by_hash(self._base + await digest_of(request.params))
        return request

    async def _measure(self, params: Tensor, round: int) -> dict[str, float]:
        found = await super()._measure(params, round)
        self._judges_alone = self._goal.merit(found) is not None
        return found

    async def _announce(self, node: Node, retry: RoundRetried | RoundHeldUp) -> None:
        await super()._announce(node, retry)
        peers = filter(None, map(node.at, self._clients.seats))
        await node.tell_all(peers, RoundWaits(retry.round, retry.reason, isinstance(retry, RoundHeldUp)))

    async def _commit(self, node: Node, collected: Collected, metrics: Mapping[str, float]) -> None:
        if seats := sorted(self._clients.given_up):
            await node.tell_all(filter(None, map(node.at, self._clients.seats)), PeersGivenUp(seats))
        if not self._settings.deadline_seconds:
            await self._share_paces(node)
        self._is_at_target = self._goal.reached(metrics) is not None
        self._base = await self._propose(node, collected, metrics)

    async def _share_paces(self, node: Node) -> None:
        """Tell the peers that would campaign first of the changed paces; of all paces, if one has a new link."""
        peers = list(filter(None, map(node.at, self._clients.seats)))[:_SUCCESSORS]
        links = [peer.active for peer in peers]
        if not set(links) <= set(self._informed):
            self._shared = {}
        self._informed = links
        paces = self._clients.pace.summaries()
        changed = sorted(peer_id for peer_id in paces if paces[peer_id] != self._shared.get(peer_id))
        if news := {peer_id: paces[peer_id] for peer_id in changed[:_PACES_IN_A_ROUND]}:
            self._shared = {**self._shared, **news}
            await node.tell_all(peers, PeersGivenUp([], news))

    def state(self) -> RoleState:
        """The state that all peers hold. It has no value that was measured on this node's own examples."""
        state = {**super().state(), **({"ended": "the target is reached"} if self._is_at_target else {})}
        hidden = {"best_value"} if self._judges_alone else set()
        if self._settings.keep != "best" and not self._settings.patience:
            hidden = set(self._best.state())
        return {name: value for name, value in state.items() if name not in hidden}

    def step(self, collected: Collected, mean: TensorHash) -> RoundStep:
        """The step of the round that has just ended."""
        way = self._aggregation
        recipe = way.recipe if isinstance(way, SlicedMean | PeerMasks | ExchangedMean) else None
        counts = collected.count, int(collected.num_examples), self._members or self._clients.total
        return RoundStep(self._base, self._round - 1, mean, *counts, number(collected.loss), recipe)

    # -- at a peer that follows ------------------------------------------------------------------------------------

    async def request(self, round: int) -> Train:
        """The request that the leader makes from this state."""
        await self._round_model()
        return await super()._ask(round)

    async def mean(self, step: RoundStep, recipe: Recipe, total: Vector, request: Train) -> Collected:
        """The mean of a step, from its sum."""
        assert isinstance(self._aggregation, SlicedMean | PeerMasks), "only these have recipes"
        return await self._aggregation.mean(step, recipe, total, request)

    async def repeat(self, round: int, collected: Collected, clients: int) -> RoleState:
        """Apply the mean of the round of `request`, if any. Returns the part of the state that follows from it."""
        before = self.params
        if collected.mean is not None:
            await self._resize(clients)
            await self._absorb(collected, round)
        await self._round_model()
        await self._end_if_overflowed(before, collected)
        return {name: value for name, value in self.state().items() if name == "params" or name.startswith(CENTRAL)}

    async def own_metrics(self) -> dict[str, float]:
        """The metrics of the last round's model on this node's own examples."""
        return await self._measure(self.params, self._round - 1)

    async def result(self) -> Tensors:
        """Settle on the model that the course ends with. Returns it as a server would send it."""
        self._settle()
        return await self._serve()
