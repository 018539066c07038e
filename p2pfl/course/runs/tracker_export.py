"""The program that sends the rounds of a run to an experiment tracker. Its arguments are the tracker and the folder.

tracker_processes.py starts it beside a run. It reads the files of the run folder as they grow, so a slow or broken
tracker never disturbs the run. It ends when its standard input does, which has the run's outcome, or nothing after a
kill. What it prints is for the user.

All trackers get the same names: `train/loss`, `eval/accuracy`, `client/accuracy` for what clients have measured, and
`round/bytes` for measurements of a round. The step is the round. The numbers of a group are `pooled/NAME`.
"""

import os
import re
import select
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from importlib import import_module
from itertools import islice
from pathlib import Path
from typing import Any, Protocol, cast

import orjson

from p2pfl.course.runs.group_runs import rows_of_history, the_group_run
from p2pfl.course.runs.tracker_processes import RunOutcome
from p2pfl.course.shape import CourseShape
from p2pfl.errors import UserError
from p2pfl.host.monitoring.status_file import is_in_group
from p2pfl.journal.json_lines import object_of, rows_of
from p2pfl.journal.owned import close_to_others, write_owned
from p2pfl.learn.specs import metric_name
from p2pfl.text import one_line, shell_word

__all__ = ["follow", "params_of", "points_of"]


_LOOK_SECONDS, _RETRY_SECONDS = 1.0, 30.0
_MAX_SECONDS = 600.0  # after the end of the run; what a tracker has not taken by then is lost
_MAX_METRICS, _MAX_PARAMS = 1000, 100  # in a request to MLflow
_EXIT_CODES = {"finished": 0, "failed": 1, "killed": 255}  # wandb itself gives 255 to Ctrl-C
_QUIET = {
    "MLFLOW_DISABLE_TELEMETRY": "true",
    "MLFLOW_EXPERIMENT_NAME": "p2pfl",
    "WANDB_CONSOLE": "off",
    "WANDB_ERROR_REPORTING": "false",
    "WANDB_MODE": "offline",
    "WANDB_PROJECT": "p2pfl",
    "WANDB_SILENT": "true",
}
"""The environment of a tracker, where the user has set nothing else. Nothing leaves this host by default."""

Point = tuple[int, dict[str, float]]
"""A round, and its metrics by name."""


class Tracker(Protocol):
    """One run in a tracker."""

    id: str
    """The tracker's own name of the run. A resumed run gives it to the constructor, as `known`."""
    where: str
    """What the user does to look at the run."""

    def log(self, points: Sequence[Point]) -> None:
        """Add rounds."""

    def end(self, report: Mapping[str, Any], outcome: RunOutcome) -> None:
        """Close the run. `report`: the contents of report.json; empty if the run has not finished."""


class _TensorBoard:
    """Event files in the run folder, so that each run has the name of its folder."""

    def __init__(self, folder: Path, course: Mapping[str, Any], known: str) -> None:
        self.id = folder.name
        self.where = f"tensorboard --logdir {shell_word(folder.parent)}"
        self._proto = import_module("tensorboard.compat.proto.summary_pb2")
        self._event = import_module("tensorboard.compat.proto.event_pb2").Event
        writer = import_module("tensorboard.summary.writer.event_file_writer")
        self._writer = writer.EventFileWriter(str(folder))
        close_to_others(folder)
        if not known:
            hparams = import_module("tensorboard.plugins.hparams.summary_v2")
            self._add(hparams.hparams_pb(params_of(course), trial_id=folder.name), 0)

    def _add(self, summary: Any, step: int) -> None:
        self._writer.add_event(self._event(wall_time=time.time(), step=step, summary=summary))

    def log(self, points: Sequence[Point]) -> None:
        for round, metrics in points:
            values = [self._proto.Summary.Value(tag=name, simple_value=value) for name, value in metrics.items()]
            self._add(self._proto.Summary(value=values), round)
        self._writer.flush()

    def end(self, report: Mapping[str, Any], outcome: RunOutcome) -> None:
        if "model_hash" in report:
            text = import_module("tensorboard.plugins.text.summary_v2")
            self._add(text.text_pb("model_hash", str(report["model_hash"])), 0)
        self._writer.close()


class _MLflow:
    def __init__(self, folder: Path, course: Mapping[str, Any], known: str) -> None:
        mlflow = self._mlflow = import_module("mlflow")
        run = mlflow.active_run() or mlflow.start_run(run_id=known or None, run_name=None if known else folder.name)
        self.id = run.info.run_id
        self.where = f"run {folder.name} in {mlflow.get_tracking_uri()}; mlflow ui shows it"
        if not known:
            settings = ((_for_mlflow(name), value) for name, value in params_of(course).items())
            while some := dict(islice(settings, _MAX_PARAMS)):
                mlflow.log_params(some)
            mlflow.set_tags({"mlflow.source.name": "p2pfl", **_host_of(folder)})

    def log(self, points: Sequence[Point]) -> None:
        client, metric, now = self._mlflow.MlflowClient(), self._mlflow.entities.Metric, int(1000 * time.time())
        every = (
            metric(_for_mlflow(name), value, now, round) for round, metrics in points for name, value in metrics.items()
        )
        while some := list(islice(every, _MAX_METRICS)):
            client.log_batch(self.id, metrics=some)

    def end(self, report: Mapping[str, Any], outcome: RunOutcome) -> None:
        if "model_hash" in report:
            self._mlflow.set_tag("model_hash", report["model_hash"])
        self._mlflow.end_run(outcome.upper())


def _for_mlflow(name: str) -> str:
    """A name without the characters that MLflow refuses, such as the @ before the name of a group."""
    group, slash, rest = name.partition("/")
    return re.sub(r"[^\w.\- :]", "-", group) + slash + re.sub(r"[^\w.\- :]|^\.+$", "-", rest)


class _WandB:
    def __init__(self, folder: Path, course: Mapping[str, Any], known: str) -> None:
        wandb, host = import_module("wandb"), _host_of(folder)
        self._run = wandb.init(
            id=known or None,
            name=os.environ.get("WANDB_NAME", folder.name),
            group=os.environ.get("WANDB_RUN_GROUP", host.get("run")),  # the nodes of a run on hosts
            config={**course, **host},
            resume="allow" if known else None,
        )
        self.id = self._run.id
        offline = f"wandb sync {shell_word(Path(self._run.dir).parent)} uploads the run"
        self.where = offline if self._run.offline else self._run.url

    def log(self, points: Sequence[Point]) -> None:
        rows: dict[int, dict[str, float]] = {}
        for round, metrics in points:
            rows.setdefault(round, {}).update(metrics)  # wandb drops what comes for a committed step
        for round, metrics in rows.items():
            self._run.log(metrics, step=round, commit=True)  # by default, the row would wait for the next step

    def end(self, report: Mapping[str, Any], outcome: RunOutcome) -> None:
        if "model_hash" in report:
            self._run.summary["model_hash"] = report["model_hash"]
            self._run.tags = (*(self._run.tags or ()), report["model_hash"])
        self._run.finish(exit_code=_EXIT_CODES[outcome])


_KINDS: Mapping[str, Callable[[Path, Mapping[str, Any], str], Tracker]] = {
    "mlflow": _MLflow,
    "tensorboard": _TensorBoard,
    "wandb": _WandB,
}


def _host_of(folder: Path) -> dict[str, str]:
    """The name of the run and the seat of this node, if the run is one of hosts."""
    mark = object_of(folder / "run.json")
    return {name: str(mark[name]) for name in ("run", "seat") if name in mark}


def params_of(course: Mapping[str, Any], prefix: str = "") -> dict[str, bool | float | str]:
    """The settings of a course by their full names.

    >>> params_of({"seed": 1, "train": {"lr": 0.1}, "metrics": {"own": ["f1"], "groups": {}}})
    {'seed': 1, 'train.lr': 0.1, 'metrics.own': '["f1"]'}
    """
    found: dict[str, bool | float | str] = {}
    for name, value in course.items():
        if isinstance(value, Mapping):
            found |= params_of(value, f"{prefix}{name}.")
        else:
            found[prefix + name] = value if isinstance(value, int | float | str) else orjson.dumps(value).decode()
    return found


def points_of(rows: Iterable[Mapping[str, Any]], own: Iterable[str] = ()) -> list[Point]:
    """The rounds of metrics.jsonl, with the names that trackers get. `own`: the metrics that the course names.

    >>> row = {"round": 2, "participants": 3, "metrics": {"train_loss": 0.5, "client_f1": 1.0, "f1_min": 0.0}}
    >>> points_of([row], ["f1"])
    [(2, {'round/participants': 3.0, 'train/loss': 0.5, 'client/f1': 1.0, 'eval/f1_min': 0.0})]
    """
    evaluated = ("accuracy", "loss", "rmse", *map(metric_name, own))
    found = []
    for row in rows:
        metrics = {f"round/{name}": value for name, value in row.items() if name not in ("round", "metrics")}
        metrics |= {_name(name, evaluated): value for name, value in row["metrics"].items()}
        numbers = {name: float(value) for name, value in metrics.items() if isinstance(value, int | float)}
        found.append((row["round"], numbers))
    return found


def _name(metric: str, evaluated: Iterable[str]) -> str:
    group, _, rest = metric.partition("_")
    if group in ("client", "train", "unseen") and rest:
        return f"{group}/{rest}"
    of_evaluation = any(metric == name or metric.startswith((f"{name}_", f"{name}@")) for name in evaluated)
    return f"{'eval' if of_evaluation else 'round'}/{metric}"


class _Following(ABC):
    """Reads a run folder, and sends each round once, also after a restart."""

    def __init__(self, name: str, folder: Path) -> None:
        self._kind = _KINDS[name]
        self._folder = folder
        self._course = object_of(folder / "course.json")
        self._memory = folder / f"tracker-{name}.json"
        self._known = {"id": "", "round": 0, **object_of(self._memory)}
        self._waiting: list[Point] = []
        self.tracker: Tracker | None = None

    @abstractmethod
    def _take_news(self, *, is_last: bool) -> None:
        """Add the rounds after `_last_round` to those that wait."""

    @property
    def _last_round(self) -> int:
        return self._waiting[-1][0] if self._waiting else int(self._known["round"])

    def send(self, *, is_last: bool = False) -> Tracker:
        """Send the rounds that have ended since. Raises whatever the tracker does, and then sends them next time."""
        if self.tracker is None:
            self.tracker = self._kind(self._folder, self._course, self._known["id"])
            self._remember()
        self._take_news(is_last=is_last)
        if self._waiting:
            self.tracker.log(self._waiting)
            self._known["round"] = self._waiting[-1][0]
            self._waiting.clear()
            self._remember()
        return self.tracker

    def _remember(self) -> None:
        assert self.tracker is not None, "the run is known"
        self._known["id"] = self.tracker.id
        write_owned(self._memory, orjson.dumps(self._known))


class _FollowingCourse(_Following):
    def __init__(self, name: str, folder: Path) -> None:
        super().__init__(name, folder)
        self._lines = (folder / "metrics.jsonl").open("rb")

    def _take_news(self, *, is_last: bool) -> None:
        if os.fstat(self._lines.fileno()).st_nlink == 0:  # an endless course has replaced it by a shorter file
            self._waiting += self._read()
            self._lines.close()
            self._lines = (self._folder / "metrics.jsonl").open("rb")
        self._waiting += self._read()

    def _read(self) -> Iterable[Point]:
        content = self._lines.read()
        torn = len(content) - (content.rfind(b"\n") + 1)
        self._lines.seek(-torn, os.SEEK_CUR)
        new = (row for row in rows_of(content[: len(content) - torn]) if row["round"] > self._last_round)
        return points_of(new, CourseShape(self._course).own_metrics)


class _FollowingGroup(_Following):
    def __init__(self, name: str, path: Path) -> None:
        from p2pfl.peer_protocol.status.history_file import HistoryReader  # noqa: PLC0415 - a course needs none

        super().__init__(name, the_group_run(path).home if is_in_group(path) else path)
        self._reader = HistoryReader(self._folder)

    def _take_news(self, *, is_last: bool) -> None:
        self._reader.update()
        if self._reader.fault and not self._reader.history.results:
            raise UserError(self._reader.fault)
        rows = rows_of_history(self._reader.history.numbers())
        for row in rows if is_last else rows[:-1]:  # the latest round may get further numbers
            if row["round"] > self._last_round:
                numbers = {f"pooled/{one_line(name)}": float(value) for name, value in row["metrics"].items()}
                self._waiting.append((row["round"], numbers))


def follow(name: str, folder: Path) -> Iterator[tuple[str, str]]:
    """Follow a run until standard input ends. Yields sentences for the user, each with "note" or "warning"."""
    has_history = is_in_group(folder) or (folder / "group.history.jsonl").exists()
    following = _FollowingGroup(name, folder) if has_history else _FollowingCourse(name, folder)
    ended, told, failing = False, False, False
    while not ended:
        try:
            where = following.send().where
            if not told:
                yield "note", f"{name}: {where}"
            told, failing = True, False
        except Exception as error:  # noqa: BLE001 - a tracker may raise anything
            if not failing:
                yield "warning", f"{name} does not take the metrics, and is tried again until the run ends: {error}"
            failing = True
        ended = bool(select.select([sys.stdin], [], [], _RETRY_SECONDS if failing else _LOOK_SECONDS)[0])
    overdue = threading.Timer(_MAX_SECONDS, os._exit, (1,))
    overdue.daemon = True
    overdue.start()
    try:
        outcome = cast("RunOutcome", sys.stdin.read() or "killed")
        report = object_of(folder / "report.json") if outcome == "finished" else {}
        following.send(is_last=True).end(report, outcome)
    except Exception as error:  # noqa: BLE001 - see above
        yield "warning", f"{name} lacks the last rounds of {folder}: {error}"


def _main(name: str, folder: str) -> None:
    os.nice(10)  # training comes first
    told = os.fdopen(os.dup(1), "w", encoding="utf-8", buffering=1)
    os.dup2(2, 1)  # what libraries print is not for the user
    for variable, value in _QUIET.items():
        if variable != "MLFLOW_EXPERIMENT_NAME" or "MLFLOW_EXPERIMENT_ID" not in os.environ:
            os.environ.setdefault(variable, value)
    for kind, sentence in follow(name, Path(folder)):
        told.write(f"{kind} {one_line(sentence)}\n")


if __name__ == "__main__":
    _main(*sys.argv[1:])
