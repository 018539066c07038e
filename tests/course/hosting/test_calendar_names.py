"""A site may spell the column of dates of `data.calendar` in its own letter case."""

from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.hosting.options import LocalData, NodeOptions
from p2pfl.course.hosting.site_data import SiteData
from p2pfl.terminal.console import Display


def test_a_header_in_capitals_is_still_the_header(tmp_path):
    rows = "".join(f"2020-01-{day:02},{day % 7},{day}\n" for day in range(1, 29))
    (path := tmp_path / "t.csv").write_text(f"DAY,RAIN,SOLD\n{rows}")
    data = {"source": str(path), "label": "sold", "task": "regression", "calendar": ["day"]}
    config = from_mapping(
        {"course": {"name": "boost"}, "data": data, "topology": {"n": 4}, "partition": {"scheme": "own"}}
    )
    display = Display(as_json=False, total=0, quiet=True, bar=False)
    site = SiteData(NodeOptions(), LocalData(str(path)), display, own_course=False)
    assert not site.facts(prepare(config, 1), 1).doubtful_names
