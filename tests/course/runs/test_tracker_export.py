"""Runs in experiment trackers, read back with the trackers' own readers."""

import doctest
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from importlib.machinery import PathFinder
from pathlib import Path

import pytest

from p2pfl.course.runs import tracker_export as trackers
from p2pfl.course.runs import tracker_processes as tracking
from p2pfl.course.runs.tracker_processes import check_trackers, tracked
from p2pfl.errors import MissingPackage

pytestmark = pytest.mark.slow
COURSE = {"seed": 7, "train": {"lr": 0.5}, "metrics": {"own": ["f1"], "groups": {"far/away?": [2]}}}
ROOT = Path(__file__).parents[3]
HASH = "8171711ed5bb6a32939ef5aa08bd3af5"


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The folder of a new run, in the working folder."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(tracking, "_SILENT_SECONDS", 300.0)
    for name in ("MLFLOW_TRACKING_URI", "WANDB_MODE"):
        monkeypatch.delenv(name, raising=False)
    path = tmp_path / "runs" / "mine"
    path.mkdir(parents=True)
    (path / "course.json").write_text(json.dumps(COURSE))
    (path / "metrics.jsonl").touch()
    return path


def play(folder: Path, name: str, *rounds: int, resumed: bool = False, ended: bool = False) -> list[str]:
    """Track a process that plays these rounds, until the tracker has all. Returns what the user is told."""
    said: list[str] = []
    with tracked(folder, () if resumed else (name,), said.append) as listening:
        with (folder / "metrics.jsonl").open("a") as lines:
            for round in rounds:
                metrics = {
                    "train_loss": 1 / round,
                    "loss": 2 / round,
                    "f1": 0.25 * round,
                    "client_f1@far": 0.125 * round,
                }
                lines.write(json.dumps({"round": round, "participants": 3, "metrics": metrics}) + "\n")
        if ended:
            (folder / "report.json").write_text(json.dumps({"model_hash": HASH}))
    for thread in listening:
        thread.join()
    return said


def play_twice(folder: Path, name: str) -> list[str]:
    """Play two rounds, resume from a checkpoint after the first one, and play to the end."""
    said = play(folder, name, 1, 2)
    return said + play(folder, name, 2, 3, resumed=True, ended=True)


@pytest.mark.smoke
def test_examples() -> None:
    assert doctest.testmod(trackers).failed == 0


def test_tensorboard(folder: Path) -> None:
    reader = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    said = play_twice(folder, "tensorboard")
    assert said == 2 * [f"tensorboard: tensorboard --logdir {folder.parent}"]
    found = reader.EventAccumulator(str(folder)).Reload()
    names = {"round/participants", "train/loss", "eval/loss", "eval/f1", "client/f1@far"}
    assert set(found.Tags()["scalars"]) == names
    assert [(each.step, each.value) for each in found.Scalars("eval/f1")] == [(1, 0.25), (2, 0.5), (3, 0.75)]
    assert found.Tensors("model_hash")[0].tensor_proto.string_val[0].decode() == HASH
    assert b"train.lr" in found.SummaryMetadata("_hparams_/session_start_info").plugin_data.content
    assert all(path.stat().st_mode & 0o077 == 0 for path in folder.glob("events*"))


def test_mlflow(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    where = folder.parents[1].as_uri() + "/store"
    monkeypatch.setenv("MLFLOW_TRACKING_URI", where)
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")  # faster than a new database
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    monkeypatch.setenv("MLFLOW_EXPERIMENT_NAME", "hospitals")
    mlflow = pytest.importorskip("mlflow")
    assert where in play_twice(folder, "mlflow")[0]
    client = mlflow.MlflowClient(where)
    [run] = client.search_runs([client.get_experiment_by_name("hospitals").experiment_id])
    assert (run.info.run_name, run.info.status, run.data.tags["model_hash"]) == ("mine", "FINISHED", HASH)
    settings = {"seed": "7", "train.lr": "0.5", "metrics.own": '["f1"]', "metrics.groups.far/away-": "[2]"}
    assert run.data.params == settings
    assert run.data.metrics["client/f1-far"] == 0.375
    history = client.get_metric_history(run.info.run_id, "eval/f1")
    assert [(each.step, each.value) for each in history] == [(1, 0.25), (2, 0.5), (3, 0.75)]


def test_wandb_is_offline_unless_the_user_says_otherwise(folder: Path) -> None:
    records = pytest.importorskip("wandb.proto.wandb_internal_pb2")
    said = play_twice(folder, "wandb")
    stored = [next(path.glob("*.wandb")) for path in sorted(Path("wandb").glob("offline-run-*"))]
    assert [str(path.parent.resolve()) in sentence for path, sentence in zip(stored, said, strict=True)] == [True, True]
    found = [records.Record.FromString(record) for path in stored for record in records_of(path.read_bytes())]
    runs = [each.run for each in found if each.HasField("run")]
    assert {(run.display_name, run.project) for run in runs} == {("mine", "p2pfl")}
    assert len({run.run_id for run in runs}) == 1
    assert (runs[0].resume, runs[-1].resume) == (False, True)  # `wandb sync` appends the second part
    assert HASH in runs[-1].tags
    rows = [
        {(item.key or "/".join(item.nested_key)): json.loads(item.value_json) for item in each.history.item}
        for each in found
        if each.HasField("history")
    ]
    assert [(row["_step"], row["eval/f1"]) for row in rows] == [(1, 0.25), (2, 0.5), (3, 0.75)]


@pytest.mark.parametrize(("error", "status", "code"), [(ValueError, "FAILED", 1), (KeyboardInterrupt, "KILLED", 255)])
def test_a_script_that_has_not_finished_is_marked(folder, monkeypatch, error, status, code) -> None:
    where = folder.parents[1].as_uri() + "/store"
    monkeypatch.setenv("MLFLOW_TRACKING_URI", where)
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    mlflow = pytest.importorskip("mlflow")
    records = pytest.importorskip("wandb.proto.wandb_internal_pb2")
    (folder / "group.history.jsonl").touch()
    with pytest.raises(error), tracked(folder, ("mlflow", "wandb"), print) as listening:
        raise error
    for thread in listening:
        thread.join()
    client = mlflow.MlflowClient(where)
    [run] = client.search_runs([client.get_experiment_by_name("p2pfl").experiment_id])
    assert run.info.status == status
    [stored] = Path("wandb").glob("offline-run-*/*.wandb")
    found = map(records.Record.FromString, records_of(stored.read_bytes()))
    assert [each.exit.exit_code for each in found if each.HasField("exit")] == [code]


LATEST = {
    "mlflow": "mlflow.get_run(tracker.id).data.metrics",
    "tensorboard": "{v.tag: v.simple_value for e in Loader(*glob.glob('*/*/events*')).Load() for v in e.summary.value}",
    "wandb": "wandb.run.summary",
}
READER = """
import glob, pathlib, {name}
from p2pfl.course.runs.tracker_export import _KINDS
{more}
tracker = _KINDS["{name}"](pathlib.Path("runs/mine"), {{"seed": 1}}, "")
tracker.log([(1, {{"eval/loss": 1.0}})])
tracker.log([(2, {{"eval/loss": 0.5}}), (2, {{"eval/f1": 0.25}})])
latest = {latest}
print("has", latest.get("eval/loss"), latest.get("eval/f1"))
tracker.end({{}}, "killed")
"""


@pytest.mark.parametrize("name", ["wandb", "mlflow", "tensorboard"])
def test_a_tracker_has_all_of_a_round_before_the_next_one(name: str, tmp_path: Path) -> None:
    pytest.importorskip(name)
    loader = "from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader as Loader"
    program = READER.format(name=name, latest=LATEST[name], more=loader * (name == "tensorboard"))
    store = {"MLFLOW_TRACKING_URI": (tmp_path / "store").as_uri(), "MLFLOW_ALLOW_FILE_STORE": "true"}
    environment = {**os.environ, **trackers._QUIET, **store, "PYTHONPATH": str(ROOT)}
    done = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True, check=False)
    assert "has 0.5 0.25" in done.stdout, done.stderr


def records_of(content: bytes) -> Iterator[bytes]:
    """The records of a log of wandb: LevelDB's format, after a header of seven bytes."""
    at, record = 7, b""
    while at < len(content):
        if 32768 - at % 32768 < 7:
            at += 32768 - at % 32768  # a block's end is padded
            continue
        size, kind = int.from_bytes(content[at + 4 : at + 6], "little"), content[at + 6]
        record += content[at + 7 : at + 7 + size]
        at += 7 + size
        if kind in (1, 4):  # full, last
            yield record
            record = b""


@pytest.mark.smoke
def test_a_tracker_that_fails_is_a_warning(
    folder: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("PYTHONPATH", f"{Path.cwd()}:{ROOT}")
    Path("wandb.py").write_text("def init(**settings):\n    raise OSError('no such project')\n")
    assert play(folder, "wandb", 1, 2) == []
    first, last = (record.getMessage() for record in caplog.records)
    assert first == "wandb does not take the metrics, and is tried again until the run ends: no such project"
    assert last == f"wandb lacks the last rounds of {folder}: no such project"


def test_a_tracker_that_hangs_holds_up_nothing(
    folder: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """This one hangs until the run ends. If the run waited for it, the test would hang too."""
    monkeypatch.setenv("PYTHONPATH", f"{Path.cwd()}:{ROOT}")
    Path("wandb.py").write_text("import sys\n\ndef init(**settings):\n    sys.stdin.read()\n    sys.exit(3)\n")
    assert play(folder, "wandb", 1, 2) == []
    assert "wandb failed with code 3; the run continues" in caplog.text


def test_a_run_that_is_prolonged_has_not_ended(folder: Path) -> None:
    reader = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    (folder / "report.json").write_text(json.dumps({"model_hash": "of the shorter run"}))
    play(folder, "tensorboard", 1, 2)
    assert "model_hash" not in reader.EventAccumulator(str(folder)).Reload().Tags()["tensors"]


def test_a_program_in_the_working_folder_is_not_run(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("tensorboard.py").write_text("raise SystemExit(3)")
    monkeypatch.setattr("sys.path", [entry for entry in sys.path if entry not in ("", str(Path.cwd()))])
    assert play(folder, "tensorboard", 1) == [f"tensorboard: tensorboard --logdir {folder.parent}"]


@pytest.mark.smoke
def test_a_slow_tracker_goes_on_after_the_run(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ctrl-C ends the wait for it."""

    class Slow:
        def is_alive(self) -> bool:
            return True

        def join(self, seconds: float) -> None:
            if seconds > tracking._SILENT_SECONDS:
                raise KeyboardInterrupt

    said: list[str] = []
    monkeypatch.setattr(tracking, "_SILENT_SECONDS", 0.0)
    tracking._linger({"mlflow": Slow(), "wandb": Slow()}, said.append)
    assert said == [
        "waiting for mlflow, which takes the last rounds",
        "mlflow goes on in the background",
        "wandb goes on in the background",
    ]


@pytest.mark.smoke
def test_a_missing_package_is_named_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    Path("wandb").mkdir()  # the data of earlier runs
    monkeypatch.setattr(tracking, "find_spec", lambda name: PathFinder.find_spec(name, [str(Path.cwd())]))
    with pytest.raises(MissingPackage, match=r"--track wandb .*pip install 'wandb>=0\.32'"):
        check_trackers(["wandb"])
