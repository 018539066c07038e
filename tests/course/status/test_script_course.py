"""The report and the status of a script that has run as a course on hosts."""

import json
import shutil
from html import unescape
from pathlib import Path

import msgspec
import pytest

from p2pfl.cli.main import main
from p2pfl.course.status.facts import CourseFacts
from p2pfl.course.status.sentences import add_sentences
from p2pfl.course.status.stored import read_result, status_of
from p2pfl.host.monitoring.status import BudgetStatus
from tests.course.status.kit import sentence
from tests.releases.kit import EIGHTH, unpacked

pytestmark = pytest.mark.slow

SERVER = Path("runs/script-launch-3-star/server/state")
HOME = SERVER / "courses/table"


@pytest.fixture(autouse=True)
def stored(tmp_path, monkeypatch):
    monkeypatch.chdir(unpacked("topologies", tmp_path, EIGHTH))


def finish(metric: str, bytes_sent: int = 100_000) -> None:
    """Give the stopped run a report, and its pooled number this name. Its rows count 114,818 bytes in and out."""
    history = HOME / "group.history.jsonl"
    history.write_text(history.read_text().replace('"first"', json.dumps(metric)))
    report = {"seconds": 1.0, "bytes_sent": bytes_sent, "bytes_received": 14_818, "verdict": {}}
    (HOME / "course/report.json").write_text(json.dumps(report))


def page_of(*folders: Path) -> str:
    assert main(["report", *map(str, folders), "--html"]) == 0
    return unescape(Path("report.html").read_text())


def test_pages_do_not_name_the_default_data():
    finish("valid_loss")
    page = page_of(SERVER)
    assert "<h1>fedavg on the sites' own data</h1>" in page and "record of its rows" not in page
    assert page.index("valid_loss by round") < page.index("Method")
    page = page_of(SERVER, shutil.copytree(SERVER, Path("other")))
    assert "the sites' own data, 4 nodes" in page and "digits" not in page and "the same data" not in page


def test_the_page_does_not_deny_the_noise_of_a_script():
    finish("loss")
    assert "No noise was added" in page_of(SERVER)
    status = status_of(read_result(SERVER, "run"))
    status.privacy = msgspec.structs.replace(status.privacy, budget=BudgetStatus(spent=1.0, limit=2.0))
    (HOME / "course/status.json").write_bytes(msgspec.json.encode(status))
    assert "No noise was added" not in page_of(SERVER)


@pytest.mark.parametrize(("metric", "best_round"), [("valid_loss", 1), ("valid/loss", 1), ("valid_accuracy", 2)])
def test_the_report_goes_by_the_pooled_number(metric, best_round, capsys):
    finish(metric)
    assert main(["report", str(SERVER), "--json"]) == 0
    summary = json.loads(capsys.readouterr().out)
    assert (summary["metric"], summary["best_round"]) == (metric, best_round)


def test_the_status_names_a_pooled_accuracy():
    finish("accuracy")
    result = read_result(SERVER, "run")
    status = status_of(result)
    assert ": accuracy 0.293 after 2 " in sentence(status)
    status.sentence = []
    add_sentences(status, CourseFacts(tables=result.config), [], "")  # as the node words it
    assert ": accuracy 0.293 after 2 " in sentence(status)


@pytest.mark.parametrize(("bytes_sent", "was_restarted"), [(1_000_000, False), (20_000, True)])
def test_the_report_says_if_its_costs_are_of_the_last_start(bytes_sent, was_restarted, capsys):
    finish("loss", bytes_sent)
    assert main(["report", str(SERVER)]) == 0
    assert ("restart" in capsys.readouterr().err) == was_restarted
