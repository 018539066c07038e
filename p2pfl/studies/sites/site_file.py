"""Reads site.toml, and adds a table with safe rules for each new data set."""

import re
import tomllib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Any, get_type_hints

import msgspec

from p2pfl.course.catalogue import CATALOGUE
from p2pfl.crypto.identity import checked_id, named_ids
from p2pfl.data.specs import OwnExport, is_table
from p2pfl.errors import ConfigError, require, unknown
from p2pfl.peer_protocol.member.site_rules import checked_policy
from p2pfl.privacy.host_ledgers import USUAL_DATA
from p2pfl.privacy.policy import MIN_ROWS, Policy
from p2pfl.privacy.policy_reader import policy_of, read_policy, rule_name
from p2pfl.studies.sites.script_arguments import argument_rules
from p2pfl.studies.trainings.process_group import TrainingLimits
from p2pfl.studies.trainings.script_project import JOB_MARK
from p2pfl.system.atomic import whole_file
from p2pfl.text import decode_text, toml_value

__all__ = ["SITE_FILE", "DataRules", "MemberRules", "ScriptRules", "SiteFile", "add_data", "read_site_file"]

SITE_FILE = "site.toml"
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}")
_OPTION_WITH_VALUE = re.compile(r"--?[\w.-]+\s")
_USUAL = ("coefficients", "hazards", "summary", "curves")  # the results of the methods that need no approval
_MEMBER_LISTS = {"approved_for", "managers", "partners", "submitters"}
_LISTS = {"exclude", "files", "fixed", "methods", *_MEMBER_LISTS}
_CONSENT = "may_be_left_out"
_EXPORT = [each for each in fields(OwnExport) if each.name != "dictionary"]  # that has a file of its own
_HEAD = """\
# The data that this site offers, and its rules. Restart `p2pfl serve` after a change.
outlive_founder = true  # sites with data listen for each other, and a majority of them can replace the founder
# founder = "north"  # this site's vote for a new founder
# managers = ["north", "south"]  # at the founder: these may invite and remove too, and only they vote
# training = { slots = 1, hours = 24, memory_gb = 8 }  # limits for jobs that train a network
# scripts.tagger = { path = "train.py", arguments = { "--lr" = { least = 0.001, most = 0.1 } } }  # run it for others
"""
_TABLE = """
[data.{name}]
path = {path}  # {name}.dictionary.toml says how its columns are read
methods = {usual.methods}  # any other waits for a person
jobs_per_day = {usual.jobs_per_day}  # of each submitter
# submitters = ["anna"]  # by default the founder, and all with a personal invitation
# partners = ["north", "south"]  # the other sites that may be in a sum; by default the same
# names = {{ age = "age_years" }}  # the study's name = this table's name
# computed = {{ kg = "pounds * 0.4536" }}  # for other units and codes

[data.{name}.policy]  # takes every rule of policy.toml
{rules}
# person = "patient_id"  # needed if a person can have several rows
# single_rows = true  # do not ask a person before totals that can show single rows to the adding site
# example_epsilon_max = 8.0  # answer only with noise, up to this budget
"""


@dataclass(frozen=True)
class MemberRules:
    """The keys that the tables for data and for scripts share."""

    path: str
    jobs_per_day: int = 200
    submitters: tuple[str, ...] | None = None
    partners: tuple[str, ...] | None = None
    submitter_may_lead: bool = False
    ledger: str = USUAL_DATA
    policy: Policy = field(default_factory=Policy)

    def __post_init__(self) -> None:
        require(self.jobs_per_day >= 0, f"jobs_per_day is {self.jobs_per_day}; it must not be negative")


@dataclass(frozen=True)
class ScriptRules(MemberRules):
    """A table [scripts.NAME] of site.toml."""

    path: str = ""
    module: str = field(default="", kw_only=True)
    """In place of `path`: a module, which runs as with `python -m`."""
    files: tuple[str, ...] = field(default=(), kw_only=True)
    """Files and folders that the digest covers beside the Python files."""
    exclude: tuple[str, ...] = field(default=(), kw_only=True)
    """Files and folders that the digest leaves out."""
    fixed: tuple[str, ...] = ()
    """The site's own arguments, such as the paths of its data. See `JOB_MARK`."""
    arguments: dict[str, Any] = field(default_factory=dict)
    """An `ArgumentRule` for each one that a submitter may set."""
    approved_for: tuple[str, ...] = ()
    """The submitters whose jobs need no approval."""
    may_be_left_out: bool | None = None
    """Consent in advance to sums without this site, which can show its update: in a job, and in jobs whose sites differ
    from those of others. Unless it is set, policy.toml decides within a job."""
    written: tuple[str, ...] = ()
    """The rules that stand in its table for the policy, which has defaults for all others. This is no key."""

    def __post_init__(self) -> None:
        super().__post_init__()
        require(bool(self.path) != bool(self.module), 'give either path = "train.py" or module = "package.train"')
        require(not self.path.startswith("-m "), f"path is no file; write module = {toml_value(self.path[3:].strip())}")
        is_module = not self.module or all(part.isidentifier() for part in self.module.split("."))
        require(is_module, f'module is {self.module!r}; write the name that follows `python -m`, as "package.train"')
        checked_policy(self.policy, is_masked=True, has_folder=True)
        for word in filter(_OPTION_WITH_VALUE.match, self.fixed):
            raise ConfigError(f"fixed has {word!r} as one word; write {toml_value(word.split(maxsplit=1))}")
        fixed_names = {word.partition("=")[0].lstrip("+") for word in self.fixed}  # Hydra's ++key overrides key
        for name in self.arguments:
            is_fixed = name.lstrip("+") in fixed_names
            require(not is_fixed, f"{name} is in fixed and among the arguments; remove one of the two")

    @property
    def output_folders(self) -> list[str]:
        """The paths in `fixed` that belong to one job, each up to the part with `JOB_MARK`."""
        folders = []
        for word in self.fixed:
            before, mark, after = word.partition(JOB_MARK)
            if mark:
                folders.append(before.split("=", 1)[-1] + mark + after.partition("/")[0])
        return folders


@dataclass(frozen=True)
class DataRules(MemberRules):
    """A table [data.NAME] of site.toml. `export` has its keys that say how the file differs from the study's."""

    methods: list[str] = field(default_factory=lambda: [name for name in CATALOGUE if CATALOGUE[name].result in _USUAL])
    export: OwnExport = field(default_factory=OwnExport)

    def __post_init__(self) -> None:
        super().__post_init__()
        for name in self.methods:
            if name not in CATALOGUE and ":" not in name:
                raise unknown("methods:", name, CATALOGUE)

    @property
    def is_noise_only(self) -> bool:
        """Whether the policy forbids exact answers, and so studies."""
        return bool(self.policy.epsilon_rules) or self.policy.require == "noise"


@dataclass(frozen=True)
class SiteFile:
    """The content of site.toml."""

    data: dict[str, DataRules] = field(default_factory=dict)
    scripts: dict[str, ScriptRules] = field(default_factory=dict)
    managers: tuple[str, ...] | None = None
    founder: str = ""
    """A vote for another founder."""
    outlive_founder: bool = False
    """At the founder: the sites with data may vote. At another site with data: it listens. New files set it."""
    training: TrainingLimits = field(default_factory=TrainingLimits)


def read_site_file(folder: Path) -> SiteFile:
    """Read site.toml. Raises ConfigError: a rule that is not understood is never ignored."""
    place = ""
    try:
        given = tomllib.loads(decode_text((folder / SITE_FILE).read_bytes()))
        tables = msgspec.convert(given.pop("data", {}), dict[str, dict[str, Any]])
        scripts = _script_tables(given.pop("scripts", {}))
        limits = _table(TrainingLimits, msgspec.convert(given.pop("training", {}), dict[str, Any]))
        site = replace(_table(SiteFile, given), training=limits)
        for name, table in tables.items():
            place = f", [data.{name}]"
            _check_name(name)
            export = {each.name: table.pop(each.name) for each in _EXPORT if each.name in table}
            policy = _popped_policy(table, f"data.{name}")
            site.data[name] = replace(_table(DataRules, table), policy=policy, export=_table(OwnExport, export))
        for name, table in scripts.items():
            place = f", [scripts.{name}]"
            _check_name(name, "script")
            rules = table.get("policy", {})
            policy = _popped_policy(table, f"scripts.{name}", own_keys={_CONSENT})
            arguments = argument_rules(table.pop("arguments", {}))
            written = tuple(map(rule_name, rules))
            require(_CONSENT not in written, f"{_CONSENT} also holds between jobs; move it up, below [scripts.{name}]")
            script = _table(ScriptRules, table)
            site.scripts[name] = replace(script, policy=policy, arguments=arguments, written=written)
    except ConfigError as error:
        raise ConfigError(f"{SITE_FILE}{place}: {error}") from error
    except (OSError, UnicodeDecodeError, tomllib.TOMLDecodeError, msgspec.ValidationError) as error:
        raise ConfigError(f"{SITE_FILE}{place} cannot be read ({error}); correct it") from error
    return site


def _script_tables(given: Any) -> dict[str, dict[str, Any]]:
    are_tables = isinstance(given, dict) and all(isinstance(each, dict) and "py" not in each for each in given.values())
    require(are_tables, "each script needs a table with a name that has no dot, as in [scripts.train]")
    return dict(given)


def _popped_policy(table: dict[str, Any], title: str, own_keys: Collection[str] = ()) -> Policy:
    """`own_keys`: rules of a policy that are keys of this table itself."""
    rules = table.pop("policy", {})
    require(isinstance(rules, dict), f"policy must be a table, [{title}.policy]")
    for rule in (table.keys() - own_keys) & Policy.__dataclass_fields__.keys():
        raise ConfigError(f"{rule} is a rule of the policy; move it below [{title}.policy]")
    return policy_of(rules)


def _table[TableT](kind: type[TableT], given: Mapping[str, Any]) -> TableT:
    known = get_type_hints(kind).keys() - {"export", "written"}
    for key in given.keys() - known:
        raise unknown("the key", key, known)
    for key in given.keys() & _LISTS:
        require(
            not isinstance(given[key], str), f"{key} is a text, but must be a list; write [{toml_value(given[key])}]"
        )
    lists = {key: msgspec.convert(given[key], list[str]) for key in given.keys() & _MEMBER_LISTS}
    # An entry without an id is the name under which a site was invited.
    members = {key: [checked_id(each, key) if named_ids(each) else each for each in lists[key]] for key in lists}
    return msgspec.convert({**given, **members}, kind)


def _check_name(name: str, kind: str = "data") -> None:
    require(bool(_NAME.fullmatch(name)), f"the name of the {kind} is {name!r}; use up to 64 letters, digits, - and _")


def add_data(folder: Path, pairs: Sequence[str]) -> None:
    """Write site.toml if it is missing, and add these NAME=FILE with the rules of policy.toml. Raises ConfigError."""
    file, policy = folder / SITE_FILE, folder / "policy.toml"
    known = {name: each.path for name, each in read_site_file(folder).data.items()} if file.exists() else {}
    before = decode_text(file.read_bytes()) if file.exists() else ""
    text, given = before or _HEAD, read_policy(policy) if policy.exists() else {"min_rows": MIN_ROWS}
    rules = [each.name for each in fields(Policy) if given.get(each.name, each.default) != each.default]
    lines = "\n".join(f"{rule} = {toml_value(given[rule])}" for rule in rules)
    for pair in pairs:
        name, _, path = pair.partition("=") if "=" in pair else (Path(pair).name.partition(".")[0], "", pair)
        _check_name(name)
        if name not in known:
            source = folder / Path(path).expanduser()
            require(source.is_file() and is_table(source), f"--data: there is no table {path!r}; name a file, as a.csv")
            text += _TABLE.format(name=name, path=toml_value(path), usual=DataRules(path), rules=lines)
        is_same = folder / known.setdefault(name, path) == folder / path
        require(is_same, f"--data: {name} is {known[name]} in {SITE_FILE}; change its path there, and publish it")
    if text != before:
        with whole_file(file) as part:
            part.write_text(text, "utf-8")
