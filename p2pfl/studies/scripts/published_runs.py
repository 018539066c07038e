"""The runs of a script as its job's submitter gets them: the global model and the pooled numbers, and nothing else."""

import re
from collections import Counter
from pathlib import Path
from typing import Any

import msgspec

from p2pfl.course.run_files import MODEL, REPORT
from p2pfl.course.runs.fetched_scripts import FetchedScript
from p2pfl.course.runs.group_runs import rows_of_history
from p2pfl.errors import ConfigError
from p2pfl.journal.state import tensors_file
from p2pfl.peer_protocol.member.stored_runs import StoredGroupRun, stored_runs
from p2pfl.peer_protocol.status.history_file import HistoryReader
from p2pfl.script.stored.group_model import StoredModel, stored_model
from p2pfl.studies.jobs.jobs import PooledRound
from p2pfl.studies.jobs.store import save
from p2pfl.studies.trainings.plan import ScriptPlan, TrainingOutcome
from p2pfl.studies.trainings.published import ROUNDS, fingerprint

__all__ = ["has_ended_its_loops", "latest_points", "publish_runs", "steps_in"]

_LATEST = 50  # rounds in one answer; a follower that asks every few seconds misses none that it could read
_MOST_BYTES = 100_000  # of such an answer, which must fit into the head of a message


def latest_points(member: Path) -> list[PooledRound]:
    """The latest rounds of the run that a member's script is in."""
    runs = stored_runs(member)
    if not runs:
        return []
    rows = _rows(runs[0])[-_LATEST:]
    points = [PooledRound(runs[0].name, row["round"], row["participants"], row["metrics"]) for row in rows]
    while len(msgspec.json.encode(points)) > _MOST_BYTES:
        del points[0]
    return points


def publish_runs(member: Path, folder: Path, plan: ScriptPlan, *, is_stopped: bool = False) -> TrainingOutcome:
    """Write a run folder, or one below it for each of several runs. `member`: the folder of the script's groups."""
    runs = stored_runs(member)
    names = Counter(run.name for run in runs)
    files = {}
    for run in runs:
        name = run.name if run.name and names[run.name] == 1 else run.home.name
        below = "" if len(runs) == 1 else f"{re.sub('[^A-Za-z0-9_-]', '_', name)}/"
        for file, content in _files_of(run, plan, is_stopped=is_stopped).items():
            save(folder / below / file, content)
            files[below + file] = fingerprint(folder / below / file)
    return TrainingOutcome(files=files)


def steps_in(member: Path) -> int:
    """The number of sums and means in all runs of a member. Raises JournalError."""
    return sum(run.state().step for run in stored_runs(member))


def has_ended_its_loops(member: Path) -> bool:
    """False if a loop of this member has ended only because too few sites were left."""
    states = ((run, run.state()) for run in stored_runs(member))
    return all(run.has_ended(state, loop) for run, state in states for loop in state.loops)


def _rows(run: StoredGroupRun) -> list[dict[str, Any]]:
    reader = HistoryReader(run.home)
    reader.update()
    return rows_of_history(reader.history.numbers(), names_sites=True)


def _files_of(run: StoredGroupRun, plan: ScriptPlan, *, is_stopped: bool) -> dict[str, bytes]:
    files = {ROUNDS: msgspec.json.Encoder().encode_lines(_rows(run))}
    about = FetchedScript(plan.name, plan.given)
    model = _model_of(run, is_stopped=is_stopped)
    if model is None:
        return files | {REPORT: msgspec.json.encode(about)}
    warnings = tuple(each for each in model.warnings if str(run.folder) not in each)  # a path stays at its site
    about = msgspec.structs.replace(about, model=model.description, warnings=warnings)
    content = b"".join(tensors_file(model.tensors, {"format": "pt", "model": model.description}))
    return files | {REPORT: msgspec.json.encode(about), MODEL: content}


def _model_of(run: StoredGroupRun, *, is_stopped: bool) -> StoredModel | None:
    """None if the script has only pooled numbers, or was stopped before its first mean."""
    loop = None
    if is_stopped:  # until its first mean, a loop has the weights of one site, which only its partners may get
        numbers = [each.call.position.stage // 2 + 1 for each in run.state().loops if each.rounds]
        if not numbers:
            return None
        loop = max(numbers)
    try:
        model = stored_model(run.path, loop=loop)
    except ConfigError:
        return None
    return None if is_stopped and model.is_first_weights else model  # a stop after the first mean leads back to them
