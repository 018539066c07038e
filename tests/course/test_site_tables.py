"""The tables that methods on tables read."""

import pytest

from p2pfl.course.build import prepare
from p2pfl.course.building.notes import data_notes
from p2pfl.course.config import from_mapping
from p2pfl.errors import ConfigError

ROWS = "town,days,dead\n" + "".join(f"{'abc'[row % 3]},{row + 1},{row % 2}\n" for row in range(60))


def prepared(folder, text, course, scheme="iid", **data):
    (path := folder / "rows.csv").write_text(text)
    tables = {"course": course, "data": {"source": str(path), **data}, "partition": {"scheme": scheme}}
    return prepare(from_mapping(tables | {"topology": {"n": 4}}))


@pytest.mark.parametrize("data", [{}, {"group": "town"}])
def test_a_row_of_totals_is_no_patient(tmp_path, data):
    text, course = ROWS + "Total,1830,30\n", {"name": "statistics"}
    with pytest.raises(ConfigError, match=r"line 62, column 'town' is 'Total'.*data\.categories"):
        prepared(tmp_path, text, course, **data)
    meant = prepared(tmp_path, text, course, categories={"town": ["a", "b", "c", "Total"]}, **data)
    assert sum(map(len, meant.tables.values())) == 61


@pytest.mark.parametrize(
    ("baseline", "scheme", "notes"), [("site", "iid", 1), ("site", "natural", 0), ("common", "iid", 0)]
)
def test_strata_that_a_simulation_makes_up_are_named(tmp_path, baseline, scheme, notes):
    course = {"name": "cox", "baseline": baseline}
    setup = prepared(tmp_path, ROWS, course, scheme, label="dead", time="days", group="town")
    assert " ".join(data_notes(setup)).count("stratum") == notes
