"""The options of a node on a host. They load no web server, so that --help is quick."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from p2pfl.course.runs.tracker_processes import TrackerName, check_trackers
from p2pfl.errors import require
from p2pfl.host.link_options import IdentityOptions
from p2pfl.host.token_file import MonitorOptions
from p2pfl.node.credentials.invitation import network_secret
from p2pfl.privacy.host_ledgers import USUAL_DATA, HostLedgers, usual_folder
from p2pfl.privacy.ledger import Limit
from p2pfl.privacy.policy import Policy
from p2pfl.terminal.options import Flat, Repeated
from p2pfl.terminal.shared_options import LogOptions

__all__ = ["ProcessOptions", "SiteOptions"]


@dataclass(frozen=True, slots=True)
class ProcessOptions(IdentityOptions):
    """Options of every node on a host: addresses, identity, trust, run folder and output."""

    listen: tuple[str, ...] = ()
    """Addresses to listen on, such as :7700 (this host only) or 0.0.0.0:7700. Without one, a node with the course
    file takes this host's port in a list of --peers. Others only dial out, or among peers listen on a free port."""
    dial_only: bool = field(default=False, kw_only=True)
    """Open no port, even in an open course among peers. Nobody can then join through this node."""
    advertise: tuple[str, ...] = ()
    """Addresses at which others can dial this node, if they differ from --listen: behind a proxy, or behind a router
    that forwards a port."""
    hole_punching: bool = field(default=True, kw_only=True)
    """Try to replace relayed links by direct ones through NAT. The other end then learns this host's outside
    address."""
    peers: Repeated[str] = ()
    """Addresses of nodes to connect to, such as hub:7700. One is enough: it tells this node about the others. Hosts
    that all have the course file can share one list of all their addresses; a majority of it begins the run."""
    relay: Repeated[str] = field(default=(), kw_only=True)
    """Addresses at which `p2pfl relay` runs. Nodes find and reach each other there, so none needs a public address.
    This node's invitations name them. A node also uses those of its own invitation."""
    discover: bool = field(default=False, kw_only=True)
    """Find the nodes of this LAN that have the same key and this option, by multicast DNS."""
    name: str = ""
    """Name of this node. A topology file can reserve a seat for a name."""
    seat: int | None = None
    """The seat to ask for. By default a free one; in an open course among peers, it follows from the node's id."""
    patience_seconds: float = 600.0
    """Exit with code 75 after so long without a link to any node of the course and without the end of a round; 0:
    never. The same command resumes the run. Before its first link, a new node waits without limit."""
    runs: Path = Path("runs")
    """Folder in which run folders are made."""
    run: str = ""
    """Name of the run folder; by default course, hash and date."""
    fresh: bool = False
    """Begin a new run, even if this node has an unfinished run of the course."""
    track: tuple[TrackerName, ...] = ()
    """Experiment trackers that get the metrics: tensorboard, mlflow, wandb. Each reads its usual environment variables,
    such as MLFLOW_TRACKING_URI and WANDB_MODE; wandb is offline by default."""
    json: bool = False
    """One JSON object per line on stdout instead of text."""
    verbose: bool = field(default=False, kw_only=True)
    """Print every event, with peer ids. Without it, log.txt leaves out round counts and repeats."""
    logs: Flat[LogOptions] = field(default_factory=LogOptions)
    monitor: Flat[MonitorOptions] = field(default_factory=MonitorOptions)
    loop: Literal["uvloop", "asyncio"] = "uvloop"
    """The event loop: uvloop is faster, asyncio is Python's own."""

    def __post_init__(self) -> None:
        sentence = f"--patience-seconds is {self.patience_seconds}; it must not be negative"
        require(self.patience_seconds >= 0, sentence)
        require(not (self.dial_only and self.listen), "--dial-only and --listen exclude each other; omit one of them")
        for name, is_given in (("relay", self.relay), ("discover", self.discover)):
            require(bool(self.network_key or not is_given), f"--{name} needs a network key; add --network-key FILE")
        check_trackers(self.track)

    @property
    def relays(self) -> tuple[str, ...]:
        """The addresses of --relay, and those in this node's invitation. Raises UserError."""
        invitation = network_secret(self.network_key)[1]
        return tuple(dict.fromkeys((*self.relay, *(invitation.relays if invitation else ()))))

    @property
    def finds_peers(self) -> bool:
        """Whether this node finds others without --peers."""
        return self.discover or bool(self.relays)


@dataclass(frozen=True, slots=True)
class SiteOptions(ProcessOptions, Policy):
    """Options of a node that has data: those of every node, and the policy of its site."""

    policy: Path | None = field(default=None, kw_only=True)
    """A file with the rules of this site; by default policy.toml, if it exists. Options replace its values.
    `p2pfl init --policy` writes one."""
    dry_run: bool = field(default=False, kw_only=True)
    """Print the terms of the course and exit: what would leave this site, who could read it, and which rules of the
    policy it breaks. The exit code is 2 if the site would refuse."""
    search: str = field(default="", kw_only=True)
    """Accept the hub's search for settings, and take part in all its trials. Without this option, the node prints the
    search and its code, and refuses it."""
    privacy_ledgers: Path = field(default_factory=usual_folder, kw_only=True)
    """Folder of the privacy ledgers, which record the privacy loss of this host's data in all runs. Never delete it."""
    privacy_data: str = field(default=USUAL_DATA, kw_only=True)
    """Name of the data set that this node trains on. Each name has its own privacy budget, shared by all nodes with the
    same name. Use two names only if no person's data are in both sets."""

    def __post_init__(self) -> None:
        ProcessOptions.__post_init__(self)
        Policy.__post_init__(self)
        _ = self.ledgers  # checks the name of the data

    @property
    def ledgers(self) -> HostLedgers:
        """The privacy ledgers of this host, with the limits of --epsilon-max and --example-epsilon-max."""
        limit = Limit(self.epsilon_max, self.epsilon_delta) if self.epsilon_max else None
        most = self.example_epsilon_max
        example_limit = Limit(most, self.epsilon_delta, "--example-epsilon-max") if most else None
        return HostLedgers(self.privacy_ledgers, self.privacy_data, limit, example_limit)
