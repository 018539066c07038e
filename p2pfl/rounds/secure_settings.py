"""The table [course.secagg] of a course file, the modes of `course.privacy`, and warnings about them."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Any

from p2pfl.errors import require
from p2pfl.privacy.encoding import Encoding
from p2pfl.privacy.thresholds import Resilience

__all__ = [
    "ADDITIVE", "CONSISTENT", "HOOD", "PRIVACY", "SECAGG", "THRESHOLD", "HoodSpec", "SecAggSpec", "absence_notes",
    "server_notes", "stranger_notes",
]  # fmt: skip

SECAGG = "secagg"
CONSISTENT = "secagg+consistency"
ADDITIVE = "additive"
THRESHOLD = "threshold"
PRIVACY = ("plain", SECAGG, CONSISTENT, ADDITIVE, THRESHOLD)


@dataclass(frozen=True, slots=True)
class SecAggSpec:
    """The table [course.secagg] of a course file, for every `privacy` except plain."""

    bits: int = 16
    """The number of bits for an entry of an update, 8 to 24. With `privacy.mode = "ddp"`, for an entry of the sum."""
    clip: float = 4.0
    """Entries of an update, multiplied by its weight, are clipped to this value. With `ddp`, privacy.clip applies
    instead.
    """
    most_loss: float = 16.0
    """Losses are clipped to this value."""
    most_examples: int = 1000
    """Clients with more examples count as if they had this many. Sums are most exact if this is close to the real
    maximum.
    """
    adversaries: float = 0.05
    """The share of clients that may work together with the server."""
    dropouts: float = 0.1
    """The share of clients that may be lost during a session."""

    def __post_init__(self) -> None:
        Encoding(self.bits, self.clip, self.most_loss)
        require(self.most_examples >= 1, f"course.secagg.most_examples is {self.most_examples}; it must be at least 1")
        for name in ("adversaries", "dropouts"):
            value = getattr(self, name)
            require(0 <= value < 1, f"course.secagg.{name} is {value}; it must lie in [0, 1)")

    def resilience(self, privacy: str) -> Resilience:
        """The faults that a sum of this kind must survive."""
        if privacy == ADDITIVE:  # nobody may be lost, and keys are not shared
            return Resilience(0.0, 0.0, active=False)
        return Resilience(self.adversaries, self.dropouts, active=privacy in (CONSISTENT, THRESHOLD))


def absence_notes(settings: Any, mode: str) -> list[str]:
    """Warnings for courses in which clients miss rounds and sums have no noise.

    `mode`: the mode of the table [privacy].
    """
    if getattr(settings, "privacy", "plain") not in PRIVACY[1:] or mode == "ddp":
        return []
    counted = " and exactly the number of its examples" if settings.weights == "examples" else ""
    return [
        f"course.{name} is {getattr(settings, name):g}, so some clients miss rounds, and the difference between two "
        f"sums can reveal nearly the update of such a client{counted}; set it to 1, or privacy.mode to 'ddp'"
        for name in ("fraction", "quorum")
        if getattr(settings, name) < 1
    ]


def server_notes(settings: Any) -> list[str]:
    """A note for a secure sum whose server is one of its members."""
    if getattr(settings, "privacy", "plain") not in PRIVACY[1:] or not getattr(settings, "server_trains", False):
        return []
    return [
        "course.server_trains is true, so the hub can subtract its own update from each secure sum; with three sites, "
        "it knows the sum of the other two"
    ]


def stranger_notes(settings: Any, policies: Collection[str]) -> list[str]:
    """A warning for a client that would join any nodes that the server names.

    `policies`: the client's trust policies.
    """
    if getattr(settings, "privacy", "plain") not in PRIVACY[1:] or "allow_list" in policies:
        return []
    return [
        "course.privacy hides this node's update among those of the other clients, but without an allow list the "
        "server could invent all of them; name the nodes with --allow or --allow-file"
    ]


HOOD = "secagg-hood"


@dataclass(frozen=True, slots=True)
class HoodSpec:
    """The table [course.secagg] of a gossip course, for `privacy = "secagg-hood"`."""

    bits: int = 16
    """The number of bits for an entry of a model, 8 to 24."""
    clip: float = 4.0
    """Entries of a model, multiplied by its mixing weight, are clipped to this value."""
    colluders: int = 1
    """The number of nodes that may combine their sums without finding out a model; 1: each node has only its own."""
    window: int = 5
    """The sums of this many consecutive rounds must not reveal a model, even if nobody trains in between. If this or
    `colluders` is more than 1, a node gets a sum only while all of its neighbours are linked. 1 checks each round
    separately, which protects less.
    """

    def __post_init__(self) -> None:
        Encoding(self.bits, self.clip)
        for name in ("colluders", "window"):
            value = getattr(self, name)
            require(value >= 1, f"course.secagg.{name} is {value}; it must be at least 1")
