"""The events of a method on tables."""

from dataclasses import dataclass, field

from p2pfl.node.events import Event

__all__ = ["QuestionAnswered", "ResultKnown"]


@dataclass(frozen=True, slots=True)
class QuestionAnswered(Event):
    """A site has its answer to the question of a round, and sends it. Rounds count from 1."""

    round: int

    def __str__(self) -> str:
        return f"answering the question of round {self.round}"


@dataclass(frozen=True, slots=True)
class ResultKnown(Event):
    """This node has the result of the method, a JSON object."""

    result: bytes = field(repr=False)

    def __str__(self) -> str:
        return "the result is here"
