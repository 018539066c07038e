"""`p2pfl tune`: a course file and what to try in, a better course file out."""

import signal
import subprocess
import sys
from pathlib import Path

import orjson
import pytest
import torch

from p2pfl.cli.main import main
from tests.preloaded import all_forked

pytestmark = pytest.mark.slow
DIGITS = str(Path(__file__).parents[2] / "examples" / "digits.toml")
SMALL = ["--topology.n", "3", "--course.rounds", "4", "--train.epochs", "1", "--data.subsample", "0.3"]
RATE = ["--over", "train.lr=0.001..1"]


@pytest.fixture(autouse=True)
def _one_thread() -> None:
    torch.set_num_threads(1)


def tune(folder: Path, *options: str) -> int:
    return main(["tune", DIGITS, *SMALL, *options, "--runs", str(folder), "--run", "search"])


@pytest.mark.usefixtures("preloaded_workers")
def test_the_best_trial_is_the_run_of_its_course_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Though it has paused twice."""
    assert tune(tmp_path, *RATE, "--scheduler", "halving", "--trials", "4", "--eta", "2", "--json") == 0
    rows = [orjson.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [(row["kind"], row["round"]) for row in rows] == [("trial", n) for n in (1, 1, 1, 1, 2, 2, 4)] + [
        ("best", 4)
    ]
    played = [len(path.read_bytes().splitlines()) for path in tmp_path.glob("search/trial-*/metrics.jsonl")]
    assert sorted(played) == [1, 1, 2, 4], "who is out is played no further"
    best = rows[-1]
    assert main(["simulate", best["course"], "--runs", str(tmp_path), "--run", "again"]) == 0
    trial, again = (
        orjson.loads((tmp_path / name / "report.json").read_bytes())
        for name in (f"search/trial-{best['trial']}", "again")
    )
    assert trial["model_hash"] == again["model_hash"]
    assert trial["metrics"] == again["metrics"] == best["metrics"]


def test_trials_read_a_table_that_the_command_has_read_before(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A fork would wait forever for the threads of polars."""
    monkeypatch.chdir(tmp_path)
    assert main(["sample", "p.csv"]) == main(["init", "--data", "p.csv"]) == 0
    assert main(["tune", "course.toml", *RATE, "--trials", "3", "--course.rounds", "3", "--run", "search"]) == 0
    trials = [orjson.loads(line) for line in Path("runs/search/trials.jsonl").read_bytes().splitlines()]
    assert [(trial["round"], trial["failure"]) for trial in trials] == [(3, "")] * 3


@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.usefixtures("preloaded_workers")
@all_forked
def test_an_interrupted_search_goes_on_by_the_same_command(workers: int, tmp_path: Path) -> None:
    trials = ("--trials", str(10 * workers))  # so many that the search is still going when the signal comes
    command = [sys.executable, "-m", "p2pfl", "tune", DIGITS, *SMALL, *RATE, *trials, "--runs", str(tmp_path)]
    with subprocess.Popen([*command, "--workers", str(workers)], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        while not process.stdout.readline().startswith("trial "):
            pass
        process.send_signal(signal.SIGINT)
        said = process.stdout.read()
    assert process.returncode == 130
    assert "interrupted; the same command resumes" in said or "the best settings" in said
    (folder,) = tmp_path.iterdir()
    first = (folder / "trials.jsonl").read_bytes()
    assert first
    assert main(["tune", *command[4:]]) == 0
    assert (folder / "trials.jsonl").read_bytes().startswith(first)
    assert (folder / "best.toml").exists()


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("options", "sentence"),
    [
        ([], "--over is missing"),
        (["--over", "train.lr=-1..1"], "it must not be negative"),
        (["--over", "topology.n=0,3"], "n is 0; it must be at least 1"),
        (["--over", "partition.scheme=iid,idi"], "partition.scheme is 'idi'; it must be one of iid, "),
        (["--over", "train.optimizer=sgd,Adma"], "train.optimizer 'Adma' is unknown; did you mean 'Adamax'"),
        ([*RATE, "--course.evaluate", "none"], "course.evaluate is 'none', so trials cannot be compared"),
        ([*RATE, "--scheduler", "halving", "--course.evaluate-every", "3"], "compared after round 1, and course.evalu"),
        (["--over", "course.rounds=3,4", "--scheduler", "halving"], "remove course.rounds from --over"),
        ([*RATE, "--scheduler", "halving", "--course.coordinator", "elect"], "which a course among peers does"),
        (
            [*RATE, "--scheduler", "hyperband", "--course.weights", "equal", "--privacy.mode", "cdp",
             "--privacy.epsilon", "8"],
            "--scheduler hyperband pauses trials, which loses the privacy ledgers",
        ),
    ],
)  # fmt: skip
def test_a_mistake_is_refused_before_anything_runs(
    options: list[str], sentence: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert tune(tmp_path, *options) == 2
    said = capsys.readouterr()
    assert sentence in said.err
    assert (said.out, said.err.count("\n"), list(tmp_path.iterdir())) == ("", 1, [])
