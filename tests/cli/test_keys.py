"""`p2pfl key` and `p2pfl id`."""

import stat
from pathlib import Path

import pytest

from p2pfl.cli.main import main
from p2pfl.crypto.identity import Identity, NetworkKey
from p2pfl.host.link_options import own_identity

Capture = pytest.CaptureFixture[str]


def test_a_key_is_made_for_the_owner_alone(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "network.key"
    assert main(["key", str(file)]) == 0
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    NetworkKey.load(file)
    assert file.read_text().strip() not in capsys.readouterr().out


def test_a_key_is_not_overwritten(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "network.key"
    assert main(["key", str(file)]) == 0
    before = file.read_bytes()
    assert main(["key", str(file)]) == 2
    assert "exists already" in capsys.readouterr().err
    assert file.read_bytes() == before


def test_an_id_stays_the_same(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "deep" / "identity.key"
    assert main(["id", str(file)]) == 0
    first = capsys.readouterr().out
    assert main(["id", str(file)]) == 0
    assert capsys.readouterr().out == first == f"{Identity.load(file).peer_id}\n"


@pytest.mark.parametrize(
    ("words", "variable", "file"),
    [
        ([], "other", ".p2pfl/identity.key"),
        (["train.py"], "", "state/identity.key"),
        (["train.py"], "other", "other/identity.key"),
        (["train.py", "--folder", "star"], "other", "star/identity.key"),
        (["--folder", "star"], "", "star/identity.key"),
    ],
)
def test_the_id_of_a_script_is_that_of_its_folder(
    words: list[str], variable: str, file: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("P2PFL_FOLDER", variable)
    assert main(["id", *words]) == 0
    assert capsys.readouterr().out == f"{Identity.load(file).peer_id}\n"
    assert [*Path().rglob("*.*y")] == [Path(file)]


def test_a_key_file_and_a_folder_exclude_each_other(tmp_path: Path, capsys: Capture) -> None:
    assert main(["id", str(tmp_path / "own.key"), "--folder", str(tmp_path)]) == 2
    assert "--folder" in capsys.readouterr().err


def test_a_renewed_key_is_signed_by_the_one_before(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "identity.key"
    before = Identity.load_or_create(file)
    assert main(["id", str(file), "--renew"]) == 0
    after = Identity.load(file)
    assert capsys.readouterr().out == f"{after.peer_id}\n"
    assert after.succession is not None
    assert after.succession.old_key == before.public_key != after.public_key
    _, held = own_identity(file)
    with held:
        assert main(["id", str(file)]) == 0
        assert main(["id", str(file), "--renew"]) == 2
    assert "is in use by a running node" in capsys.readouterr().err


def test_a_key_file_that_others_can_read_is_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "identity.key"
    assert main(["id", str(file)]) == 0
    file.chmod(0o640)
    assert main(["id", str(file)]) == 2
    assert "chmod 600" in capsys.readouterr().err
