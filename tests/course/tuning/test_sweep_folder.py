"""A sweep with a folder runs only what is missing, and never takes other code or data for the same."""

import json
import shutil
import signal
import threading
from functools import partial

import pytest
import torch

import p2pfl
from p2pfl import ConfigError
from p2pfl.cli.main import main
from p2pfl.course.simulation import api
from p2pfl.errors import ComputeError

pytestmark = pytest.mark.slow
X = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
LOCK = threading.Lock()


def fill(params, value=1.0):
    return torch.full_like(params, value), 1, 0.5


def sweep(folder, algorithms, **more):
    usual = {"data": (X, Y), "model": "logistic", "rounds": 2, "seeds": [0, 1], "workers": 1}
    return p2pfl.sweep({"topology": {"n": 3}}, algorithms=algorithms, folder=folder, **usual | more)


@pytest.fixture
def begun(monkeypatch):
    """The seeds of the runs that have been simulated."""
    seeds, simulate = [], api.simulate_setup
    monkeypatch.setattr(
        api, "simulate_setup", lambda setup, **more: seeds.append(setup.config.seed) or simulate(setup, **more)
    )
    return seeds


def test_an_interrupted_sweep_ends_as_an_uninterrupted_one(tmp_path, begun, monkeypatch, ctrl_c):
    best = {"course.keep": "best", "train.lr": 30.0, "course.rounds": 4}
    algorithms = {"best": best, "../own": {"train.function": fill}, "personal": "ditto"}
    whole, simulate = sweep(None, algorithms), api.simulate_setup

    def interrupt(done):
        if done.round == 1:
            signal.raise_signal(signal.SIGINT)

    def interrupted(setup, **more):
        return simulate(setup, **more | ({"ended": interrupt} if len(begun) == 3 else {}))

    begun.clear()
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(api, "simulate_setup", interrupted)
        sweep(tmp_path / "table", algorithms)
    for missing in ([1, 0, 1], []):
        begun.clear()
        resumed = sweep(tmp_path / "table", algorithms)
        assert begun == missing
        assert resumed.frame().equals(whole.frame())
        assert resumed.summary().equals(whole.summary())
    for label, runs in whole.outcomes.items():
        stored = resumed.outcomes[label][1]
        assert (stored.kept, stored.trace) == (runs[1].kept, runs[1].trace)
        assert stored.module(1)(X).equal(runs[1].module(1)(X))
    assert [path.name for path in tmp_path.iterdir()] == ["table"]


def test_further_labels_and_seeds_and_deleted_runs_are_added(tmp_path, begun):
    sweep(tmp_path, ["fedavg"])
    shutil.rmtree(tmp_path / "fedavg" / "seed-0")
    sweep(tmp_path, ["fedprox", "fedavg"], seeds=[0, 1, 2])
    assert begun == [0, 1, 0, 1, 2, 0, 2]


def test_the_report_has_the_means_of_the_table(tmp_path, capsys):
    runs = sweep(tmp_path, {str(value): {"train.function": partial(fill, value=value)} for value in (1, 2)} | {"x": {}})
    assert main(["report", str(tmp_path), "--json"]) == 0
    rows = {row["run"]: row for row in map(json.loads, capsys.readouterr().out.splitlines())}
    for each in runs.summary().itertuples():
        row = rows[f"{each.algorithm}/seed-0"]
        assert (row["seeds"], row["seeds_mean"]) == (2, pytest.approx(each.mean))
    assert len(rows) == 6


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ({"settings": {"train.function": partial(fill, value=2.0)}}, "train.function"),
        ({"data": (X + 1, Y)}, "data"),
        ({"model": lambda: torch.nn.Linear(4, 2, bias=False)}, "model.name"),
        ({"rounds": 3}, "the course"),
    ],
)
def test_a_change_is_refused_until_the_folder_of_the_label_is_deleted(change, named, tmp_path):
    first = {"settings": {"train.function": partial(fill)}, "model": lambda: torch.nn.Linear(4, 2), "seeds": [0]}
    sweep(tmp_path, ["fedavg"], **first)
    with pytest.raises(ConfigError, match=f"^{named}.* changed"):
        sweep(tmp_path, ["fedavg"], **first | change)
    shutil.rmtree(tmp_path / "fedavg")
    sweep(tmp_path, ["fedavg"], **first | change)


def test_a_changed_data_file_is_refused(tmp_path):
    file = tmp_path / "rows.csv"
    file.write_text("a,label\n" + "".join(f"{row / 100},{row % 2}\n" for row in range(60)))
    again = partial(sweep, tmp_path / "table", ["fedavg"], data=None, settings={"data.source": str(file)}, seeds=[0])
    again()
    file.write_text(file.read_text() + "0.5,1\n")
    with pytest.raises(ConfigError, match=r"rows\.csv changed"):
        again()


def test_changed_examples_of_a_dataset_that_reads_a_file_are_refused(tmp_path):
    class Rows(torch.utils.data.Dataset):
        def __len__(self):
            return len(Y)

        def __getitem__(self, row):
            return X[row] + float((tmp_path / "shift").read_text()), Y[row]

    (tmp_path / "shift").write_text("0")
    for _ in range(2):
        sweep(tmp_path / "table", ["fedavg"], data=Rows(), seeds=[0])
    (tmp_path / "shift").write_text("1")
    with pytest.raises(ConfigError, match="examples of data"):
        sweep(tmp_path / "table", ["fedavg"], data=Rows(), seeds=[0])


def test_a_function_that_has_failed_can_be_mended(tmp_path):
    def fit(params, shard):
        if is_broken and 0 in shard.indices:
            raise ComputeError("out of memory")
        return fill(params)

    is_broken = True
    assert sweep(tmp_path, {"own": {"train.function": fit}}, data=(X, Y, X, Y)).outcomes["own"][1].hopeless
    is_broken = False
    assert not sweep(tmp_path, {"own": {"train.function": fit}}, seeds=[0]).outcomes["own"][0].hopeless
    assert not (tmp_path / "own" / "seed-1").exists()


def test_code_that_cannot_be_compared_runs_but_does_not_resume(tmp_path, caplog):
    def fit(params):
        with LOCK:
            return fill(params)

    sweep(tmp_path, {"own": {"train.function": fit}})
    assert "cannot be resumed" in caplog.text
    with pytest.raises(ConfigError, match=r"train\.function.*lock"):
        sweep(tmp_path, {"own": {"train.function": fit}})


def test_a_method_on_tables_has_no_folder(tmp_path):
    with pytest.raises(ConfigError, match="folder"):
        p2pfl.sweep({"data": {"source": "iris"}}, algorithms=["statistics"], folder=tmp_path)
