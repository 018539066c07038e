"""A run folder is enough to use its model: after a move, and without the training data."""

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import orjson
import pytest
import torch

import p2pfl
from p2pfl.cli.main import main
from p2pfl.course.model_inputs import INPUTS
from p2pfl.errors import ConfigError
from tests.cli.test_predict import patients, refused, write
from tests.learn.kit import save_chat_template, save_encoder, save_language_model

pytestmark = pytest.mark.slow

Capture = pytest.CaptureFixture[str]
NOISY = "--privacy.mode cdp --privacy.noise-multiplier 1 --course.weights equal --data.missing fill"
MASKED = "--course.privacy secagg --partition.scheme own --data.missing fill"
TABLE = "--data.source data/1.csv --data.label diagnosis"
OWN = """
import numpy as np
from torch import nn

def Net():
    return nn.Linear(4, 2)

def load():
    found = np.load("data/arrays.npz")
    return found["x"], found["y"]
"""


def tables() -> str:
    for seat in range(4):
        write(Path(f"data/{seat}.csv"), patients(40, seat))
    return str(write(Path("new.csv"), patients(5, 9)))


def texts() -> str:
    pytest.importorskip("transformers")
    save_encoder(Path("bert"))
    for name in "new.csv", *(f"data/{seat}.csv" for seat in range(4)):
        rows = (f"{'to be ' * (1 + at % 3)}{at},glad\nnot {at},sad\n" for at in range(12))
        Path(name).write_text("text,mood\n" + "".join(rows))
    return "new.csv"


def images() -> str:
    from PIL import Image

    for shade, name in ((40, "dark"), (200, "light")):
        Path("data", name).mkdir()
        for number in range(8):
            Image.new("L", (9, 9), shade + number).save(f"data/{name}/{number}.png")
    return str(shutil.copytree("data", "new"))


def arrays() -> str:
    x = np.random.default_rng(0).normal(size=(40, 4)).astype(np.float32)
    for name in "data/arrays.npz", "new.npz":
        np.savez(name, x=x, y=(x[:, 0] > 0).astype(np.int64))
    Path("net.py").write_text(OWN)
    Path("data/load.py").write_text(OWN)
    return "new.npz"


def chats() -> str:
    pytest.importorskip("transformers")
    save_chat_template(save_language_model(Path("llama")))
    chat = {"messages": [{"role": "user", "content": "to be"}, {"role": "assistant", "content": "not to be"}]}
    for name in "data/chats.jsonl", "new.jsonl":
        Path(name).write_bytes((orjson.dumps(chat) + b"\n") * 16)
    return "new.jsonl"


def ratings() -> str:
    rows = [f"u{user},i{item},{1 + (user + item) % 5}\n" for user in range(3) for item in range(4)]
    for name in "data/ratings.csv", "new.csv":
        Path(name).write_text("user,item,rating\n" + "".join(rows))
    with Path("course.toml").open("a") as course:
        course.write('[data.categories]\nuser = ["u2", "u0", "u1"]\nitem = ["i0", "i1", "i2", "i3"]\n')
    return "new.csv"


TEXTS = "--data.text text --data.label mood --data.tokenizer bert --data.window 8 --train.optimizer AdamW"
TEXTS += " --model.name text-classifier --model.parameters pretrained bert"
LORA = "--data.task language --data.tokenizer llama --data.window 16 --model.name language-model"
# A function that writes the data and returns the new ones, the options of the course, and its code.
RUNS: dict[str, tuple[Callable[[], str], str, str]] = {
    "a table": (tables, f"{TABLE} --data.standardise True --data.missing fill", ""),
    "a table with noise": (tables, f"{TABLE} {NOISY}", ""),
    "tables under masks": (tables, f"--data.source data/{{seat}}.csv --data.label diagnosis {MASKED}", ""),
    "texts under masks": (texts, f"--data.source data/{{seat}}.csv {TEXTS} {MASKED}", "bert"),
    "images with noise": (images, f"--data.source data {NOISY}", ""),
    "own code": (
        arrays,
        f"--data.source ./data/load.py:load --model.name ./net.py:Net {NOISY}",
        "./data/load.py:load ./net.py:Net",
    ),
    "chats": (chats, f"--data.source data/chats.jsonl {LORA} --model.parameters pretrained llama {NOISY}", "llama"),
    "ratings": (ratings, "--data.source data/ratings.csv --model.name matrix-factorization", ""),
}


@pytest.fixture(autouse=True)
def place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()
    Path("course.toml").write_text('course = {name = "fedavg", rounds = 1}\ntopology = {n = 4}\n')


def simulate(options: str) -> Path:
    assert main(["simulate", "course.toml", "--run", "one", *options.split()]) == 0
    return Path("runs/one")


def printed(capsys: Capture, *arguments: str) -> str:
    capsys.readouterr()
    assert main([*arguments]) == 0, capsys.readouterr().err
    return capsys.readouterr().out


@pytest.mark.parametrize("case", RUNS)
def test_the_model_gives_the_same_without_its_data(case: str, capsys: Capture) -> None:
    make, options, code = RUNS[case]
    new, allowed = make(), ["--code", *code.split()] if code else []

    def results(run: Path) -> tuple[Any, ...]:
        with torch.inference_mode():
            weights = [weight.tolist() for weight in p2pfl.load_run(run, code.split()).parameters()]
        measured = printed(capsys, "evaluate", str(run), "--data", new, *allowed).replace(str(run), "")
        return weights, measured, "" if make is chats else printed(capsys, "predict", str(run), new, *allowed)

    run = simulate(options)
    before = results(run)
    shutil.rmtree("data")
    moved = run.rename("moved")
    assert results(moved) == before
    if make is texts:  # earlier releases marked texts as if statistics were left out
        stored = orjson.loads((moved / INPUTS).read_bytes())
        assert not stored["whole"]["hidden"]
        stored["whole"]["hidden"] = True
        (moved / INPUTS).write_bytes(orjson.dumps(stored))
        assert results(moved) == before


def test_hidden_means_are_not_stored_and_only_an_empty_cell_needs_them(capsys: Capture) -> None:
    new, run = tables(), str(simulate(f"{TABLE} {NOISY}"))
    assert not orjson.loads(Path(run, INPUTS).read_bytes())["whole"]["means"]
    write(Path("gap.csv"), [patients(1, 9)[0] | {"age": ""}])
    assert not printed(capsys, "predict", run, "gap.csv").strip().endswith(",")
    printed(capsys, "export", run, "--format", "torch")
    row, gap = torch.tensor([[50.0, 120.0, 0.0], [torch.nan, 120.0, 0.0]]).split(1)
    before = torch.export.load(f"{run}/export/model.pt2").module()(torch.cat([row, gap]))
    shutil.rmtree("data")
    assert "means that fill empty cells" in refused(capsys, "predict", run, "gap.csv")
    assert printed(capsys, "predict", run, new)
    assert main(["export", run, "--format", "torch"]) == 0
    assert "gives NaN for a row with an empty number" in capsys.readouterr().err
    after = torch.export.load(f"{run}/export/model.pt2").module()(torch.cat([row, gap]))
    assert torch.equal(after[0], before[0]) and before[1].isfinite().all() and after[1].isnan().all()


def test_a_hidden_scale_needs_the_data() -> None:
    tables()
    run = simulate(f"{TABLE} {NOISY} --data.standardise True --train.optimizer AdamW")
    with torch.no_grad():
        p2pfl.load_run(run)
    shutil.rmtree("data")
    with pytest.raises(ConfigError, match="means and deviations that scale its inputs"):
        p2pfl.load_run(run)
