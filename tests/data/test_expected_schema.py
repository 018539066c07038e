"""Data of several hosts get the same columns and class numbers, matched by name."""

from pathlib import Path

import numpy as np
import pytest
import torch

from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError

ROWS = [(age, age % 7, "ill" if age % 3 else "healthy") for age in range(20, 60)]


def read(folder: Path, header: str, rows: list[str], **spec: object):
    (folder / "data.csv").write_text("\n".join((header, *rows)))
    return load_dataset(DataSpec(str(folder / "data.csv"), **spec))


@pytest.fixture
def first(tmp_path: Path):
    return read(tmp_path, "age,iron,label", [f"{age},{iron},{label}" for age, iron, label in ROWS])


def test_columns_are_matched_by_name(tmp_path: Path, first) -> None:
    other = read(tmp_path, "iron,age,label", [f"{iron},{age},{label}" for age, iron, label in ROWS])
    assert not torch.equal(other.x, first.x)
    assert torch.equal(ExpectedSchema.of(first, "seat 1").fit(other, "seat 2").x, first.x)


def test_a_column_that_is_missing_is_named(tmp_path: Path, first) -> None:
    other = read(tmp_path, "age,zinc,label", [f"{age},{iron},{label}" for age, iron, label in ROWS])
    with pytest.raises(ConfigError, match=r"seat 2 lacks the column 'iron'.*--column iron=zinc"):
        ExpectedSchema.of(first, "seat 1").fit(other, "seat 2")


def test_a_host_without_one_class_numbers_the_others_as_all_do(tmp_path: Path, first) -> None:
    ill = [f"{age},{iron},{label}" for age, iron, label in ROWS if label == "ill"]
    other = read(tmp_path, "age,iron,label", ill)
    assert other.classes == ("ill",) and not other.y.any()
    fitted = ExpectedSchema.of(first, "seat 1").fit(other, "seat 2")
    assert fitted.classes == ("healthy", "ill") and fitted.y.all()


def test_other_classes_are_refused_with_both_lists_and_the_setting(tmp_path: Path, first) -> None:
    other = read(tmp_path, "age,iron,label", [f"{age},{iron},{label}?" for age, iron, label in ROWS])
    with pytest.raises(ConfigError, match=r"'ill\?', but seat 1 has only 'healthy', 'ill'; .*data.labels") as found:
        ExpectedSchema.of(first, "seat 1").fit(other, "seat 2")
    assert '["healthy", "healthy?", "ill", "ill?"]' in str(found.value)


@pytest.mark.parametrize("kind", ["csv", "npz"])
def test_labels_give_the_order_of_classes_in_every_source(tmp_path: Path, kind: str) -> None:
    spec = {"labels": ("ill", "healthy", "unknown")}
    if kind == "csv":
        found = read(tmp_path, "age,iron,label", [f"{age},{iron},{label}" for age, iron, label in ROWS], **spec)
    else:
        x = np.array([row[:2] for row in ROWS], np.float32)
        np.savez(tmp_path / "data.npz", x=x, y=np.array([row[2] for row in ROWS]))
        found = load_dataset(DataSpec(str(tmp_path / "data.npz"), **spec))
    assert found.classes == spec["labels"]
    assert [found.classes[number] for number in found.y] == [row[2] for row in ROWS]


def test_a_class_that_is_not_among_the_labels_is_named(tmp_path: Path) -> None:
    np.savez(tmp_path / "data.npz", x=np.zeros((4, 2), np.float32), y=np.array(["a", "b", "a", "b"]))
    with pytest.raises(ConfigError, match=r"data.labels is 'a', but data has the class 'b'"):
        load_dataset(DataSpec(str(tmp_path / "data.npz"), labels=("a",)))


@pytest.mark.slow
@pytest.mark.parametrize(("label", "refused"), [("ill", False), ("Ill", False), ("sick", True)])
def test_a_simulation_compares_the_files_of_its_nodes_as_hosts_do(tmp_path: Path, label: str, refused: bool) -> None:
    for seat in range(3):
        header, name = ("iron,age,label", label) if seat == 2 else ("age,iron,label", "ill")
        cells = [{"age": age, "iron": iron, "label": name if kind == "ill" else kind} for age, iron, kind in ROWS]
        lines = [",".join(str(row[column]) for column in header.split(",")) for row in cells]
        (tmp_path / f"s{seat}.csv").write_text("\n".join((header, *lines)))
    tables = {"topology": {"n": 3}, "data": {"source": f"{tmp_path}/s{{seat}}.csv"}, "partition": {"scheme": "own"}}
    tables["data"]["prepare"] = "alone" if refused else "together"  # sites that prepare together unite their classes
    config = from_mapping({"course": {"name": "fedavg"}, **tables})
    if refused:
        with pytest.raises(ConfigError, match="seat 2 has the classes 'sick', but seat 0 has only 'healthy', 'ill'"):
            prepare(config)
    else:
        shards = prepare(config).shards
        assert torch.equal(shards[1].dataset.x, shards[2].dataset.x)
