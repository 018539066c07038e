"""Runs a search as the hub of real sites. Its trials are ordinary runs, one after the other."""

from dataclasses import replace
from pathlib import Path
from typing import Any

from p2pfl.course.config import Config, is_course_of, to_mapping
from p2pfl.course.hosting.options import NodeOptions
from p2pfl.course.policy.search import AnnouncedTrial, SearchedSetting, space_faults
from p2pfl.course.policy.terms import Terms
from p2pfl.course.run_files import stored_tables
from p2pfl.course.runs.run_folder import finished_trials, searches_under_way
from p2pfl.course.tuning.halving import TrialStep
from p2pfl.course.tuning.search import TrialSearch
from p2pfl.course.tuning.space import Choices, Space
from p2pfl.course.tuning.worker import TrialDone, TrialFailed
from p2pfl.errors import ConfigError, require
from p2pfl.journal.json_lines import rows_of
from p2pfl.rounds.common_settings import value_at
from p2pfl.sim.report import Round

__all__ = ["HubSearch", "announced", "check_course"]


def check_course(config: Config[Any], options: NodeOptions, space: Space) -> None:
    """Raise ConfigError if the hub of this course cannot run trials, or cannot compare them."""
    terms = Terms(to_mapping(config))
    evaluate = terms.settings.evaluate
    refusals = {
        "a hub; omit --peers": options.peers,
        "a fixed port, at which sites find the next trial; give one with --listen": any(
            address.endswith(":0") for address in options.listen
        ),
        "a folder for each trial; omit --run": options.run,
        "to keep its finished trials; omit --fresh, and begin a new search with another --seed": options.fresh,
        f"a server that measures each trial, and {config.course.name} has none; take fedavg, or use p2pfl tune": (
            terms.family not in ("server", "personal")
        ),
        "the metrics of the server; omit --seat, and set course.coordinator to 'fixed'": (
            options.seat or terms.settings.coordinator != "fixed"
        ),
        "runs that end, with the same sites; omit topology.open and course.endless": (
            terms.is_open or terms.is_endless
        ),
        "all sites to train with the values of a trial; take them out of course.hosts_may_set": any(
            f"train.{name}" in space for name in terms.settings.hosts_may_set
        ),
        "metrics; set course.evaluate to 'clients', and partition.holdout to 0.2": (
            evaluate == "none" or (evaluate == "server" and options.without_data)
        ),
        "examples that the clients hold out from training; set partition.holdout to 0.2": (
            evaluate in ("clients", "both") and not config.partition.holdout
        ),
    }
    for need, is_broken in refusals.items():
        require(not is_broken, f"--over needs {need}")


def announced(space: Space, trials: int, config: Config[Any], min_rows: int) -> AnnouncedTrial:
    """The announcement of the first trial. Raises ConfigError for a space that sites would refuse."""
    tables, settings = to_mapping(config), []
    for name, some in space.items():
        table, _, field = name.partition(".")
        usual = value_at(config, table, field)
        values = some.values if isinstance(some, Choices) else (some.low, some.high)
        is_number = all(type(value) in (int, float) for value in (usual, *values))
        listed = tuple(map(float, values)) if is_number else ()
        settings.append(
            SearchedSetting(name, listed, not isinstance(some, Choices), float(usual or 0) if listed else 0)
        )
    for fault in space_faults(tuple(settings), tables, min_rows):
        raise ConfigError(fault)
    return AnnouncedTrial(1, trials, tuple(settings))


class HubSearch:
    """Chooses the next run of a hub. The run folders show which trials have ended, so a restart loses none."""

    def __init__(self, search: TrialSearch, first: AnnouncedTrial, code: str, runs: Path) -> None:
        self._search, self._first, self._code, self._runs = search, first, code, runs
        self._step = search.ask()

    def advance(self) -> bool:
        """Judge the trials that have ended. Returns whether another one is due."""
        while self._step is not None and (folder := self._ended_run(self._step)) is not None:
            rows = rows_of((folder / "metrics.jsonl").read_bytes())
            rounds = [Round(row["round"], 0.0, 0, row["participants"], row["metrics"]) for row in rows]
            trained = any(done.participants for done in rounds)
            self._search.tell(self._step, TrialDone(rounds) if trained else TrialFailed("no round brought an update"))
            self._step = self._search.ask()
        return self._step is not None

    def _ended_run(self, step: TrialStep) -> Path | None:
        """The folder of a trial that has ended. An upgrade changes the code of a search, so its course counts too."""
        for path, mark in finished_trials(self._runs, self._code):
            if mark.is_first and mark.trial == step.trial:
                return path
        config = self._search.config(step)
        for path, mark in searches_under_way(self._runs):
            if mark.trial == step.trial and is_course_of(config, stored_tables(path)):
                return path
        return None

    def trial(self, options: NodeOptions) -> tuple[NodeOptions, Config[Any]]:
        """The options and the course of the trial that is due."""
        assert self._step is not None, "`advance` has found one"
        trial = replace(self._first, number=self._step.trial)
        return replace(options, search=self._code, trial=trial), self._search.config(self._step)
