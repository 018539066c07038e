"""Removes from the folders of ended jobs all that may quote a row of an earlier version of the data."""

import shutil
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path

from p2pfl.course.model_inputs import INPUTS, WHOLE, read_inputs
from p2pfl.course.runs.reservation import LOG
from p2pfl.data.column_rule import ColumnRule
from p2pfl.errors import JournalError
from p2pfl.studies.jobs.store import JobRecord, save
from p2pfl.studies.trainings.plan import OUTCOME, PLAN, RUN

__all__ = ["erase", "erase_traces"]


def erase(path: Path) -> None:
    """Delete a file or a folder, if it is there. Raises JournalError."""
    try:
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)
    except OSError as error:
        raise JournalError(f"{path} cannot be deleted ({error.strerror}); check its owner, and erase again") from error


def _keep_levels(folder: Path, present: set[str]) -> None:
    """Remove all other levels from the dictionary of a job. Labels of codes say nothing about a row, and stay."""
    if inputs := read_inputs(folder):
        rules = inputs[WHOLE].own.dictionary
        for name, rule in rules.items():
            rules[name] = replace(rule, levels=tuple(each for each in rule.levels if rule.codes or each in present))
        save(folder / INPUTS, inputs)


def erase_traces(records: Iterable[JobRecord], rules: Mapping[str, ColumnRule]) -> None:
    """Errors and logs quote cells, and a training's plan has the levels. Results and decisions stay."""
    present = {level for rule in rules.values() for level in rule.levels}
    for record in records:
        if record.ending is None:
            continue
        erase(record.folder / PLAN)
        _keep_levels(record.folder, present)
        erase(record.folder / "training.log")
        if (log := record.folder / RUN / LOG).exists():
            save(log, b"")  # a run folder must have one
        if record.state != "done":
            erase(record.folder / OUTCOME)
            erase(record.folder / RUN)
            if record.stored.objections:
                record.change(objections=())
