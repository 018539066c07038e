"""Stores the results of a search in its folder, so that an interrupted search can resume.

runs/tune-fedavg-1a2b3c/
    search.json     the settings of the search
    inputs.json     hashes of the data and the code that its trials use
    trials.jsonl    one object for each step of a trial
    proposed.json   the settings that a guide has proposed, by trial
    trial-1/ ...    the run folder of each trial
    best.toml       the course file of the best trial
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Self

import msgspec
import orjson

from p2pfl.course.config import Config, default_tables
from p2pfl.course.identity import completed
from p2pfl.course.tuning.space import Point
from p2pfl.errors import ConfigError, require
from p2pfl.formats.door import upgraded
from p2pfl.journal.json_lines import Lines, object_of, rows_of
from p2pfl.journal.owned import close_to_others, make_owned_folder, write_owned
from p2pfl.rounds.common_settings import CommonSettings
from p2pfl.rounds.stopping import Goal
from p2pfl.sim.report import Round
from p2pfl.system.atomic import lock_file, whole_file
from p2pfl.terminal.console import writing

__all__ = ["UNKNOWN", "Record", "TrialResult", "goal_entries", "judge", "stored_search", "unknown_notes"]

UNKNOWN = "unknown: "
"""In place of the hash of an input that cannot be compared. The reason follows."""


@dataclass(frozen=True, slots=True)
class TrialResult:
    """The result of a trial after one step."""

    trial: int
    round: int  # the planned last round of the step
    settings: Point
    merit: float | None = None  # higher is better; None: the trial failed
    metrics: Mapping[str, float] = field(default_factory=dict)  # of the round that counts for the merit
    failure: str = ""

    @property
    def rank(self) -> tuple[float, float]:
        """A sort key that puts the best trial first.

        Trials that reached a later round were better at the earlier ones.
        """
        return -self.round, math.inf if self.merit is None else -self.merit


def goal_entries(goal: Goal) -> dict[str, Any]:
    """A goal as search.json has it: without `of_clients`, which follows from the course."""
    return {name: value for name, value in asdict(goal).items() if name != "of_clients"}


def stored_search(folder: Path, config: Config[Any] | None = None) -> dict[str, Any]:
    """The settings of the search in a folder; empty if it has none.

    `config`: a course of its algorithm, whose defaults stand in for the settings that p2pfl has got since.
    """
    try:
        stored = msgspec.json.decode(upgraded(folder).read("search.json"), type=dict[str, Any])
    except OSError, msgspec.DecodeError:
        return {}
    return stored if config is None else completed(stored, {"course": _plain(default_tables(config))})


def _plain(tables: Mapping[str, Any]) -> Any:
    """The tables as they come back from a file, with lists for tuples."""
    return orjson.loads(orjson.dumps(tables))


def judge(rounds: Sequence[Round], goal: Goal, course: Any) -> tuple[float | None, Round]:
    """Judge the model that a course would return after these rounds. Returns its merit and its round.

    This is the last round or, with course.keep = 'best', the best one. The merit is None if the metric is missing or no
    number, as after a loss that has overflowed.
    """
    since = rounds[-1].round - course.evaluate_every
    measured = [(goal.merit(done.metrics), done) for done in rounds]
    if CommonSettings(course).keep == "best":
        return max(measured, key=lambda pair: -math.inf if pair[0] is None else pair[0])
    recent = (pair for pair in reversed(measured) if pair[0] is not None and pair[1].round > since)
    return next(recent, (None, rounds[-1]))


def unknown_notes(inputs: Mapping[str, str]) -> list[str]:
    """A note for each input that cannot be compared."""
    return [
        f"{name} cannot be checked for changes ({digest.removeprefix(UNKNOWN)}), so this folder cannot be resumed"
        for name, digest in inputs.items()
        if digest.startswith(UNKNOWN)
    ]


class Record:
    """The folder of a search, locked for this process."""

    def __init__(
        self,
        path: Path,
        search: Mapping[str, Any],
        mend: str = "give --run another name",
        option: str = "--runs",
        config: Config[Any] | None = None,
    ) -> None:
        """`search`: all settings that affect the results. `mend`: the advice if the folder is taken.

        `option`: that which names the folder. `config`: see `stored_search`.

        Raises ConfigError if the folder belongs to another search.
        """
        self.path, self._mend, self._option = path, mend, option
        before = stored_search(path, config)
        plain = _plain(search)
        require(not before or before == plain, f"{path} belongs to another search; {mend}")
        with writing(option, path):
            make_owned_folder(path)
            self._lines = Lines(path / "trials.jsonl", "a")
            try:
                lock_file(self._lines, "exclusive")
            except BlockingIOError:
                self._lines.close()
                raise ConfigError(f"{path} is in use by a running search; wait for its end, or {mend}") from None
            close_to_others(path)
            write_owned(path / "search.json", orjson.dumps(plain, option=orjson.OPT_INDENT_2))
        rows = rows_of((path / "trials.jsonl").read_bytes())
        found = [msgspec.convert(row, TrialResult) for row in rows]
        self.findings = {(one.trial, one.round): one for one in found}
        self.proposed: dict[str, Point] = object_of(path / "proposed.json")

    @property
    def lock(self) -> int:
        """The descriptor of the file that locks the folder."""
        return self._lines.fileno()

    def check_inputs(self, inputs: Mapping[str, str]) -> None:
        """Store hashes of data and code, by name. Raises ConfigError if earlier trials had others."""
        before = object_of(self.path / "inputs.json")
        changed = next((name for name, digest in inputs.items() if before.get(name, digest) != digest), "")
        cure = f"delete that folder, or {self._mend}"
        if before and (unknown := unknown_notes(inputs)):
            raise ConfigError(f"{self.path}: {unknown[0]}; {cure}")
        require(not changed, f"{changed} changed since {self.path} began; {cure}")
        with writing(self._option, self.path):
            write_owned(self.path / "inputs.json", orjson.dumps({**before, **inputs}))

    def propose(self, trial: int, point: Point) -> None:
        """Store the settings of a trial before it begins, because its checkpoint fits no others."""
        self.proposed[str(trial)] = point
        with writing(self._option, self.path), whole_file(self.path / "proposed.json", durable=False) as part:
            part.write_bytes(orjson.dumps(self.proposed))

    def add(self, finding: TrialResult) -> None:
        """Store a result."""
        self.findings[finding.trial, finding.round] = finding
        self._lines.add(orjson.dumps(asdict(finding)).decode())

    def __getstate__(self) -> dict[str, Path]:
        """A worker gets only the path, since the lock and the results belong to this process."""
        return {"path": self.path}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._lines.close()
