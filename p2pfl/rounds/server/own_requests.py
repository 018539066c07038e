"""Requests that a user adds to a round: `Averaging.before_training` sends them, and the client's half answers."""

from functools import cache
from typing import Any

from p2pfl.errors import ComputeError, CourseError, require
from p2pfl.node.events import UpdateMissing
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.seats import seat_of
from p2pfl.rounds.algorithm import SeatContext
from p2pfl.rounds.server.client import Trainer
from p2pfl.rounds.server.clients import Clients
from p2pfl.rounds.server.cohorts import Cohort
from p2pfl.rounds.server.strategy import Averaging, Strategy, Training, WrappedAveraging, WrappedTraining
from p2pfl.wire.message import Request, handled_by, handlers_of

__all__ = ["answering_roles", "ask_cohort", "check_own_requests", "innermost"]


def innermost(half: Averaging | Training) -> Any:
    """The algorithm's own half, without the layers that p2pfl has put around it."""
    while isinstance(half, WrappedAveraging | WrappedTraining) and type(half).__module__.startswith("p2pfl."):
        half = half._inner
    return half


def check_own_requests(context: SeatContext, strategy: Strategy, *, has_rounds: bool) -> None:
    """Raise ConfigError if the server's half has `before_training`, and this course would not run it."""
    kind, settings = type(innermost(strategy.central())), context.settings
    if kind.before_training is Averaging.before_training:
        return
    hook = f"{kind.__name__}.before_training"
    require(has_rounds, f"{hook} needs the usual server; leave out the argument `server` of server_algorithm")
    elected = f"course.coordinator elects a leader, but the other peers would not get the replies of {hook}"
    require(settings.coordinator == "fixed", f"{elected}; set it to 'fixed'")


async def ask_cohort(node: Node, clients: Clients, cohort: Cohort, round: int, request: Request[Any]) -> dict[int, Any]:
    """The replies of a cohort, in the order of the seats. Those that fail or are late are reported as missing."""
    replies = {seat_of(peer): reply for peer, reply in (await clients.answers(node, cohort, request, round)).items()}
    if cohort.own and clients.own is not None:
        half = innermost(clients.own.outbox.local)
        name = next((name for name, kind in handled_by(half.__class__) if kind is type(request)), "")
        require(bool(name), f"{type(half).__name__} has no handler for {type(request).__name__}; add one")
        try:
            replies[clients.learner.seat] = await getattr(half, name)(request, Peer(node, node.id))
        except (ComputeError, CourseError) as error:
            node.emit(UpdateMissing.because(round + 1, node.name, error))
    return dict(sorted(replies.items()))


def answering_roles(client: Trainer) -> list[object]:
    """A role for each handler of the client's half. It answers only the server."""
    handlers = handlers_of((innermost(client.outbox.local).__class__,))
    return [_answering(kind, name)(client) for kind, _, name in handlers]  # type: ignore[arg-type]  # a class hashes


@cache
def _answering(kind: type[Request[Any]], name: str) -> type:
    class OwnRequestHandler:
        stateful = True  # a simulation can ask a sleeping client only once in a round

        def __init__(self, client: Trainer) -> None:
            self._client = client

        @kind.handler
        async def answer(self, request: Any, peer: Peer) -> Any:
            await self._client.obey(peer)
            return await getattr(innermost(self._client.outbox.local), name)(request, peer)

    return OwnRequestHandler
