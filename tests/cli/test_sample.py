"""`p2pfl sample` writes a table that a course can learn from."""

from pathlib import Path

import pytest

from p2pfl.cli.main import main


def test_the_table_can_be_learnt(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["sample", "patients.csv", "--seed", "1"]) == main(["sample", "same.csv", "--seed", "1"]) == 0
    assert main(["sample", "others.csv"]) == 0
    table = Path("patients.csv").read_text()
    assert table == Path("same.csv").read_text() != Path("others.csv").read_text()
    rows = [line.split(",") for line in table.splitlines()]
    assert rows[0] == ["age", "pressure", "smoker", "diagnosis"] and len(rows) == 301
    ill = sum(row[-1] == "ill" for row in rows)
    assert 75 < ill < 225


def test_no_table_is_overwritten(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("patients.csv").write_text("mine")
    assert main(["sample", "patients.csv"]) == 2
    assert "patients.csv exists already" in capsys.readouterr().err
    assert Path("patients.csv").read_text() == "mine"
    assert main(["sample", "none/patients.csv"]) == main(["sample", "a.csv", "--rows", "0"]) == 2
