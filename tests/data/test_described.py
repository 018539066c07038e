"""Descriptions of how a table was read."""

from pathlib import Path

from p2pfl.data.described import ColumnRead, alike_notes, reading_notes, summary
from p2pfl.data.specs import DataSpec
from p2pfl.data.table_readers.features import read_csv

ROWS = "age,weight,town,label\n63,81.5,Z,ill\n41,70.25,B,well\n58,66.0,B,ill\n37,59.5,Z,well\n,70,B,ill\n"


def test_how_columns_were_read_is_told(tmp_path: Path) -> None:
    path = tmp_path / "people.csv"
    path.write_text(ROWS, "utf-8")
    found = read_csv(path, DataSpec(str(path), missing="fill", drop=("town",)))
    told = [(column.name, column.kind, column.values, column.missing) for column in found.columns]
    assert told == [
        ("age", "number", ("37", "63"), 1), ("weight", "number", ("59.5", "81.5"), 0),
        ("town", "dropped", (), 0), ("label", "label", ("ill", "well"), 0),
    ]  # fmt: skip

    (line,) = summary(found.columns)
    assert "2 numbers, 1 dropped, label 'label' (ill, well), 1 missing cells" in line
    (warning,) = reading_notes(found.columns, found.notes, standardised=False)
    assert "column 'weight' is 59.5 to 81.5" in warning and "data.standardise" in warning
    assert reading_notes(found.columns, found.notes, standardised=True) == summary(()) == []


def test_an_odd_class_is_told() -> None:
    (note,) = alike_notes(ColumnRead("label", "label", ("0", "1", "about 1")))
    assert "has the class 'about 1' among numbers" in note
    assert not alike_notes(ColumnRead("label", "label", ("1", "2", "a", "b")))


def test_many_values_are_cut_short() -> None:
    assert ColumnRead("town", "categories", tuple("abcdef")).describe(4) == "a, b, c, d and 2 more"
