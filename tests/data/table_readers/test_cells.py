"""Tables saved by people and spreadsheets. Each gives the same numbers, or an error with its cause."""

import codecs
import gzip
from pathlib import Path

import polars as pl
import pytest

from p2pfl.data.specs import DataSpec
from p2pfl.data.table_readers.cells import read_grid
from p2pfl.data.table_readers.features import Table, read_csv
from p2pfl.errors import ConfigError

ROWS = "age,weight,town,label\n63,81.5,Zürich,ill\n41,70.25,Bern,well\n58,66.0,Bern,ill\n37,59.5,Zürich,well\n"
X = [[63, 81.5, 0, 1], [41, 70.25, 1, 0], [58, 66, 1, 0], [37, 59.5, 0, 1]]
GERMAN = ROWS.replace(",", ";").replace(".", ",")


def read(folder: Path, content: str | bytes, name: str = "people.csv", **options: object) -> Table:
    path = folder / name
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    return read_csv(path, DataSpec(source=str(path), **options))  # type: ignore[arg-type]  # names are checked by the class


@pytest.mark.slow
@pytest.mark.parametrize(
    ("content", "name"),
    [
        (ROWS, "a.csv"),
        (ROWS.replace("\n", "\r\n"), "a.csv"),
        (ROWS.replace("\n", "\r"), "a.csv"),
        (ROWS.encode("utf-8-sig"), "a.csv"),
        (ROWS.encode("utf-16"), "a.csv"),
        (ROWS.encode("utf-16-le"), "a.csv"),
        (ROWS.encode("utf-16-be"), "a.csv"),
        (ROWS.encode("cp1252"), "a.csv"),
        (ROWS.encode().replace("59.5,Zürich".encode(), "59.5,Zürich".encode("cp1252")), "a.csv"),
        (GERMAN, "a.csv"),
        ('"' + GERMAN.replace(";", '", "').replace("\n", '"\n "')[:-2], "a.csv"),
        (ROWS.replace(",Bern", ',  "Bern"'), "a.csv"),
        ("sep=;\r\n" + GERMAN.replace("\n", "\r\n"), "a.csv"),
        (GERMAN.replace(";", "\t"), "a.tsv"),
        (ROWS.replace(",", "|"), "a.txt"),
        (gzip.compress(ROWS.encode(), mtime=0), "a.csv.gz"),  # a time would change the test's name
        (ROWS.replace("\n", "\r") + "\n", "a.csv"),
        (ROWS.encode("utf-32"), "a.csv"),
        (ROWS.replace(",", " "), "a.txt"),
        (" " + ROWS.replace(",", "   ").replace("\n", " \n  ").rstrip(" "), "a.data"),
        (ROWS.replace("label\n", "label,\n"), "a.csv"),
        (ROWS.replace("town", "to\u200bwn").replace("ill", "ill\u200b"), "a.csv"),
        (ROWS.replace("63", '"=""63"""'), "a.csv"),
        ("People of 2024\n\n" + ROWS, "a.csv"),
        ("People of 2024,,,\n,,,\n" + ROWS + ",,,\n,,,\n\n", "a.csv"),
        (ROWS.replace("\n", ",,\n"), "a.csv"),
        (ROWS.replace("label", "Label") + "  \n", "a.csv"),
        (ROWS.replace("age", '"age"').replace("Bern", '"Bern"'), "a.csv"),
    ],
)
def test_a_table_is_the_same_however_it_is_saved(tmp_path: Path, content: str | bytes, name: str) -> None:
    found = read(tmp_path, content, name)
    assert found.features == ("age", "weight", "town=Bern", "town=Zürich")
    assert (found.x.tolist(), found.y.tolist(), found.classes) == (X, [0, 1, 0, 1], ("ill", "well"))


@pytest.mark.slow
def test_files_with_types(tmp_path: Path) -> None:
    frame = pl.read_csv(ROWS.encode())
    frame.write_parquet(tmp_path / "a.parquet")
    frame.write_ndjson(tmp_path / "a.jsonl")
    for name in ("a.parquet", "a.jsonl"):
        assert read_csv(tmp_path / name, DataSpec()).x.tolist() == X


def test_an_excel_file(tmp_path: Path) -> None:
    writer = pytest.importorskip("xlsxwriter")
    with writer.Workbook(tmp_path / "a.xlsx") as book:
        sheet = book.add_worksheet()
        sheet.write(0, 0, "People of 2024")
        for place, row in enumerate(pl.read_csv(ROWS.encode(), has_header=False, infer_schema=False).rows(), 2):
            for column, cell in enumerate(row):
                sheet.write(place, column, float(cell) if place > 2 and column < 2 else cell)
    assert read_csv(tmp_path / "a.xlsx", DataSpec()).x.tolist() == X


def test_the_sheet_with_the_wanted_columns_is_read(tmp_path: Path) -> None:
    writer = pytest.importorskip("xlsxwriter")
    cells = pl.read_csv(ROWS.encode(), has_header=False, infer_schema=False).rows()
    with writer.Workbook(tmp_path / "a.xlsx") as book:
        book.add_worksheet("empty")
        book.add_worksheet("about").write(0, 0, "People of 2024")
        for name in ("old", "data"):
            sheet = book.add_worksheet(name)
            for place, row in enumerate(cells if name == "data" else cells[:3]):
                sheet.write_row(place, 0, row)
        book.get_worksheet_by_name("data").activate()
        book.get_worksheet_by_name("old").hide()
    found = read_csv(tmp_path / "a.xlsx", DataSpec())
    assert found.x.tolist() == X
    assert found.notes == ("it has 4 sheets, of which 'data' is read",)
    with writer.Workbook(tmp_path / "b.xlsx") as book:
        book.add_worksheet()
    with pytest.raises(ConfigError, match=r"b.xlsx has no visible sheet with cells"):
        read_csv(tmp_path / "b.xlsx", DataSpec())


def test_rows_of_r_have_names(tmp_path: Path) -> None:
    found = read(tmp_path, '"age" "town" "label"\n"1" 63 "New York" "ill"\n"2" 41 "Bern" "well"\n', "a.txt", drop=("",))
    assert (found.features, found.x.tolist()) == (("age", "town=Bern", "town=New York"), [[63, 0, 1], [41, 1, 0]])


def test_a_header_inside_the_table_is_left_out(tmp_path: Path) -> None:
    found = read(tmp_path, ROWS + ROWS.replace("label", "Label"))
    assert found.x.tolist() == X + X
    assert found.notes == ("line 6 repeats the header, and is left out",)


def test_totals_are_no_example(tmp_path: Path) -> None:
    with pytest.raises(
        ConfigError, match=r"line 6, column 'town' is 'Total', which looks like a total; remove the line"
    ):
        read(tmp_path, ROWS + "199,277.25,Total,2\n")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "cp1252"])
@pytest.mark.parametrize("cell", ["b", "€", "«a» – “b”", "„Fuß“", "±½ µg/l"])
def test_a_short_file_keeps_its_characters(tmp_path: Path, cell: str, encoding: str) -> None:
    """Libraries that guess an encoding take several of these for Chinese in UTF-16."""
    path = tmp_path / "a.csv"
    path.write_bytes(f"x;y\n{cell};5\n".encode(encoding))
    assert read_grid(path).columns["x"].to_list() == [cell]


def test_one_zero_byte_does_not_make_it_utf_16(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="it has zero bytes, so it is not text"):
        read(tmp_path, ROWS.replace("63", "63\0"))


@pytest.mark.slow
def test_cells_of_parquet_files(tmp_path: Path) -> None:
    frame = pl.read_csv(ROWS.encode()).with_columns(
        stay=pl.duration(minutes=pl.col("age")), scores=pl.concat_list("age", "weight"), __index_level_0__="age"
    )
    frame.write_parquet(tmp_path / "a.parquet")
    found = read_csv(tmp_path / "a.parquet", DataSpec(drop=("scores",)))
    assert found.features == ("age", "weight", "town=Bern", "town=Zürich", "stay")
    assert found.x[:, -1].tolist() == [60 * row[0] for row in X]
    with pytest.raises(ConfigError, match=r"column 'scores' has List.* in its cells; .* or list it in data.drop"):
        read_csv(tmp_path / "a.parquet", DataSpec())


def test_a_file_without_names(tmp_path: Path) -> None:
    headless = ROWS.partition("\n")[2]
    found = read(tmp_path, headless)
    assert (found.x.tolist(), found.classes) == (X, ("ill", "well"))
    assert found.features[:2] == ("1", "2") and "column 4, the last, is the label" in found.notes
    assert read(tmp_path, headless, names=("a", "b", "c", "d"), label="d").features[:2] == ("a", "b")
    with pytest.raises(ConfigError, match=r"does not name its columns; set data.label to the number"):
        read(tmp_path, "1.5,2,0\n2.5,3,1\n")


@pytest.mark.parametrize(
    ("table", "words"),
    [
        ("a,label\n1,0\n2,1\n12O,1\n", "line 4, column 'a' is '12O', which is not a number"),
        ('a,b,label\n1,x,0\n2,y,1\n3,x,"1\n', "line 4 has a quotation mark that is not closed"),
        ('a,b,label\n1,"x,0\n2,y,1\n3,"z,1\n', "line 2 has a quotation mark that is not closed"),
        ("name,label\n" + "".join(f"p{row},{row % 2}\n" for row in range(12)), "'name' has 12 values in 12 rows"),
        ("a,label\n" + "".join(f"1,p{row}\n" for row in range(12)), "label 'label' has 12 classes in 12 rows"),
    ],
)
def test_mistakes_are_named(tmp_path: Path, table: str, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        read(tmp_path, table)


def test_one_name_has_one_spelling(tmp_path: Path) -> None:
    assert read(tmp_path, "a,label\n1,1\n2,0\n3,1.0\n").classes == ("0", "1")
    assert read(tmp_path, "a,label\n1,e\u0301\n2,\u00e9\n3,a\n").classes == ("a", "\u00e9")


def test_users_say_what_is_missing(tmp_path: Path) -> None:
    table = "drinks,label\nNone,1\nBeer,0\nx,1\n"
    with pytest.raises(ConfigError, match=r"is 'NULL', which counts as missing; .*data.missing_values"):
        read(tmp_path, table.replace("None", "NULL"))
    assert read(tmp_path, table, missing_values=("X",), missing="fill").features == ("drinks=Beer", "drinks=None")


def test_what_is_read_stays_the_same(tmp_path: Path) -> None:
    """The same values as in an earlier version, bit for bit."""
    table = 'a,b,k,label\n0.1,1e-3,"x ""y""",10\n-.5,+7,"p, q",9\n1e5,5.,6",10\n16777217,0.30000000000000004,z"y,9\n'
    found = read(tmp_path, table)
    numbers = [0x3DCCCCCD, 0x3A83126F, 0xBF000000, 0x40E00000, 0x47C35000, 0x40A00000, 0x4B800000, 0x3E99999A]
    assert found.x[:, :2].flatten().view("uint32").tolist() == numbers
    assert (found.y.tolist(), found.classes) == ([1, 0, 1, 0], ("9", "10"))
    assert found.features == ("a", "b", 'k=6"', "k=p, q", 'k=x "y"', 'k=z"y')


def test_a_mark_at_the_beginning_is_no_name(tmp_path: Path) -> None:
    assert read(tmp_path, codecs.BOM_UTF8 + b"a,label\n1,0\n2,1\n").features == ("a",)


def test_only_empty_cells_may_be_missing(tmp_path: Path) -> None:
    table = "drinks,label\nNone,1\nNA,0\n,1\n"
    found = read(tmp_path, table, missing_values=("",), missing="fill")
    assert (found.features, found.x.tolist()) == (("drinks=NA", "drinks=None"), [[0, 1], [1, 0], [0, 0]])


def test_a_listed_text_is_a_value(tmp_path: Path) -> None:
    table = "drinks,label\nNone,none\nBeer,-\n"
    found = read(tmp_path, table, labels=("-", "none"), categories={"drinks": ("None", "Beer")})
    assert (found.x.tolist(), found.y.tolist()) == ([[1, 0], [0, 1]], [1, 0])


def test_names_that_may_be_one_are_told(tmp_path: Path) -> None:
    found = read(tmp_path, ROWS.replace("58,66.0,Bern", "58,66.0,BERN"))
    assert found.notes == ("column 'town' has both 'BERN' and 'Bern'; write them alike if they mean the same",)
