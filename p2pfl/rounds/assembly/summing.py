"""Servers that see only the sum of the updates, and the clients that belong to each."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any

from p2pfl.journal.journal import Journal
from p2pfl.rounds.algorithm import SeatContext
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.secure.masked_client import PledgedTrainer, SecretTrainer
from p2pfl.rounds.secure.masked_server import SecretClients, SummedClients
from p2pfl.rounds.secure.session import SecAggContext
from p2pfl.rounds.secure.shares_client import AdditiveTrainer, ThresholdTrainer
from p2pfl.rounds.secure.shares_server import AdditiveClients
from p2pfl.rounds.secure_settings import ADDITIVE, CONSISTENT, SECAGG, THRESHOLD
from p2pfl.rounds.server.client import Trainer, duties_of
from p2pfl.rounds.server.clients import Clients
from p2pfl.rounds.server.roll_call import Opening
from p2pfl.rounds.server.server import Server
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import Strategy

__all__ = ["SECRET_ROLES", "SecretServer", "SummingServer", "secret_role"]


class SummingServer(Server):
    """A fixed server that sees only the sum of the updates."""

    clients_type: type[SummedClients[Any]]
    """The class that runs the sessions."""

    def __init__(
        self,
        secrecy: SecAggContext,
        learner: Learner,
        settings: FedAvgSettings,
        clients: Iterable[int] | Opening,
        stop: int | None = None,
        journal: Journal | None = None,
        member: PledgedTrainer[Any] | None = None,
    ) -> None:
        """`member`: its own client, with `course.server_trains`."""
        self._secrecy = secrecy
        self._member = member
        super().__init__(learner, settings, clients, stop, journal, secrecy.strategy)

    def _own_client(self, learner: Learner, journal: Journal | None, strategy: Strategy | None) -> Trainer:
        assert self._member is not None, "a server that trains is given its client"
        return self._member

    def _clients_of(self, seats: Iterable[int] | Opening) -> Clients:
        rules, certify = self._settings.rules, self._durable.journal is not None
        return self.clients_type(seats, rules, self._learner, self._secrecy, self._member, certify=certify)


class SecretServer(SummingServer):
    """A server whose clients mask their updates."""

    clients_type = SecretClients


class AdditiveServer(SummingServer):
    """A server whose clients split their updates into shares."""

    clients_type = AdditiveClients


SECRET_ROLES: Mapping[str, tuple[type[SummingServer], type[PledgedTrainer[Any]]]] = {
    SECAGG: (SecretServer, SecretTrainer),
    CONSISTENT: (SecretServer, SecretTrainer),
    ADDITIVE: (AdditiveServer, AdditiveTrainer),
    THRESHOLD: (AdditiveServer, ThresholdTrainer),
}


def secret_role(context: SeatContext, strategy: Strategy) -> SummingServer | PledgedTrainer[Any]:
    """The role of a seat, server or client, with secret sums.

    Raises ConfigError if the strategy does not allow them.
    """
    secrecy = SecAggContext.of(context, strategy)
    server, client = SECRET_ROLES[context.settings.privacy]
    member = partial(client, context.learner, 0, context.journal, secrecy, context.floors, duties_of(context))
    if context.seat:
        return member()
    own = member() if secrecy.server_trains else None
    clients = secrecy.opening or context.topology.union.neighbors(0)
    return server(secrecy, context.learner, context.settings, clients, context.stop, context.journal, own)
