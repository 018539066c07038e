"""The files by which a service tells its child what to train, and learns how that has ended."""

from typing import Any

from msgspec import Struct

from p2pfl.data.specs import OwnExport
from p2pfl.studies.trainings.script_project import ScriptProject

__all__ = [
    "AGREED", "CHILD", "EDITED", "FINISHED", "KEY", "LOG", "OUTCOME", "PLAN", "PUBLISHED", "RELEASED", "REMOVED",
    "RUN", "UNPRUNED", "WARNINGS", "ScriptPlan", "TrainingOutcome", "TrainingPlan",
]  # fmt: skip

CHILD = "child"
KEY, PLAN, OUTCOME = "child/identity.key", "child/plan.json", "child/outcome.json"
RUN, PUBLISHED = "run", "published"
AGREED = "child/agreed"  # exists once gossip has ended with the mean of all sites
LOG = "training.log"
UNPRUNED = "unpruned"  # exists from the start of a script until the spare copies of its model are deleted
REMOVED = "removed"  # exists once the site's user has removed the job's run
WARNINGS = "child/warnings.json"
FINISHED = "child/finished"  # the number of groups that a script can end without the other sites
RELEASED = "child/released"  # the number of those that all sites can
EDITED = "its script has been edited since the job was submitted; submit again"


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


class ScriptPlan(Struct, frozen=True, kw_only=True):
    """The site's own script, with its place in the job."""

    name: str
    file: str
    digest: str
    """That of the code which the site has agreed to run."""
    arguments: tuple[str, ...]
    given: str
    """The submitter's part of the arguments. The site's own part may name its files."""
    home: str
    """The working folder."""
    keys: tuple[str, ...]
    names: tuple[str, ...]
    """For these two: those of all children, by seat."""
    seat: int
    policy: dict[str, Any]
    ledgers: str
    ledger_name: str
    module: str = ""
    """If it is given, `file` runs under this name, as with `python -m`."""
    project: ScriptProject
    """The files that `digest` covers."""


class TrainingOutcome(Struct, frozen=True, omit_defaults=True):
    """The end of a training. That of seat 0 is the result of the job, unless it has an error."""

    error: str = ""
    broken_rules: tuple[str, ...] = ()
    model_hash: str = ""
    files: dict[str, tuple[int, str]] = {}
    """The size and the SHA-256 of each file that the submitter may fetch."""
    withheld: str = ""
    """Why there are none."""
    cause: str = ""
    """With the error of a script: words that the other parties may read."""
