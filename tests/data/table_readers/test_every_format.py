"""One table gives one answer in every format, and in every mix of formats over three sites."""

from unittest.mock import patch

import numpy as np
import pandas as pd
import pytest

from p2pfl.course.building.site_tables import whole_table
from p2pfl.data.specs import DataSpec
from p2pfl.data.table_readers.features import read_csv
from tests.data.table_readers.formats import FORMATS, grid_in
from tests.tables.methods.test_levels import estimates, result_of

pytestmark = pytest.mark.slow
ROWS = 240
FORMULA = "dead ~ C(stage, 'early') + gene + insured + I(dose > 0.1) + I(seen - entry) + I(wait / 3600)"


@pytest.fixture(scope="module")
def grids(tmp_path_factory):
    rng = np.random.default_rng(67)
    entry = pd.Timestamp("1959-06-01") + pd.to_timedelta(rng.integers(0, 9000, ROWS), "D")
    frame = pd.DataFrame(
        {
            "dead": pd.Categorical(rng.choice(["Survived", "Died"], ROWS), ["Survived", "Died"]),
            "stage": pd.Categorical(rng.choice(["early", "middle", "late"], ROWS), ["early", "middle", "late"]),
            "gene": rng.choice(["AA", "Aa", "aa"], ROWS),
            "insured": rng.random(ROWS) < 0.5,
            "dose": rng.choice([0.05, 0.1, 0.7], ROWS).astype("float32"),
            "entry": entry,
            "seen": entry + pd.to_timedelta(rng.integers(1, 400, ROWS), "D"),
            "wait": pd.to_timedelta(rng.integers(1, 200, ROWS) * 900, "s"),
        }
    )
    frame.loc[::37, "stage"] = None
    frame.loc[::41, "seen"] = None
    folder = tmp_path_factory.mktemp("formats")
    with patch("p2pfl.data.table_readers.cells.read_on_trial"):  # spares a process for each file
        return {kind: grid_in(kind, frame, folder) for kind in FORMATS}


def fit(grids, kinds, **course):
    sites = [grids[kind].take(np.arange(ROWS) % 3 == site) for site, kind in enumerate(kinds)]
    found = estimates(result_of(sites, {"name": "glm", "formula": FORMULA, **course}))
    return {term.lower().removesuffix("=true") if "insured" in term else term: each for term, each in found.items()}


@pytest.mark.smoke
@pytest.mark.parametrize("kind", FORMATS)
def test_each_format_has_the_same_numbers(grids, kind):
    tables = [whole_table(DataSpec(missing="fill"), grids[each]) for each in ("csv", kind)]
    for name in ("dose", "entry", "seen", "wait"):
        expected, found = (table.columns[name] for table in tables)
        np.testing.assert_array_equal(found.cells, expected.cells, name)
        assert found.date == expected.date


@pytest.mark.parametrize("kind", FORMATS)
def test_a_model_gets_the_same_rows_from_each_format(grids, kind, tmp_path):
    spec = DataSpec(label="dead", missing="drop", drop=("insured",), derive={"stay": "seen - entry"})
    expected, found = (read_csv(tmp_path, spec, grids[each]) for each in ("csv", kind))
    assert (found.features, found.x.tolist()) == (expected.features, expected.x.tolist())
    assert np.take(found.classes, found.y).tolist() == np.take(expected.classes, expected.y).tolist()
    assert found.classes == (expected.classes if kind in ("csv", "xlsx") else ("Survived", "Died"))


def test_every_mix_of_formats_gives_one_answer(grids):
    expected, rng = fit(grids, ["csv"] * 3, event="Died"), np.random.default_rng(0)
    assert {"gene=Aa", "gene=aa", "stage=late", "insured"} <= expected.keys()
    mixes = [np.roll(FORMATS, -first)[[0, 1, 3]] for first in range(len(FORMATS))]  # each pair of formats meets once
    for mix in (*([kind] * 3 for kind in FORMATS), *mixes):
        declares_event = not {*mix} <= {"csv", "xlsx"}
        found = fit(grids, rng.permutation(mix), event="" if declares_event else "Died")
        assert found == pytest.approx(expected, rel=1e-7), mix
