"""The interface between a service and the code that runs one kind of job."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

from p2pfl.course.config import Config
from p2pfl.course.policy.rules import SiteFacts
from p2pfl.course.shape import CourseShape
from p2pfl.node.node import Node
from p2pfl.privacy.host_ledgers import HostLedgers
from p2pfl.privacy.policy import Policy
from p2pfl.studies.jobs.jobs import StudyJob
from p2pfl.tables.sums.supported import DesignFindings

__all__ = ["JobRunner", "LocalJob", "SiteJob"]


@dataclass(frozen=True, kw_only=True)
class SiteJob:
    """A job, with all that one site adds to it."""

    node: Node
    id: str
    job: StudyJob
    folder: Path
    policy: Policy
    """The site's rules, with what a person has allowed for this job."""
    ledgers: HostLedgers
    keys: Mapping[str, str] = field(default_factory=dict)
    """The key in each site's yes, by the site's id."""
    ended: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def seat(self) -> int:
        """The seat of this site. Seat 0 leads."""
        return self.job.sites.index(self.node.id)

    @property
    def child_keys(self) -> tuple[str, ...]:
        """The peer ids of the sites' child processes, by seat."""
        return tuple(self.keys[site] for site in self.job.sites)


@dataclass(frozen=True, kw_only=True)
class LocalJob(SiteJob):
    """A job with a course."""

    config: Config[Any]
    """The course, with this site's frozen file as data.source, and with its own names of columns."""
    admit: Callable[[DesignFindings], Awaitable[None]] | None = None
    """Gets each final design before anything is added on it, and may wait for a person. None: noise protects."""
    consent: Callable[[], Awaitable[None]] | None = None
    """Awaits the consent of all sites to totals that masks do not hide. A job has it once it runs."""


class JobRunner(Protocol):
    """Runs one kind of job. The text of its errors stays at the site, except at the submitter."""

    def complete(self, tables: dict[str, Any]) -> dict[str, Any]:
        """At the submitter: fill in what this kind needs besides topology.n and the data. Raises ConfigError."""

    def columns(self, config: Config[Any]) -> Sequence[str]:
        """The columns that a course names besides those in [data]'s `use`, `where` and `derive`."""

    def fewest_sites(self, shape: CourseShape, chosen: int) -> int:
        """The sites with which a job can go on if some of the `chosen` ones cannot take part."""

    def check(self, config: Config[Any], sites: Sequence[str]) -> None:
        """At the submitter: raise ConfigError if a complete course cannot run at the sites with these names."""

    def party_terms(self, shape: CourseShape, leader: str, submitter: str) -> tuple[str, ...]:
        """Sentences for a job's terms, which name those whom the other terms call by their roles."""

    def review(self, local: LocalJob) -> tuple[SiteFacts, str]:
        """In a thread, before each decision: the facts for the policy, and the key for a yes. A P2pflError refuses."""

    async def run(self, local: LocalJob) -> bytes:
        """Run a job that all have accepted, also after a restart. What the leader returns is the result.

        It is cancelled if the service stops or the job ends, except by the leader's result, which only sets `ended`.
        """
