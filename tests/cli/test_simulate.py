"""`p2pfl simulate`: a course file in, a report and a run folder out."""

import math
from pathlib import Path

import orjson
import pytest
import torch

import p2pfl
from p2pfl.cli.main import main
from p2pfl.course.run_files import CHECKPOINT
from p2pfl.privacy.gaussian import epsilon_of

pytestmark = pytest.mark.slow
EXAMPLES = Path(__file__).parents[2] / "examples"
SMALL = ["--topology.n", "3", "--course.rounds", "2", "--train.epochs", "1"]


@pytest.fixture(autouse=True)
def _one_thread() -> None:
    torch.set_num_threads(1)


def run(tmp_path: Path, name: str, *more: str, course: str = "digits.toml") -> dict[str, object]:
    """The report of a run."""
    assert main(["simulate", str(EXAMPLES / course), *SMALL, "--runs", str(tmp_path), "--run", name, *more]) == 0
    report: dict[str, object] = orjson.loads((tmp_path / name / "report.json").read_bytes())
    return report


def test_the_same_file_gives_the_same_bytes_and_the_same_trace(tmp_path: Path) -> None:
    first, second = run(tmp_path, "first"), run(tmp_path, "second")
    for figure in ("model_hash", "trace", "bytes", "virtual_seconds", "metrics"):
        assert first[figure] == second[figure]
    other = run(tmp_path, "other", "--seed", "8")
    assert other["model_hash"] != first["model_hash"]
    assert other["trace"] != first["trace"]


def test_time_and_place_of_computing_do_not_change_the_model(tmp_path: Path) -> None:
    usual = run(tmp_path, "usual")
    slow = run(tmp_path, "slow", "--network.latency-ms", "500", "--network.jitter", "1", "--devices.spread", "2")
    threads = run(tmp_path, "threads", "--compute", "threads")
    assert slow["model_hash"] == usual["model_hash"] == threads["model_hash"]
    assert slow["virtual_seconds"] != usual["virtual_seconds"]


def test_json_tells_every_round_and_ends_with_the_report(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    report = run(tmp_path, "told", "--json")
    rows = [orjson.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [row["round"] for row in rows if row["kind"] == "round"] == [1, 2]
    assert rows[-1]["model_hash"] == report["model_hash"]


def test_built_in_metrics_reach_a_tracker(tmp_path: Path) -> None:
    reader = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    report = run(
        tmp_path, "tracked", "--track", "tensorboard", "--course.evaluate", "both", "--metrics.own", "f1", "auc"
    )
    found = reader.EventAccumulator(str(tmp_path / "tracked")).Reload()
    names = {"eval/f1", "eval/auc", "client/f1", "client/auc", "eval/accuracy", "train/loss", "round/virtual_seconds"}
    assert names <= set(found.Tags()["scalars"])
    metrics = report["metrics"]
    assert isinstance(metrics, dict)
    assert found.Scalars("client/f1")[-1].value == pytest.approx(metrics["client_f1"])


def test_the_report_tells_what_privacy_has_cost(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    private = ["--course.weights", "equal", "--privacy.mode", "cdp", "--privacy.noise-multiplier", "2"]
    report = run(tmp_path, "private", *private)["privacy"]
    assert isinstance(report, dict)
    assert set(report) == {
        "mode", "unit", "adjacency", "delta", "sampling", "view", "accountant", "clip", "noise_multiplier", "rounds",
        "epsilon", "valid", "run_rounds", "run_epsilon", "public", "other_units", "steered_by", "voided_by",
    }  # fmt: skip
    assert report["rounds"] == 2
    assert report["epsilon"] == epsilon_of(math.sqrt(2) / 2, report["delta"])
    assert "privacy cdp: epsilon" in capsys.readouterr().out


def test_a_private_run_is_not_gone_on_with(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Its ledgers were in memory: what was spent would be forgotten."""
    private = ["--course.weights", "equal", "--privacy.mode", "cdp", "--privacy.noise-multiplier", "2"]
    run(tmp_path, "private", *private, "--checkpoint-every", "1")
    (tmp_path / "private" / "report.json").unlink()  # as if it were killed before its end
    assert main(["simulate", str(tmp_path / "private"), "--resume"]) == 2
    assert "--resume does not work with noise" in capsys.readouterr().err


def test_a_resolved_course_can_be_run_again(tmp_path: Path) -> None:
    first = run(tmp_path, "first")
    again = ["simulate", str(tmp_path / "first" / "course.json"), "--runs", str(tmp_path), "--run", "again"]
    assert main(again) == 0
    assert orjson.loads((tmp_path / "again" / "report.json").read_bytes())["model_hash"] == first["model_hash"]


def test_gossip_reports_means_over_all_nodes(tmp_path: Path) -> None:
    report = run(tmp_path, "gossip", "--topology.n", "4", "--topology.family", "ring", course="gossip.toml")
    rows = [orjson.loads(line) for line in (tmp_path / "gossip" / "metrics.jsonl").read_text().splitlines()]
    assert len(rows) == 2
    assert rows[-1]["metrics"]["accuracy_min"] <= rows[-1]["metrics"]["accuracy"]
    assert report["metrics"] == rows[-1]["metrics"]


def test_an_unknown_compute_is_a_mistake_with_its_mend(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["simulate", str(EXAMPLES / "digits.toml"), "--compute", "gpu", "--runs", str(tmp_path)]) == 2
    assert "auto, cohort, inline, processes, ray, threads" in capsys.readouterr().err


def test_the_time_to_each_accuracy_is_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    options = ("--course.rounds", "4", "--course.target-accuracy", "0.83", "-v")
    report = run(tmp_path, "text", *options)
    reached = report["seconds_to_accuracy"]
    assert isinstance(reached, dict)
    assert {"0.5", "0.8"} <= set(reached) <= {"0.5", "0.8", "0.83", "0.9", "0.95"}
    assert f"accuracy 0.5 after {reached['0.5']:.2f} s, 0.8 after {reached['0.8']:.2f} s" in capsys.readouterr().out
    run(tmp_path, "json", *options, "--json")
    rows = [orjson.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert rows[-1]["seconds_to_accuracy"] == reached
    first = next(row for row in rows if row["kind"] == "round" and row["metrics"]["accuracy"] >= 0.8)
    assert reached["0.8"] == first["virtual_seconds"]


def test_metrics_of_the_users_own_and_their_spread_are_in_the_files_of_a_run(tmp_path: Path) -> None:
    mine = tmp_path / "mine.py"
    mine.write_text("def share(outputs, targets):\n    return (outputs.argmax(1) == targets).float().mean()\n")
    more = ("--course.evaluate", "both", "--course.best-by", "share", "--metrics.own", f"{mine}:share")
    report = run(tmp_path, "own", *more, "--metrics.clients", "fairness", "each")
    metrics = report["metrics"]
    assert isinstance(metrics, dict)
    assert metrics["share"] == pytest.approx(metrics["accuracy"])
    assert metrics["client_share_std"] == pytest.approx(metrics["client_accuracy_std"], abs=1e-6)
    rows = [orjson.loads(line) for line in (tmp_path / "own" / "clients.jsonl").read_text().splitlines()]
    assert [(row["round"], row["seat"]) for row in rows] == [(1, 1), (1, 2), (2, 1), (2, 2)]


@pytest.mark.smoke
def test_groups_have_seats_that_hold_examples(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    given = ["--course.evaluate", "both", "--metrics.clients", "groups", "--metrics.groups", "north", "0", "1"]
    assert main(["simulate", str(EXAMPLES / "digits.toml"), *given, "--runs", str(tmp_path)]) == 2
    assert "metrics.groups: north has seat 0, which holds no examples" in capsys.readouterr().err


@pytest.mark.parametrize("saved", [True, False])
def test_an_interrupted_run_names_its_last_checkpoint_if_there_is_one(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, saved: bool
) -> None:
    def interrupted(*_: object, **more: object) -> None:
        if saved:
            (tmp_path / "a" / CHECKPOINT).touch()
        raise KeyboardInterrupt

    monkeypatch.setattr("p2pfl.cli.simulate.simulate", interrupted)
    options = ["--runs", str(tmp_path), "--run", "a", "--checkpoint-every", "9"]
    assert main(["simulate", str(EXAMPLES / "digits.toml"), *SMALL, *options]) == 130
    said = capsys.readouterr().out
    assert f"interrupted; the rounds so far are in {tmp_path / 'a'}\n" in said
    assert (f"p2pfl simulate {tmp_path / 'a'} --resume" in said) is saved


@pytest.mark.parametrize(
    "mistake",
    [
        ["--course.privacy", "secagg"],  # of two clients
        ["--course.coordinator", "elect", "--checkpoint-every", "1"],
        ["--availability.trace", "none.csv"],
    ],
    ids=["secagg", "elect", "trace"],
)
def test_what_is_refused_costs_no_earlier_run_of_the_name(tmp_path: Path, mistake: list[str]) -> None:
    run(tmp_path, "a")
    before = {path.name: path.read_bytes() for path in (tmp_path / "a").iterdir()}
    options = ["--runs", str(tmp_path), "--run", "a", *mistake]
    assert main(["simulate", str(EXAMPLES / "digits.toml"), *SMALL, *options]) == 2
    assert {path.name: path.read_bytes() for path in (tmp_path / "a").iterdir()} == before


def written(folder: Path, name: str, text: str) -> str:
    """A file of the user's own; its path."""
    path = folder / name
    path.write_text(text)
    return str(path)


def test_a_client_that_fails_in_every_round_is_no_success(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    text = """
broken = []

def fit(params, shard, round):
    client = int(shard.indices.sum())
    broken.append(client)
    if client == broken[0] or round == 0:
        raise MemoryError("broken")
    return params, len(shard), 0.5
"""
    function = written(tmp_path, "sometimes.py", text) + ":fit"
    words = ["simulate", str(EXAMPLES / "digits.toml"), *SMALL, "--topology.n", "5", "--runs", str(tmp_path)]
    assert main([*words, "--run", "broken", "--train.function", function, "--code", function]) == 1
    shown = capsys.readouterr().out
    assert "in every round; the last error: MemoryError: broken" in shown
    assert main(["report", str(tmp_path / "broken"), "--json"]) == 0
    assert orjson.loads(capsys.readouterr().out)["ended"] is False


def test_a_model_that_gives_a_tuple_is_measured_by_its_loss(tmp_path: Path) -> None:
    text = """
from torch import nn
from torch.nn import functional

class Net(nn.Module):
    def __init__(self, outputs):
        super().__init__()
        self.main, self.other = nn.Linear(64, outputs), nn.Linear(64, outputs)

    def forward(self, x):
        return self.main(x.flatten(1)), self.other(x.flatten(1))

def loss(found, y):
    return functional.cross_entropy(found[0], y) + functional.cross_entropy(found[1], y)
"""
    path = written(tmp_path, "two_heads.py", text)
    model = ["--model.name", f"{path}:Net", "--model.hidden", "--model.loss", f"{path}:loss"]
    metrics = run(tmp_path, "two", *model, "--code", f"{path}:Net", f"{path}:loss")["metrics"]
    assert set(metrics) == {"loss", "train_loss"}


def test_a_finished_run_is_never_overwritten(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    again = ["simulate", "digits", "--runs", str(tmp_path), "--run", "mine", "--course.rounds", "1", "--seed"]
    assert main([*again, "1"]) == 0
    before = (tmp_path / "mine" / "report.json").read_bytes()
    assert main([*again, "2"]) == 0
    assert (tmp_path / "mine-earlier" / "report.json").read_bytes() == before
    assert "mine has a finished run, which is now in" in caplog.text
    assert main([*again, "3"]) == 0
    assert sorted(path.name for path in tmp_path.iterdir()) == ["mine", "mine-earlier", "mine-earlier-2"]


def test_the_metrics_of_the_last_round_are_not_called_the_result_if_the_best_model_is_kept(tmp_path, capsys):
    run(tmp_path, "last", "--course.keep", "last")
    assert "result: accuracy" in "".join(capsys.readouterr())
    run(tmp_path, "best", "--course.keep", "best")
    shown = "".join(capsys.readouterr())
    assert "last round: accuracy" in shown and "result: accuracy" not in shown


OWN_CODE = """
from torch import nn

def Net():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 10))

def on_ours(params, shard):
    return params, len(shard), 1.0

def on_others(params):
    return params, 5, 1.0
"""
NOTE = "trained and measured on the built-in digits"


@pytest.fixture
def course_without_data(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "digits_net.py").write_text(OWN_CODE)
    (tmp_path / "course.toml").write_text(
        '[course]\nname = "fedavg"\nrounds = 1\n[topology]\nn = 3\n[model]\nname = "./digits_net.py:Net"'
    )
    return "course.toml"


def test_an_own_model_without_data_gets_the_digits_and_a_note(course_without_data, capsys):
    hashes = set()
    for name, more, is_noted in (("unnamed", [], True), ("named", ["--data.source", "digits"], False)):
        assert main(["simulate", course_without_data, "--run", name, "--compare-alone", "never", *more]) == 0
        assert (NOTE in "".join(capsys.readouterr())) == is_noted
        hashes.add(orjson.loads(Path("runs", name, "report.json").read_bytes())["model_hash"])
    assert len(hashes) == 1


@pytest.mark.parametrize(
    ("settings", "notes"),
    [
        ({}, 1),
        ({"train.function": "./digits_net.py:on_ours"}, 1),
        ({"data.source": "digits"}, 0),
        ({"model.name": "logistic"}, 0),
    ],
)
def test_a_program_gets_the_note_on_the_digits_in_its_log(settings, notes, course_without_data, caplog):
    p2pfl.simulate(course_without_data, settings=settings)
    assert caplog.text.count(NOTE) == notes
    p2pfl.sweep(course_without_data, settings=settings, algorithms=["fedavg"], seeds=[0])
    assert caplog.text.count(NOTE) == 2 * notes


def test_a_module_without_data_gets_the_note_on_the_digits(caplog):
    p2pfl.simulate(model=torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10)), rounds=1)
    assert NOTE in caplog.text


@pytest.mark.smoke
def test_a_model_that_trains_on_other_data_is_not_measured_on_the_digits(course_without_data, capsys):
    function = "./digits_net.py:on_others"
    for command, *more in (["simulate"], ["audit"], ["tune", "--over", "train.lr=0.1,0.2"]):
        assert main([command, course_without_data, *more, "--train.function", function]) == 2
        assert "takes no examples" in capsys.readouterr().err
    with pytest.raises(p2pfl.ConfigError, match=r"data\.source"):
        p2pfl.simulate(course_without_data, settings={"train.function": function})
