"""A search for settings on hosts, as a site sees it: what its user accepts, and whether a course is one of its trials.

The hub announces the search with the course of each trial. A user accepts it by a code, which is a hash of the course
without the searched settings, of their values, and of the number of trials. Nothing here needs torch.
"""

import hashlib
import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import msgspec

from p2pfl.course.identity import agreed_hash
from p2pfl.course.policy.rules import Breach
from p2pfl.course.policy.terms import Terms
from p2pfl.errors import ConfigError

__all__ = ["SEARCHABLE", "AnnouncedTrial", "SearchedSetting", "space_faults", "trial_breaches"]

_AMOUNTS = ("train.batch_size", "train.epochs", "train.steps")  # these decide how often an example is read
SEARCHABLE = (
    "train.lr", *_AMOUNTS, "train.momentum", "train.weight_decay", "train.proximal", "train.clip",
    "train.label_smoothing", "train.schedule_factor", "course.mu", "course.server_lr", "course.server_momentum",
    "privacy.clip",
)  # fmt: skip
"""The settings that hosts may search. All are numbers, so none names code or a file."""
_RULE = "search"


@dataclass(frozen=True, slots=True)
class SearchedSetting:
    """The values that trials may have for one setting, and the value of the course file."""

    name: str
    values: tuple[float, ...]
    is_range: bool
    usual: float

    def allows(self, value: float) -> bool:
        """Whether a trial may have this value."""
        return min(self.values) <= value <= max(self.values) if self.is_range else value in self.values

    def __str__(self) -> str:
        return f"{self.name}={('..' if self.is_range else ',').join(f'{value:g}' for value in self.values)}"


@dataclass(frozen=True, slots=True)
class AnnouncedTrial:
    """The place of a run in a search. Trials count from 1."""

    number: int
    trials: int
    space: tuple[SearchedSetting, ...]

    def code(self, tables: Mapping[str, Any]) -> str:
        """The code by which a user accepts the search. `tables`: the course of any of its trials."""
        common = agreed_hash(_with(tables, {setting.name: setting.usual for setting in self.space}))
        content = msgspec.json.encode([common, self.space, self.trials])
        return hashlib.blake2b(content, digest_size=12, person=b"p2pfl-search").hexdigest()


def _value(tables: Mapping[str, Any], name: str) -> Any:
    table, _, field = name.partition(".")
    return tables.get(table, {}).get(field)


def _with(tables: Mapping[str, Any], values: Mapping[str, float]) -> dict[str, Any]:
    changed = dict(tables)
    for name, value in values.items():
        table, _, field = name.partition(".")
        changed[table] = {**changed[table], field: int(value) if name in _AMOUNTS else value}
    return changed


def space_faults(space: tuple[SearchedSetting, ...], tables: Mapping[str, Any], min_rows: int) -> Iterator[str]:
    """The reasons why hosts cannot search this space around a course. `min_rows`: of the site's policy."""
    for setting in space:
        numbers = bool(setting.values) and all(map(math.isfinite, (*setting.values, setting.usual)))
        if setting.name not in SEARCHABLE or not numbers or not isinstance(_value(tables, setting.name), (int, float)):
            names = ", ".join(name for name in SEARCHABLE if _value(tables, name) is not None)
            yield f"--over has {setting.name[:60]!r}, but hosts search only numbers for {names}; take one of these"
            return
    usual = _with(tables, {setting.name: setting.usual for setting in space})
    noise = Terms(usual).noise
    for setting in space:
        if setting.name in _AMOUNTS and not (noise.plain or noise.epsilon):
            yield f"--over {setting} may change the epsilon of a trial; set privacy.epsilon instead of a multiplier"
        for value in sorted({min(setting.values), max(setting.values)}):
            if weaker := Terms(_with(usual, {setting.name: value})).weaker_than(Terms(usual), min_rows):
                less = f"protects less than the course file, because of {', '.join(weaker)}"
                yield f"--over {setting}: the value {value:g} {less}; narrow the values"


def trial_breaches(
    trial: AnnouncedTrial | None, tables: Mapping[str, Any], accepted: str, min_rows: int, done: Mapping[int, object]
) -> list[Breach]:
    """The reasons why a site refuses a course, given its --search. `done`: the trials that it has finished."""
    if trial is None:
        sentence = "--search is given, but the hub's course is no trial of a search; omit --search to join it"
        return [Breach(_RULE, sentence)] if accepted else []
    try:
        faults = list(space_faults(trial.space, tables, min_rows)) or list(_trial_faults(trial, tables, min_rows))
    except (ConfigError, msgspec.ValidationError) as error:
        faults = [f"its values are invalid: {error}"]
    if faults:
        return [Breach(_RULE, f"this site refuses the hub's search: {fault}") for fault in faults]
    if accepted != (code := trial.code(tables)):
        epsilon = Terms(tables).epsilon
        cost = f", each with an epsilon of {epsilon:g} that the ledger adds up" if epsilon < math.inf else ""
        sentence = (
            f"the hub searches {' '.join(map(str, trial.space))} in {trial.trials} runs of this course{cost}; "
            f"to take part in all of them, {'replace your code by' if accepted else 'add'} --search {code}"
        )
        return [Breach(_RULE, sentence)]
    again = f"the hub repeats trial {trial.number}, which this site has finished; ask its user for a new search"
    return [Breach(_RULE, again)] if trial.number in done else []


def _trial_faults(trial: AnnouncedTrial, tables: Mapping[str, Any], min_rows: int) -> Iterator[str]:
    if not 1 <= trial.number <= trial.trials:
        yield f"it has {trial.trials} trials, but this one has the number {trial.number}"
    for setting in trial.space:
        if not setting.allows(value := _value(tables, setting.name)):
            yield f"the trial has {setting.name}={value:g}, which is outside of {setting}"
    usual = _with(tables, {setting.name: setting.usual for setting in trial.space})
    if weaker := Terms(tables).weaker_than(Terms(usual), min_rows):
        yield f"the trial protects less than the course file, because of {', '.join(weaker)}"
