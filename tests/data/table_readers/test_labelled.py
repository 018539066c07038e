"""Files of Stata, SPSS and SAS are read like the CSV file with their labels."""

import datetime
import gzip
import sys
from pathlib import Path

import pandas as pd
import pyreadstat
import pytest

from p2pfl.cli.main import main
from p2pfl.course.config import load_config
from p2pfl.data.specs import DataSpec
from p2pfl.data.table_readers.features import Table, read_csv
from p2pfl.errors import ConfigError, MissingPackage

pytestmark = pytest.mark.slow
LABELS = {"pain": {1: "None", 2: "Severe"}, "score": {1: "poor"}, "label": {0: "well", 1: "ill"}}


def write(path: Path, repeats: int = 1) -> Path:
    """The third row has a declared missing value of pain."""
    gap = "a" if path.suffix == ".dta" else 9
    days = [datetime.date(1970, 1, day) for day in (2, 3, 4, 5)]
    frame = pd.DataFrame({"pain": [1, 2, gap, 1], "score": [1, 5, 7, 2], "day": days, "label": [0, 1, 1, 0]})
    frame, labels = pd.concat([frame] * repeats), LABELS | {"pain": LABELS["pain"] | {gap: "refused"}}
    if path.suffix == ".dta":
        pyreadstat.write_dta(frame, path, variable_value_labels=labels, missing_user_values={"pain": [gap]})
    else:
        pyreadstat.write_sav(frame, path, variable_value_labels=labels, missing_ranges={"pain": [gap]})
    return path


def read(path: Path) -> Table:
    return read_csv(path, DataSpec(source=str(path), missing="drop"))


@pytest.mark.parametrize("name", ["t.dta", "t.sav"])
def test_labels_replace_codes_and_declared_values_are_missing(name: str, tmp_path: Path) -> None:
    found = read(write(tmp_path / name))
    assert found.features == ("pain=None", "pain=Severe", "score", "day")
    assert found.x.tolist() == [[1, 0, 1, 1], [0, 1, 5, 2], [1, 0, 2, 4]]
    assert [found.classes[each] for each in found.y] == ["well", "ill", "well"]
    changes = [(each.kind, each.column, each.count) for each in found.record.changes]
    assert changes == [("read_as_missing", "pain", 1), ("rows_dropped", "pain", 1)]
    assert ["'score'" in note and "'poor'" in note for note in found.notes] == [True]


def test_a_packed_transport_file_of_sas(tmp_path: Path) -> None:
    frame = pd.DataFrame({"age": [30.5, None, 50], "label": ["a", "b", "b"]})
    pyreadstat.write_xport(frame, tmp_path / "t.xpt")
    (path := tmp_path / "t.xpt.gz").write_bytes(gzip.compress((tmp_path / "t.xpt").read_bytes()))
    assert read(path).x.tolist() == [[30.5], [50]]


def test_init_keeps_the_order_of_two_codes(tmp_path: Path) -> None:
    assert main(["init", str(tmp_path), "--data", str(write(tmp_path / "t.sav", 20))]) == 0
    assert load_config(tmp_path / "course.toml").data.labels == ("well", "ill")


def test_the_event_is_the_class_with_the_higher_code(tmp_path: Path) -> None:
    assert main(["init", str(tmp_path), "--data", str(write(tmp_path / "t.sav", 20)), "--algorithm", "glm"]) == 0
    assert load_config(tmp_path / "course.toml").course.event == "ill"


def test_a_damaged_file_and_a_missing_package_are_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = write(tmp_path / "t.sav")
    path.write_bytes(path.read_bytes()[:200])
    with pytest.raises(ConfigError, match=r"t\.sav cannot be read"):
        read(path)
    monkeypatch.setitem(sys.modules, "pyreadstat", None)
    with pytest.raises(MissingPackage, match=r"t\.sav.*pip install.*pyreadstat"):
        read(path)
