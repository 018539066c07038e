"""The files by which a service tells its child what to train, and learns how that has ended."""

from __future__ import annotations

from typing import Any

from msgspec import Struct

from p2pfl.data.specs import OwnExport

__all__ = ["AGREED", "KEY", "OUTCOME", "PLAN", "PUBLISHED", "RUN", "TrainingOutcome", "TrainingPlan"]

KEY, PLAN, OUTCOME = "child/identity.key", "child/plan.json", "child/outcome.json"
RUN, PUBLISHED = "run", "published"
AGREED = "child/agreed"  # exists once gossip has ended with the mean of all sites


class TrainingPlan(Struct, frozen=True):
    """The signed course, and what the site adds. `keys`: those of all children, by seat."""

    course: dict[str, Any]
    keys: tuple[str, ...]
    seat: int
    name: str
    source: str
    export: OwnExport
    policy: dict[str, Any]
    ledgers: str
    ledger_name: str


class TrainingOutcome(Struct, frozen=True, omit_defaults=True):
    """The end of a training. That of seat 0 is the result of the job, unless it has an error."""

    error: str = ""
    broken_rules: tuple[str, ...] = ()
    model_hash: str = ""
    files: dict[str, tuple[int, str]] = {}
    """The size and the SHA-256 of each file that the submitter may fetch."""
    withheld: str = ""
    """Why there are none."""
