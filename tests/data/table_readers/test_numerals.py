"""Numbers in the many ways in which people write them, and other cells between them."""

from pathlib import Path

import pytest

from p2pfl.data.specs import DataSpec
from p2pfl.data.table_readers.features import Table, read_csv
from p2pfl.errors import ConfigError


def read(folder: Path, content: str | bytes, name: str = "people.csv", **options: object) -> Table:
    path = folder / name
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    return read_csv(path, DataSpec(source=str(path), **options))  # type: ignore[arg-type]  # names are checked by the class


@pytest.mark.slow
@pytest.mark.parametrize("cell", ["-", "n.a.", "#DIV/0!", "NaN", ""])
def test_an_odd_cell_is_missing_among_numbers(tmp_path: Path, cell: str) -> None:
    table = "a,label\n1,0\n2,1\n" + cell + ",1\n3,0\n"
    assert read(tmp_path, table, missing="fill").x[:, 0].tolist() == [1, 2, 2, 3]
    assert len(read(tmp_path, table, missing="drop").x) == 3
    with pytest.raises(ConfigError, match="line 4, column 'a' is"):
        read(tmp_path, table)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cells", "numbers"),
    [
        (["$950", "$1,250.50", "60"], [950, 1250.5, 60]),
        (["1.234,5", "7,25", "3"], [1234.5, 7.25, 3]),
        (["5 %", "6%"], [5, 6]),
        (["1 250", "3"], [1250, 3]),
        (["1 250,5", "12\u202f000,25"], [1250.5, 12000.25]),
        (["1\xa0250,500", "3,125"], [1250.5, 3.125]),
        (["1 250.500", "3.125"], [1250.5, 3.125]),
        (["−5", "1_000"], [-5, 1000]),
        (["12 kg", "7.5 kg"], [12, 7.5]),
        (["(1,250.50)", "$ (3)", "7"], [-1250.5, -3, 7]),
        (["12.50-", "3.00"], [-12.5, 3]),
        (["3,125E-01", "1,250E+00"], [0.3125, 1.25]),
        (["12,34,567", "1,250"], [1234567, 1250]),
    ],
)
def test_numbers_as_people_write_them(tmp_path: Path, cells: list[str], numbers: list[float]) -> None:
    rows = "".join(f'"{cell}",{place % 2}\n' for place, cell in enumerate(cells))
    assert read(tmp_path, "a,label\n" + rows).x[:, 0].tolist() == numbers


def test_a_comma_that_may_be_either_is_asked_about(tmp_path: Path) -> None:
    table = 'a,label\n950,0\n"1,250",1\n'
    with pytest.raises(ConfigError, match=r"line 3, column 'a' is '1,250', .*; set data.decimal"):
        read(tmp_path, table)
    assert [read(tmp_path, table, decimal=mark).x[1, 0] for mark in ".,"] == [1250, 1.25]
    other = 'a,b,label\n950,1.5,0\n"1,250",2.5,1\n'
    assert read(tmp_path, other).x[1, 0] == 1250
