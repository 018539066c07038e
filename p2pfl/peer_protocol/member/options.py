"""The arguments of a `Group`, in every topology."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfl.errors import ConfigError, UserError
from p2pfl.host.token_file import MonitorOptions
from p2pfl.node.credentials.security import TransportType
from p2pfl.node.events import Observer
from p2pfl.node.node import Node
from p2pfl.privacy.policy import Policy
from p2pfl.privacy.record_guard import NoisyTraining
from p2pfl.remedy import Wording
from p2pfl.sums.absence_rule import RelatedRuns
from p2pfl.sums.sum_record import SumRecord

if TYPE_CHECKING:
    pass

__all__ = ["GroupOptions", "JobService", "refuse_link_options", "users_node"]


@dataclass(frozen=True, slots=True)
class JobService:
    """The part that the service of a standing site plays for the `Group` of its script."""

    transport_type: TransportType
    """Makes links over those of the services, so that the script opens no port."""
    await_others: Callable[[], Awaitable[None]]
    """Reports that this site can end its present `Group` alone, and waits until all sites have reported that."""
    record_of_sums: Callable[[], SumRecord]
    """Opens the record in which `sessions_per_hour` counts over all jobs of the site."""
    observer: Observer
    """Keeps the warnings for the job's submitter."""
    related_runs: RelatedRuns
    """The site's other runs of the script, in this job and in others."""


@dataclass(frozen=True, slots=True)
class GroupOptions:
    """The arguments of `Group`."""

    node: Node | None
    peers: tuple[str, ...]
    listen: tuple[str, ...]
    advertise: tuple[str, ...]
    dial_only: bool
    relays: tuple[str, ...]
    securing: Mapping[str, Any]
    """The arguments of `LinkSecurity.of` that are given, except `folder`."""
    folder: str | Path | None
    masked: bool
    policy: Policy | str | Path | None
    run: str
    gone: tuple[str, ...]
    monitor: MonitorOptions
    may_be_left_out: bool = False
    """The consent of the script or its command. `with_consent` adds it to `policy`, which is all that a run reads."""
    accept: tuple[str, ...] = ()
    """The words of the script and its command, which `with_consent` adds too."""
    patience: float = 0.0
    name: str = ""
    """That of its node, in a trial."""
    track: tuple[str, ...] = ()
    """The trackers that a command has named."""
    noise: NoisyTraining | None = None
    is_simulated: bool = False
    """Whether the limits of the policy go by the event loop's clock, and not by the wall clock."""
    is_trial_of_masked_run: bool = False
    """Whether it is a simulation's baseline or restart check, which drops the masks of the run that it stands for."""
    course: Path | None = None
    course_settings: Mapping[str, Any] = field(default_factory=dict)
    seat: int | None = None
    """For these three, see HostSettings."""
    job: JobService | None = None
    """Set if a standing site runs the script."""
    sites: int = 0
    roles: tuple[object, ...] = ()
    is_course_own: bool = False
    """Whether the script's own arguments have chosen the course, and not its command."""

    @property
    def wording(self) -> Wording:
        if not self.is_course_own:
            return "command"
        return "arguments" if self.course is None else "course_file"

    @property
    def has_course(self) -> bool:
        """Whether the script or its command has chosen another topology than that among peers."""
        return self.course is not None or bool(self.course_settings)


def refuse_link_options(options: GroupOptions) -> None:
    given = [name for name in ("listen", "advertise", "dial_only", "relays") if getattr(options, name)]
    if given := [*given, *options.securing]:
        raise ConfigError(f"a node of yours sets up its links itself, and {' and '.join(given)} cannot; leave them out")


def users_node(options: GroupOptions) -> Node:
    """The node that the user has given, if a group can use it now. Raises UserError."""
    refuse_link_options(options)
    node = options.node
    if not isinstance(node, Node):
        raise ConfigError(f"node is {node!r:.100}, and not a Node; give addresses by name, as in Group(peers=HOSTS)")
    if not node.is_running:
        raise UserError("node is not running; enter it first, as in `async with node, Group(node, peers=HOSTS)`")
    node.home.check()
    return node
