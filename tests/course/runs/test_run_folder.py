"""What a run leaves behind."""

import errno
import os
import stat
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from unittest.mock import ANY

import orjson
import pytest
import torch
from safetensors.torch import load_file

from p2pfl.course.config import from_mapping, to_mapping
from p2pfl.course.runs.run_folder import RunFolder, RunMark, unfinished
from p2pfl.course.simulation.checkpoint import Checkpoint
from p2pfl.errors import ConfigError, JournalError
from p2pfl.learn.arrays import ArrayLayout
from p2pfl.learn.params import Layout, flatten, model_hash

CONFIG = from_mapping({"course": {"name": "fedavg"}})
COURSE = to_mapping(CONFIG)


def test_a_folder_has_everything(tmp_path: Path) -> None:
    module = torch.nn.Linear(3, 2)
    with RunFolder(tmp_path, COURSE) as folder:
        folder.metrics(round=1, accuracy=0.5)
        folder.metrics(round=2, accuracy=0.75)
        folder.log("something happened")
        folder.model(ArrayLayout(Layout.of(module).schema), flatten(module).numpy())
        folder.report({"rounds": 2})
    rows = [orjson.loads(line) for line in (folder.path / "metrics.jsonl").read_text().splitlines()]
    assert rows == [{"round": 1, "accuracy": 0.5}, {"round": 2, "accuracy": 0.75}]
    assert "something happened" in (folder.path / "log.txt").read_text()
    saved = load_file(folder.path / "model.safetensors")
    assert torch.equal(saved["weight"], module.weight)
    assert orjson.loads((folder.path / "report.json").read_bytes()) == {"rounds": 2, "versions": ANY}
    assert from_mapping(orjson.loads((folder.path / "course.json").read_bytes())) == CONFIG
    assert not list(folder.path.glob(".*"))


def test_what_clients_have_found_is_kept_by_line_and_goes_back_with_the_run(tmp_path: Path) -> None:
    with RunFolder(tmp_path, COURSE) as folder:
        for round in (1, 2):
            folder.metrics(round=round)
            folder.clients(round, {3: {"loss": 0.5}, 4: {"loss": 1.5}})
    with RunFolder.reopen(folder.path, rounds=1) as again:
        again.clients(2, {3: {"loss": 0.25}})
    rows = [orjson.loads(line) for line in (folder.path / "clients.jsonl").read_text().splitlines()]
    assert [(row["round"], row["seat"], row["loss"]) for row in rows] == [(1, 3, 0.5), (1, 4, 1.5), (2, 3, 0.25)]
    with RunFolder(tmp_path, COURSE, folder.path.name):
        assert not (folder.path / "clients.jsonl").exists(), "they are of another run"


def test_a_run_that_is_going_on_loses_nothing_to_another_under_its_name(tmp_path: Path) -> None:
    with RunFolder(tmp_path, COURSE, "mine") as folder:
        folder.metrics(round=1)
        folder.log("something happened")
        (folder.path / "checkpoint.safetensors").write_bytes(b"of a round")
        before = {path.name: path.read_bytes() for path in folder.path.iterdir()}
        for start in (
            lambda: RunFolder(tmp_path, {**COURSE, "seed": 8}, "mine"),
            lambda: RunFolder.reopen(folder.path, 0),
        ):
            with pytest.raises(ConfigError, match=r"mine is in use by a running process; .*--run another name"):
                start()
        folder.metrics(round=2)
        before["metrics.jsonl"] += b'{"round":2}\n'
        assert {path.name: path.read_bytes() for path in folder.path.iterdir()} == before


def test_runs_of_one_second_have_folders_of_their_own(tmp_path: Path) -> None:
    with RunFolder(tmp_path, COURSE) as first, RunFolder(tmp_path, COURSE) as second:
        assert first.path != second.path


def test_nodes_that_start_together_have_folders_of_their_own(tmp_path: Path) -> None:
    with ThreadPoolExecutor(16) as pool, ExitStack() as held:
        made = list(pool.map(lambda _: RunFolder(tmp_path / "runs", COURSE), range(16)))
        for folder in made:
            held.enter_context(folder)
    assert len({folder.path for folder in made}) == 16


def test_lines_are_there_before_the_end(tmp_path: Path) -> None:
    folder = RunFolder(tmp_path, COURSE, "mine")
    folder.metrics(round=1)
    assert (tmp_path / "mine" / "metrics.jsonl").read_text() == '{"round":1}\n'
    with folder:
        pass


def test_a_folder_that_cannot_be_made_is_a_mistake_of_the_user(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(ConfigError, match="cannot be written"):
        RunFolder(tmp_path / "file", COURSE)


def test_the_hash_is_of_every_bit() -> None:
    vector = torch.arange(5.0)
    other = vector.clone()
    assert model_hash(vector) == model_hash(other)
    other[3] = torch.nextafter(other[3], torch.tensor(9.0))
    assert model_hash(vector) != model_hash(other)


def test_a_new_run_under_an_old_name_finds_nothing_of_the_old_one(tmp_path: Path) -> None:
    for name in ("checkpoint.safetensors", "model.safetensors", "report.json"):
        (tmp_path / "mine").mkdir(exist_ok=True)
        (tmp_path / "mine" / name).write_bytes(b"old")
    with RunFolder(tmp_path, COURSE, "mine") as folder:
        assert sorted(file.name for file in folder.path.iterdir()) == ["course.json", "log.txt", "metrics.jsonl"]


MARK = RunMark("run-1", "course-1", "peer-1", 3)


def begun(base: Path, name: str, mark: RunMark = MARK) -> RunFolder:
    folder = RunFolder(base, COURSE, name)
    folder.mark(mark)
    return folder


def test_a_run_that_did_not_end_is_found_by_who_played_it(tmp_path: Path) -> None:
    with begun(tmp_path, "a"):
        assert unfinished(tmp_path, "peer-1") is None, "its process is alive"
    assert unfinished(tmp_path, "peer-1") == (tmp_path / "a", MARK)
    assert unfinished(tmp_path, "peer-2") is None
    assert unfinished(tmp_path, "peer-1", course="course-1", run="run-1", name="a") == (tmp_path / "a", MARK)
    for other in ({"course": "course-2"}, {"run": "run-2"}, {"name": "b"}):
        assert unfinished(tmp_path, "peer-1", **other) is None
    assert unfinished(tmp_path / "nowhere", "peer-1") is None


def test_a_run_that_ended_is_not_gone_on_with(tmp_path: Path) -> None:
    with begun(tmp_path, "a") as folder:
        folder.report({})
    assert unfinished(tmp_path, "peer-1") is not None, "its process may have been killed after that"
    folder.end()
    assert unfinished(tmp_path, "peer-1") is None


def test_the_newest_is_gone_on_with(tmp_path: Path) -> None:
    for age, name in enumerate(["new", "old", "older"]):
        with begun(tmp_path, name, replace(MARK, run=name)):
            pass
        os.utime(tmp_path / name / "log.txt", (1e9 - age, 1e9 - age))
    found = unfinished(tmp_path, "peer-1")
    assert found is not None
    assert found[1].run == "new"


def test_a_full_disk_is_no_mistake_of_the_user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whoever started it is to start it again."""

    def full(path: Path, content: bytes) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    with begun(tmp_path, "a"):
        pass
    monkeypatch.setattr(Path, "write_bytes", full)
    for start in (lambda: RunFolder(tmp_path, COURSE, "b"), lambda: RunFolder.reopen(tmp_path / "a", 1)):
        with pytest.raises(JournalError, match=r"cannot be written \(No space left on device\); free the disk"):
            start()


@pytest.mark.parametrize("harm", ['{"run": 3', "", None], ids=["torn", "empty", "rotten"])
def test_of_a_mark_that_is_damaged_the_copy_is_taken_and_without_one_it_is_none(
    tmp_path: Path, harm: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    with begun(tmp_path, "a"):
        pass
    for name, there in (("run.json", (tmp_path / "a", MARK)), ("run-copy.json", None)):
        path = tmp_path / "a" / name
        path.write_text(path.read_text().replace("3", "2") if harm is None else harm)
        assert unfinished(tmp_path, "peer-1") == there
        assert name in caplog.messages[-1] and "is ignored" in caplog.messages[-1]


def test_a_line_that_was_torn_is_dropped_and_rounds_that_were_not_committed(tmp_path: Path) -> None:
    with RunFolder(tmp_path, COURSE, "a") as folder:
        for round in (1, 2, 3):
            folder.metrics(round=round)
    path = tmp_path / "a" / "metrics.jsonl"
    with path.open("a") as file:
        file.write('{"rou')
    with RunFolder.reopen(tmp_path / "a", 2) as folder:
        folder.metrics(round=3, again=True)
        assert folder.earlier == [{"round": 1}, {"round": 2}]
    assert path.read_text() == '{"round":1}\n{"round":2}\n{"round":3,"again":true}\n'


def test_a_new_run_under_an_old_name_keeps_nothing_of_the_journal(tmp_path: Path) -> None:
    with begun(tmp_path, "a"):
        for name in ("journal.sqlite", "journal.sqlite-wal", "round-000003.safetensors", "kept-update.safetensors"):
            (tmp_path / "a" / name).write_bytes(b"old")
    with RunFolder(tmp_path, COURSE, "a"):
        pass
    assert sorted(path.name for path in (tmp_path / "a").iterdir()) == ["course.json", "log.txt", "metrics.jsonl"]


def test_a_run_is_its_owners_and_so_is_one_of_an_earlier_version(tmp_path: Path) -> None:
    def modes() -> dict[str, int]:
        return {path.name: stat.S_IMODE(path.stat().st_mode) for path in (folder.path, *folder.path.iterdir())}

    before = os.umask(0)
    try:
        with RunFolder(tmp_path / "runs", COURSE, "mine") as folder:
            folder.metrics(round=1)
            folder.clients(1, {3: {"loss": 0.5}})
            folder.mark(RunMark("run", "course", "peer", 0))
            folder.report({"rounds": 1})
            Checkpoint().save(folder.path)
            made = modes()
        assert made.pop("mine") == 0o700
        assert set(made.values()) == {0o600}
        assert len(made) == 8
        for path in (folder.path, *folder.path.iterdir()):
            path.chmod(0o755 if path.is_dir() else 0o644)
        RunFolder.reopen(folder.path, rounds=1).close()
        assert modes() == {"mine": 0o700, **made}
    finally:
        os.umask(before)


def test_a_line_that_comes_after_the_end_is_dropped(tmp_path):
    with RunFolder(tmp_path, COURSE) as folder:
        folder.log("early")
    folder.log("late")
    assert (folder.path / "log.txt").read_text().endswith(" early\n")
