"""The table [course.secagg] of a course file, the modes of `course.privacy`, and warnings about them."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Any

from p2pfl.bounds import bounded, check_bounds
from p2pfl.privacy.encoding import MAX_BITS, Encoding
from p2pfl.privacy.thresholds import Resilience
from p2pfl.rounds.common_settings import CommonSettings

__all__ = [
    "ADDITIVE", "CONSISTENT", "FIXED_BOUNDS", "HOOD", "MASKED", "PRIVACY", "SECAGG", "THRESHOLD", "HoodSpec",
    "SecAggSpec", "absence_notes", "server_notes", "stranger_notes",
]  # fmt: skip

MASKED = "masked"  # the exact sums of a method on tables
SECAGG = "secagg"
CONSISTENT = "secagg+consistency"
ADDITIVE = "additive"
THRESHOLD = "threshold"
PRIVACY = ("plain", SECAGG, CONSISTENT, ADDITIVE, THRESHOLD)
FIXED_BOUNDS: Mapping[str, float] = {"bits": 16, "clip": 4.0, "most_loss": 16.0, "most_examples": 1000}
"""The bounds of sums with noise, and of those for which the user has set `bits` or `most_examples`. They were the
defaults up to 0.2.0, and stand for automatic values in the hash of a course."""
_UNCOUNTED_ROWS = 100_000  # with 24 bits, small sites are still rounded more finely than with FIXED_BOUNDS


@dataclass(frozen=True, slots=True)
class SecAggSpec:
    """The table [course.secagg] of a course file, for every `privacy` except plain."""

    bits: int = 0
    """The number of bits for an entry of an update, 8 to 24. With `privacy.mode = "ddp"`, for an entry of the sum. 0:
    automatic.
    """
    clip: float = 0.0
    """Entries of an update, multiplied by its weight, are clipped to this value. With `ddp`, privacy.clip applies
    instead. 0: automatic.
    """
    most_loss: float = 0.0
    """Losses are clipped to this value. 0: automatic."""
    most_examples: int = bounded(0, least=0)
    """Clients with more examples count as if they had this many. Sums are most exact if this is close to the real
    maximum. 0: automatic, from the rows of all sites if they have counted them.
    """
    adversaries: float = bounded(0.05, least=0, below=1)
    """The share of clients that may work together with the server. A server that trains is one of them."""
    dropouts: float = bounded(0.1, least=0, below=1)
    """The share of clients that may be lost during a session. With `ddp`, also those that were lost before it."""

    def __post_init__(self) -> None:
        Encoding(self.bits or MAX_BITS, self.clip or 1.0, self.most_loss or 1.0)  # checks those that are set
        check_bounds(self, "course.secagg")

    def with_fixed_bounds(self) -> SecAggSpec:
        """The table with `FIXED_BOUNDS` in place of automatic values."""
        return self._filled(FIXED_BOUNDS)

    def with_bounds(self, pooled_rows: int, *, weighted: bool) -> SecAggSpec:
        """The table without automatic values, for sums without noise. All nodes must pass the same arguments.

        `pooled_rows`: the training rows of all sites, or 0; `weighted`: whether updates count by their examples.

        The weights of a sum add up to about 1 or more if they are equal or shares of the pooled rows. Otherwise they
        may be tiny, which magnifies rounding errors, so the bounds are tighter.
        """
        if self.bits or self.most_examples:
            return self.with_fixed_bounds()
        clip, most_loss = (16.0, 1024.0) if pooled_rows or not weighted else (4.0, 64.0)
        most_examples = pooled_rows or _UNCOUNTED_ROWS
        return self._filled({"bits": MAX_BITS, "clip": clip, "most_loss": most_loss, "most_examples": most_examples})

    def _filled(self, bounds: Mapping[str, Any]) -> SecAggSpec:
        return replace(self, **{name: getattr(self, name) or value for name, value in bounds.items()})

    def resilience(self, privacy: str) -> Resilience:
        """The faults that a sum of this kind must survive."""
        if privacy == ADDITIVE:  # nobody may be lost, and keys are not shared
            return Resilience(0.0, 0.0, active=False)
        return Resilience(self.adversaries, self.dropouts, active=privacy in (CONSISTENT, THRESHOLD))


def absence_notes(settings: Any, mode: str, *, is_open: bool = False) -> list[str]:
    """Warnings for courses in which clients miss rounds and sums have no noise.

    `mode`: the mode of the table [privacy].
    """
    course = CommonSettings(settings)
    if course.privacy not in PRIVACY[1:] or mode == "ddp":
        return []
    counted = " and exactly the number of its examples" if course.weights == "examples" else ""
    cause = "topology.open is true" if is_open else "an elected course goes on after a death"
    changing = (
        f"{cause}, so the difference between the sums before and after a client {'joins, ' * is_open}leaves or dies "
        f"can reveal nearly its update{counted}"
    )
    return [changing] * (is_open or course.is_elected) + [
        f"course.{name} is {share:g}, so some clients miss rounds, and the difference between two "
        f"sums can reveal nearly the update of such a client{counted}; set it to 1, or privacy.mode to 'ddp'"
        for name, share in {"fraction": course.fraction, "quorum": course.quorum}.items()
        if share < 1
    ]


def server_notes(settings: Any) -> list[str]:
    """A note for a secure sum that some of its members get."""
    course = CommonSettings(settings)
    if course.privacy not in PRIVACY[1:] or not (course.server_trains or course.is_elected):
        return []
    who = "the server is elected, so every peer" if course.is_elected else "course.server_trains is true, so the hub"
    return [
        f"{who} can subtract its own update from each secure sum; with three sites, it knows the sum of the other two"
    ]


def stranger_notes(settings: Any, policies: Collection[str]) -> list[str]:
    """A warning for a client that would join any nodes that the server names.

    `policies`: the client's trust policies. With an elected server, a client checks the members by its own links.
    """
    course = CommonSettings(settings)
    if course.privacy not in (*PRIVACY[1:], MASKED) or course.is_elected or "allow_list" in policies:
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
    colluders: int = bounded(1, least=1)
    """The number of nodes that may combine their sums without finding out a model; 1: each node has only its own."""
    window: int = bounded(5, least=1)
    """The sums of this many consecutive rounds must not reveal a model, even if nobody trains in between. If this or
    `colluders` is more than 1, sums pause for so many rounds when a node of a full graph goes or returns; on other
    graphs they need all neighbours. 1 checks each round separately, which protects less.
    """
    packed: bool = False
    """Whether an entry is sent with only the bits that the sum needs, instead of 32: `bits`, and 2 more for up to four
    neighbours, or 3 more for up to eight. This does not change the sums.
    """

    def __post_init__(self) -> None:
        Encoding(self.bits, self.clip)
        check_bounds(self, "course.secagg")
