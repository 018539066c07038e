"""Recognises the events that only count a round. A progress bar shows them, and logs leave them out."""

from __future__ import annotations

from p2pfl.node.events import Event, RoundAnswered, RoundAsked, RoundEnded, RoundStarted
from p2pfl.rounds.durable import RoundCommitted
from p2pfl.tables.sums.events import QuestionAnswered

__all__ = ["only_counts_round"]


def only_counts_round(event: Event, *, of_tables: bool = False) -> bool:
    """Whether an event tells no more than that a round goes on. In a method on tables, that is true of its end too."""
    match event:
        case RoundEnded():
            return of_tables
        case RoundCommitted():
            return event.certificate is None
    return isinstance(event, (RoundStarted, RoundAsked, RoundAnswered, QuestionAnswered))
