"""The options of `p2pfl node`, `host` and `join`, and the parser of their command lines."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, fields, replace
from pathlib import Path
from typing import Any, Literal

from p2pfl.bounds import bounded, check_bounds
from p2pfl.course.building.default_masks import with_masks
from p2pfl.course.compute_options import ComputeOptions
from p2pfl.course.config import Config, check_config, written_tables
from p2pfl.course.hosting.node_process.process_options import SiteOptions
from p2pfl.course.hosting.own_files import READING, with_own_files, with_reading_of
from p2pfl.course.identity import names_setting
from p2pfl.course.options import parse_course
from p2pfl.course.policy.search import AnnouncedTrial
from p2pfl.course.typed_tables import typed_table
from p2pfl.data.specs import DataSpec, OwnExport, SiteSpec, is_common
from p2pfl.errors import ConfigError, require
from p2pfl.learn.training.per_seat import OF_HOSTS, check_host_train
from p2pfl.privacy.policy_reader import read_policy
from p2pfl.terminal.help import HelpPage
from p2pfl.terminal.options import Flat, Hidden, Repeated
from p2pfl.terminal.parser import last_value, parse, values_of
from p2pfl.text import shell_word

__all__ = ["NODE", "Hosting", "HubTuning", "Joining", "LocalData", "NodeOptions", "Preset", "host_command"]


@dataclass(frozen=True, slots=True)
class HubTuning:
    """Options of a hub that searches for settings."""

    over: Repeated[str] = ()
    """Search for the best value of a setting, with one run for each trial: a range such as `train.lr=0.001..1`, or a
    list such as `train.batch_size=8,16,32`. Each site accepts the search once, with --search."""
    scheduler: Literal["random", "grid", "tpe", "gp", "forest"] = "random"
    """The way in which --over chooses values; see `p2pfl tune`."""
    trials: int = 0
    """Number of trials of --over; 0: 20."""
    metric: str = ""
    """The metric that trials are compared by; empty: course.best_by, or else accuracy or loss."""

    def __post_init__(self) -> None:
        for each in fields(self) if not self.over else ():
            sentence = f"--{each.name} is for a search; add --over, as in train.lr=0.001..1"
            require(getattr(self, each.name) == each.default, sentence)


@dataclass(frozen=True, slots=True)
class NodeOptions(SiteOptions):
    """Options of a node of a course: its connections, its data, and its privacy limits."""

    invite: bool = False
    """Show others how to join with `p2pfl join`, and make the invitation that `p2pfl invite` prints. This needs
    --network-key."""
    compute: ComputeOptions = field(default_factory=ComputeOptions)
    without_data: bool = False
    """Start this node without training data. A site describes its data to it, and the sites evaluate the model."""
    column: tuple[str, ...] = field(default=(), kw_only=True)
    """THEIRS=MINE: the name that this host's table has for a column of the course. Letter case and spaces never
    matter. THEIRS:=EXPRESSION computes it from other codes or units, as in 'kg:=pounds * 0.4536'."""
    real: tuple[str, ...] = field(default=(), kw_only=True)
    """COLUMN=WORD: what looks like a fault in this host's table, but is none, as in bmi=-99. A stop names the word."""
    gone: tuple[str, ...] = ()
    """Nodes that will not return, for example because their key is lost. Give the first characters of their peer ids.
    On the hub, this frees their seats for others. After the first round, course.min_clients then
    does not wait for free seats."""
    keep_every: int = bounded(0, least=0)
    """Keep the model after every so many rounds, in the folder models of the run; 0: only the last one. A server has
    one, and so have the nodes of gossip courses."""
    checkpoint_seconds: float | None = None
    """Save a long training every so many seconds, so that a node that was killed continues it; 0: never. The result
    stays the same. By default train.checkpoint_seconds. Not possible with train.function or --compute ray."""
    restarts: int = bounded(0, least=0, kw_only=True)
    """Start the node again, up to so many times, if it is killed, for example for lack of memory. This is faster than
    a new command, because torch stays loaded in a parent process. Linux only."""
    compare_alone: Literal["auto", "always", "never"] = field(default="auto", kw_only=True)
    """After the run, train a model at this site alone, to show whether the site has gained. auto: only if that takes
    a few seconds. The result stays at this site."""
    shows_command: Hidden[bool] = field(default=True, kw_only=True)
    """Whether a hub tells how others join. That of a script has done so before its course begins."""
    tuning: Hidden[HubTuning] = field(default_factory=HubTuning, kw_only=True)
    """See Hosting."""
    trial: Hidden[AnnouncedTrial | None] = field(default=None, kw_only=True)
    """The trial that this hub announces with its course."""

    def __post_init__(self) -> None:
        SiteOptions.__post_init__(self)
        require(self.network_key is not None or not self.invite, "--invite needs a network key; add --network-key FILE")
        check_bounds(self, "--")
        anew = "with --fresh, each restart would begin a new run; begin it without --restarts, and resume it with them"
        require(not (self.restarts and self.fresh), anew)
        often = f"--checkpoint-seconds is {self.checkpoint_seconds}; it must not be negative"
        require(self.checkpoint_seconds is None or self.checkpoint_seconds >= 0, often)
        require(all(self.gone), "--gone has an empty id; give the first ten characters of a peer id, as logs show them")
        for pair in self.column:
            sentence = f"--column has {pair!r}; write the course's name and yours, as in --column age=years"
            require(all(pair.partition("=")), sentence)
        if self.column:
            LocalData().export(self.column)  # checks the expressions


@dataclass(frozen=True, slots=True, kw_only=True)
class StartOptions:
    """The option that decides whether a node is Hosting or Joining."""

    course: str = ""
    """The course file. Without it, the node asks a peer for the course; with it, each setting is an option too."""


@dataclass(frozen=True, slots=True)
class Hosting(StartOptions):
    """Run a node that has the course file. Without --peers, it is the hub and gives seats to the others."""

    config: Flat[Config[Any]]
    node: Flat[NodeOptions] = field(default_factory=NodeOptions)
    tuning: Flat[HubTuning] = field(default_factory=HubTuning)


@dataclass(frozen=True, slots=True)
class LocalData:
    source: str = ""
    """This host's own data, if it is not at the path that the course names."""
    label: str = ""
    """The column to predict, if this host's own table has another name for it than the course."""
    start: Hidden[str] = ""
    """See LocalModel."""
    train: Hidden[dict[str, int | float]] = field(default_factory=dict, kw_only=True)
    """The values that LocalTrain has been given."""
    unnamed: Hidden[bool] = field(default=False, kw_only=True)
    """Whether this host's course file and options say nothing about data."""
    lacks_scheme: Hidden[bool] = field(default=False, kw_only=True)
    """Whether this host's course file and options name no partition.scheme."""
    lacks_privacy: Hidden[bool] = field(default=False, kw_only=True)
    """Whether they name no course.privacy for a training."""
    why_unmasked: Hidden[str] = field(default="", kw_only=True)
    """The reason why such a course cannot have masks."""
    of_job: Hidden[OwnExport | None] = field(default=None, kw_only=True)
    """In a submitted job: the site's whole mapping. The node then has the course, but its user has not written it."""
    drop: tuple[str, ...] = ()
    """Columns of this host's table to leave out. Those that the course does not use are left out anyway."""
    missing: str = ""
    """`refuse`, `drop` or `fill`: the treatment of empty cells at this host, if not that of the course."""
    missing_values: tuple[str, ...] = ()
    """The texts that mean a missing value in this host's table, if not those of the course."""
    decimal: str = ""
    """The decimal mark of this host's table, if the table does not show it."""
    dates: str = ""
    """`day-first`, `month-first` or `year-first`, if this host's table does not show it."""

    def __post_init__(self) -> None:
        SiteSpec.of(DataSpec(), self.export())  # checks the values

    def as_in_run(self, config: Config[Any], run: Config[Any]) -> Config[Any]:
        """This host's course, with the choices of a stored or offered run where its user has left them open.

        These are a scheme that the user has not named, and the settings that the host overrides for its own file.
        """
        if self.lacks_scheme and config.partition.scheme == "own" and run.partition.scheme == "iid":
            course = run.course if with_own_files(run).course == config.course else config.course
            config = replace(config, course=course, partition=replace(config.partition, scheme="iid"))
        overridden = {name for name in READING if getattr(self, name)}
        if run.data.drop != self.drop and not set(config.data.drop) <= set(run.data.drop):
            overridden.discard("drop")  # a peer must not bring back a column that this host's file leaves out
        return with_reading_of(config, run.data, overridden)

    def export(self, columns: Sequence[str] = ()) -> OwnExport:
        """The differences between this host's table and the course's. `columns`: the values of --column."""
        if self.of_job is not None:
            return self.of_job
        pairs = [pair.partition("=") for pair in columns]
        names = {theirs: mine for theirs, _, mine in pairs if not theirs.endswith(":")}
        computed = {theirs[:-1].strip(): mine for theirs, _, mine in pairs if theirs.endswith(":")}
        return OwnExport(names, self.drop, self.missing, self.missing_values, self.decimal, self.dates, computed)


@dataclass(frozen=True, slots=True)
class LocalModel:
    start: str = ""
    """The weights that the course starts from, if each host needs them: a file, or the folder of a run."""


@dataclass(frozen=True, slots=True)
class LocalTrain:
    """Training settings of this host. The course must list each in course.hosts_may_set."""

    accumulate: int | None = None
    """The number of batches whose gradients make one step, if not that of the course."""
    batch_size: int | None = None
    """The examples in a batch, if not as many as in the course."""
    epochs: int | None = None
    """The passes over this host's examples in a round, if not as many as in the course."""
    lr: float | None = None
    """The learning rate of the first round, if not that of the course."""
    steps: int | None = None
    """The number of batches in a round, if not that of the course; 0: `epochs` counts."""
    within_seconds: float | None = None
    """Train on as many batches as this host can process in this many seconds."""

    def given(self) -> dict[str, int | float]:
        """The values that are set. Raises ConfigError if no course could allow them."""
        own = {name: value for name, value in asdict(self).items() if value is not None}
        check_host_train(own, OF_HOSTS)
        return own


@dataclass(frozen=True, slots=True)
class Joining(StartOptions):
    """To run your script as one site, see `python -m p2pfl.node SCRIPT.py --help`.

    Without a script, the node asks a peer for the course. With --course FILE, every field of the file is an option too.
    """

    node: Flat[NodeOptions] = field(default_factory=NodeOptions)
    data: LocalData = field(default_factory=LocalData)
    model: LocalModel = field(default_factory=LocalModel)
    train: LocalTrain = field(default_factory=LocalTrain)


@dataclass(frozen=True, slots=True)
class Preset:
    """A command's defaults for its node. The user's options override them."""

    program: str
    page: HelpPage
    course: str | None = None
    values: Mapping[str, Any] = field(default_factory=dict)
    """Fields of NodeOptions."""


NODE = Preset(
    "python -m p2pfl.node",
    HelpPage(
        "peers listen name data.source data.label course.rounds topology.n network-key policy dry-run verbose json",
        "python -m p2pfl.node [--course FILE]",
        script_usage="python -m p2pfl.node SCRIPT.py --peers ADDRESS ...",
    ),
)


def host_command(arguments: list[str], preset: Preset = NODE) -> tuple[NodeOptions, Config[Any] | None, LocalData]:
    """Parse the command line into the node's options, its own course if given, and its data. Raises ConfigError."""
    named = last_value("--course", arguments)
    course = named or preset.course
    node = NodeOptions(**read_policy(last_value("--policy", arguments)), **preset.values)
    if course is None:
        joining = parse(Joining, arguments, preset.program, Joining(node), preset.page)
        if not (joining.node.peers or joining.node.finds_peers):
            raise ConfigError("give --course FILE to start a course, or --peers ADDRESS to join one")
        return joining.node, None, replace(joining.data, start=joining.model.start, train=joining.train.given())
    program = f"{preset.program} --course {shell_word(named)}" if named else preset.program
    hosting = parse_course(Hosting, Path(course), arguments, program, preset.page, node=node)
    finds_port = hosting.config.shape.is_hubless and not hosting.node.dial_only
    if not (hosting.node.listen or hosting.node.peers or hosting.node.relay or finds_port):
        raise ConfigError(
            "this node has neither --listen nor --peers, so it could never connect; give one, such as --listen :7700"
        )
    written = written_tables(Path(course))
    config, data = _own_course(hosting, written, arguments)
    is_named = names_setting(written, "course", "privacy") or last_value("--course.privacy", arguments)
    if config.shape.flow in ("server", "peers") and not is_named:
        # A word in the policy only consents. If it chose the course, hosts with one file and command would differ.
        config, reason = (config, "") if values_of("--unmasked", arguments) else with_masks(config)
        data = replace(data, lacks_privacy=True, why_unmasked=reason)
    return replace(hosting.node, tuning=hosting.tuning), config, data


def _own_course(hosting: Hosting, written: Mapping[str, Any], arguments: list[str]) -> tuple[Config[Any], LocalData]:
    """Separate the course that all hosts share from what concerns only this host's file."""
    is_typed = any(each.startswith("--data") for each in arguments)
    unnamed = hosting.config.data == DataSpec() and "data" not in written and not is_typed
    lacks_scheme = "scheme" not in written.get("partition", {}) and not last_value("--partition.scheme", arguments)
    config = with_own_files(hosting.config) if lacks_scheme else hosting.config
    data = LocalData(unnamed=unnamed, lacks_scheme=lacks_scheme)
    typed = (name for name in READING if values_of(f"--data.{name.replace('_', '-')}", arguments))
    own = {name: value for name in typed if (value := getattr(config.data, name))}
    if not (own and hosting.node.peers) or is_common(config.data.source):  # a hub's options are those of the course
        return config, data
    with suppress(ConfigError):  # an option that resolves a conflict in the file stays in the course
        shared = with_reading_of(config, typed_table("data", DataSpec, written.get("data", {})), own)
        check_config(shared)
        config = shared
    return config, replace(data, **own)
