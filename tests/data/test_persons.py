"""The rows of a person stay together, count once, and their id is no feature."""

from itertools import combinations
from pathlib import Path
from typing import Any

import numpy as np
import polars as pl
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.data.arrays.streams import Given
from p2pfl.data.dataset import Dataset, Shard
from p2pfl.data.expected_schema import kind_of
from p2pfl.data.held_out import RowUnits, held_out
from p2pfl.data.partition import partition, partition_test
from p2pfl.data.pooled import summand
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec, PartitionSpec
from p2pfl.data.withheld import unlisted_values
from p2pfl.errors import ConfigError
from tests.learn.kit import save_tokenizer

pytestmark = pytest.mark.slow
ROWS = range(200)
VISITS = {
    "patient": [f"P{7310500 + row % 40}" for row in ROWS],
    "number": [row % 40 for row in ROWS],  # tells the tests whose row it is
    "ward": ["ab"[row % 40 < 10] for row in ROWS],
    "label": [("ill", "well")[row % 7 % 2] for row in ROWS],
}


@pytest.fixture(autouse=True)
def _here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def read(columns: dict[str, Any] | None = None, **settings: Any) -> Dataset:
    pl.DataFrame(VISITS | (columns or {})).write_csv("visits.csv")
    return load_dataset(DataSpec(**{"source": "visits.csv", "person": "patient", **settings}))


def whose(shard: Shard) -> set[int]:
    return set(shard.dataset.x[shard.indices, 0].int().tolist())


def are_apart(*shards: Shard) -> bool:
    return not any(whose(one) & whose(other) for one, other in combinations(shards, 2))


@given(st.lists(st.integers(-(2**63), 2**63 - 1), min_size=2, unique=True), st.floats(0.01, 0.99), st.integers(0, 99))
def test_a_share_of_the_persons_is_held_out_and_stays_so_as_the_table_grows(keys, share, seed) -> None:
    persons = np.array(keys * 2)
    held = held_out(RowUnits("persons", persons), share, seed).reshape(2, -1)
    assert (held[0] == held[1]).all()
    assert held[0].sum() == np.clip(round(share * len(keys)), 1, len(keys) - 1)
    assert (held_out(RowUnits("persons", np.array(keys[1:])), share, seed) != held[0, 1:]).sum() <= 1


def test_seeds_hold_out_each_person_equally_often() -> None:
    persons = read().persons.numpy()[:40]
    shares = np.mean([held_out(RowUnits("persons", persons), 0.25, seed) for seed in range(1000)], 0)
    assert np.abs(shares - 0.25).max() < 0.06


@pytest.mark.parametrize(
    "settings", [{}, {"drop": ("patient",)}, {"categories": {"patient": ()}}, {"group": "patient"}, {"group": "ward"}]
)
def test_no_person_is_on_both_sides_and_no_id_in_the_description(settings: dict[str, Any]) -> None:
    dataset = read(**settings)
    rest, holdout = dataset.train.split(0.25, 0, by_class=True)
    assert [each.units for each in (rest, holdout, dataset.test)] == [24, 8, 8]
    assert are_apart(rest, holdout, dataset.test) and len(rest) + len(holdout) + len(dataset.test) == 200
    assert "7310" not in repr(kind_of(dataset)) and "patient" not in dataset.features
    assert settings.get("group") != "ward" or sum(number < 10 for number in whose(dataset.test)) == 2


def test_a_few_examples_of_each_class_are_tested_on_other_persons() -> None:
    dataset = read(train_per_class=5)
    assert len(dataset.train) == 10 and are_apart(dataset.train, dataset.test)


@pytest.mark.parametrize("scheme", ["iid", "dirichlet", "classes", "lognormal", "power"])
def test_schemes_deal_whole_persons(scheme: str) -> None:
    dataset, spec = read(), PartitionSpec(scheme)
    shards = partition(dataset, spec, 3, 0)
    tests = partition_test(dataset, spec, shards, 0)
    assert are_apart(*shards, *tests) and sum(map(len, (*shards, *tests))) == 200
    with pytest.raises(ConfigError, match=r"data\.person.*topology\.n"):
        partition(dataset, spec, 33, 0)


@pytest.mark.smoke
def test_a_function_must_not_part_the_rows_of_a_person() -> None:
    dataset, spec = read(), PartitionSpec("./mine.py:halves")
    low = (dataset.x[dataset.train_indices, 0] < 20).numpy()
    assert are_apart(*partition(dataset, spec, 2, 0, [np.flatnonzero(low), np.flatnonzero(~low)]))
    with pytest.raises(ConfigError, match=r"partition\.scheme.*data\.person"):
        partition(dataset, spec, 2, 0, np.array_split(np.arange(160), 2))


def test_values_and_cells_of_few_persons_stay_at_the_site() -> None:
    few = [row % 40 < 9 for row in ROWS]  # 45 rows
    columns = {
        "town": ["Aarau" if each else "Bern" for each in few],
        "dose": [2.5 if each else None for each in few],
        "label": ["leprous" if each else "well" for each in few],
    }
    for person, withheld in (("patient", {None: ["leprous"], "town": ["Aarau"]}), ("", {})):
        dataset = read(columns, person=person, drop=("patient",), missing="fill")
        assert unlisted_values(dataset, DataSpec(), lambda column, value, rows: rows >= 10) == withheld
        assert any(summand(dataset, kind_of(dataset), 10)["dose"]) == (not person)


def test_spellings_of_an_id_are_one_person_and_a_row_without_one_is_not_guessed() -> None:
    ids = [None, "NA", *(f"{row % 40}{('', '.0', ' ')[row % 3]}" for row in range(2, 199)), "X-1"]
    with pytest.raises(ConfigError, match=r"line 2, column 'patient'.*data\.missing"):
        read({"patient": ids})
    dataset = read({"patient": ids}, missing="fill")
    assert (len(dataset.x), dataset.train.units + dataset.test.units) == (198, 41)
    dropped = [(each.column, each.count) for each in dataset.record.changes if each.kind == "rows_dropped"]
    assert dropped == [("patient", 2)]


@pytest.mark.parametrize(
    "settings", [{"label": "patient"}, {"categories": {"patient": ("P7310500",)}}, {"source": "digits"}]
)
def test_ids_that_would_leave_or_do_not_exist_are_refused(settings: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=r"^data\.person is 'patient'"):
        read(**settings)


def test_frames_that_share_persons_get_a_note() -> None:
    frame, spec = pl.DataFrame(VISITS), DataSpec(person="patient")
    for column, notes in ((pl.Series(ROWS), 1), (frame["number"], 0)):
        dataset = load_dataset(spec, 0, Given((frame.filter(column < 30), frame.filter(column >= 30)), "data"))
        assert sum("30 persons are in both" in note for note in dataset.notes) == notes


@pytest.mark.parametrize("kind", ["classification", "language", "molecules"])
def test_texts_and_molecules_are_held_out_by_person(kind: str, tmp_path: Path) -> None:
    if kind == "molecules":
        dataset = read({"said": ["CCO", "no molecule", "CC", "CCC"] * 50}, smiles="said", missing="drop")
    else:
        text = {"text": "said", "tokenizer": str(save_tokenizer(tmp_path / "words")), "window": 3}
        dataset = read({"said": ["to be or not to be"] * 200}, task=kind, **text)
    persons, rows_each = (30, 5) if kind == "molecules" else (40, 10 if kind == "language" else 5)
    assert dataset.train.units + dataset.test.units == persons
    assert len(dataset.test) == rows_each * dataset.test.units == rows_each * persons // 5
