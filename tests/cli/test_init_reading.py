"""`p2pfl init` reads a table as a person would, and writes no setting that hides what the reader refuses."""

import random
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pandas as pd
import pytest

from p2pfl.cli.main import main
from p2pfl.course.config import load_config
from p2pfl.data.specs import DataSpec
from p2pfl.data.table_readers.cells import read_grid
from p2pfl.data.table_readers.features import read_csv
from tests.data.table_readers.test_trial_read import workbook

AGES, WEIGHTS, SIDES, STATES = range(20, 80), range(50, 100), ("left", "right"), ("well", "ill")
HEADER = ["age", "weight", "outcome"]


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def drawn(*columns: Sequence[object], seed: int = 0) -> list[list[object]]:
    draws = random.Random(seed)
    return [[draws.choice(values) for values in columns] for _ in range(120)]


def saved(rows: Sequence[Sequence[object]], name: str = "t.csv") -> Path:
    if name.endswith(".xlsx"):
        cells = ("".join(f'<c t="inlineStr"><is><t>{cell}</t></is></c>' for cell in row) for row in rows)
        return workbook(Path(name), "".join(f"<row>{row}</row>" for row in cells))
    pd.DataFrame(rows, dtype=object).to_csv(name, header=False, index=False)
    return Path(name)


def proposed(path: Path, *options: str) -> DataSpec:
    assert main(["init", "--data", str(path), *options]) == 0
    return load_config("course.toml").data


@pytest.mark.parametrize("name", ["t.csv", "t.xlsx"])
def test_words_without_a_header_keep_their_first_row_at_every_site(name: str) -> None:
    spec = proposed(saved(drawn(SIDES, SIDES, SIDES, STATES), name))  # so the first row has a word twice
    for seed in (0, 1):
        table = read_csv(saved(drawn(SIDES, SIDES, SIDES, STATES, seed=seed), name), spec)
        assert (spec.label, len(table.y), table.classes) == ("4", 120, ("ill", "well"))


def test_a_first_row_may_have_a_word_among_bands_and_end_with_a_separator() -> None:
    path = saved([["young", "left", "ill", None], *drawn(("young", "40-59", "60-79"), SIDES, STATES, [None])])
    spec = proposed(path)
    assert (spec.label, len(read_csv(path, spec).y)) == ("3", 121)


def test_a_text_and_its_class_need_no_header() -> None:
    texts = [f"please call me {'again ' * count}soon" for count in range(1, 500)]
    assert read_grid(saved(drawn(("ham", "spam"), texts))).nameless


@pytest.mark.parametrize(
    ("header", "columns"),
    [
        (["side", "ill"], (SIDES, STATES)),
        (["age", "left", "ill"], (AGES, SIDES, STATES)),
        (["a", "b", "c", "left", "ill"], (SIDES, SIDES, SIDES, SIDES, STATES)),
    ],
)
def test_a_column_may_be_named_after_a_value(header: list[str], columns: tuple[Sequence[object], ...]) -> None:
    assert list(read_grid(saved([header, *drawn(*columns), header])).columns) == header


def test_a_course_that_names_a_word_of_the_first_row_keeps_that_header() -> None:
    assert list(read_grid(saved([["left", "ill"], *drawn(SIDES, STATES)]), ["ill"]).columns) == ["left", "ill"]


@pytest.mark.parametrize(
    ("name", "columns", "line", "cells"),
    [
        ("t.csv", (AGES, WEIGHTS, STATES), 122, ["Exported from", "the ward's", "list"]),
        ("t.xlsx", (AGES, WEIGHTS, STATES), 122, ["Exported from", "the ward's", "list"]),
        ("t.csv", (SIDES, SIDES, STATES), 122, ["Exported from", "the ward's", "list"]),
        ("t.csv", (AGES, WEIGHTS, STATES), 122, [None, None, "Source: the ward"]),
        ("t.csv", (AGES, WEIGHTS, STATES), 2, ["years", "kg", "at discharge"]),
        ("t.csv", (AGES, WEIGHTS, STATES), 50, [30, "<50", "ill"]),
        ("t.csv", (range(10), WEIGHTS, STATES), 50, ["1O", 60, "ill"]),
    ],
)
def test_init_names_the_line_that_its_settings_would_hide(name, columns, line, cells, capsys) -> None:
    rows = [HEADER, *drawn(*columns)]
    rows.insert(line - 1, cells)
    assert main(["init", "--data", str(saved(rows, name))]) != 0
    assert f"line {line}," in capsys.readouterr().err and not Path("course.toml").exists()


@pytest.mark.parametrize(
    ("last", "options", "rows"),
    [
        (["Exported today", None, None], (), 120),
        ([30, 60, "dead"], (), 121),
        (["refused", None, "ill"], (), 121),
        ([30, "<50", "ill"], ("--data.missing_values", "<50"), 121),
        ([None, None, "dead"], ("--data.labels", "well", "ill", "dead"), 121),
    ],
)
def test_a_last_line_that_is_read_rightly_does_not_stop_init(last, options, rows) -> None:
    path = saved([HEADER, *drawn(AGES, WEIGHTS, STATES), last])
    assert len(read_csv(path, proposed(path, *options)).y) == rows


@pytest.mark.parametrize("word", ["none", "unknown"])
@pytest.mark.parametrize("weights", [WEIGHTS, [*WEIGHTS, "refused", "refused"]])
def test_no_class_counts_as_missing(word: str, weights: Sequence[object]) -> None:
    spec = proposed(saved([HEADER, *drawn(("yes", "none"), weights, ("yes", word))]))
    table = read_csv(saved([HEADER, *drawn(("yes", "none"), weights, ("yes", word), seed=1)]), spec)
    assert (len(table.y), table.classes) == (120, (word, "yes")) and "age=none" in table.features


def test_a_class_that_is_a_gap_elsewhere_must_be_listed(capsys: pytest.CaptureFixture[str]) -> None:
    path = saved([HEADER, *drawn(AGES, [*WEIGHTS, *["refused"] * 3], ("agreed", "refused"))])
    assert main(["init", "--data", str(path)]) != 0
    assert "--data.labels" in capsys.readouterr().err
    assert len(read_csv(path, proposed(path, "--data.labels", "agreed", "refused")).y) == 120


def test_none_is_missing_beside_no_and_in_a_stored_run() -> None:
    spec = DataSpec("t.csv", label="outcome", missing="fill")
    assert read_csv(saved([HEADER, *drawn(AGES, AGES, ("yes", "no", "None"))]), spec).classes == ("no", "yes")
    stored = replace(spec, reading=("none-missing",))
    assert read_csv(saved([HEADER, *drawn(AGES, AGES, ("yes", "none"))]), stored).classes == ("yes",)
