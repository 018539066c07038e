"""The identity of a course: its hash and its name, and the settings that were added or changed between releases.

Nothing here needs torch.
"""

from __future__ import annotations

import hashlib
import re
from collections import ChainMap
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec
import orjson

from p2pfl.app.course.catalogue import CATALOGUE, entry_of
from p2pfl.app.course.shape import CourseShape
from p2pfl.data.specs import is_of_hub
from p2pfl.errors import CourseError
from p2pfl.learn.compression.settings import USUAL_FRACTION
from p2pfl.rounds.endless import ENDLESS
from p2pfl.rounds.secure_settings import FIXED_BOUNDS, NARROWING
from p2pfl.rounds.server.optimizer_settings import DEFAULTS
from p2pfl.sums.encoding import MIN_BITS

__all__ = [
    "ADDED", "FORMER", "agreed_hash", "agreed_settings", "as_released", "check_names", "chooses_bounds", "differences",
    "former_readings", "has_bounds", "has_former_split", "has_former_words", "is_local_source", "names_setting",
    "own_table", "portable", "short_name", "stored_differences", "with_named_reading", "with_named_words",
    "without_named_reading",
]  # fmt: skip

_NO_RULE = {"before": (), "byzantine": 1, "groups": 0, "radius": 0.0, "rule": "mean"}
_MOMENTUM = {name: None for name in DEFAULTS if name not in ("server_beta2", "server_tau")}
ADDED: Mapping[str, Any] = {
    "attack": {"every": 1, "examples": "", "lies": (), "only_round": 0, "radius": 0.0, "trigger": "square"},
    "availability": {"replaced": 0.0, "split": 0.0},
    "cox": {
        "formula": "",
        "by_site": False,
        "entry": "",
        "errors": "auto",
        "ph_test": "none",
        "strata": (),
        "weight": "",
    },
    "data": {
        "augment": (),
        "collate": "",
        "live": False,
        "temperature": 0.1,
        "dates": "",
        "files": (),
        "person": "",
        "prepare": "alone",
        "public": "",
        "ranges": {},
        "train_per_class": 0,
        "smiles": "",
        "targets": (),
        "transform": {},
        "time": "",
        "timeline": "",
        "test_from": "",
        "calendar": (),
        "where": "",
        "derive": {},
        "use": (),
        "former_split": False,
        "former_visits": False,
        "former_reading": False,  # newer, but stored courses spell these two out too; see `with_named_reading`
        "former_ids": False,
    },
    "DefendedSettings": {"robust": _NO_RULE},
    "dpsgd": {"personal": "none", "personal_epochs": 0, "pull": 0.1, "secagg": {"packed": False}},
    "FedAvgSettings": {
        "ask": (),
        "deadline": "fixed",
        "endless": False,
        "finetune_reset": (),
        "hosts_may_set": (),
        "round_seconds": 0.0,
        "server_trains": False,
        **DEFAULTS,
    },
    **{name: {**_MOMENTUM, "server_optimizer": "sgd"} for name in ("diloco", "fedavgm")},
    **{name: {"server_lr": None} for name in ("fedbuff", "pfedme", "scaffold")},
    "fedopt": {**_MOMENTUM, "server_beta2": None},
    "fedex": {"arms": 9, "around": 0.0, "personal": False},
    "fedproto": {"predict": "outputs"},
    "glm": {"formula": "", "by_site": False, "errors": "auto"},
    "GossipSettings": {
        "endless": False,
        "finish": "own",
        "finish_seconds": 600.0,
        "finetune_epochs": 0,
        "finetune_lr": 0.0,
        "hosts_may_set": (),
        "round_seconds": 0.0,
    },
    "gossip-diloco": {"fragments": 1, "gain": 1.0, "history": 32, "retain": 0.5, "robust": _NO_RULE},
    "kaplan-meier": {"formula": "", "censored": "", "weight": ""},
    "metrics": {"pooled": False},
    "MixingSettings": {
        "best_by": "",
        "best_is": "auto",
        "keep": "last",
        "patience": 0,
        "target": 0.0,
        "target_accuracy": 0.0,
    },
    "model": {"start": "", "wire": "float32"},
    "partition": {"by": "label", "drop_edges": 0.0, "overlap": 0.0},
    "privacy": {"unit": "node"},
    "statistics": {"weight": ""},
    "topology": {"degree": 6, "least": 2, "managers": (), "open": False},
    "train": {"checkpoint_seconds": 300.0, "neighbours": (), "warmup_rounds": 0},
    "vertical-boost": {"column_epsilon": 0.0, "loss": "squared", "patience": 0, "send": "sums"},
    "VerticalSettings": {"select": {"correlation": 0.0, "iv": 0.0, "variance": 0.0}, "short_noise": False},
}
"""The settings that were added from protocol version 2 to release 0.5.0, each with the value at which older hosts do
the same. Stored courses spell them out, so they are left out by name. A newer one needs no entry; see newer_settings.

Those of [course] are listed under their algorithm, or under the shared class that has the field: FedAvgSettings,
MixingSettings, GossipSettings or VerticalSettings. Such an entry covers all algorithms that inherit the field,
except those that list it with None, because they had it before.
"""
_NEWER_READINGS = ("former_reading", "former_ids")
_FORMER_READINGS = ("former_split", "former_visits", *_NEWER_READINGS)
FORMER: Mapping[str, Mapping[str, Any]] = {
    "apfl": {"adapt": True},
    "boost": {"bins": 256, "depth": 6},
    "choco": {"gamma": 0.2},
    "deepsqueeze": {"gamma": 0.5},
    "dpsgd": {"secagg": {"window": 1}},
    "fedasync": {"rounds": 30},
    "fedavgm": {"server_nesterov": False},
    "fedbabu": {"finetune_epochs": 1},
    "fedbuff": {"rounds": 30},
    "fedopt": {"server_momentum": 0.9},
    "glm": {"errors": "model"},
    "scaffold": {"weights": "equal"},
}
"""Former defaults of the table [course] that have changed since 0.1.0, by algorithm."""
_SETTLED = ((False, "auto"), ("alone", "together"))  # what the hub makes of a default that its data do not need
_OWNERS = {"DpsgdSettings": "dpsgd", "BoostSettings": "vertical-boost", "FedAvgMSettings": "fedavgm"}
_FORMER_WORDS = "former_words"
_CHECKPOINTS = "checkpoint_seconds"
_WAYS = ("up", "down")
_NAME = re.compile(r"[a-z0-9-]{1,64}", re.ASCII)


def portable(course: Mapping[str, Any]) -> dict[str, Any]:
    """A course, given as nested tables, without the newer settings that it does not use. This is sent and hashed."""
    return _without_newer(_without(course, _idle_fractions(course)))


def _idle_fractions(course: Mapping[str, Any]) -> dict[str, Any]:
    """The automatic fractions of [compress] that come out as the usual one, which is the default of older hosts."""
    chosen = CourseShape(course).compression
    return {"compress": {way: {"fraction": 0} for way in _WAYS if not getattr(chosen, way).fraction}}


def _without_newer(course: Mapping[str, Any]) -> dict[str, Any]:
    kept = _without(_without(course, ADDED), {"data": dict.fromkeys(_FORMER_READINGS, True)})
    if isinstance(kept.get("course"), Mapping) and (name := kept["course"].get("name")) in CATALOGUE:
        added = ChainMap(*(ADDED.get(owner, {}) for owner in (name, *entry_of(name).bases)))
        kept["course"] = _without(kept["course"], added)
    if has_bounds(kept):  # older hosts have these words without being told
        kept["course"] = _without(kept["course"], {"secagg": {_FORMER_WORDS: True}})
    if has_bounds(kept) and not chooses_bounds(kept):  # older hosts know no automatic values
        table = _without(kept["course"]["secagg"], dict.fromkeys(FIXED_BOUNDS, 0))
        kept["course"] = {**kept["course"], "secagg": table}
    return kept


def has_bounds(course: Mapping[str, Any]) -> bool:
    """Whether a course has one of our tables [course.secagg]."""
    return bool(_former_bounds(course))


def _former_bounds(course: Mapping[str, Any]) -> Mapping[str, Any]:
    """Those of `FIXED_BOUNDS` that the course's table [course.secagg] has, with a server or in gossip."""
    table = course["course"].get("secagg") if isinstance(course.get("course"), Mapping) else None
    if isinstance(table, Mapping) and "colluders" in table:
        return {name: FIXED_BOUNDS[name] for name in ("bits", "clip")}
    return FIXED_BOUNDS if isinstance(table, Mapping) and "adversaries" in table else {}


def chooses_bounds(course: Mapping[str, Any]) -> bool:
    """Whether automatic values in [course.secagg] make a course differ from one with `FIXED_BOUNDS`."""
    if not has_bounds(course) or course["course"].get("privacy", "plain") == "plain":
        return False
    table = course["course"]["secagg"]
    return course.get("privacy", {}).get("mode") != "ddp" and not (table.get("bits") or table.get("most_examples"))


def as_released(course: dict[str, Any]) -> dict[str, Any]:
    """A stored or received course. If it names no `data.prepare` or no words, it has those of earlier releases."""
    if has_former_words(course):
        course = _with_words(course, is_former=True)
    data = course.get("data")
    return {**course, "data": {"prepare": "alone", **data}} if isinstance(data, dict) else course


def with_named_words(course: dict[str, Any]) -> dict[str, Any]:
    """A course with `former_words` also at its default, if `bits` meant other words in earlier releases.

    So a stored run that lacks the setting is of such a release, and its hosts refuse a course that has narrow words.
    """
    if not _has_two_meanings(course):
        return course
    return _with_words(course, is_former=course["course"]["secagg"].get(_FORMER_WORDS, False))


def has_former_words(stored: Mapping[str, Any]) -> bool:
    """Whether a stored or received course has the words that `bits = 8` gave before there were narrow ones."""
    if not _has_two_meanings(stored):
        return False
    return stored["course"]["secagg"].get(_FORMER_WORDS, _is_written_by_a_run(stored)) is True


def _has_two_meanings(course: Mapping[str, Any]) -> bool:
    if not has_bounds(course) or course["course"].get("privacy") not in NARROWING:
        return False
    noise = course.get("privacy")
    shares_noise = isinstance(noise, Mapping) and noise.get("mode") == "ddp"
    return course["course"]["secagg"].get("bits") == MIN_BITS and not shares_noise


def _with_words(course: Mapping[str, Any], *, is_former: bool) -> dict[str, Any]:
    table = {**course["course"]["secagg"], _FORMER_WORDS: is_former}
    return {**course, "course": {**course["course"], "secagg": table}}


def _is_written_by_a_run(stored: Mapping[str, Any]) -> bool:
    data = stored.get("data")
    return isinstance(data, dict) and "hops" in data


def names_setting(tables: Mapping[str, Any], table: str, name: str) -> bool:
    """Whether a user has written a setting. The tables of a run spell out the defaults too, which nobody has given."""
    return name in tables.get(table, ()) and not (_is_written_by_a_run(tables) and "text" in tables.get("topology", ()))


def former_readings(stored: Mapping[str, Any]) -> dict[str, bool]:
    """The settings of [data] with which the course.json of a run keeps its examples and its held-out rows.

    A release writes all of these that it has, so one that is absent is newer than the run.
    """
    return {name: _is_written_by_a_run(stored) and bool(stored["data"].get(name, True)) for name in _FORMER_READINGS}


def with_named_reading(course: dict[str, Any]) -> dict[str, Any]:
    """A course with `former_reading` and `former_ids` also at their default. So a run that lacks one is older."""
    named = {name: course["data"].get(name, False) for name in _NEWER_READINGS}
    return {**course, "data": {**course["data"], **named}}


def without_named_reading(course: Mapping[str, Any]) -> dict[str, Any]:
    """A course without `former_reading` and `former_ids`, whatever their values."""
    return {**course, "data": {name: value for name, value in course["data"].items() if name not in _NEWER_READINGS}}


def has_former_split(stored: Mapping[str, Any]) -> bool:
    """Whether the course.json of a run is from before equal rows were held out together, or keeps that split."""
    return former_readings(stored)["former_split"]


def own_table(table: Mapping[str, Any], settings: Any) -> dict[str, Any]:
    """The table [course] of a user's algorithm, without the unused newer settings that its class `settings` inherits.

    `portable` cannot leave them out: only the class shows whether a name is one of ours or one of the user's.
    """
    for base in (base for base in settings.__mro__ if base.__module__.startswith("p2pfl.")):
        owner = _OWNERS.get(base.__name__, base.__name__)
        added, own = ADDED.get(owner, {}), settings.__dataclass_fields__
        table = _without(table, {name: added[name] for name in added if own[name] is base.__dataclass_fields__[name]})
    return dict(table)


def _without(table: Mapping[str, Any], added: Mapping[str, Any]) -> dict[str, Any]:
    kept = {}
    for name, value in table.items():
        old = added.get(name)
        if name not in added or value not in (old, orjson.loads(orjson.dumps(old))):  # JSON has lists for tuples
            kept[name] = _without(value, old) if isinstance(value, Mapping) and isinstance(old, Mapping) else value
    return kept


def agreed_hash(course: Mapping[str, Any]) -> str:
    """The hash of a course, given as nested tables: 32 hex digits that must be equal on all nodes.

    The hash leaves out tables that only matter in simulation, the paths of local files, the spelling of their
    dates, and the time between checkpoints. It treats "auto" in `data.standardise` like `false`, and leaves out
    `data.prepare` and `course.secagg.former_words`, because the hub decides these.
    """
    encoded = msgspec.json.encode(_agreed(course), order="sorted")
    return hashlib.blake2b(encoded, digest_size=16, person=b"p2pfl-course").hexdigest()


def agreed_settings(course: Mapping[str, Any]) -> dict[str, str]:
    """The settings that the hash of a course covers, by their full names, each value as JSON."""
    return dict(_flattened(_agreed(course), ""))


def _flattened(table: Mapping[str, Any], where: str) -> Iterator[tuple[str, str]]:
    for name, value in table.items():
        if isinstance(value, Mapping):
            yield from _flattened(value, f"{where}{name}.")
        else:
            yield f"{where}{name}", msgspec.json.encode(value, order="sorted").decode()


def _agreed(course: Mapping[str, Any]) -> dict[str, Any]:
    """The tables of a course, as they are hashed."""
    course = _without_newer(course)
    agreed = {name: table for name, table in course.items() if name not in ("network", "devices", "availability")}
    if has_bounds(agreed):  # automatic bounds count as the former defaults, so that course files keep their hashes
        table = _without(agreed["course"]["secagg"], {_FORMER_WORDS: False})
        bounds = {name: table.get(name) or value for name, value in _former_bounds(agreed).items()}
        agreed["course"] = {**agreed["course"], "secagg": {**table, **bounds}}
    if agreed["course"].get("name") == "glm" and not agreed["course"].get("weight"):  # so do errors without weights
        agreed["course"] = {"errors": "model", **agreed["course"]}
    if "compress" in agreed:  # so do automatic fractions
        ways = agreed["compress"].items()
        agreed["compress"] = {way: {**each, "fraction": each.get("fraction") or USUAL_FRACTION} for way, each in ways}
    if "model" in agreed:
        agreed["model"] = {name: value for name, value in agreed["model"].items() if name != "start"}
    if "train" in agreed:
        agreed["train"] = {name: value for name, value in agreed["train"].items() if name != _CHECKPOINTS}
    if agreed.get("nodes"):
        tables = {seats: _agreed_node(table) for seats, table in agreed["nodes"].items()}
        agreed["nodes"] = {seats: table for seats, table in tables.items() if any(table.values())}
    agreed["data"] = {**agreed["data"], "standardise": agreed["data"].get("standardise") is True}
    for name in ("dates", "files", "prepare"):
        agreed["data"].pop(name, None)
    if is_local_source(agreed["data"]["source"]):
        agreed["data"]["source"] = "local files"
    return agreed


def _agreed_node(table: Mapping[str, Any]) -> dict[str, Any]:
    """A table of [nodes], as it is hashed."""
    agreed = {**table, "train": {name: value for name, value in table["train"].items() if name != _CHECKPOINTS}}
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
    try:  # a newer setting is absent from the one of them that has its default
        then, now = agreed_settings(stored), agreed_settings(course)
    except (AttributeError, KeyError, TypeError):  # the stored file is damaged
        return ""
    names = sorted(then.keys() ^ now.keys())
    return " ".join(f"{name}={then[name]}" if name in then else f"{name} at its default" for name in names)


def _differences(given: Mapping[str, Any], usual: Mapping[str, Any], where: str) -> Iterator[str]:
    for name in (name for name in given if name in usual):
        value, other = given[name], usual[name]
        if value and other and isinstance(value, Mapping) and isinstance(other, Mapping):
            yield from _differences(value, other, f"{where}{name}.")
        elif name == "fraction" and given.get("select") in ("all", "low-rank"):
            continue  # it has no effect, and older releases wrote another default
        elif value != other and (value, other) not in _SETTLED and (where + name, value) != ("course.rounds", ENDLESS):
            yield f"{where}{name}={orjson.dumps(value).decode()}"  # a peer wrote it: no control characters
