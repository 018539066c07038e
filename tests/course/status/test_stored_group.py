"""The commands for results, on the folder of a group's member."""

import csv
import json
import os
import shutil
from pathlib import Path

import pytest

from p2pfl import run_virtual
from p2pfl.cli.main import main
from p2pfl.cli.view import _folders
from p2pfl.course.status.stored_group import FolderStatus
from p2pfl.course.status.stored_runs import answer_about
from p2pfl.host.monitoring.status_file import GROUP_STATUS
from p2pfl.peer_protocol.status.history_file import HISTORY
from tests.course.status.group_folders import HOSTILE, SPOILT, write_runs
from tests.peer_protocol.members import Hosts

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def written(tmp_path_factory) -> Path:
    return write_runs(tmp_path_factory.mktemp("group"))


@pytest.fixture
def command(written, tmp_path, monkeypatch, capsys):
    """Runs a command beside `state`, a copy of the member's folder. Returns its output and its errors."""
    shutil.copytree(written, tmp_path / "state")
    monkeypatch.chdir(tmp_path)

    def run(*arguments, code=0):
        assert main(list(arguments)) == code
        return capsys.readouterr()

    return run


def test_the_status_of_each_run_has_its_curves_and_who_was_counted(command):
    assert json.loads(command("status", "state", "--json").out)["run"] == "good"
    status = json.loads(command("status", "state/runs/_b_spoilt", "--json").out)
    rounds, outside = status["pooled"]
    assert [curve["name"] for curve in rounds["curves"]] == ["loss", "..", HOSTILE, "round.average"]
    assert [point["value"] for point in rounds["curves"][0]["points"]] == pytest.approx(SPOILT)
    assert rounds["members"][3] == {"name": "host3", "took_part": [[1, 2], [4, 6]], "missed": [[3, 3]]}
    assert (outside["loop"], outside["curves"][0]["name"]) == (None, "test.accuracy")
    text = command("status", "state/runs/_b_spoilt").out
    assert "1.000e+29 in round 4  ▁▁▁█▁▁" in text and "host3 was not counted in round 3" in text
    assert "\x1b" not in text
    assert "p2pfl runs --runs state" in command("status", "state/runs/typo", code=2).err
    assert b"loss" not in Path("state", GROUP_STATUS).read_bytes()


def test_runs_are_compared_within_a_folder_and_across_folders(command, written):
    found = [json.loads(line) for line in command("report", "state", "--json", "--target", "1.5").out.splitlines()]
    facts = [(each["run"], each["metric"], each["reached_round"], each["updates"], each["ended"]) for each in found]
    assert facts == [("good", "loss", 2, 11, True), ("_b_spoilt", "loss", 3, 23, True)]
    across = command("report", "state/runs/good", f"{written}/runs/good", "--metric", "test.accuracy", "--json")
    assert [json.loads(line)["best"] for line in across.out.splitlines()] == [0.5, 0.5]
    folders, chosen = _folders([Path("state")])
    assert not chosen
    listed = {run.name: run.result for run in answer_about(folders, []).runs}
    assert listed == {"good": "loss 0.125", "_b_spoilt": "loss 0.250"}
    answer = answer_about(folders, [*folders])
    assert answer.comparison.runs[0].name == "good"
    assert [each.metric for each in answer.others] == ["..", HOSTILE, "round.average", "test.accuracy"]


def test_no_value_is_called_best_unless_its_direction_is_known(command):
    told = command("report", "state", "--metric", HOSTILE, "--csv", "-", "--html", "all.html")
    rows = list(csv.DictReader(told.out.splitlines()))
    assert "--best" in told.err and [(row["best"], row["last"]) for row in rows] == [("", "-8"), ("", "-20")]
    assert rows[0]["metric"].startswith("'=") and "\x1b" not in told.out + told.err
    html = Path("all.html").read_text()
    assert "<img" not in html and "gets to" not in html and "&lt;img" in html
    ranked = command("report", "state", "--metric", HOSTILE, "--best", "lowest", "--json").out
    assert json.loads(ranked.splitlines()[0])["best"] == -8


def test_the_report_on_one_run_has_each_number_as_text_and_no_verdict(command):
    told = command("report", "state/runs/_b_spoilt", "--html").out
    assert "1.000e+29 in round 4" in told and "\x1b" not in told
    html = Path("report.html").read_text()
    assert html.count("Line chart of") == 4 and "1.000e+29 in round 4" in html and "1 to 2, 4 to 6" in html
    assert "<img" not in html and "Verdict" not in html


@pytest.mark.parametrize("fault", ["is missing", "is damaged in 1"])
def test_a_run_without_a_whole_history_opens_and_names_the_file(command, fault):
    (file,) = Path("state").glob(f"runs/good-*/{HISTORY}")
    if fault == "is missing":
        file.unlink()
    else:
        file.write_bytes(b"\0\n" + file.read_bytes())
    assert f"{file} {fault}" in command("status", "state").out
    assert f"{file} {fault}" in command("report", "state/runs/good", "--html").err
    assert f"{file} {fault}" in Path("report.html").read_text()
    assert "_b_spoilt" in command("report", "state", "--json").out


def test_runs_are_listed_and_never_removed(command):
    for folder in ("state", "state/runs"):
        listed = map(json.loads, command("runs", "--runs", folder, "--json").out.splitlines())
        assert {(run["name"], run["state"], run["round"]) for run in listed} == {
            ("good", "finished", 3), ("_b_spoilt", "finished", 6),
        }  # fmt: skip
    assert "on every host" in command("runs", "remove", "good", "--runs", "state", "--yes", code=2).err


def test_a_watched_folder_shows_new_rounds_also_without_a_loop_or_a_name(tmp_path, capsys):
    def program(steps):
        async def run(group, number):
            while group.step < steps:
                await group.average({"loss": 1.0}, weight=1)

        return run

    run_virtual(Hosts(3, tmp_path).run(program(2)))
    status = FolderStatus(tmp_path / "0")
    assert status().pooled[0].last == 2
    run_virtual(Hosts(3, tmp_path).run(program(4)))
    assert [point.round for point in status().pooled[0].curves[0].points] == [1, 2, 3, 4]
    assert main(["report", str(tmp_path / "0"), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["rounds"] == 4
    assert _folders([tmp_path / "0", tmp_path / "1"])[1] == ["0", "1"]


def test_a_tracker_gets_each_round_of_a_stored_run_once(command):
    loader = pytest.importorskip("tensorboard.backend.event_processing.event_file_loader").LegacyEventFileLoader
    export = ("export", "state/runs/_b_spoilt", "--track", "tensorboard")
    assert "--track" in command(*export, "--round", "1", code=2).err
    for _ in range(2):
        assert "tensorboard --logdir" in command(*export).out
    events = [event for file in Path().rglob("events.out.*") for event in loader(os.fspath(file)).Load()]
    losses = [(e.step, v.simple_value) for e in events for v in e.summary.value if v.tag == "pooled/loss"]
    assert losses == [(n + 1, pytest.approx(loss)) for n, loss in enumerate(SPOILT)]


def test_a_run_with_damaged_votes_keeps_its_curves_and_hides_no_other_run(command):
    (file,) = Path("state").glob("runs/_b_spoilt-*/kept-seat.safetensors")
    file.write_bytes(b"damaged")
    assert len(command("report", "state", "--json").out.splitlines()) == 2
    command("report", "state/runs/_b_spoilt", "--html")
    assert str(file) in Path("report.html").read_text()
