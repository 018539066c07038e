"""The identity of a course: its hash and its name, and the differences between two courses.

Nothing here needs torch.
"""

import hashlib
import re
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec
import orjson

from p2pfl.bounds import ENDLESS
from p2pfl.data.specs import is_of_hub
from p2pfl.errors import CourseError

__all__ = [
    "agreed_hash", "agreed_settings", "check_names", "completed", "differences", "flat_settings", "is_local_source",
    "names_setting", "short_name", "stored_differences",
]  # fmt: skip

_SETTLED = ((False, "auto"), ("alone", "together"))  # what the hub makes of a default that its data do not need
_CHECKPOINTS = "checkpoint_seconds"
_NAME = re.compile(r"[a-z0-9-]{1,64}", re.ASCII)


def _is_written_by_a_run(stored: Mapping[str, Any]) -> bool:
    data = stored.get("data")
    return isinstance(data, dict) and "hops" in data


def names_setting(tables: Mapping[str, Any], table: str, name: str) -> bool:
    """Whether a user has written a setting. The tables of a run spell out the defaults too, which nobody has given."""
    return name in tables.get(table, ()) and not (_is_written_by_a_run(tables) and "text" in tables.get("topology", ()))


def completed(stored: Mapping[str, Any], defaults: Mapping[str, Any]) -> dict[str, Any]:
    """The tables of a run, with the default of each setting that p2pfl has got since the run began.

    >>> completed({"train": {"lr": 0.5}}, {"train": {"lr": 0.1, "epochs": 1}, "seed": 0})
    {'train': {'lr': 0.5, 'epochs': 1}, 'seed': 0}
    """
    tables = {**defaults, **stored}
    for name, table in stored.items():
        if isinstance(table, Mapping) and isinstance(defaults.get(name), Mapping):
            tables[name] = completed(table, defaults[name])
    return tables


def agreed_hash(course: Mapping[str, Any]) -> str:
    """The hash of a course, given as nested tables: 32 hex digits that must be equal on all nodes.

    The hash leaves out tables that only matter in simulation, the paths of local files, the way in which a host reads
    them, and the time between checkpoints. It treats "auto" in `data.standardise` like `false`, and leaves out
    `data.prepare`, because the hub decides these.
    """
    encoded = msgspec.json.encode(_agreed(course), order="sorted")
    return hashlib.blake2b(encoded, digest_size=16, person=b"p2pfl-course").hexdigest()


def agreed_settings(course: Mapping[str, Any]) -> dict[str, str]:
    """The settings that the hash of a course covers, by their full names, each value as JSON."""
    settings = flat_settings(_agreed(course))
    return {name: msgspec.json.encode(value, order="sorted").decode() for name, value in settings.items()}


def flat_settings(tables: Mapping[str, Any]) -> dict[str, Any]:
    """The values in nested tables, by their full names."""
    settings: dict[str, Any] = {}
    for name, value in tables.items():
        if isinstance(value, Mapping):
            settings |= {f"{name}.{inner}": each for inner, each in flat_settings(value).items()}
        else:
            settings[name] = value
    return settings


def _agreed(course: Mapping[str, Any]) -> dict[str, Any]:
    """The tables of a course, as they are hashed."""
    agreed = {name: table for name, table in course.items() if name not in ("network", "devices", "availability")}
    if "model" in agreed:
        agreed["model"] = {name: value for name, value in agreed["model"].items() if name != "start"}
    if "train" in agreed:
        agreed["train"] = {name: value for name, value in agreed["train"].items() if name != _CHECKPOINTS}
    if agreed.get("nodes"):
        tables = {seats: _agreed_node(table) for seats, table in agreed["nodes"].items()}
        agreed["nodes"] = {seats: table for seats, table in tables.items() if table}
    agreed["data"] = {**agreed["data"], "standardise": agreed["data"].get("standardise") is True}
    for name in ("dates", "files", "prepare", "reading"):
        agreed["data"].pop(name, None)
    if is_local_source(agreed["data"]["source"]):
        agreed["data"]["source"] = "local files"
    return agreed


def _agreed_node(table: Mapping[str, Any]) -> dict[str, Any]:
    """A table of [nodes], as it is hashed."""
    train = {name: value for name, value in table["train"].items() if name != _CHECKPOINTS}
    agreed = {name: inner for name, inner in {**table, "train": train}.items() if inner}
    if is_local_source(table.get("data", {}).get("source", "")):
        agreed["data"] = {**table["data"], "source": "local files"}
    return agreed


def is_local_source(source: str) -> bool:
    """Whether `data.source` is a path or a function, which each host names for itself."""
    return any(mark in source for mark in "/.{:") and not is_of_hub(source)


def short_name(algorithm: str) -> str:
    """The name of an algorithm for a file's name. Of an import path, this is the part after the colon.

    >>> short_name("gossip-diloco"), short_name("./mine.py:My_Algorithm")
    ('gossip-diloco', 'my-algorithm')
    """
    return re.sub(r"[^a-z0-9]+", "-", algorithm.rpartition(":")[2].lower()).strip("-")[:64] or "own"


def check_names(run: str, course: str) -> None:
    """Raise CourseError if a peer's run or course has an invalid name. Files get these names; see `short_name`."""
    known = short_name(course) if ":" in course and course.isprintable() else course
    for what, name in (("run", run), ("course", known)):
        if not _NAME.fullmatch(name):
            raise CourseError(f"the name of the peer's {what} is invalid; install the same p2pfl on both hosts")


def differences(course: Mapping[str, Any], usual: Mapping[str, Any]) -> str:
    """List the settings of a course that differ from `usual`, both given as nested tables. Skips names not in `usual`.

    >>> differences({"train": {"lr": 0.5, "epochs": 1}, "seed": 7}, {"train": {"lr": 0.1, "epochs": 1}})
    'train.lr=0.5'
    >>> differences({"course": {"rounds": ENDLESS, "endless": True}}, {"course": {"rounds": 10, "endless": False}})
    'course.endless=true'
    """
    return " ".join(_differences(course, usual, ""))


def stored_differences(stored: Mapping[str, Any], course: Mapping[str, Any]) -> str:
    """List the settings of a run's stored course that differ from `course`, both given as nested tables."""
    if said := differences(stored, orjson.loads(orjson.dumps(course))):
        return said
    try:  # `differences` skips the keys that only one of them has, as in data.categories
        then, now = agreed_settings(stored), agreed_settings(course)
    except AttributeError, KeyError, TypeError:  # the stored file is damaged
        return ""
    names = sorted(then.keys() ^ now.keys())
    return " ".join(f"{name}={then[name]}" if name in then else f"no {name}" for name in names)


def _differences(given: Mapping[str, Any], usual: Mapping[str, Any], where: str) -> Iterator[str]:
    for name in (name for name in given if name in usual):
        value, other = given[name], usual[name]
        if value and other and isinstance(value, Mapping) and isinstance(other, Mapping):
            yield from _differences(value, other, f"{where}{name}.")
        elif where + name == "data.reading":
            continue  # no user has set it
        elif value != other and (value, other) not in _SETTLED and (where + name, value) != ("course.rounds", ENDLESS):
            yield f"{where}{name}={orjson.dumps(value).decode()}"  # a peer wrote it: no control characters
