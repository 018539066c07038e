"""The kinds of masked sums: the aggregation of each, and the client that belongs to it."""

from collections.abc import Mapping
from functools import partial
from typing import Any

from p2pfl.rounds.algorithm import SeatContext
from p2pfl.rounds.election.seat_parts import SeatParts
from p2pfl.rounds.privacy_names import ADDITIVE, CONSISTENT, SECAGG, THRESHOLD
from p2pfl.rounds.secure.masked_client import PledgedTrainer, SecretTrainer
from p2pfl.rounds.secure.masked_server import MaskedAggregation, SecureAggregation
from p2pfl.rounds.secure.session import SecAggContext
from p2pfl.rounds.secure.shares_client import AdditiveTrainer, ThresholdTrainer
from p2pfl.rounds.secure.shares_server import ShareAggregation
from p2pfl.rounds.server.client import duties_of
from p2pfl.rounds.server.strategy import Strategy

__all__ = ["SECURE_SUMS", "secure_parts", "secure_roles"]

SECURE_SUMS: Mapping[str, tuple[type[SecureAggregation[Any]], type[PledgedTrainer[Any]]]] = {
    SECAGG: (MaskedAggregation, SecretTrainer),
    CONSISTENT: (MaskedAggregation, SecretTrainer),
    ADDITIVE: (ShareAggregation, AdditiveTrainer),
    THRESHOLD: (ShareAggregation, ThresholdTrainer),
}


def secure_roles(settings: Any) -> tuple[type[SecureAggregation[Any]], type[PledgedTrainer[Any]]]:
    """The aggregation and the client of a course. Among peers, masked sums can pass from one leader to the next."""
    aggregation, client = SECURE_SUMS[settings.privacy]
    if settings.coordinator != "elect" or client is not SecretTrainer:
        return aggregation, client
    from p2pfl.rounds.election.finishing import HoldingTrainer, PeerMasks  # noqa: PLC0415 - loads the consensus

    return PeerMasks, HoldingTrainer


def secure_parts(context: SeatContext, strategy: Strategy, server: int = 0, each: int = 1) -> SeatParts:
    """The parts of a course with masked sums. Raises ConfigError if the strategy does not allow them.

    `server`: the seat that gets the sums; `each`: its rounds in one round of the course.
    """
    secrecy = SecAggContext.of(context, strategy, server)
    aggregation, client = SECURE_SUMS[context.settings.privacy]
    if context.settings.coordinator == "elect":  # a peer makes its aggregation itself, with its consensus
        _, client = secure_roles(context.settings)
    member = partial(
        client, context.learner, server, context.journal, secrecy, context.floors, duties_of(context, each)
    )
    return SeatParts(strategy, partial(aggregation, secrecy), member, secrecy.opening, secrecy)
