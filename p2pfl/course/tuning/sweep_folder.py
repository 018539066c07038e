"""Stores the runs of `p2pfl.sweep`, so that an interrupted sweep runs only what is missing.

runs/table/LABEL/           the record of a search (see record.py), whose trials are the seeds
    seed-0/ ...             the run folder of each
        outcome.safetensors the `Outcome`: its vectors, and all else as JSON in the header
"""

import json
import shutil
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import Any
from urllib.parse import quote

from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file

from p2pfl.compute.job import Compute
from p2pfl.course.build import Setup
from p2pfl.course.config import Config, default_tables, to_mapping
from p2pfl.course.identity import completed, flat_settings
from p2pfl.course.run_files import stored_tables
from p2pfl.course.runs.run_folder import RunFolder
from p2pfl.course.simulation.run import Outcome
from p2pfl.course.tuning.fingerprint import fingerprint
from p2pfl.course.tuning.inputs import code_of, inputs_of
from p2pfl.course.tuning.record import Record, TrialResult
from p2pfl.course.tuning.worker import recorded_run
from p2pfl.errors import require
from p2pfl.sim.report import Round
from p2pfl.system.atomic import whole_file

__all__ = ["check_label", "label_record", "note_finished", "run_and_store", "stored_outcome"]

_OUTCOME = "outcome.safetensors"
_SETTLED = {"data.source": "in memory", "data.standardise": False, "data.prepare": "alone"}
"""The values that these settings may get when a course is prepared, and with which its run is then stored."""


@dataclass(frozen=True, slots=True, repr=False)
class _StoredOutcome(Outcome):
    """An outcome from a folder. It lacks the nodes' states in `end`, from which `kept` would follow."""

    kept_round: int | None = field(default=None, kw_only=True)

    @property
    def kept(self) -> Round | None:
        return next((done for done in self.rounds if done.round == self.kept_round), None)


def label_record(folder: Path, label: str) -> Record:
    """Lock the folder of a label. Raises ConfigError if it is taken."""
    name = quote(label, safe=" =,+()").replace(".", "%2E", label.startswith("."))  # a label may be a path, or ".."
    return Record(folder / name, {"sweep": label}, "give the sweep another folder", option="folder")


def check_label(record: Record, by_seed: Callable[[list[int]], list[Config[Any]]], data: object) -> dict[str, str]:
    """Raise ConfigError if the finished runs of a label had other settings, code or data. Returns their hashes.

    Call this before any run, since training may change the globals of a function. `by_seed` gives its courses.
    """
    [config] = by_seed([0])
    name = config.course.name
    require(config.shape.kind.trains, f"folder stores trainings, but {name} is a method on tables; leave folder out")
    for finished in by_seed([seed for seed, _ in record.findings]):
        _check_course(record, finished, is_prepared=False)
    inputs = {"data": fingerprint(data), **code_of(config)}
    if not record.findings and (record.path / "inputs.json").exists():  # so a function that has failed can be mended
        for unfinished in record.path.glob("seed-*"):
            shutil.rmtree(unfinished)
        (record.path / "inputs.json").unlink()
    record.check_inputs(inputs)
    return inputs


def _check_course(record: Record, config: Config[Any], *, is_prepared: bool) -> None:
    """Raise ConfigError if the finished run with this seed had another course. A deleted one is made again."""
    stored = stored_tables(record.path / f"seed-{config.seed}")
    if not stored:
        return
    then = flat_settings(completed(stored, _as_stored(default_tables(config))))
    now = flat_settings(_as_stored(to_mapping(config)))
    if not is_prepared:
        now |= {name: value for name, value in _SETTLED.items() if then.get(name) == value}
    changed = sorted(name for name in then.keys() | now.keys() if then.get(name) != now.get(name))
    cure = "delete that folder, or give the sweep another folder"
    require(not changed, f"the course changed since {record.path} began, in {', '.join(changed)}; {cure}")


def _as_stored(tables: dict[str, Any]) -> Any:
    return json.loads(json.dumps(tables))


def stored_outcome(record: Record, setup: Setup) -> Outcome | None:
    """The outcome of a run that has finished; None if it must run. Raises ConfigError if a file of it has changed."""
    record.check_inputs(inputs_of(setup))  # for each run, because each reads its files anew
    if (setup.config.seed, setup.config.course.rounds) not in record.findings:
        return None
    _check_course(record, setup.config, is_prepared=True)
    try:
        with safe_open(_path(record, setup) / _OUTCOME, "pt") as file:
            vectors = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118 - `file` cannot be iterated
            plain = json.loads(file.metadata()["plain"])
    except SafetensorError, OSError:  # deleted, or lost in a power cut
        return None
    rounds = [Round(**row) for row in plain.pop("rounds")]
    params = vectors.pop("params")
    return _StoredOutcome(params, rounds, own={int(seat): own for seat, own in vectors.items()}, **plain)


def run_and_store(
    record: Record,
    setup: Setup,
    simulate: Callable[..., Outcome],
    ended: Callable[[Round], None],
    compute: Compute | None,
) -> Outcome:
    """Simulate a run in its folder. It counts only after `note_finished`."""
    config, path = setup.config, _path(record, setup)
    with RunFolder(path.parent, to_mapping(config), path.name) as folder:
        outcome = recorded_run(folder, setup, simulate, ended, time.perf_counter(), compute)
    if _counts(outcome):
        _store(outcome, path / _OUTCOME)
    return outcome


def note_finished(record: Record, config: Config[Any], outcome: Outcome) -> None:
    """Add a run that `run_and_store` has made to the record, if it counts."""
    if _counts(outcome):
        record.add(TrialResult(config.seed, config.course.rounds, {"seed": config.seed}))


def _counts(outcome: Outcome) -> bool:
    """If a seat could never train, that may pass, so the run counts only if it diverged."""
    return bool(outcome.divergence) or not (outcome.hopeless or outcome.broken_workers)


def _store(outcome: Outcome, path: Path) -> None:
    vectors = {"params": outcome.params} | {str(seat): own for seat, own in outcome.own.items()}
    values = {each.name: getattr(outcome, each.name) for each in fields(outcome)}
    plain = {name: value for name, value in values.items() if isinstance(value, int | float | str)}
    rounds = {"rounds": [*map(asdict, outcome.rounds)], "kept_round": outcome.kept and outcome.kept.round}
    with whole_file(path, durable=False) as part:
        # safetensors rejects tensors that share memory, and only `json` keeps numbers that are not finite
        save_file({name: each.clone() for name, each in vectors.items()}, part, {"plain": json.dumps(plain | rounds)})


def _path(record: Record, setup: Setup) -> Path:
    return record.path / f"seed-{setup.config.seed}"
