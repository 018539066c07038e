"""The report on one run says what a board asks, and its numbers are those of the rows."""

import re
from html import unescape
from pathlib import Path
from unittest.mock import patch

import numpy as np
import orjson
import pandas as pd
import pytest
from msgspec.structs import replace

from p2pfl.cli.main import main
from p2pfl.course.runs.summaries import Result
from p2pfl.course.status.stored import status_of
from p2pfl.host.monitoring.status import MemberStatus
from p2pfl.results.report.document import report_document

pytestmark = pytest.mark.slow
LABEL, FILES = "<b>ill", ["north.csv", "south.csv", "west.csv"]


def text_of(html: str) -> str:
    return re.sub(r"\s+", " ", unescape(re.sub(r"(?s)<style>.*?</style>|<[^>]*>", " ", html)))


def reported(algorithm: str, *more: str, init: tuple[str, ...] = ("--data.missing", "drop")) -> tuple[str, dict]:
    """The document and report.json of three sites with 1,000 rows each, of which 30 lack the dose."""
    draws = np.random.default_rng(0)
    for file in FILES:
        age, dose = draws.normal(60, 10, 1000).round(), draws.normal(size=1000).round(2)
        ill = np.where((age - 60) / 10 + dose + draws.logistic(size=1000) > 0, "yes", "no")
        dose[:30] = np.nan
        pd.DataFrame({"age": age, "dose": dose, LABEL: ill}).to_csv(file, index=False)
    assert main(["init", "--data", *FILES, "--label", LABEL, "--algorithm", algorithm, *init]) == 0
    assert main(["simulate", "course.toml", "--run", "a", "--compare-alone", "never", *more]) == 0
    assert main(["report", "runs/a", "--html"]) == 0
    return Path("report.html").read_text(), orjson.loads(Path("runs/a/report.json").read_bytes())


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("algorithm", ["fedavg", "boost", "glm"])
def test_the_document_has_the_study_its_rows_and_its_results(algorithm):
    html, report = reported(algorithm, *["--course.rounds", "10"] * (algorithm != "glm"))
    text, quality = text_of(html), report["verdict"]["quality"]
    assert f"Predicted {LABEL} Classes no and yes From age and dose" in text and "<b>" not in html
    assert all(file in text for file in FILES)
    assert re.search(r"Read from all files 3,000 Left out[^0-9]* 90 .* 2,910", text)
    value, low, high = map(float, re.search(r"guessing AUC (\S+) (\S+) to (\S+)", text).groups())
    assert [value, low, high] == pytest.approx([quality["metrics"]["auc"], *quality["interval"]], abs=1e-4)
    cells = re.search(r"true class no yes no (\S+) (\S+) yes (\S+) (\S+)", text).groups()
    counts = [int(cell.replace(",", "")) for cell in cells]
    assert sum(counts) == quality["rows"]
    assert (counts[0] + counts[3]) / sum(counts) == pytest.approx(quality["metrics"]["accuracy"])
    assert html.count('class="point"') == len(quality["calibration"]) > 2
    assert f"numpy {np.__version__}" in text and report.get("model_hash", report.get("result_hash")) in text
    assert "No noise was added" in text and not re.search(r"<script|\b(src|href)=", html)


def test_a_metric_that_is_not_defined_is_left_out():
    _, report = reported("glm")
    report["verdict"]["quality"] |= {"interval": [None, None], "metrics": {"auc": None, "accuracy": 0.25}}
    Path("runs/a/report.json").write_bytes(orjson.dumps(report))
    assert main(["report", "runs/a", "--html"]) == 0
    assert "guessing accuracy 0.25 " in text_of(Path("report.html").read_text())


@pytest.mark.smoke
def test_with_noise_the_rows_that_are_learned_from_and_those_held_out_add_up():
    text = text_of(reported("boost", "--course.rounds", "10", init=("--epsilon", "8"))[0])
    counts = re.search(r"with noise ([\d,]+) Learned from at all sites, with noise ([\d,]+)", text).groups()
    assert sum(int(each.replace(",", "")) for each in counts) == pytest.approx(3000, abs=100)
    assert "Left for training" not in text


@pytest.mark.smoke
def test_a_peer_lists_itself_among_the_sites():
    reported("glm")
    result = Result.read(Path("runs/a"))
    others = [MemberStatus(seat=seat, name=name) for seat, name in ((0, "Kiel"), (2, "Graz"))]
    status = replace(status_of(result), simulated=False, seat=1, name="Oslo", coordinator=None, members=others)
    with patch("p2pfl.results.report.document.status_of", return_value=status):
        assert "Sites Kiel, Oslo (this site) and Graz" in text_of(report_document(result))
