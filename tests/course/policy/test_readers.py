"""The answer to "Who can read one update" promises no more than the table in docs/explanation/privacy.md."""

import re
from pathlib import Path
from typing import Any

import pytest

from p2pfl.course.policy.readers import who_can_read
from p2pfl.host.monitoring.answers import SUMS_SHOW
from p2pfl.host.monitoring.status import Viewpoint

PAGE = re.sub(
    r"<!--.*?-->", "", (Path(__file__).parents[3] / "docs/explanation/privacy.md").read_text(encoding="utf-8")
)
TABLE = PAGE.partition("| Setting | A curious")[2].partition("\n\n")[0].splitlines()[2:]
ROWS = {cells[1].strip(): cells[2:5] for cells in (line.split("|") for line in TABLE)}
LIMITS = {  # words of the table, and what the answer must then say
    "the update of each site": "Records can be guessed",
    "Not safe": "it can unmask one",
    "As with the `secagg` mode": "it can unmask one",
    "allow list": "only for sites with an allow list",
    "unless all sites but one": "unless all sites but one",
    "unless more than two thirds": "unless more than two thirds",
    "Nothing else is promised": "keeps to the protocol",
    "`colluders` nodes (1)": "no nodes work together",
}


def test_the_table_is_understood() -> None:
    assert len(ROWS) >= 10 and all(words in "".join(TABLE) for words in LIMITS)


@pytest.mark.parametrize("view", ["server", "edge", "client"])
@pytest.mark.parametrize("setting", ROWS)
def test_each_promise_is_in_the_table_with_all_its_limits(setting: str, view: Viewpoint) -> None:
    config = {table: {key: value} for table, key, value in re.findall(r'(\w+)\.(\w+) = "(.+?)"', setting)}
    if "ddp" in setting:
        config["course"] = {"privacy": "secagg"}
        config["privacy"]["epsilon"] = 1.0
    said, curious = who_can_read(config, "gossip" if "gossip" in setting else view), ROWS[setting][0].strip()
    assert ("Nobody" in said.answer) == (curious.startswith("Sees only") and "epsilon" in curious)
    if "noise" in said.answer or "Epsilon" in said.detail:
        assert "at most epsilon" in curious and "sees the update" not in curious
    if curious.startswith("Sees only") and "epsilon" not in curious:
        assert "as far as sums show it" in said.answer and SUMS_SHOW in said.detail
    assert set(re.findall(r"sums of (\d+)", said.detail)) <= {"3"}
    for words, limit in LIMITS.items():
        assert words not in "".join(ROWS[setting]) or limit in said.detail


@pytest.mark.parametrize(
    ("config", "answer"),
    [
        ({"privacy": {"mode": "ldp", "deterministic_noise": True}}, "The server"),
        ({"course": {"privacy": "of a later release"}}, "The server"),
        ({"course": {"name": "mine.py:course", "privacy": "secagg"}}, "Not known"),
        ({"course": {"coordinator": "elect"}}, "Any peer"),
        ({"course": {"name": "vertical-boost"}}, "The other parties, in part"),
    ],
)
def test_courses_outside_of_the_table_get_no_promise(config: dict[str, Any], answer: str) -> None:
    assert who_can_read(config, "client").answer == answer


@pytest.mark.parametrize("more", [{"nodes": {"2": {"train": {"lr": 0.0}}}}, {"train": {"batch_size": 1, "steps": 1}}])
def test_a_sum_that_hides_little_is_not_called_safe(more: dict[str, Any]) -> None:
    assert who_can_read({"course": {"privacy": "secagg"}, **more}, "client").answer == "The server, in effect"
