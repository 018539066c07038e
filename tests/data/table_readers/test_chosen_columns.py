"""A question converts only the columns that it reads."""

from dataclasses import replace

import pytest

from p2pfl.course.building.site_tables import site_tables
from p2pfl.course.config import from_mapping
from p2pfl.data.specs import OwnExport, SiteSpec
from p2pfl.errors import ConfigError


def table(tmp_path, text, formula="y ~ x", own=None, **data):
    (file := tmp_path / "t.csv").write_text(text)
    tables = {"course": {"name": "glm", "formula": formula}, "data": {"source": str(file), **data}}
    config = from_mapping(tables | {"partition": {"scheme": "own"}})
    return site_tables(replace(config, data=SiteSpec.of(config.data, own)), [1], 1)[1]


BAD = "y,x,lab\n1,2,3\n2,3,about 2\n3,5,4\n"


def test_a_bad_cell_stops_only_the_questions_that_read_it(tmp_path):
    assert len(table(tmp_path, BAD)) == 3
    assert len(table(tmp_path, BAD, own=OwnExport(computed={"mg": "lab * 1000"}))) == 3
    for asked in ({"formula": "y ~ log(lab)"}, {"where": "lab > 0"}):
        with pytest.raises(ConfigError, match="line 3"):
            table(tmp_path, BAD, **asked)


def test_unread_columns_still_show_the_decimal_mark_and_the_order_of_dates(tmp_path):
    text = "y;x;day;kg;born\n1;1.250;01/02/1970;81,5;31/01/1950\n2;2.500;02/02/1970;70,25;30/01/1950\n"
    found = table(tmp_path, text, "y ~ x + day")
    assert (found.numbers("x").tolist(), found.numbers("day").tolist()) == ([1250, 2500], [31, 32])
    assert not [note for note in found.notes if "point" in note]


def test_an_unread_column_still_shows_a_row_of_totals(tmp_path):
    with pytest.raises(ConfigError, match="looks like a total"):
        table(tmp_path, "name,y,x\na,1,2\nb,2,3\nTotal,3,5\n")
