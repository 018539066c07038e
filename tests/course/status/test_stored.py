"""The status of run folders, and the mistakes that `p2pfl view` reports."""

import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from p2pfl.cli.main import main
from p2pfl.course.status.stored import stored_status
from p2pfl.course.status.stored_runs import runs_answer, runs_in
from p2pfl.host.monitoring.status import CurvePoint, MemberStatus, NodeStatus, PrivacyAnswer, PrivacyStatus
from tests.course.status.run_folders import two_runs, write_run
from tests.releases.test_releases import unpacked


@pytest.mark.parametrize(
    ("sample", "host", "sentence", "readers", "spent"),
    [
        ("server", "first", "Not finished: 0.611 after 4 of 12 rounds", "This host", "Unlimited"),
        ("server", "ann", "Not finished", "The server", "Unlimited"),
        ("gossip", "bob", "Not finished: 0.611 after 4 of 12 rounds", "Its neighbours", "Unlimited"),
        ("private", "ann", "Not finished", "The server", "Not known"),
    ],
)
def test_hosts_of_the_first_release(
    tmp_path: Path, sample: str, host: str, sentence: str, readers: str, spent: str
) -> None:
    status = stored_status(unpacked(sample, tmp_path) / host / "runs/run")
    assert status.sentence[0].text == sentence and status.privacy.left.answer == "Not known"
    assert status.privacy.readers.answer.startswith(readers) and status.privacy.spent.answer.startswith(spent)


@pytest.mark.smoke
def test_all_simulations_of_the_first_release_are_listed_and_compared(tmp_path: Path) -> None:
    root = unpacked("simulations", tmp_path, only=".json") / "runs"
    listed = runs_answer(root, []).runs
    assert len(listed) > 40 and all(run.rounds == 5 and "accuracy 0." in run.result for run in listed)
    assert len(runs_answer(root, list(runs_in(root))).comparison.runs) == len(listed)


def test_a_run_says_why_it_ended_early(tmp_path: Path) -> None:
    course, report = {"name": "fedavg", "rounds": 9}, {"ended": "no progress"}
    status = stored_status(write_run(tmp_path / "a", [2.0, 1.5], metric="loss", course=course, report=report))
    assert status.sentence[0].text.endswith(": loss 1.500 after 2 of 9 rounds")
    assert status.state == "finished" and status.detail.startswith("It ended early: no progress.")


@pytest.mark.parametrize(("valid", "answer"), [(True, "2.5 of 8"), (False, "No guarantee")])
def test_the_budget_is_that_of_the_report(tmp_path: Path, valid: bool, answer: str) -> None:
    report = {"privacy": {"epsilon": 2.5, "delta": 1e-5, "unit": "a client", "view": "all", "valid": valid}}
    folder = write_run(tmp_path / "a", [0.5], report=report, privacy={"mode": "cdp", "epsilon_max": 8})
    assert stored_status(folder).privacy.spent.answer == answer


@pytest.mark.parametrize("simulated", [False, True])
def test_the_last_status_of_a_killed_node_is_marked_as_old(tmp_path: Path, simulated: bool) -> None:
    folder = write_run(tmp_path / "a", [0.5, 0.6, 0.7])
    (folder / "report.json").unlink()
    members, privacy = [MemberStatus(seat=1, name="ann")], PrivacyStatus(left=PrivacyAnswer("2 models"))
    saved = NodeStatus(time=0, state="running", round=2, members=members, privacy=privacy, simulated=simulated)
    saved.curve = [CurvePoint(1, 0.5)]
    (folder / "status.json").write_bytes(msgspec.json.encode(saved))
    status = stored_status(folder)
    assert (status.state, status.round, status.members[0].name, len(status.curve)) == ("stopped", 3, "ann", 3)
    assert "more may have followed" in status.privacy.left.detail


def test_damaged_files_make_answers_unknown(tmp_path: Path) -> None:
    folder = write_run(tmp_path / "a", [0.5])
    for name in ("status.json", "course.json"):
        (folder / name).write_text('{"time": ')
    status = stored_status(folder)
    assert status.privacy.readers.answer == status.privacy.spent.answer == "Not known" and status.curve[0].value == 0.5


def test_a_name_is_no_path(tmp_path: Path) -> None:
    two_runs(tmp_path / "runs")
    for name in ("../other", str(write_run(tmp_path / "other", [0.5])), ""):
        with pytest.raises(LookupError, match="There is no run"):
            runs_answer(tmp_path / "runs", [name])


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ([], "runs is no run folder: it does not exist"),
        (["slow", "quick", "--metric", "f1"], "--metric is 'f1', which these runs do not have"),
        (["slow", "--listen", "a/b"], "--listen is 'a/b'"),
    ],
)
def test_view_names_a_mistake(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    arguments: list[str],
    words: str,
) -> None:
    two_runs(tmp_path)
    monkeypatch.chdir(tmp_path)
    assert main(["view", *arguments]) == 2 and words in capsys.readouterr().err


@pytest.mark.slow
def test_view_needs_no_torch() -> None:
    program = "import sys, p2pfl.cli.view; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0
