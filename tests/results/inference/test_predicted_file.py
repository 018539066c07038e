"""The file of `p2pfl predict` is the one that Python's own rounding and its csv module write, cell by cell."""

import csv
import io
import re
from datetime import date, datetime
from decimal import Decimal

import numpy as np
import polars as pl
import pytest

from p2pfl.course.trained_models.predicted_rows import PredictedRows, class_columns, number_columns
from p2pfl.results.inference import predicted_file
from p2pfl.text import cell, name_cell, printable

MARKS = [(",", "."), (";", ","), (";", "."), ("\t", ","), ("|", ".")]
PIECES = [*"aZ07 .,;|\"'=+-@%e\t\n\r\x00\x07\x7f\x9b\u00a0\u202eä٣", "\r\n", "\x1b[0m", "-1.5", "1e-3", "SUM(A1)"]
EDGES = [0.0, -0.0, np.nan, np.inf, -np.inf, 5e-324, 1.7976931348623157e308, *(10.0 ** np.arange(-25, 25))]
NUMBER = re.compile(r" *[+-]?[\d.,]+([eE][+-]?\d+)?%? *")
CONTROL = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]|\r(?!\n)")


def texts(random, count):
    return ["".join(PIECES[at] for at in random.integers(len(PIECES), size=random.integers(5))) for _ in range(count)]


def floats(random, count):
    """Floats of every size, of which many lie next to a power of ten, or to the middle of two roundings."""
    middles = (random.integers(10**6, 10**7, count) + 0.5) * 10.0 ** random.integers(-22, 4, count)
    kinds = [
        random.integers(2**63 - 2**52, size=count).view(np.float64),
        random.normal(size=count) * 10.0 ** random.integers(-8, 18, count),
        random.normal(size=count).astype(np.float32),
        middles,
        -middles,
        random.choice(EDGES, count),
        np.nextafter(random.choice(EDGES, count), 0),
    ]
    return random.choice(np.concatenate(kinds), count, replace=False)


def data_columns(random, count):
    """Columns of the types that readers give, with empty cells."""
    columns = [
        pl.Series(texts(random, count)),
        pl.Series(texts(random, count), dtype=pl.Categorical),
        pl.Series(floats(random, count)),
        pl.Series(floats(random, count)).cast(pl.Float32),
        pl.Series(random.integers(-(2**62), 2**62, count)),
        pl.Series(random.random(count) < 0.5),
        pl.Series(random.random((count, 2)).tolist()),
        *(pl.Series([each] * count) for each in (date(812, 1, 2), datetime(2024, 1, 2, 3), Decimal("-1.50"))),
    ]
    gaps = [pl.select(pl.when(pl.Series(random.random(count) < 0.9)).then(each)).to_series() for each in columns]
    return [*gaps, pl.Series([None] * count, dtype=pl.String), texts(random, count), range(count)]


def written(table, separator=",", decimal="."):
    file = io.StringIO()
    predicted_file.write_table(file, table, separator, decimal)
    return file.getvalue()


def by_hand(cells, found, whole, separator, decimal):
    def guarded(value, guard):
        return value if isinstance(value, str) and NUMBER.fullmatch(value) else guard(value)

    file = io.StringIO()
    writer = csv.writer(file, delimiter=separator, lineterminator="\n")
    writer.writerow([guarded(name, name_cell) for name in (*cells, *found)])
    lists = [column.to_list() if isinstance(column, pl.Series) else column for column in cells.values()]
    predictions = zip(*found.values(), strict=True)
    for place, is_whole in enumerate(whole):
        data = [column[place] for column in lists]
        row = [guarded(printable(each) if CONTROL.search(str(each)) else each, cell) for each in data]
        for each in next(predictions) if is_whole else [""] * len(found):
            row.append(str(each).replace(".", decimal) if isinstance(each, float) else guarded(each, name_cell))
        writer.writerow(row)
    return file.getvalue()


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(each, marks=pytest.mark.full) for each in range(1, 10))])
@pytest.mark.parametrize(("separator", "decimal"), MARKS)
def test_each_cell_is_as_the_csv_module_writes_it(seed, separator, decimal, monkeypatch):
    monkeypatch.setattr(predicted_file, "_ROWS_AT_ONCE", 128)
    random = np.random.default_rng([seed, ord(separator), ord(decimal)])
    whole = random.random(300) < 0.9
    count = int(whole.sum())
    cells = {f"={place};a": each for place, each in enumerate(data_columns(random, len(whole)))}
    classes, chances = ["-1", '=a"b', "c,\nd"], (random.integers(10**6, size=(count, 3)) + 0.5) / 10**6
    chances[::2] = random.random(chances[::2].shape) ** 8
    numbers, names, clusters = floats(random, 2 * count).reshape(-1, 2), texts(random, count), np.arange(count)
    found = class_columns(chances, classes) | number_columns(numbers) | {"name": pl.Series(names), "cluster": clusters}
    expected = {"predicted": [classes[each.argmax()] for each in chances]}
    for name, column in zip(classes, chances.T.tolist(), strict=True):
        expected[f"probability {name}"] = [round(each, 6) for each in column]
    for place, column in enumerate(numbers.T.tolist()):
        expected[f"predicted {place}"] = [float(f"{each:.7g}") for each in column]
    expected |= {"name": names, "cluster": clusters.tolist()}
    ours = written(PredictedRows(cells, found, whole), separator, decimal)
    assert ours.split("\n") == by_hand(cells, expected, whole, separator, decimal).split("\n")


@pytest.mark.parametrize(("whole", "names"), [([True, False, True], ["a", ""]), ([False], []), ([], [])])
@pytest.mark.parametrize("has_data", [True, False])
def test_a_row_without_a_prediction_keeps_its_line(whole, names, has_data):
    cells, found = {"row": range(len(whole))} if has_data else {}, {"predicted": names}
    assert written(PredictedRows(cells, found, np.array(whole, np.bool_))) == by_hand(cells, found, whole, ",", ".")


def test_the_name_of_an_image_need_not_be_unicode():
    table = PredictedRows({"image": ["caf\udce9.png"]}, {"predicted": ["a"]}, np.ones(1, np.bool_))
    assert written(table) == "image,predicted\ncaf\\udce9.png,a\n"
