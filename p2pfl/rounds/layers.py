"""The order in which the features of a course wrap its algorithm, with a server and in gossip.

An update passes the layers forwards at its sender, and the mean passes them backwards at its receiver. Only DP-SGD
comes before them, in the learner, and only masks after them, in the aggregation.
"""

from collections.abc import Callable, Mapping
from enum import IntEnum

from p2pfl.rounds.algorithm import SeatContext

__all__ = ["Layer", "layered"]


class Layer(IntEnum):
    """The layers, from the algorithm to the wire."""

    RUNNING_STATISTICS = 0  # the other layers leave them as they are
    SERVER_OPTIMIZER = 1  # steps towards the algorithm's next model
    FINE_TUNING = 2
    SHARED_SELECTION = 3  # before the clipping, which then bounds all that is sent
    NOISE = 4
    PRIVATE_TENSORS = 5
    COMPRESSION = 6  # after the noise, so that it costs no privacy


def layered[StrategyT](
    strategy: StrategyT, context: SeatContext, wrappers: Mapping[Layer, Callable[[StrategyT, SeatContext], StrategyT]]
) -> StrategyT:
    """Wrap a strategy in order. A wrapper returns its argument if the course does not ask for its layer."""
    for layer in sorted(wrappers):
        strategy = wrappers[layer](strategy, context)
    return strategy
