"""The parts of rows that a run has used before."""

from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch

from p2pfl.data.dataset import Dataset
from p2pfl.data.row_history import RowUse, UsedRows
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec
from p2pfl.data.splitting.former_rows import with_former_parts


class Run:
    """Reads one table after the other."""

    def __init__(self, folder: Path, header: str, **settings: Any) -> None:
        self.file = folder / "rows.csv"
        self.header = header
        self.spec = DataSpec(source=str(self.file), label="y", **settings)
        self.used = UsedRows.empty()

    def read(self, rows: list[str], features: tuple[str, ...] = ()) -> Dataset:
        self.file.write_text("\n".join([self.header, *rows]) + "\n")
        dataset = with_former_parts(load_dataset(self.spec), self.used, features)
        uses = np.full(len(rows), RowUse.TRAINING, np.uint8)
        uses[dataset.test_indices.numpy()] = RowUse.TEST
        self.used = self.used.followed_by(dataset.history.keys, uses)
        return dataset


def held_rows(dataset: Dataset, rows: list[str]) -> Counter[str]:
    return Counter(rows[place] for place in dataset.test_indices.tolist())


def test_new_rows_of_a_person_go_where_the_former_ones_are(tmp_path: Path) -> None:
    run = Run(tmp_path, "id,a,y", person="id")
    rows = [f"p{person},{person},{person % 2}" for person in range(40)]
    before = run.read(rows)
    after = run.read(rows + [f"p{person},{person + 0.5},{person % 2}" for person in range(400)])
    assert set(after.test.persons) & set(before.persons.tolist()) == set(before.test.persons)
    assert not set(after.test.persons) & set(after.train.persons)


def test_rows_that_are_equal_by_chance_stay_in_both_parts(tmp_path: Path) -> None:
    run = Run(tmp_path, "a,y")
    rows = [f"{number % 2},{number % 3}" for number in range(120)]
    before = held_rows(run.read(rows), rows)
    assert held_rows(run.read(sorted(rows)), sorted(rows)) == before


def test_the_latest_period_moves_on_but_never_back(tmp_path: Path) -> None:
    run = Run(tmp_path, "day,a,y", timeline="day")
    rows = [f"{day},{day % 5},{day % 2}" for day in range(200)]
    assert run.read(rows[:100]).test_indices.tolist() == [*range(80, 100)]
    assert run.read(rows[:90]).test_indices.tolist() == [*range(80, 90)]
    assert run.read(rows).test_indices.tolist() == [*range(160, 200)]


def test_keys_depend_only_on_the_columns_of_the_course(tmp_path: Path) -> None:
    run = Run(tmp_path, "a,ward,b,y")
    rows = [f"{number},{'ns'[number % 2]},{number % 9},{number % 2}" for number in range(30)]
    before = run.read(rows, features=("a", "b"))
    run.header = "b,A,y"
    after = run.read([f"{number % 9},{number},{number % 2}" for number in range(30)])
    assert after.history.keys.tolist() == before.history.keys.tolist()


def test_the_nodes_of_a_graph_are_not_moved(tmp_path: Path) -> None:
    run = Run(tmp_path, "a,y")
    before = run.read([f"{number},{number % 2}" for number in range(30)])
    graph = replace(before, train_indices=before.test_indices, test_indices=before.train_indices)
    after = with_former_parts(replace(graph, edges=torch.tensor([[0], [1]])), run.used, ())
    assert after.history.former is None and after.test_indices.equal(graph.test_indices)
