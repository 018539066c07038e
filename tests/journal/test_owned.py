import asyncio
import os
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest

from p2pfl.journal.disk import Folder
from p2pfl.journal.ledger import Ledger
from p2pfl.journal.owned import close_to_others, create_owned, make_owned_folder, open_owned, write_owned


@pytest.fixture(params=[0o000, 0o022, 0o077], autouse=True)
def umask(request: pytest.FixtureRequest) -> Iterator[int]:
    before = os.umask(request.param)
    yield request.param
    os.umask(before)


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_files_are_never_readable_by_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Path, "chmod", lambda *_: pytest.fail("it must not be readable even for a moment"))
    make_owned_folder(tmp_path / "runs" / "mine")
    write_owned(tmp_path / "a", b"content")
    create_owned(tmp_path / "b")
    with open_owned(tmp_path / "c", "ab", 0) as file:
        file.write(b"line")
    assert [mode(tmp_path / name) for name in ("runs", "runs/mine", "a", "b", "c")] == [0o700] * 2 + [0o600] * 3
    assert [(tmp_path / name).read_bytes() for name in "abc"] == [b"content", b"", b"line"]


def test_the_files_of_a_journal_are_its_owners(tmp_path: Path) -> None:
    asyncio.run(Folder(tmp_path).write("kept-owed.safetensors", b"an update"))
    with Ledger(tmp_path)._connect() as database:
        database.execute("insert into rounds values (1, null, null, null, 0)")
        files = {path.name: mode(path) for path in tmp_path.iterdir()}
    database.close()
    names = ("kept-owed.safetensors", "journal.sqlite", "journal.sqlite-wal", "journal.sqlite-shm")
    assert files == dict.fromkeys(names, 0o600)


def test_what_was_readable_is_closed_when_it_is_written_again(tmp_path: Path) -> None:
    old, script, folder = tmp_path / "old", tmp_path / "script", tmp_path / "within"
    old.write_bytes(b"content")
    script.touch()
    folder.mkdir()
    (tmp_path / "link").symlink_to(folder)
    for path, rights in ((old, 0o644), (script, 0o755), (folder, 0o755), (tmp_path, 0o755)):
        path.chmod(rights)
    close_to_others(tmp_path)
    assert [mode(path) for path in (tmp_path, old, script, folder)] == [0o700, 0o600, 0o700, 0o755]
    old.chmod(0o644)
    create_owned(old)
    assert (mode(old), old.read_bytes()) == (0o600, b"content")


def test_a_file_may_be_renamed_while_its_folder_is_closed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def rename_and_deny(path: Path) -> bool:
        if path.suffix == ".part":
            path.rename(path.with_suffix(""))
        return False

    (tmp_path / "report.json.part").touch(0o600)
    (tmp_path / "events").touch()
    (tmp_path / "events").chmod(0o644)
    monkeypatch.setattr(Path, "is_symlink", rename_and_deny)
    close_to_others(tmp_path)
    assert {path.name: mode(path) for path in tmp_path.iterdir()} == {"report.json": 0o600, "events": 0o600}


def test_a_folder_of_somebody_else_is_told_of(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def refuse(path: Path, rights: int) -> None:
        raise PermissionError

    tmp_path.chmod(0o755)
    monkeypatch.setattr(Path, "chmod", refuse)
    close_to_others(tmp_path)
    assert f"other users can read {tmp_path}" in caplog.text
