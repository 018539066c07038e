"""A course as one frozen value, `Config`. It is made from tables, with every mistake named, and turned into them."""

import dataclasses
import difflib
import math
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import MISSING, dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from p2pfl.attacks.spec import AttackSpec
from p2pfl.bounds import ENDLESS
from p2pfl.course.catalogue import ALGORITHMS, DEFAULT_ALGORITHM, FLOWER, entry_of
from p2pfl.course.files import included, is_course_file, located, read_tables, written_tables
from p2pfl.course.formula_settings import with_formula, written_where
from p2pfl.course.identity import agreed_hash, completed, flat_settings, names_setting
from p2pfl.course.kinds import kind_of_family
from p2pfl.course.private_users import FACTORIZATION, private_user_settings
from p2pfl.course.references import (
    advice_for_programs,
    references,
    refuse_algorithm_of,
    refuse_references_of,
    run_folder_of,
)
from p2pfl.course.run_files import host_trains
from p2pfl.course.shape import CourseShape
from p2pfl.course.topology_spec import TopologySpec
from p2pfl.course.typed_tables import field_types, nearest, plain_tables, readable_tables, typed_table
from p2pfl.data.specs import DataSpec, PartitionSpec, SiteSpec
from p2pfl.errors import ConfigError, require
from p2pfl.learn.compression.settings import CompressSpec
from p2pfl.learn.specs import MetricsSpec, ModelSpec, TrainSpec
from p2pfl.learn.training.per_seat import HostTrain, NodeSpec, SeatTables, TrainSpecs, check_host_train, model_table
from p2pfl.privacy.spec import COORDINATED, PrivacySpec
from p2pfl.rounds.common_settings import CommonSettings
from p2pfl.rounds.compatibility import CHECKPOINTS, OWN_DATA, VARIED, Conflict, CourseRefused, conflicts, idle_settings
from p2pfl.rounds.idle_table import HARMLESS, MISLEADING
from p2pfl.rounds.requirement import Requirement
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.sim.availability import AvailabilitySpec
from p2pfl.sim.devices import DeviceSpec
from p2pfl.sim.network import NetworkSpec
from p2pfl.sim.profiles import PROFILES
from p2pfl.terminal.options import Hidden
from p2pfl.text import toml_value
from p2pfl.topology.file import dumps, load
from p2pfl.topology.schedule import Schedule

__all__ = [
    "Config", "TopologySpec", "as_table_of", "changed_fields", "changed_settings", "check_config", "check_end",
    "check_new_run", "config_of", "course_hash", "course_text", "default_tables", "from_mapping", "given_tables",
    "idle_notes", "included", "is_course_file", "is_course_of", "load_config", "read_config", "seat_tables",
    "stored_course", "to_mapping", "why_not_by_rows", "with_declared_settings", "with_given_rates", "with_host_trains",
    "with_profile", "with_settings", "with_settled_weights", "with_topology", "written_tables",
]  # fmt: skip

_ABOUT_SITES = frozenset({"server_trains", "fraction", "quorum", "robust"})
_COMMON = (("data", "files"), ("data", "prepare"), ("model", "start"), ("model", "wire"))  # not for [nodes]


@dataclass(frozen=True, slots=True)
class Config[SettingsT]:
    """A course file. Only `[course] name` is required; everything else has a default."""

    course: SettingsT
    seed: int = 0
    """The seed for everything random: data split, initial model, cohorts, batches, network, devices, availability."""
    topology: TopologySpec = field(default_factory=TopologySpec)
    data: DataSpec = field(default_factory=DataSpec)
    partition: PartitionSpec = field(default_factory=PartitionSpec)
    model: ModelSpec = field(default_factory=ModelSpec)
    train: TrainSpec = field(default_factory=TrainSpec)
    nodes: Hidden[dict[str, NodeSpec]] = field(default_factory=dict)
    """Seats with training settings, data or a model of their own; see p2pfl/learn/training/per_seat.py."""
    metrics: MetricsSpec = field(default_factory=MetricsSpec)
    compress: CompressSpec = field(default_factory=CompressSpec)
    privacy: PrivacySpec = field(default_factory=PrivacySpec)
    attack: AttackSpec = field(default_factory=AttackSpec)
    network: NetworkSpec = field(default_factory=NetworkSpec)
    devices: DeviceSpec = field(default_factory=DeviceSpec)
    availability: AvailabilitySpec = field(default_factory=AvailabilitySpec)

    def __post_init__(self) -> None:
        require(0 <= self.seed < 1 << 63, f"seed is {self.seed}; it must lie between 0 and {(1 << 63) - 1}")
        if CommonSettings(self.course).formula and self.shape.is_built_in:
            for name, table in zip(("course", "data"), with_formula(self.course, self.data), strict=True):
                object.__setattr__(self, name, table)

    @property
    def shape(self) -> CourseShape:
        """The description of this course, for code that works with any algorithm."""
        return CourseShape(self)


def seat_tables(config: Config[Any]) -> SeatTables:
    """The tables of [nodes] that give seats their own data or model."""
    return SeatTables.of(config.nodes, config.metrics.groups)


def config_of(config: Config[Any], seat: int | None) -> Config[Any]:
    """The course with the tables [data] and [model] of one seat. None: the general ones."""
    name = "" if seat is None else seat_tables(config).name_of(seat)
    return _with_table(config, config.nodes[name]) if name else config


def _with_table(config: Config[Any], node: NodeSpec) -> Config[Any]:
    data = config.data
    if node.data:
        general = {each.name: getattr(data, each.name) for each in dataclasses.fields(DataSpec)}
        data = typed_table("data", DataSpec, {**msgspec.to_builtins(general), "files": (), **node.data})
        if isinstance(config.data, SiteSpec):
            data = dataclasses.replace(
                SiteSpec.of(data, config.data.own), first=True, run_folder=config.data.run_folder, real=config.data.real
            )
    model = typed_table("model", ModelSpec, model_table(msgspec.to_builtins(config.model), node.model))
    return dataclasses.replace(config, data=data, model=model)


def with_host_trains(config: Config[Any], trains: Mapping[int, HostTrain]) -> Config[Any]:
    """The course as hosts run it with these settings of their own, which become tables of [nodes].

    Raises ConfigError if the course does not allow them, or if they conflict with its other options.
    """
    nodes = {str(seat): NodeSpec(dict(own)) for seat, own in sorted(trains.items()) if own}
    if not nodes:
        return config
    for node in nodes.values():
        check_host_train(node.train, config.shape.settings.hosts_may_set)
    config = dataclasses.replace(config, course=dataclasses.replace(config.course, hosts_may_set=()), nodes=nodes)
    check_config(config)
    return config


def load_config(
    path: Path | str, course: str = "", profile: str = "", *, check: bool = True, code: Collection[str] = ()
) -> Config[Any]:
    """Read a course file: TOML, the course.json of a run, or a run's folder. `digits` is an included example.

    Raises ConfigError with a line for each mistake, which names the file, the field and the fix.

    `course`: the algorithm, instead of the one in the file. The file's table [course] must suit it. `profile`: a world
    profile. It replaces everything that the file says about network, devices and availability. `check`: see
    `from_mapping`. `code`: import paths of algorithms that a file outside the working folder may have, and of all code
    that a run from somebody else may have.
    """
    path, allowed = Path(path), [*code, course] if course else code
    with advice_for_programs():
        config = read_config(path, course, profile, check=check, code=code)
        if run_folder_of(path) is not None:
            refuse_references_of(path, references(to_mapping(config), config), allowed)
    return config


def read_config(path: Path, course: str, profile: str, *, check: bool, code: Collection[str]) -> Config[Any]:
    """As `load_config`, but only the algorithm needs permission. The caller must call `refuse_code_from_elsewhere`."""
    named, path = located(path)
    given = read_tables(path)
    if course and isinstance(given.get("course"), dict):
        given["course"] = as_table_of(course, given["course"])
    if profile:
        filled = PROFILES.get(profile, {})
        given = {name: table for name, table in given.items() if name not in filled} | {"world": {"profile": profile}}
    refuse_algorithm_of(named, given, [*code, course] if course else code)
    try:
        config = with_topology(from_mapping(given, check=check), path.parent)
        return with_host_trains(config, host_trains(named)) if named != path else config
    except ConfigError as error:
        where = f"{path}{f' as {course}' if course else ''}"
        raise ConfigError("\n".join(f"{where}: {line}" for line in str(error).splitlines())) from error


def with_settings(tables: Mapping[str, Any], settings: Mapping[str, Any]) -> dict[str, Any]:
    """A copy of the tables with these settings, which are named as on the command line."""
    found = dict(tables)
    for setting, value in settings.items():
        table, _, rest = setting.partition(".")
        inner = found[table] if isinstance(found.get(table), Mapping) else {}
        found[table] = with_settings(inner, {rest: value}) if rest else value
    return found


def as_table_of(name: str, table: Mapping[str, Any]) -> dict[str, Any]:
    """A file's table [course] for another algorithm.

    A method on tables takes the file of a training as it is, to describe its data. It leaves out the settings that are
    only about training, but not those that would keep sites out of a sum. So does vertical-statistics with the file of
    a vertical training; it does not leave out noise that the file promises to the parties.
    """
    given = CommonSettings(table)
    before = given.name
    if entry_of(name).result == "relevance" and entry_of(before).kind == "vertical":
        old, new = ({each.name for each in dataclasses.fields(ALGORITHMS[key].settings)} for key in (before, name))
        unused = (old - new | {"select"}) - ({"column_epsilon"} if given.column_epsilon else set())
        return {key: value for key, value in table.items() if key not in unused} | {"name": name}
    was = entry_of(before).kind
    if kind_of_family(entry_of(name).kind).trains or was == "own" or not kind_of_family(was).trains:
        return {**table, "name": name}
    of_training = {each.name for each in dataclasses.fields(ALGORITHMS[before].settings)} - _ABOUT_SITES
    kept = {key: value for key, value in table.items() if key not in of_training}
    return kept | {"name": name} | ({"privacy": "plain"} if table.get("privacy") == "plain" else {})


def stored_course(folder: Path, code: Collection[str] = ()) -> Config[Any]:
    """The course of a run's folder. It is complete, so no file that it names is opened. Raises ConfigError.

    It was run, so its options worked together in the version that run it. It may have come from a peer. `code`:
    import paths of algorithms that it may have.
    """
    given = read_tables(folder / "course.json")
    refuse_algorithm_of(folder, given, code)
    return from_mapping(given, check=False, is_agreed=True)


def with_topology(config: Config[Any], folder: Path = Path()) -> Config[Any]:
    """Add the text of the topology file. The file is in `folder`, or included in p2pfl.

    The path of an availability trace in `folder` becomes absolute.
    """
    topology, availability = config.topology, config.availability
    if topology.file and not topology.text:
        beside = folder / topology.file
        found = load(beside if beside.is_file() else topology.file)
        topology = dataclasses.replace(topology, text=dumps(found))
    if availability.trace:
        availability = dataclasses.replace(availability, trace=str((folder / availability.trace).absolute()))
    return dataclasses.replace(config, topology=topology, availability=availability)


def from_mapping(given: Mapping[str, Any], *, check: bool = True, is_agreed: bool = False) -> Config[Any]:
    """Make a Config from nested tables. `[world] profile` names a profile, whose values are defaults.

    Raises ConfigError with a line for each mistake: a field that is unknown, with the nearest name; a value that its
    field cannot have; and options that conflict. Without `check`, conflicts alone raise nothing.
    `is_agreed`: the tables are those of a run, so no default that depends on other settings applies.

    This imports the algorithm if `course.name` is an import path. Tables that come from elsewhere, such as from a peer,
    must have passed `refuse_algorithm` before.
    """
    course = given.get("course")
    if not isinstance(course, Mapping) or not isinstance(course.get("name"), str):
        if not course and (meant := difflib.get_close_matches("course", given, 1)):
            raise ConfigError(f"{meant[0]} is not known; did you mean course?")
        raise ConfigError(f'course.name is missing; write [course] and name = "..." (one of {", ".join(ALGORITHMS)})')
    name = course["name"]
    require(name != FLOWER, f"course.name is {name!r}: a Flower app has its own model and data; use p2pfl flower")
    if name not in ALGORITHMS:
        raise ConfigError(f"course.name is {name!r}, which is not an algorithm{nearest(name, ALGORITHMS)}")
    if course.get("coordinator") == "peers" and course.get("server_trains") is False:
        raise ConfigError(
            "course.coordinator is 'peers', so every peer trains, but course.server_trains is false; leave that out, "
            "or set course.coordinator to 'elect'"
        )
    # --help shows the settings of the default algorithm, and importing an algorithm loads torch.
    settings = FedAvgSettings if name == DEFAULT_ALGORITHM else ALGORITHMS[name].settings
    tables, mistakes = readable_tables(with_profile(given), field_types(Config) | {"course": settings})
    has_rule = any(each.name == "robust" for each in dataclasses.fields(settings))
    if "course.robust" in mistakes and entry_of(name).kind == "gossip" and not has_rule:
        mistakes["course.robust"] = (
            f"course.robust is given, which {name} does not support: {entry_of(name).no_rule}; leave it out, or take "
            "dpsgd, gossip-diloco, epidemic, adpsgd, gossip-learning or swift"
        )
    try:
        config = Config(**{"course": settings(), **tables})
        _check_nodes(config)
    except ConfigError as error:
        raise ConfigError("\n".join((*mistakes.values(), str(error)))) from error
    if not (is_agreed or mistakes) and (changes := _private_user_settings(config)):
        return from_mapping({**given, "course": {**course, **changes}}, check=check)
    config = config if "weights" in course else _with_default_weights(config)
    config = config if is_agreed or mistakes else with_given_rates(config, partial(names_setting, given))
    found = _conflicts(config) if check or mistakes else []
    found = [each for each in found if not any(map(each.is_about, mistakes))]
    said = [
        *(f"course.{field}" for field in course if field != "name"),
        *(table for table in given if table != "course"),
    ]
    if not any(each.is_about(field) for each in found for field in said):
        found = []  # an algorithm that needs another table: `prepare` refuses it, unless that table comes later
    if found or mistakes:
        raise CourseRefused(found, mistakes)
    return config


def _private_user_settings(config: Config[Any]) -> dict[str, Any]:
    if config.model.name != FACTORIZATION or config.partition.scheme != "own":
        return {}
    return private_user_settings(config.shape, config.data, config.privacy)


def _with_default_weights(config: Config[Any]) -> Config[Any]:
    """Clients count equally where their updates are clipped."""
    clips_updates = config.privacy.mode in COORDINATED and not config.privacy.in_steps
    if not (clips_updates and isinstance(config.course, FedAvgSettings)):
        return config
    return dataclasses.replace(config, course=dataclasses.replace(config.course, weights="equal"))


def with_settled_weights(config: Config[Any]) -> Config[Any]:
    """The course without "auto" in `course.weights`: gossip weighs its sites by their rows wherever it can.

    Options may still change a loaded course, so this is decided only when the course is built, stored or sent.
    """
    if not (config.shape.settings.is_gossip and config.shape.settings.weights == "auto"):
        return config
    algorithm, topology = ALGORITHMS[config.course.name], config.topology
    by_rows = dataclasses.replace(config, course=dataclasses.replace(config.course, weights="examples"))
    with suppress(ConfigError):  # `prepare` says what is wrong with the graph
        is_allowed = algorithm.traits is not None and algorithm.traits.weighs and not _conflicts(by_rows)
        if is_allowed and (topology.open or not why_not_by_rows(config, topology.schedule(algorithm.family))):
            return by_rows
    return dataclasses.replace(config, course=dataclasses.replace(config.course, weights="equal"))


def why_not_by_rows(config: Config[Any], graphs: Schedule) -> str:
    """The reason why gossip on these graphs cannot weigh its sites by their rows, with a cure; empty if it can."""
    first = graphs.at(0)
    if not first.is_symmetric:
        return f"{graphs!r} has one-way links; take a family such as ring"
    if not config.shape.settings.has_secure_sums:
        return ""
    # On any other graph, the weights would need the neighbours' rows, and would escape the check of exposure.py.
    if graphs.period == 1 and not first.rows and all(first.degree(seat) == first.n - 1 for seat in range(first.n)):
        return ""
    return f"masks on {graphs!r} count all sites equally; set topology.family to 'full', or course.weights to 'equal'"


def with_given_rates(config: Config[Any], is_given: Callable[[str, str], bool]) -> Config[Any]:
    """The course with its rates marked as given. `is_given`: whether the user has named a field of a table.

    Some algorithms replace the default rate. So a given rate that equals it becomes the next float64, which is the same
    number in float32.
    """
    course, train, topology = config.course, config.train, config.topology
    is_one = isinstance(course, FedAvgSettings) and is_given("course", "server_lr") and course.server_lr == 1
    if is_one and course.optimizer_spec().server_lr != 1:
        return dataclasses.replace(config, course=dataclasses.replace(course, server_lr=math.nextafter(1, math.inf)))
    on_own_tree = course.name == "relaysgd" and topology.family in ("", "shallow-tree") and not topology.file
    if on_own_tree and train.lr == TrainSpec().lr and is_given("train", "lr"):
        return dataclasses.replace(config, train=dataclasses.replace(train, lr=math.nextafter(train.lr, math.inf)))
    return config


def changed_fields(settings: Any) -> dict[str, Any]:
    """A settings object as a table, without the fields that have their default."""
    given, usual = (msgspec.to_builtins(dataclasses.asdict(each)) for each in (settings, type(settings)()))
    return {name: value for name, value in given.items() if name == "name" or value != usual[name]}


def with_declared_settings(config: Config[Any]) -> Config[Any]:
    """Complete settings that were made with the class of another algorithm. Raises ConfigError."""
    algorithm = ALGORITHMS.get(config.course.name)
    if algorithm and all(hasattr(config.course, each.name) for each in dataclasses.fields(algorithm.settings)):
        return config
    declared = from_mapping({"course": changed_fields(config.course)}, check=False)
    return dataclasses.replace(config, course=declared.course)


def check_config(config: Config[Any], *, checkpoints: bool = False) -> None:
    """Raise ConfigError with a line for each conflict between options. `checkpoints`: whether the run makes some."""
    if found := _conflicts(config, checkpoints=checkpoints):
        raise CourseRefused(found)


def check_new_run(config: Config[Any]) -> None:
    """Raise ConfigError for settings without effect that would mislead. A run that has begun only gets a note."""
    if found := _idle(config, MISLEADING):
        raise CourseRefused(found)


def idle_notes(config: Config[Any]) -> list[str]:
    """Notes about the settings that have no effect, one line each."""
    return [each.problem for each in _idle(config, (*MISLEADING, *HARMLESS))]


def _idle(config: Config[Any], rows: Collection[Requirement]) -> list[Conflict]:
    algorithm = ALGORITHMS[config.course.name]
    names = [each.name for each in dataclasses.fields(config) if each.name != "course" or config.shape.is_built_in]
    own, usual = ({name: getattr(each, name) for name in names} for each in (config, Config(algorithm.settings())))
    return list(idle_settings(rows, algorithm, own, usual))


def check_end(config: Config[Any]) -> None:
    """Raise ConfigError for an endless course, which cannot be simulated."""
    require(
        config.course.rounds != ENDLESS,
        "course.endless is true, but a simulation needs an end; set it to false and give course.rounds, for example "
        "with --course.no-endless --course.rounds 100",
    )


def _conflicts(config: Config[Any], *, checkpoints: bool = False) -> list[Conflict]:
    """All conflicts, with each way in which a seat trains."""
    tables = {each.name: getattr(config, each.name) for each in dataclasses.fields(config)} | {CHECKPOINTS: checkpoints}
    trains = TrainSpecs.of(config.train, config.nodes, config.metrics.groups).different
    algorithm = ALGORITHMS[config.course.name]
    if config.topology.open and algorithm.traits is not None and not algorithm.traits.server:
        sentence = f"topology.open is true, but the settings of {config.course.name} do not show that it has no server"
        require(config.shape.is_hubless, f"{sentence}; derive them from MixingSettings")
    varied = [_with_table(config, config.nodes[name]) for name in seat_tables(config).varied]
    of_nodes = {VARIED: bool(varied), OWN_DATA: bool(seat_tables(config).with_data)}
    others: list[dict[str, Any]] = [{"train": train} for train in trains]
    others += ({"data": own.data, "model": own.model} for own in varied)
    return [each for other in others for each in conflicts(algorithm, {**tables, **of_nodes, **other})]


def _check_nodes(config: Config[Any]) -> None:
    """Raises ConfigError for what the general tables would not take either, and for seats that cannot be told."""
    for name, node in config.nodes.items():
        try:
            typed_table("train", TrainSpec, {**msgspec.to_builtins(config.train), **node.train})
            for table, key in _COMMON:
                common = f"{table}.{key} is the same for all seats; set it in [{table}], or leave it out"
                require(key not in getattr(node, table), common)
            _with_table(config, node)
        except ConfigError as error:
            raise ConfigError(f"nodes.{name}: {error}") from error
    TrainSpecs.of(config.train, config.nodes, config.metrics.groups)


def with_profile(given: Mapping[str, Any]) -> dict[str, Any]:
    """Without the table [world]: the values of its profile are in the other tables, where these do not have them."""
    tables = dict(given)
    world = tables.pop("world", {"profile": ""})
    if not isinstance(world, Mapping) or list(world) != ["profile"] or not isinstance(world["profile"], str):
        raise ConfigError(f'world is {world!r}; write [world] and profile = "..." (one of {", ".join(PROFILES)})')
    profile = world["profile"]
    if profile and profile not in PROFILES:
        raise ConfigError(f"world.profile is {profile!r}, which is not a profile{nearest(profile, PROFILES)}")
    for section, values in PROFILES.get(profile, {}).items():
        own = tables.get(section, {})
        tables[section] = {**values, **own} if isinstance(own, Mapping) else own
    return tables


def to_mapping(config: Config[Any]) -> dict[str, Any]:
    """All settings as nested tables of plain values, for `from_mapping` and `agreed_hash`."""
    return given_tables(with_settled_weights(config))


def given_tables(config: Config[Any]) -> dict[str, Any]:
    """As `to_mapping`, for a course that may still be changed: it leaves the weights of gossip open."""
    # msgspec alone would leave out the defaults of classes without slots, and a user's class may have none
    plain: dict[str, Any] = msgspec.to_builtins(plain_tables(config))
    for seats, node in plain["nodes"].items():  # an empty table sets nothing
        plain["nodes"][seats] = {name: table for name, table in node.items() if table or name == "train"}
    if (formula := CommonSettings(config.course).formula) and config.shape.is_built_in:
        plain["data"]["where"] = written_where(formula, config.data)
    return plain


def default_tables(config: Config[Any]) -> dict[str, Any]:
    """The tables of a course that has the same algorithm, and sets nothing else."""
    name = config.course.name  # for an algorithm of the user's, this is its import path, and not its default name
    return to_mapping(Config(ALGORITHMS[name].settings(name=name)))


def changed_settings(config: Config[Any]) -> list[str]:
    """The full names of the settings that do not have their default."""
    usual = flat_settings(default_tables(config))
    return [name for name, value in flat_settings(to_mapping(config)).items() if usual.get(name, MISSING) != value]


def is_course_of(config: Config[Any], run: Mapping[str, Any]) -> bool:
    """Whether the tables of a stored or offered run describe this course. Damaged ones do not."""
    try:
        return bool(run) and agreed_hash(completed(run, default_tables(config))) == course_hash(config)
    except AttributeError, KeyError, TypeError:
        return False


def course_text(config: Config[Any]) -> str:
    """A course file, in TOML, with all that is not as it is by default; `load_config` gives the same configuration.

    >>> print(course_text(from_mapping({"seed": 3, "course": {"name": "fedavg", "rounds": 9}})))
    seed = 3
    <BLANKLINE>
    [course]
    name = "fedavg"
    rounds = 9
    <BLANKLINE>
    """
    usual = given_tables(Config(ALGORITHMS[config.course.name].settings()))
    if config.partition.scheme == "natural":  # a file without it would have a client for each id
        usual["topology"]["n"] = None
    scalars, tables = [], []
    for section, value in given_tables(config).items():
        if not isinstance(value, Mapping):
            scalars += [f"{section} = {toml_value(value)}"] if value != usual[section] else []
            continue
        lines = [
            f"{name if name in usual[section] else toml_value(name)} = {toml_value(each)}"
            for name, each in value.items()
            if name not in usual[section] or each != usual[section][name] or (section, name) == ("course", "name")
        ]
        tables += ["", f"[{section}]", *lines] if lines else []
    return "\n".join([*scalars, *tables]).lstrip("\n") + "\n"


def course_hash(config: Config[Any]) -> str:
    """See agreed_hash."""
    return agreed_hash(to_mapping(config))
