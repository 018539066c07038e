"""Every method gives a result that can be shown, or a clear refusal, for columns that are empty or constant in part."""

from contextlib import nullcontext, suppress

import msgspec
import numpy as np
import polars as pl
import pytest

from p2pfl.compute.inline import Inline
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.errors import ConfigError, CourseError
from p2pfl.tables.summary.described import DescribedColumns
from p2pfl.tables.sums.method import run_alone

ROWS = 60
COLUMNS = {  # by site; the rows of the two arms alternate
    "in one arm": lambda site: [value if value % 2 else None for value in range(ROWS)],
    "a flag in one arm": lambda site: [0, None, 1, None] * (ROWS // 4),
    "texts in one arm": lambda site: ["a", None, "b", None] * (ROWS // 4),
    "constant in each arm": lambda site: [1, 2] * (ROWS // 2),
    "constant": lambda site: [0] * ROWS,
    "empty": lambda site: [None] * ROWS,
    "empty at one site": lambda site: [value if site else None for value in range(ROWS)],
    "one value": lambda site: [None if site or row else 1.5 for row in range(ROWS)],
}
SURVIVAL = {"label": "event", "time": "days"}
COURSES = [
    ({"name": "kmeans"}, {}),
    ({"name": "glm"}, {"label": "event"}),
    ({"name": "glm"}, {"label": "odd"}),
    ({"name": "boost", "rounds": 2, "depth": 2}, {"label": "event"}),
    ({"name": "forest", "rounds": 2, "depth": 2}, {"label": "odd", "task": "regression"}),
    ({"name": "cox"}, SURVIVAL),
    ({"name": "cox", "strata": ["odd"]}, SURVIVAL),
    ({"name": "kaplan-meier", "by": "odd"}, SURVIVAL),
    ({"name": "kaplan-meier", "by": "arm"}, {"label": "odd", "time": "days"}),
    ({"name": "kaplan-meier", "by": "arm"}, {"label": "event", "time": "odd"}),
    ({"name": "statistics", "by": "odd"}, {}),
]


def result_of(course, data, column):
    rng, frames = np.random.default_rng(1), {}
    for site in range(2):
        usual = {"arm": ["drug", "placebo"] * (ROWS // 2), "age": rng.normal(60, 9, ROWS)}
        outcomes = {"event": rng.integers(0, 2, ROWS), "days": rng.integers(1, 50, ROWS)}
        frames[site] = pl.DataFrame({**usual, **outcomes, "odd": COLUMNS[column](site)})
    sites = {"topology": {"n": 2}, "partition": {"scheme": "own"}}
    config = from_mapping({"course": {**course, "server_trains": True, "privacy": "plain"}, "data": data, **sites})
    setup = prepare(config, data=frames)
    method = setup.roles(0, Inline())[0].method
    shown = DescribedColumns if course["name"] == "statistics" else method.result
    return msgspec.json.decode(run_alone(method, list(setup.tables.values())), type=shown)


@pytest.mark.smoke
@pytest.mark.parametrize("column", COLUMNS)
def test_no_method_fails_by_an_error_of_its_own(column):
    tables = [({"name": "statistics", "by": "arm", "sites": True, "min_rows": least}, {}) for least in (0, 10)]
    for course, data in [*tables, *COURSES]:
        with nullcontext() if (course, data) in tables else suppress(ConfigError, CourseError):
            result = result_of(course, data, column)
            assert str(result)
            assert result._repr_html_()
            result.files()


def test_a_group_that_lacks_a_column_has_no_mean():
    result = result_of({"name": "statistics", "by": "arm"}, {}, "in one arm")
    assert result.columns[-1].mean == [30, None, 30]
