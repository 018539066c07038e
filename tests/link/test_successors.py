"""One successor for each key, remembered for good and by all who share the folder."""

from pathlib import Path

import pytest

from p2pfl.crypto.identity import Identity, Succession
from p2pfl.errors import UntrustedPeer
from p2pfl.link.successors import Successors

ALICE, BOB, CAROL = (Identity.from_seed(letter * 32) for letter in (b"a", b"b", b"c"))


@pytest.fixture(params=["memory", "folder"])
def successors(request: pytest.FixtureRequest, tmp_path: Path) -> Successors:
    return Successors(tmp_path / "deep" / "successors" if request.param == "folder" else None)


def test_a_key_has_one_successor(successors: Successors) -> None:
    successors.check(ALICE.peer_id)
    assert successors.accept(ALICE.succeeded_by(BOB))
    assert not successors.accept(ALICE.succeeded_by(BOB))
    with pytest.raises(UntrustedPeer, match=f"but {BOB.peer_id} did so before"):
        successors.accept(ALICE.succeeded_by(CAROL))
    with pytest.raises(UntrustedPeer, match=f"has renewed its key, and its new id is {BOB.peer_id}"):
        successors.check(ALICE.peer_id)
    successors.check(BOB.peer_id)
    assert successors.all() == {ALICE.peer_id: BOB.peer_id}


def test_only_the_old_key_can_name_it(successors: Successors) -> None:
    with pytest.raises(UntrustedPeer, match="did not sign"):
        successors.accept(Succession(ALICE.public_key, BOB.public_key, bytes(64)))
    assert successors.all() == {}


def test_other_processes_know_it_too(tmp_path: Path) -> None:
    first, second = Successors(tmp_path / "s"), Successors(tmp_path / "s")
    assert second.all() == {}
    first.accept(ALICE.succeeded_by(BOB))
    with pytest.raises(UntrustedPeer):
        second.check(ALICE.peer_id)
    with pytest.raises(UntrustedPeer, match="did so before"):
        second.accept(ALICE.succeeded_by(CAROL))
    assert not Successors(tmp_path / "s").accept(ALICE.succeeded_by(BOB))


def test_of_two_processes_at_once_the_faster_decides(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = Successors(tmp_path / "s"), Successors(tmp_path / "s")
    read = second._read
    monkeypatch.setattr(second, "_read", lambda folder: None)  # it has looked before the first one wrote
    first.accept(ALICE.succeeded_by(BOB))
    save = second._save

    def late(old: str, new: str) -> None:
        monkeypatch.setattr(second, "_read", read)
        save(old, new)

    monkeypatch.setattr(second, "_save", late)
    with pytest.raises(UntrustedPeer, match="did so before"):
        second.accept(ALICE.succeeded_by(CAROL))


def test_the_user_can_undo_it(tmp_path: Path) -> None:
    successors = Successors(tmp_path / "s")
    successors.accept(ALICE.succeeded_by(BOB))
    with pytest.raises(UntrustedPeer) as caught:
        successors.check(ALICE.peer_id)
    file = tmp_path / "s" / ALICE.peer_id
    assert f"remove {file} to trust the old key again" in str(caught.value)
    file.unlink()
    successors.check(ALICE.peer_id)


def test_what_cannot_be_remembered_is_not_accepted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "s").write_text("a file in place of the folder")
    with pytest.raises(UntrustedPeer, match=r"cannot be read \(Not a directory\)"):
        Successors(tmp_path / "s" / "deeper").accept(ALICE.succeeded_by(BOB))
    monkeypatch.setattr("os.fsync", _full)
    with pytest.raises(UntrustedPeer, match=r"cannot be saved: .*No space left on device"):
        Successors(tmp_path / "successors").accept(ALICE.succeeded_by(BOB))


def _full(_: int) -> None:
    raise OSError(28, "No space left on device")
