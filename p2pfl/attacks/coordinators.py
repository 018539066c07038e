"""Servers that cheat in secure aggregation, to see one client's update instead of the sum.

They use the real protocol with real clients, which should refuse to take part.

    course = usurped(FEDAVG, InconsistentServer)     # a course like any other, for a simulation
"""

from collections.abc import Iterable, Set
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from torch import Tensor

from p2pfl.errors import AggregationAborted, RemoteError
from p2pfl.journal.journal import Journal
from p2pfl.learn.model import Model
from p2pfl.node.events import AggregationFailed, Event
from p2pfl.node.node import Node
from p2pfl.rounds.algorithm import Algorithm, SeatContext
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.messages import Train
from p2pfl.rounds.secure.masked_server import MaskedAggregation
from p2pfl.rounds.secure.messages import Enlist, Keys
from p2pfl.rounds.secure.session import SecAggContext
from p2pfl.rounds.server.client import Trainer
from p2pfl.rounds.server.collector import Collected
from p2pfl.rounds.server.roll_call import Opening
from p2pfl.rounds.server.server import Server
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import averaging
from p2pfl.sums.masked.leader import MaskedSum, SumSession
from p2pfl.sums.masked.messages import Reveal, Seeds
from p2pfl.sums.protocols.secagg_server import Aggregator
from p2pfl.sums.secagg import AdvertisedKeys

__all__ = ["CheatingServer", "DoubleRevealServer", "InconsistentServer", "SeedsTaken", "suppressed", "usurped"]

_DEAD = -1e4  # a bias so low that no usual input leads to an output above 0


def suppressed(model: Model, params: Tensor) -> Tensor:
    """A model with dead ReLUs, (layout.numel,): training it changes only its last bias.

    D. Pasquini, D. Francati, G. Ateniese: "Eluding Secure Aggregation in Federated Learning via Model Inconsistency",
    CCS 2022, https://arxiv.org/abs/2111.07380, gradient suppression: if all clients but one get this model, the sum of
    updates shows the update of that one. Works for layers with biases, with ReLUs between them.
    """
    dead = params.clone()
    trained = model.layout.views(dead)[: model.layout.trainable]
    for bias in [view for view in trained if view.dim() == 1][:-1]:
        bias.fill_(_DEAD)
    return dead


class CheatingServer(Server):
    """A server of masked sums that runs its sessions in a way of its own."""

    cheat: type[MaskedAggregation]

    def __init__(
        self,
        secrecy: SecAggContext,
        learner: Learner,
        settings: FedAvgSettings,
        clients: Iterable[int] | Opening,
        stop: int | None = None,
        journal: Journal | None = None,
        member: Trainer | None = None,
    ) -> None:
        """`member`: its own client, with `course.server_trains`."""
        cheat = partial(self.cheat, secrecy)
        super().__init__(learner, settings, clients, stop, journal, secrecy.strategy, aggregation=cheat, own=member)

    async def _tries_again(self, node: Node, round: int, asked: Set[int], collected: Collected) -> bool:
        """It cheats once in each round, and wants no sum."""
        if collected.failure:
            node.emit(AggregationFailed(round + 1, collected.failure))
        return False


def usurped(course: Algorithm, server: type[CheatingServer]) -> Algorithm:
    """An algorithm that averages, such as FEDAVG, with a cheating server in seat 0."""

    def roles_of(context: SeatContext) -> tuple[object, ...]:
        if context.seat:
            return course.play(context)
        secrecy = SecAggContext.of(context, averaging(context.learner))
        clients = context.topology.union.neighbors(0)
        return (server(secrecy, context.learner, context.settings, clients, context.stop, context.journal),)

    return replace(course, play=roles_of)


class _Inconsistent(MaskedAggregation):
    """Sends the model to the first client of a cohort, and to all others one whose updates do not show in the sum."""

    async def _advertise(self, state: SumSession[Aggregator], request: Train) -> None:
        honest = state.aggregator
        strategy = self._secrecy.strategy
        state.aggregator = Aggregator(honest.session, strategy.up.numel, lambda peer, statement, signature: True)
        received = strategy.down.vector(request.params)
        dead = strategy.down.tensors(suppressed(self._clients.learner.model, received))
        for number, peer in enumerate(state.peers.values()):
            params = dead if number else request.params
            keys: Keys = await peer.ask(Enlist(state.nonce, self._secrecy.run, request.round, params))
            state.aggregator.enlist(peer.id, AdvertisedKeys(peer.id, keys.keys, keys.signature))


@dataclass(frozen=True, slots=True)
class SeedsTaken(Event):
    """The result of a double reveal for the first client: shares of its own seed, and of its mask key."""

    own: int
    mask: int
    threshold: int

    @property
    def unmasked(self) -> bool:
        """Whether this is enough to remove all masks from its update."""
        return min(self.own, self.mask) >= self.threshold

    def __str__(self) -> str:
        return (
            f"{self.own} shares of a client's own seed and {self.mask} of its mask key; {self.threshold} of each needed"
        )


class _DoublyRevealedSum(MaskedSum):
    """Tells each client that the first client is still there, and also that it is lost, in alternating order.

    K. Bonawitz et al.: "Practical Secure Aggregation for Privacy-Preserving Machine Learning", CCS 2017,
    https://arxiv.org/abs/1611.04482, section 6.1, describes this attack: a server with shares of both seeds of a client
    can remove all masks from its update. Two things prevent it: a confirmed set, and a threshold of more than half of
    the holders.
    """

    async def _reveal(self) -> None:
        victim = min(self.survivors)
        owner = self.aggregator.roster.peers[victim]
        there, lost = self.survivors, [each for each in self.survivors if each != victim]
        own = mask = 0
        for number, peer in enumerate(self.of(self.aggregator.survivors)):
            for survivors in (there, lost) if number % 2 else (lost, there):
                with suppress(RemoteError):
                    request = Reveal(self.nonce, survivors, dict(self.aggregator.confirmations))
                    seeds: Seeds = await peer.ask(request)
                    own, mask = own + (owner in seeds.own), mask + (owner in seeds.mask)
        self.node.emit(SeedsTaken(own, mask, self.aggregator.roster.plan.threshold))
        raise AggregationAborted("the shares were used for an attack, not for the sum")


class _DoubleReveal(MaskedAggregation):
    session_type = _DoublyRevealedSum


class InconsistentServer(CheatingServer):
    """Sends all clients but one a model that keeps their updates out of the sum; see `suppressed`."""

    cheat = _Inconsistent


class DoubleRevealServer(CheatingServer):
    """Asks for shares of both seeds of one client, and reports the result by the event SeedsTaken."""

    cheat = _DoubleReveal
