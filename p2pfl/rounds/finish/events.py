"""The events at the end of a gossip course. This module does not need torch."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from p2pfl.node.events import Event, Trouble

__all__ = [
    "AgreedInPart",
    "EndedInMinority",
    "FinalModelMeasured",
    "ModelAgreed",
    "ModelRefused",
    "NotAgreed",
    "is_final",
]


def is_final(members: int, seats: int) -> bool:
    """Whether a mean of so many sites is the final model of a script's run. Only one side of a split has a majority."""
    return 2 * members > seats


@dataclass(frozen=True, slots=True)
class ModelAgreed(Event):
    """The node ends with the mean of so many models. `digest` is the hash of the tensors that nodes share."""

    members: int
    digest: str

    def __str__(self) -> str:
        return f"agreed on the mean of {self.members} models, {self.digest}"


@dataclass(frozen=True, slots=True)
class AgreedInPart(Trouble):
    """The final model lacks some nodes. Nobody can tell whether they are dead, or have agreed on another one."""

    members: int
    seats: int

    def __str__(self) -> str:
        return (
            f"WARNING: this final model is the mean of only {self.members} of {self.seats} nodes. The missing nodes "
            "may have ended with a different model, so compare the hashes of the final models"
        )


@dataclass(frozen=True, slots=True)
class EndedInMinority(Trouble):
    """A script's site ends with a model that is not the run's; see `is_final`."""

    members: int
    seats: int

    @property
    def sentence(self) -> str:
        """The warning, which an export of that model repeats."""
        return (
            f"this is not the run's final model: only {self.members} of {self.seats} sites agreed on it, since the "
            "others had ended or were out of reach. To get the run's model, use p2pfl export or p2pfl.load_run on the "
            "folder of a site that has ended without this warning"
        )

    def __str__(self) -> str:
        return f"WARNING: {self.sentence}"


@dataclass(frozen=True, slots=True)
class ModelRefused(Trouble):
    """The node does not take what a neighbour has sent for the final model, and finishes without this neighbour."""

    peer: str
    reason: str

    def __str__(self) -> str:
        return f"finishes without {self.peer}: {self.reason}"


@dataclass(frozen=True, slots=True)
class NotAgreed(Trouble):
    """The node ends with a model that others may not have."""

    reason: str

    def __str__(self) -> str:
        return f"WARNING: not all nodes have this final model: {self.reason}"


@dataclass(frozen=True, slots=True)
class FinalModelMeasured(Event):
    """The metrics of a final model that was made after the last round. They replace those of that round."""

    metrics: dict[str, float] = field(default_factory=dict)

    def replacing(self, last: Mapping[str, float]) -> dict[str, float]:
        """The metrics of the run. Of those of the last round, only the metrics of its training stay."""
        return {name: value for name, value in last.items() if name.startswith("train_")} | self.metrics

    def __str__(self) -> str:
        return "  ".join(["final model", *(f"{name} {value:.4f}" for name, value in self.metrics.items())])
