"""The reason why a leader has ended a course."""

from dataclasses import dataclass
from typing import Literal

__all__ = ["EndReason"]

_SPENT = "the privacy budget is spent"


def _without_sum(round: int) -> str:
    return f"round {round + 1} has no sum, and the course ends with the model before it"


@dataclass(frozen=True, slots=True)
class EndReason:
    """The kind of an end, and its words. `effect` follows `cause` in the sentence."""

    kind: Literal["done", "spent", "early"]
    cause: str
    effect: str = ""

    def __str__(self) -> str:
        return f"{self.cause}, so {self.effect}" if self.effect else self.cause

    @classmethod
    def done(cls, rounds: int) -> EndReason:
        """All rounds are done."""
        return cls("done", f"all {rounds} rounds are done")

    @classmethod
    def spent(cls, round: int, where: str) -> EndReason:
        """The privacy budget does not suffice for this round, which counts from 0."""
        return cls("spent", f"{_SPENT} at {where}", _without_sum(round))

    @classmethod
    def repeated(cls, round: int, cause: str) -> EndReason:
        """Too many clients repeat their updates for a masked sum in this round, which counts from 0."""
        fix = "let the update depend on the model, as training does, and begin again with --fresh"
        return cls("early", cause, f"{_without_sum(round)}; {fix}")

    @classmethod
    def stored(cls, sentence: str, rounds: int) -> EndReason | None:
        """The reason in a state that was saved after so many rounds; None if the course was not over.

        States hold only the sentence, and peers sign their hashes. So these words are a format.
        """
        if sentence == f"all {rounds} rounds are done":
            return cls.done(rounds)
        if sentence.startswith(_SPENT):
            cause, _, effect = sentence.partition(", so ")
            return cls("spent", cause, effect)
        return cls("early", sentence) if sentence else None
