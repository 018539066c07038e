"""Migrates the settings of courses: in the folders of runs, scripts and searches, and in signed texts.

Since format 11, a stored course has all its settings. Before, it lacked those that were newer than its run, and from
format 6 on also newer ones that had their default. A setting that is still missing here has today's default. So
whoever changes a default adds the former one to `_with_missing_settings`.
"""

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

import orjson

from p2pfl.formats.draft import Draft

__all__ = ["STEPS", "signed_course"]

_Tables = dict[str, Any]

_READINGS = {
    "former_split": ("rows-singly",),  # up to format 3
    "former_visits": ("visits-singly", "unlisted-values"),  # up to format 4
    "former_reading": (  # up to format 5
        "converted-arrays", "coarse-images", "plain-chats", "any-graph", "unpooled-files", "wrapped-names",
    ),
    "former_ids": ("ids-by-place",),  # up to format 6
}  # fmt: skip
"""The values of `data.reading` for each flag of [data]. A release wrote all flags it had, so a missing one is set."""
_FIXED_BOUNDS = {"bits": 16, "clip": 4.0, "most_loss": 16.0, "most_examples": 1000}
"""The defaults of [course.secagg] up to format 2. Up to format 10, a script stored them for automatic values too."""
_USUAL_FRACTION = 0.01  # the same for the tables of [compress]
_FORMER_DEFAULTS: Mapping[str, Any] = {
    **{f"course.secagg.{name}": _FIXED_BOUNDS[name] for name in _FIXED_BOUNDS},
    "compress.up.fraction": _USUAL_FRACTION,
    "compress.down.fraction": _USUAL_FRACTION,
    "data.dates": "categories",
}
_FORMER_DEFAULTS_OF: Mapping[str, Mapping[str, Any]] = {
    "apfl": {"course.adapt": True},
    "boost": {"course.bins": 256, "course.depth": 6},
    "choco": {"course.gamma": 0.2},
    "deepsqueeze": {"course.gamma": 0.5},
    "dpsgd": {"course.secagg.window": 1},
    "fedasync": {"course.rounds": 30},
    "fedavgm": {"course.server_nesterov": False},
    "fedbabu": {"course.finetune_epochs": 1},
    "fedbuff": {"course.rounds": 30},
    "fedopt": {"course.server_momentum": 0.9},
    "glm": {"course.errors": "model"},
    "scaffold": {"course.weights": "equal"},
}
_DATED = re.compile(rb'=[^"\n]*(?:\d{4}|\d\d[-/. ]\w|[-/. ]\d\d)')  # a feature such as "day=2024-01-31"
_DAMAGE = (OSError, orjson.JSONDecodeError, AttributeError, KeyError, TypeError)  # the file's reader reports it


def signed_course(tables: _Tables) -> _Tables:
    """The tables of a hub's offer or of a job, in the newest format.

    They choose no `data.reading`: only a host's own stored run may, since some of its ways would spoil an epsilon.
    """
    with suppress(AttributeError, KeyError, TypeError):  # a peer wrote them, and their reader refuses them
        if "reading" not in tables["data"]:
            return _converted(tables, reading=[])
        return {**tables, "data": {**tables["data"], "reading": []}}
    return tables


def _converted(tables: _Tables, reading: list[str]) -> _Tables:
    data = {name: value for name, value in tables["data"].items() if name not in _READINGS}
    converted = {**tables, "data": {**data, "reading": reading}}
    return _without_idle_defaults(_with_missing_settings(converted))


def _with_missing_settings(tables: _Tables) -> _Tables:
    """The settings whose absence means another value than today's default."""
    course = {"weights": "equal", **tables["course"]} if _is_gossip(tables) else tables["course"]
    return {**tables, "course": course, "data": {"prepare": "alone", **tables["data"]}}


def _is_gossip(tables: _Tables) -> bool:
    """Whether a course has no server. Up to format 10, its sites counted equally by default."""
    return "evaluators" in tables["course"]


def _without_idle_defaults(tables: _Tables) -> _Tables:
    """Resets former defaults that have no effect, which would look like settings that the user has given in vain."""
    course = dict(tables["course"])
    if isinstance(course.get("secagg"), dict):
        secagg = {name: value for name, value in course["secagg"].items() if name != "former_words"}
        if course.get("privacy") == "plain":
            secagg = {name: value for name, value in secagg.items() if _FIXED_BOUNDS.get(name) != value}
        course["secagg"] = secagg
    compress = {way: dict(table) for way, table in tables.get("compress", {}).items()}
    for table in compress.values():
        if table.get("select") in ("all", "low-rank") and table.get("fraction") == _USUAL_FRACTION:
            del table["fraction"]
    return {**tables, "course": course, "compress": compress}


def _is_outdated(tables: _Tables) -> bool:
    """Whether a run has stored these tables before format 11. Users' own files in JSON do not spell out `hops`."""
    return "hops" in tables["data"] and "reading" not in tables["data"]


def _reading_of(data: _Tables) -> list[str]:
    flagged = [way for flag, ways in _READINGS.items() if data.get(flag, True) for way in ways]
    is_own = data.get("files") or re.search(r"[/.{: ]", data.get("source", ""))  # a path, a function or "in memory"
    return [*flagged, "none-missing"] if is_own else flagged  # up to format 10, which had no flag for it


def _upgrade_run(draft: Draft) -> None:
    with suppress(*_DAMAGE):
        tables = orjson.loads(draft.read("course.json"))
        if not _is_outdated(tables):
            return
        tables = _with_dates(draft, _converted(tables, _reading_of(tables["data"])))
        # This comes first: once course.json is new, nothing tells that its values may be former defaults.
        if (draft.path / "run.json").exists() and not (draft.path / "given.json").exists():
            draft.write("given.json", orjson.dumps(_given_settings(tables)))
        content = orjson.dumps(tables, option=orjson.OPT_INDENT_2)
        if (draft.path / "course.seal").exists():
            draft.show("course.json", content)
        else:
            draft.write("course.json", content)


def _with_dates(draft: Draft, tables: _Tables) -> _Tables:
    """Up to format 2, dates were categories. That is only recorded if the run may have had some."""
    data = tables["data"]
    if "dates" in data:
        return tables
    try:
        is_dated = _DATED.search(draft.read("data.json")) is not None
    except OSError:
        is_dated = any(mark in data["source"] for mark in "/.{:")  # built-in data have no dates
    return {**tables, "data": {**data, "dates": "categories"}} if is_dated else tables


def _given_settings(tables: _Tables) -> list[str]:
    """The names of all settings, except those that may have been defaults which have changed since."""
    former = {**_FORMER_DEFAULTS, **_FORMER_DEFAULTS_OF.get(tables["course"]["name"], {})}
    if _is_gossip(tables):
        former["course.weights"] = "equal"
    defaults = {name for name, value in _settings(tables) if name in former and value == former[name]}
    return [name for name, _ in _settings(tables) if name not in defaults and name != "data.reading"]


def _settings(table: _Tables, where: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in table.items():
        if isinstance(value, dict):
            yield from _settings(value, f"{where}{name}.")
        else:
            yield f"{where}{name}", value


def _upgrade_search(draft: Draft) -> None:
    """Only the folders of its trials tell how an older search reads its data."""
    with suppress(*_DAMAGE):
        search = orjson.loads(draft.read("search.json"))
        if not _is_outdated(tables := search["course"]):
            return
        flags: _Tables = dict.fromkeys(_READINGS, False)
        for trial in sorted(draft.path.glob("trial-*/course.json"))[:1]:
            flags = orjson.loads(trial.read_bytes())["data"]
        reading = flags["reading"] if "reading" in flags else _reading_of(tables["data"] | flags)
        search["course"] = _converted(tables, reading)
        draft.write("search.json", orjson.dumps(search, option=orjson.OPT_INDENT_2))


def _upgrade_script(draft: Draft) -> None:
    """The settings of a script's course had the former defaults in place of automatic values."""
    with suppress(*_DAMAGE):
        facts = orjson.loads(draft.read("script.json"))
        settings = facts["settings"]
        if not settings or "data.live" in settings:  # it had its default, and so was left out
            return
        begun: _Tables = {}
        with suppress(FileNotFoundError):  # the course begins when the scripts reach their loops
            begun = dict(_settings(orjson.loads(draft.read("course/course.json"))))
        for name, former in _FORMER_DEFAULTS.items():
            if settings.get(name) == orjson.dumps(former).decode() and begun.get(name) != former:
                del settings[name]
        settings.pop("course.secagg.former_words", None)
        if "course.evaluators" in settings:  # see _is_gossip
            settings.setdefault("course.weights", '"equal"')
        settings["data.live"] = "false"
        draft.write("script.json", orjson.dumps(facts))


STEPS = (_upgrade_run, _upgrade_search, _upgrade_script)
