"""A draft shows its changes to a reader, and stores them only when it is saved."""

import pytest

from p2pfl.errors import JournalError
from p2pfl.formats.draft import Draft


def on_disk(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir()}


@pytest.fixture
def draft(tmp_path):
    (tmp_path / "old").write_bytes(b"1")
    (tmp_path / "kept").write_bytes(b"2")
    draft = Draft(tmp_path)
    draft.rename("old", "new")
    draft.write("added", b"3")
    return draft


def test_a_reader_sees_the_changes_and_the_folder_stays_as_it_is(draft):
    assert [draft.read(name) for name in ("new", "kept", "added")] == [b"1", b"2", b"3"]
    with pytest.raises(FileNotFoundError):
        draft.read("old")
    assert on_disk(draft.path) == {"old": b"1", "kept": b"2"}


def test_saving_stores_what_a_reader_has_seen(draft):
    draft.save()
    assert on_disk(draft.path) == {"new": b"1", "kept": b"2", "added": b"3"}


def test_a_change_that_cannot_be_stored_names_its_file(draft):
    draft.write("missing/file", b"")
    with pytest.raises(JournalError, match="missing/file"):
        draft.save()
