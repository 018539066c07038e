"""The record of a stop that has followed a mean, which a run's folder keeps for restarts and for `load_run`."""

import logging
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import msgspec

from p2pfl.errors import ImpossibleValue, PolicyError
from p2pfl.journal.disk import Folder
from p2pfl.privacy.gate import refusal

__all__ = ["MeanStop", "MeanWord", "StopRecord"]

log = logging.getLogger("p2pfl.events")

MeanWord = Literal["large_update", "mixed_masks", "negative_variance"]

_FILE = "stop.json"
_LARGEST = 1 << 62  # JSON must hold a peer's numbers
_FINDINGS: dict[MeanWord, tuple[str, str]] = {
    "large_update": (
        "its update has ruined the global model",
        "check the scale of that site's inputs, and its learning rate, and begin a new run",
    ),
    "mixed_masks": (
        "the sites have pruned differently, so a mask has fractions",
        "prune the global model at the top of a round, in a new run",
    ),
    "negative_variance": ("a variance is negative", "make it a buffer or give it the key running_var, in a new run"),
}


@dataclass(frozen=True, slots=True)
class MeanStop:
    """A harm that a mean has shown. This is all that other sites learn of it."""

    word: MeanWord
    stage: int = 0
    rounds: int = 0
    """Those of that stage's loop in the mean. Both are 0 if the mean is not known as that of a round."""

    def __post_init__(self) -> None:
        if not (0 <= self.stage < _LARGEST and 0 <= self.rounds < _LARGEST):
            raise ImpossibleValue("a stop names a round that no run has")

    @property
    def mean(self) -> tuple[int, int]:
        return self.stage, self.rounds


@dataclass(frozen=True, slots=True)
class StopRecord:
    """The one stop that counts at a node: the earliest that is open, or else the last that was accepted."""

    stop: MeanStop
    is_own: bool = False
    """Whether this site has found it."""
    is_accepted: bool = False

    @classmethod
    def stored_in(cls, home: Path | None) -> StopRecord | None:
        """Raises JournalError."""
        content = None if home is None else Folder(home).read(_FILE)
        try:
            return None if content is None else msgspec.json.decode(content, type=cls)
        except ValueError, ImpossibleValue:
            log.warning("%s in %s is damaged, so this run forgets its stop", _FILE, home)
            return None

    def store(self, home: Path) -> None:
        """Raises JournalError."""
        Folder(home).store(_FILE, msgspec.json.encode(self))

    def covers(self, other: MeanStop) -> bool:
        """Whether another stop changes nothing. Sites that have yet to accept this one keep telling of it."""
        if self.is_accepted:
            return other.word == self.stop.word and other.mean <= self.stop.mean
        return other.mean >= self.stop.mean

    @property
    def cause(self) -> str:
        mean = f"the mean of round {self.stop.rounds}" if self.stop.rounds else "a mean"
        finding, _ = _FINDINGS[self.stop.word]
        return f"after {mean}, {'this' if self.is_own else 'another'} site has found that {finding}"

    def error(self) -> PolicyError:
        _, cure = _FINDINGS[self.stop.word]
        return refusal(self.stop.word, self.cause, cure)
