"""CSV files: the features made of each column, and an error for each mistake."""

from dataclasses import replace
from pathlib import Path

import pytest

from p2pfl.data.arrays.saved import Arrays
from p2pfl.data.specs import DataSpec
from p2pfl.data.table_readers.cells import column_names
from p2pfl.data.table_readers.features import Table, read_csv, read_recorded, repeated, texts_of
from p2pfl.errors import ConfigError

PATIENTS = """age,sex,hospital,pressure,label
63,m,Basel,145,sick
37,f,Basel,130,well
41,f,Zurich,,well
56,m,Zurich,120,sick
"""


def table(tmp_path: Path, text: str = PATIENTS, **options: object) -> Table:
    path = tmp_path / "patients.csv"
    path.write_text(text, "utf-8")
    return read_csv(path, DataSpec(source=str(path), **options))  # type: ignore[arg-type]  # names are checked by the class


def test_columns_become_numbers_or_one_hot(tmp_path: Path) -> None:
    found = table(tmp_path, group="hospital", missing="drop")
    assert found.features == ("age", "sex=f", "sex=m", "pressure")
    assert found.x.tolist() == [[63, 0, 1, 145], [37, 1, 0, 130], [56, 0, 1, 120]]
    assert (found.y.tolist(), found.classes) == ([0, 1, 0], ("sick", "well"))
    assert found.groups is not None
    assert (found.groups.tolist(), found.group_names) == ([0, 0, 1], ("Basel", "Zurich"))


def test_missing_cells_are_filled_when_asked_for(tmp_path: Path) -> None:
    found = table(tmp_path, PATIENTS.replace("41,f", "41,?"), missing="fill", group="hospital")
    assert found.x[2].tolist() == [41, 0, 0, pytest.approx((145 + 130 + 120) / 3)]


def test_a_number_may_stand_for_a_missing_value(tmp_path: Path) -> None:
    text = "age,label\n63,0\n-99,1\n-99.0,0\n37,1\n"
    found = table(tmp_path, text, missing="fill", missing_values=("-99",))
    assert found.x[:, 0].tolist() == [63, 50, 50, 37]
    assert table(tmp_path, text.replace(",1", ",-99"), missing="drop", missing_values=("-99",)).classes == ("0",)


def test_a_label_with_a_decimal_comma_is_no_class(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="line 2, column 'label' is 0,5, which does not look like a class"):
        table(tmp_path, "a;label\n1;0,5\n2;1,5\n")


def test_what_may_be_meant_otherwise_is_told(tmp_path: Path) -> None:
    assert "'weight' is read without its unit, 'kg'" in " ".join(
        table(tmp_path, "weight,label\n5 kg,0\n7 kg,1\n").notes
    )
    assert "label 'label' is '1' in all rows" in " ".join(table(tmp_path, "a,label\n5,1\n7,1\n").notes)
    sales = "sales;label\n1.250;0\n2.375;1\n"
    assert "'sales' has '1.250', whose point is read as decimal" in " ".join(table(tmp_path, sales).notes)
    assert table(tmp_path, sales, decimal=",").x.tolist() == [[1250], [2375]]


def test_regression_drops_and_number_classes(tmp_path: Path) -> None:
    found = table(tmp_path, task="regression", label="age", drop=("pressure", "hospital", "label"))
    assert (found.y.tolist(), found.classes, found.features) == ([63, 37, 41, 56], (), ("sex=f", "sex=m"))
    found = table(tmp_path, "a,label\n1,10\n2,9\n3,10\n")
    assert found.classes == ("9", "10")
    found = table(tmp_path, "stars,label\n1,2\n2,2.5\n", labels=("2", "2.5"))
    assert found.y.tolist() == [0, 1]


def read_texts(path: Path, spec: DataSpec) -> Arrays:
    return texts_of(read_recorded(path, spec)[0], spec)


@pytest.mark.slow
def test_texts_with_their_labels_and_groups(tmp_path: Path) -> None:
    path = tmp_path / "notes.csv"
    path.write_text('note,ward,label,more\n"coughs, a lot",b,ill,\nsings,a,well,1\n,a,ill,2\n', "utf-8")
    spec = DataSpec(str(path), text="note", tokenizer="any", group="ward", missing="drop")
    found = read_texts(path, spec)
    assert {name: values.tolist() for name, values in found.members.items()} == {
        "x": ["coughs, a lot", "sings"], "y": [0, 1], "groups": ["b", "a"]
    }  # fmt: skip
    assert found.classes == ("ill", "well")
    assert read_texts(path, replace(spec, missing="fill")).members["x"].tolist()[2] == ""
    assert "y" not in read_texts(path, replace(spec, task="language", label="none such")).members
    with pytest.raises(ConfigError, match="line 4, column 'note' is empty"):
        read_texts(path, replace(spec, missing="refuse"))
    with pytest.raises(ConfigError, match=r"data.text is 'notes', but .* has no such column"):
        read_texts(path, replace(spec, text="notes"))


def test_hosts_with_different_files_agree_by_listing_values(tmp_path: Path) -> None:
    options = {"labels": ("well", "sick"), "categories": {"sex": ("m", "f", "x"), "age": ("37", "63")}}
    found = table(tmp_path, "age,sex,label\n63,f,sick\n", **options)
    assert (found.x.tolist(), found.y.tolist()) == ([[0, 1, 0, 1, 0]], [1])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "options", "words"),
    [
        (PATIENTS, {}, r"patients.csv, line 4, column 'pressure' is empty; fill the cell, or set data.missing"),
        (PATIENTS, {"label": "lable"}, "data.label is 'lable', but .* has no such column; it has age, sex"),
        (PATIENTS, {"group": "clinic"}, "data.group is 'clinic'"),
        (PATIENTS, {"drop": ("clinic",)}, "data.drop is 'clinic'"),
        (PATIENTS, {"categories": {"clinic": ("a",)}}, "data.categories is 'clinic'"),
        ("a,label\n1,x\n2\n", {}, "line 3 has 1 cells where the header has 2"),
        ("a,label\n1,x\ninf,y\n", {}, "line 3, column 'a' is inf; give a finite number"),
        ("a,label\n1,x\n2,\n", {}, "line 3, column 'label' is empty"),
        (
            "a,label\n1,x\n2,z\n",
            {"labels": ("x", "y")},
            "line 3, column 'label' is 'z', which data.labels does not list",
        ),
        ("a,label\nu,x\n", {"task": "regression"}, "label 'label' is not numeric; set data.task to classification"),
        (
            "a,label\n1,2\n2,2.5\n",
            {},
            "line 3, column 'label' is 2.5, which does not look like a class; set data.task to",
        ),
        ("label\nx\n", {}, "no feature columns"),
        ("a,label\n", {}, "no rows to learn from"),
        ("a,label\n,x\n", {"missing": "drop"}, "no rows to learn from"),
        ("a,b,label\n1,,x\n2,,y\n", {"missing": "fill"}, "column 'b' is completely empty; list it in data.drop"),
        ("", {}, "is empty; it needs a line of names"),
        ("a,a,label\n1,2,x\n", {}, "has two columns 'a'; rename one"),
    ],
)
def test_mistakes_name_line_and_column(tmp_path: Path, text: str, options: dict[str, object], words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        table(tmp_path, text, **options)


def test_a_file_that_is_no_text(tmp_path: Path) -> None:
    path = tmp_path / "patients.csv"
    path.write_bytes(b"a,label\n\x81\xfe,1\n")
    with pytest.raises(ConfigError, match=r"cannot be read as a table .it is neither UTF-8 nor Windows-1252"):
        read_csv(path, DataSpec())


def test_a_file_is_looked_into_before_it_is_read(tmp_path: Path) -> None:
    path = tmp_path / "patients.csv"
    path.write_text(PATIENTS, "utf-8")
    assert column_names(path) == ("age", "sex", "hospital", "pressure", "label")
    assert [repeated(path, name) for name in ("age", "hospital", "label", "clinic")] == [None, "Basel", "well", None]
    with pytest.raises(ConfigError, match="cannot be read as a table"):
        column_names(tmp_path)


def test_a_value_that_is_not_listed_counts_as_other_and_a_row_needs_its_label(tmp_path: Path) -> None:
    found = table(tmp_path, "a,label\nU,x\nw,y\nu,\n", categories={"a": ("u",)}, missing="fill")
    assert found.x.tolist() == [[1], [0]] and any("'w'" in note for note in found.notes)
