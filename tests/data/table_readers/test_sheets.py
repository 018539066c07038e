"""Durations and merged cells of Excel."""

import zipfile
from pathlib import Path

import pytest

from p2pfl.data.specs import DataSpec
from p2pfl.data.table_readers.features import read_csv

pytestmark = pytest.mark.slow
RELATIONS = "http://schemas.openxmlformats.org/officeDocument/2006/relationships"


def features(path: Path, rows: list[list[object]], merged: tuple[str, ...] = ()) -> list[list[float]]:
    """The table begins at C3. A float is in days, with the format mm:ss."""

    def cell(place: str, value: object) -> str:
        if isinstance(value, str):
            return f'<c r="{place}" t="inlineStr"><is><t>{value}</t></is></c>'
        return "" if value is None else f'<c r="{place}" s="{int(isinstance(value, float))}"><v>{value}</v></c>'

    lines = ("".join(cell(f"{'CDE'[at]}{n}", each) for at, each in enumerate(row)) for n, row in enumerate(rows, 3))
    data = "".join(f"<row>{line}</row>" for line in lines)
    ranges = "".join(f'<mergeCell ref="{each}"/>' for each in merged)
    link = f'<Relationships><Relationship Id="one" Type="{RELATIONS}/%s" Target="%s"/></Relationships>'
    with zipfile.ZipFile(path, "w") as book:
        book.writestr("_rels/.rels", link % ("officeDocument", "xl/workbook.xml"))
        book.writestr("xl/_rels/workbook.xml.rels", link % ("worksheet", "/xl/sheet.xml"))
        sheets = '<sheets><sheet name="data" r:id="one"/></sheets>'
        book.writestr("xl/workbook.xml", f'<workbook xmlns:r="{RELATIONS}">{sheets}</workbook>')
        formats = '<cellXfs><xf numFmtId="0"/><xf numFmtId="45"/></cellXfs>'
        book.writestr("xl/styles.xml", f"<styleSheet>{formats}</styleSheet>")
        sheet = f"<sheetData>{data}</sheetData><mergeCells>{ranges}</mergeCells>"
        book.writestr("xl/sheet.xml", f"<worksheet>{sheet}</worksheet>")
    return read_csv(path, DataSpec(source=str(path), missing="drop")).x.tolist()


def test_durations_are_seconds_and_dates_stay_days(tmp_path: Path) -> None:
    rows = [["lap", "day", "label"], [200.5 / 86400, 25570.0, "a"], [1.5, 25571.0, "b"]]
    assert features(tmp_path / "t.xlsx", rows) == [[200.5, 1], [129_600, 2]]


@pytest.mark.smoke
def test_a_merged_cell_fills_its_rows_and_no_others(tmp_path: Path) -> None:
    doses = [5, None, None, 7, None, None]
    rows = [["n", "dose", "label"], *([n, dose, "ab"[n % 2]] for n, dose in enumerate(doses))]
    found = features(tmp_path / "t.xlsx", rows, ("D4:D6", "D7:D8", "C1:C2", "XFD4:XFD1048576"))
    assert found == [[0, 5], [1, 5], [2, 5], [3, 7], [4, 7]]
