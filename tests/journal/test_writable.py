"""A folder that cannot be written is refused when it is opened, also if it has all its files."""

import errno
import os
from pathlib import Path

import pytest

from p2pfl import run_virtual
from p2pfl.course.hosting.joining.resume import StoredRun, resume_run
from p2pfl.course.runs.run_folder import RunFolder, RunMark, unfinished
from p2pfl.errors import ConfigError, JournalError
from p2pfl.journal import writable
from p2pfl.studies.jobs.store import JobStore
from tests.peer_protocol.members import Hosts

COURSE = {"course": {"name": "fedavg", "rounds": 3}}


def refuse_content(monkeypatch, number):
    def write(path, content):
        path.touch()
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(writable, "write_owned", write)


def contents(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


async def add_one(group, number):
    return await group.sum(1)


@pytest.mark.slow
@pytest.mark.parametrize("run", ["", "named"])
@pytest.mark.parametrize("fault", [errno.EROFS, errno.ENOSPC, "kept-vote.twin.safetensors", "sent.jsonl"])
def test_a_member_is_refused_before_it_votes(tmp_path, monkeypatch, fault, run):
    async def twice():
        hosts = Hosts(1, tmp_path, masked=False, run=run)
        assert await hosts.run(add_one) == [1]
        before = contents(tmp_path)
        if isinstance(fault, str):
            monkeypatch.setattr(os, "access", lambda path, mode: Path(path).name != fault)
        else:
            refuse_content(monkeypatch, fault)
        (error,) = await hosts.run(add_one)
        assert isinstance(error, ConfigError) and str(error).startswith(f"folder: {tmp_path}")
        assert contents(tmp_path) == before

    run_virtual(twice())


@pytest.mark.parametrize(("number", "kind"), [(errno.EROFS, ConfigError), (errno.ENOSPC, JournalError)])
def test_a_course_is_neither_begun_nor_resumed(tmp_path, monkeypatch, number, kind):
    RunFolder(tmp_path, COURSE, "old").close()
    refuse_content(monkeypatch, number)
    with pytest.raises(kind, match=os.strerror(number)):
        RunFolder.reopen(tmp_path / "old", 0)
    with pytest.raises(kind, match=os.strerror(number)):
        resume_run(None, StoredRun(tmp_path / "old", RunMark("run", "course", "peer", 0)))
    assert not (tmp_path / "old/journal.sqlite").exists()
    with pytest.raises(kind, match=os.strerror(number)):
        RunFolder(tmp_path, COURSE, "new")


def test_a_standing_site_does_not_start(tmp_path, monkeypatch):
    JobStore(tmp_path, "node")
    refuse_content(monkeypatch, errno.EROFS)
    with pytest.raises(JournalError, match=os.strerror(errno.EROFS)):
        JobStore(tmp_path, "node")


def test_a_read_only_run_is_not_passed_over_for_a_new_one(tmp_path, monkeypatch):
    with RunFolder(tmp_path, COURSE, "old") as folder:
        folder.mark(RunMark("run", "course", "peer", 0))
    real = Path.open

    def read_only(path, mode="r", *more, **named):
        if mode not in ("r", "rb"):
            raise OSError(errno.EROFS, os.strerror(errno.EROFS))
        return real(path, mode, *more, **named)

    monkeypatch.setattr(Path, "open", read_only)
    assert unfinished(tmp_path, "peer")[0] == folder.path
