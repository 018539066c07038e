"""A reason to ask a person before a job, and the effect that an approved study has on it."""

from dataclasses import dataclass
from typing import Literal

__all__ = ["Objection"]


@dataclass(frozen=True)
class Objection:
    """One reason to hold a job. It never leaves the site."""

    rule: str
    sentence: str
    in_study: Literal["covered", "logged", "waits"] = "waits"
    """`covered`: the study's page has said it. `logged`: it goes into the study's log. `waits`: a study is no help."""
    persons: int = 0
    """The fewest persons whom it could show; 0 if it is not about a few persons."""
    earlier: tuple[str, ...] = ()
    """The ids of the jobs whose answers it would be combined with, as far as they are known."""
    rows: bytes = b""
    """The rows of the persons whom it could show, as a set of the record of rows; empty if they are not known."""

    @classmethod
    def of(cls, text: str) -> Objection:
        """The objection with this `text`."""
        rule, _, sentence = text.partition(": ")
        return cls(rule, sentence)

    @property
    def text(self) -> str:
        """The form that is shown and stored. An approval holds for exactly this text."""
        return f"{self.rule}: {self.sentence}"
