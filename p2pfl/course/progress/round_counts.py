"""Recognises the events that only count a round. A progress bar shows them, and logs leave them out."""

from p2pfl.node.events import Event, RoundAnswered, RoundAsked, RoundEnded, RoundStarted
from p2pfl.rounds.durable import RoundCommitted
from p2pfl.tables.sums.events import QuestionAnswered

__all__ = ["only_counts_round"]


def only_counts_round(event: Event, *, has_metrics: bool = True) -> bool:
    """Whether an event tells no more than that a round goes on. So does the end of one that has no metrics."""
    match event:
        case RoundEnded():
            return not has_metrics
        case RoundCommitted():
            return event.certificate is None
    return isinstance(event, (RoundStarted, RoundAsked, RoundAnswered, QuestionAnswered))
