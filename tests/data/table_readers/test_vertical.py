"""The columns of each party, in a dealt table and in separate files."""

from pathlib import Path

import pytest
import torch

from p2pfl.data.dataset import Dataset
from p2pfl.data.specs import DataSpec
from p2pfl.data.table_readers.vertical import deal_columns, read_party
from p2pfl.errors import ConfigError

X = torch.arange(12.0).reshape(2, 6)
NAMES = ("age", "sex=f", "sex=m", "mean size", "mean weight", "income")
TABLE = Dataset("people", X, torch.tensor([0, 1]), ("no", "yes"), torch.arange(1), torch.arange(1, 2), features=NAMES)


def test_columns_are_dealt_evenly_and_whole() -> None:
    """`sex` is one column, but has two features."""
    guest, host = deal_columns(TABLE, {}, 2)
    assert (guest.features, host.features) == (NAMES[:4], NAMES[4:])
    assert guest.x.equal(X[:, :4]) and host.x.equal(X[:, 4:])


def test_only_seat_0_has_labels() -> None:
    guest, *hosts = deal_columns(TABLE, {}, 3)
    assert guest.y.equal(TABLE.y) and guest.classes == TABLE.classes
    assert all(not host.y.any() and not host.classes for host in hosts)
    assert all(part.train_indices.equal(TABLE.train_indices) for part in (guest, *hosts))


def test_columns_go_by_name_and_the_rest_to_seat_0() -> None:
    parts = deal_columns(TABLE, {"2": ("mean *",), "1": ("sex", "income")}, 3)
    assert [part.features for part in parts] == [("age",), ("sex=f", "sex=m", "income"), ("mean size", "mean weight")]


def test_a_table_without_names_has_numbers() -> None:
    pixels = Dataset("pixels", X.reshape(2, 1, 2, 3), TABLE.y, TABLE.classes, torch.arange(1), torch.arange(1, 2))
    assert deal_columns(pixels, {"1": ("0", "5")}, 2)[1].x.equal(X[:, [0, 5]])


@pytest.mark.parametrize(
    ("wanted", "parties", "words"),
    [
        ({"1": ("heights",)}, 2, "'heights' matches no column; there are age, sex, mean size"),
        ({"1": ("age",), "2": ("a*",)}, 3, "gives 'age' to seats 1 and 2; choose one"),
        ({"3": ("age",)}, 3, "names seat 3; the course has seats 0 to 2"),
        ({"1": ("age",)}, 3, "seat 2 gets none of the 5 columns"),
        ({}, 6, "seat 5 gets none of the 5 columns"),
    ],
)
def test_what_cannot_be_dealt(wanted: dict[str, tuple[str, ...]], parties: int, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        deal_columns(TABLE, wanted, parties)


BANK = "id,age,balance,defaults\n" + "".join(f"p{number},{20 + number},{number},{number % 2}\n" for number in range(10))
SHOP = "spent,id,visits,kind,defaults\n" + "".join(f"{number},p{number},1{number},x,9\n" for number in range(8, 2, -1))


def spec(folder: Path, **more: object) -> DataSpec:
    """The course's settings, which apply to all files, though these have different columns."""
    (folder / "0.csv").write_text(BANK, "utf-8")
    (folder / "1.csv").write_text(SHOP, "utf-8")
    source = str(folder / "{seat}.csv")
    given = {"label": "defaults", "group": "id", "drop": ("kind",), "categories": {"visits": ("13", "14")}, **more}
    return DataSpec(source, **given)  # type: ignore[arg-type]  # names are checked by the class


def test_each_reads_its_own_file_and_no_host_a_label(tmp_path: Path) -> None:
    guest = read_party(spec(tmp_path), 0, seed=1)
    assert guest.features == ("age", "balance") and guest.classes == ("0", "1")
    assert guest.group_names == tuple(f"p{number}" for number in range(10)) and len(guest.test_indices) == 2
    host = read_party(spec(tmp_path, categories={}), 1, seed=1)
    assert host.features == ("spent", "visits") and not host.classes and not host.y.any()
    assert host.groups is not None
    assert [host.group_names[number] for number in host.groups.tolist()] == ["p8", "p7", "p6", "p5", "p4", "p3"]


def test_a_person_has_one_row(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"data.group is 'spent', but .*0.csv has no such column"):
        read_party(spec(tmp_path, group="spent"), 0, seed=1)
    (tmp_path / "twice.csv").write_text(BANK + "p1,1,1,1\n", "utf-8")
    with pytest.raises(ConfigError, match=r"data.group is 'id'.*twice.csv has two rows with 'p1'"):
        read_party(DataSpec(str(tmp_path / "twice.csv"), label="defaults", group="id"), 0, seed=1)
