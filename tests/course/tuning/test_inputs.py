"""A search resumes only with the data and the code that it began with."""

import io
from pathlib import Path

import pytest

from p2pfl.cli.main import main
from p2pfl.course.tuning.search import TrialSearch

pytestmark = pytest.mark.slow
CODE = """
import numpy as np, torch
def net():
    return torch.nn.Linear(1, 2)
def rows():
    table = np.loadtxt("rows.csv", delimiter=",", skiprows=1)
    return table[:, :1], table[:, 1].astype(int)
"""


@pytest.mark.parametrize(
    ("source", "changed", "named"),
    [
        ("~/rows.csv", "rows.csv", "rows.csv"),
        ("rows.csv", "mine.py", "mine.py"),
        ("./mine.py:rows", "rows.csv", ":rows"),
    ],
)
def test_a_change_is_named(source, changed, named, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(TrialSearch, "run", lambda self, workers, device: None)
    Path("mine.py").write_text(CODE)
    Path("rows.csv").write_text("a,label\n" + "".join(f"{row / 100},{row % 2}\n" for row in range(200)))
    Path("course.toml").write_text(f'course.name = "fedavg"\ndata.source = "{source}"\nmodel.name = "./mine.py:net"')
    command = ["tune", "course.toml", "--over", "train.lr=0.01..1"]
    assert main(command) == 0
    Path(changed).touch()
    assert main(command) == 0
    Path(changed).write_text(Path(changed).read_text() + "0.5,1\n")
    assert main(command) == 2 and named in capsys.readouterr().err
    assert main([*command, "--run", "new"]) == 0


def test_an_edited_helper_is_named(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(TrialSearch, "run", lambda self, workers, device: None)
    monkeypatch.setattr("p2pfl.cli.tune.TrialWorker", lambda lock: io.StringIO())
    Path("loop.py").write_text("import tuned_helper\ndef fit(params):\n    return params * tuned_helper.RATE, 1, 0.5")
    Path("tuned_helper.py").write_text("RATE = 1")
    Path("course.toml").write_text('course.name = "fedavg"\ntrain.function = "./loop.py:fit"')
    command = ["tune", "course.toml", "--scheduler", "grid", "--over", "seed=0,1"]
    assert main(command) == main(command) == 0
    Path("tuned_helper.py").write_text("RATE = 2")
    assert main(command) == 2 and "train.function" in capsys.readouterr().err
