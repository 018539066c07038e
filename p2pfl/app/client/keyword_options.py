"""The options of a node as keyword arguments of a Python function, instead of a command line."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, TypedDict

import msgspec

from p2pfl.app.host.service.invitation import is_invitation
from p2pfl.app.host.service.logs import Level
from p2pfl.app.host.service.network_access import accept, find_invitation
from p2pfl.app.host.service.process import SiteOptions
from p2pfl.app.runs.tracker_processes import TrackerName
from p2pfl.app.site.policy_file import read_policy
from p2pfl.errors import ConfigError, CourseError, IdentityError, P2pflError, require, unknown

__all__ = ["NodeKeywords", "as_keywords", "process_options"]


class NodeKeywords(TypedDict, total=False):
    """The options of `p2pfl client`, with underscores, and `course`. `p2pfl client --help` explains the options."""

    course: str | Path | None
    identity: str | Path
    trust: str | Sequence[str]
    allow: str | Sequence[str]
    allow_file: str | Path
    known_peers: str | Path
    network_key: str | Path
    network: str
    insecure_open: bool
    tls_cert: str | Path
    tls_key: str | Path
    tls_ca: str | Path
    pad: bool
    listen: str | Sequence[str]
    dial_only: bool
    advertise: str | Sequence[str]
    hole_punching: bool
    name: str
    seat: int
    patience_seconds: float
    runs: str | Path
    run: str
    fresh: bool
    search: str
    track: TrackerName | Sequence[TrackerName]
    json: bool
    verbose: bool
    log: Literal["text", "json"]
    log_level: Level
    metrics_open: bool
    metrics_off: bool
    metrics_listen: str
    live_token: str | Path
    loop: Literal["uvloop", "asyncio"]
    policy: str | Path
    require: Literal["secure-sum", "noise"]
    min_rows: int
    columns: str | Sequence[str]
    values: str | Sequence[str]
    code: str | Sequence[str]
    seeds: Literal["auto", "secret", "course"]
    unequal_sums: bool
    site_statistics: bool
    single_rows: bool
    person: str
    min_cohort: int
    min_threshold: float
    sessions_per_hour: int
    epsilon_max: float
    example_epsilon_max: float
    epsilon_delta: float
    privacy_ledgers: str | Path
    privacy_data: str


def process_options(peers: str | Sequence[str], given: Mapping[str, Any]) -> SiteOptions:
    """Convert the keywords, except `course`. `peers`: addresses, an invitation, or the path of a file with one.

    Raises ConfigError for an unknown name and for a value of the wrong type, IdentityError if an invitation cannot be
    stored.
    """
    places = dict(_places())
    if isinstance(peers, str) and (is_invitation(peers) or Path(peers).is_file()):
        tables = accept(find_invitation(peers))
    else:
        tables = {"peers": _listed(peers)}
    named = given.get("policy")
    tables |= read_policy(named if isinstance(named, (str, Path)) else None)
    for name, value in given.items():
        require(name != "dry_run", "dry_run is no keyword; read the terms with p2pfl join INVITATION --dry-run")
        if name not in NodeKeywords.__annotations__:
            raise unknown("the keyword", name, NodeKeywords.__annotations__)
        if name == "course":
            continue
        table, is_list = places[name]
        inner = tables.setdefault(table, {}) if table else tables
        inner[name] = _listed(value) if is_list else value
    try:
        return msgspec.convert(tables, SiteOptions, dec_hook=_decoded)
    except msgspec.ValidationError as error:
        what, _, where = str(error).partition(" - at `$.")
        field = where.rstrip("`").rpartition(".")[2] or "the options"
        raise ConfigError(f"{field}: {what[:1].lower()}{what[1:]}") from error
    except ConfigError as error:
        raise as_keywords(error) from error


def as_keywords(error: P2pflError) -> P2pflError:
    """The same error, with the names of options as keywords: `network_key` instead of `--network-key`."""

    def keyword(found: re.Match[str]) -> str:
        name = found[1].replace("-", "_")
        if name == "fresh":
            return "fresh=True"
        if name not in NodeKeywords.__annotations__ and name != "peers":
            return found[0]
        return f"{name}={found[2]}" if found[2] else name

    sentence = re.sub(r"--([a-z]+(?:-[a-z]+)*)(?: (\d+)\b(?![.:]\d))?", keyword, str(error))
    advises = isinstance(error, (ConfigError, IdentityError)) or (type(error) is CourseError and sentence != str(error))
    return type(error)(sentence) if advises else error


def _places() -> Iterator[tuple[str, tuple[str, bool]]]:
    """For each option, the field of SiteOptions with the table that contains it, and whether it is a list."""
    for field in dataclasses.fields(SiteOptions):
        inner = field.default_factory
        if isinstance(inner, type) and dataclasses.is_dataclass(inner):
            yield from ((each.name, (field.name, False)) for each in dataclasses.fields(inner))
        else:
            yield field.name, ("", field.default == ())


def _listed(value: str | Sequence[str]) -> Sequence[str]:
    return (value,) if isinstance(value, str) else value


def _decoded(kind: type, value: Any) -> Any:
    if kind is Path and isinstance(value, (str, Path)):
        return Path(value)
    raise ValueError(f"{value!r} is not a path; give a string")  # msgspec adds the name of the option
