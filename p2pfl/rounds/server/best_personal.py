"""Lets clients end with the personal models of the best round, with `course.keep = "best"`.

The server holds only the common model. So after each round that is the best so far, it tells the clients to keep the
models that they have just evaluated. A client that misses this keeps the model of an earlier best round.
"""

from p2pfl.errors import ComputeError
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.rounds.common_settings import CommonSettings
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.server.client import Trainer
from p2pfl.rounds.server.clients import Clients
from p2pfl.rounds.server.cohorts import Cohort
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import PersonalModelTraining, Strategy
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = ["BestAnnouncer", "BestKept", "KeepBest", "PersonalBest", "clients_keep_best", "may_keep_best"]


class BestKept(Message, reveals=Reveals.NOTHING):
    """The client has saved its model."""


class KeepBest(Request[BestKept], reveals=Reveals.EVALUATED_MODEL, task="keep its best personal model"):
    """This round is the best so far. Keep the model that you have made from `params` and evaluated."""

    round: int
    params: Tensors


def may_keep_best(settings: FedAvgSettings) -> bool:
    """Whether the course ends with its best round, and clients evaluate. Those below edges have no personal state."""
    if CommonSettings(settings).edge_rounds:
        return False
    return settings.keep == "best" and settings.evaluate in ("clients", "both")


def clients_keep_best(settings: FedAvgSettings, learner: Learner, strategy: Strategy) -> bool:
    """Whether clients must keep a model, because they cannot make it again from the server's best one."""
    if not may_keep_best(settings):
        return False
    local = strategy.local()
    is_stateful = local.stateful or learner.keeps_state
    return is_stateful and (learner.is_judged_by_clients or isinstance(local, PersonalModelTraining))


class BestAnnouncer:
    """The part of a server that tells its clients of a new best round."""

    accompanies = True  # the server's role ends the node

    async def announce(self, node: Node, clients: Clients, round: int, served: Tensors) -> None:
        """Let all linked clients keep the personal models of this round (from 0). Reports those that fail."""
        if clients.own is not None:
            try:
                await clients.own.keep_best(node, round, served)
            except ComputeError as error:
                clients.missed_own(node, round, error)
        linked = Cohort(tuple(filter(None, map(node.at, clients.seats))))
        await clients.answers(node, linked, KeepBest(round, served), round)


class PersonalBest:
    """A client's role that keeps its personal model of the best round, also over a restart."""

    accompanies = True  # the client's role ends the node

    def __init__(self, client: Trainer) -> None:
        self._client = client
        client.read_best()

    @KeepBest.handler
    async def keep(self, request: KeepBest, peer: Peer) -> BestKept:
        await self._client.obey(peer)
        await self._client.keep_best(peer.node, request.round, request.params)
        return BestKept()
