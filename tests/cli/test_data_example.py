"""`p2pfl data show` shows one example as the model gets it."""

import re
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import Tensor, nn

import p2pfl
from p2pfl.cli.main import main
from tests.learn.kit import save_chat_template, save_tokenizer

pytestmark = pytest.mark.slow
Show = Callable[..., str]
RANDOM = np.random.default_rng(0).random((20, 3))
SEEN: list[tuple[Tensor, int]] = []
_INPUTS: list[Tensor] = []


class Watcher(nn.Module):
    """Keeps its inputs."""

    def __init__(self, input_shape: tuple[int, ...], outputs: int) -> None:
        super().__init__()
        self.layer = nn.Linear(int(np.prod(input_shape)), outputs)

    def forward(self, x: Tensor) -> Tensor:
        _INPUTS.append(x)
        outputs: Tensor = self.layer(x.flatten(1).float())
        return outputs


def watching_loss(outputs: Tensor, targets: Tensor) -> Tensor:
    """Keeps the examples of a training with their labels."""
    if outputs.requires_grad:
        SEEN.extend(zip(_INPUTS[-1], targets.tolist(), strict=True))
    return nn.functional.cross_entropy(outputs, targets)


@pytest.fixture
def show(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Show:
    monkeypatch.chdir(tmp_path)

    def shown(*arguments: str) -> str:
        assert main(["data", "show", *arguments]) == 0, capsys.readouterr().err
        return capsys.readouterr().out

    return shown


def table() -> str:
    rows = (f"{100 * a:.3f},{b:.3f},{'ab'[row % 2]}\n" for row, (a, b, _) in enumerate(RANDOM))
    Path("a.csv").write_text("age,dose,label\n" + "".join(rows))
    return 'source = "a.csv"'


def arrays() -> str:
    np.savez("a.npz", x=RANDOM * 50, y=np.arange(20) % 3 + 1)
    return 'source = "a.npz"\nstandardise = true'


def images() -> str:
    image = pytest.importorskip("PIL.Image")
    for row in range(20):
        Path(f"scans/{'ab'[row % 2]}").mkdir(parents=True, exist_ok=True)
        image.fromarray(np.arange(30, dtype=np.uint8).reshape(5, 6) * (row // 4 + 1) + row).save(
            f"scans/{'ab'[row % 2]}/{row}.png"
        )
    return 'source = "scans"\nimage_size = [4, 4]\nstandardise = true'


def texts() -> str:
    Path("a.csv").write_text("text,label\n" + "to be,a\nor not to be,b\n" * 10)
    return f'source = "a.csv"\ntext = "text"\nwindow = 8\ntokenizer = "{save_tokenizer(Path("words").absolute())}"'


@pytest.mark.parametrize("write", [table, arrays, images, texts])
def test_what_is_shown_is_what_a_module_gets(show: Show, write: Callable[[], str]) -> None:
    Path("course.toml").write_text(
        f'[course]\nname = "fedavg"\nrounds = 1\n[topology]\nn = 3\n[data]\n{write()}\n'
        f'[model]\nname = "{__name__}:Watcher"\nloss = "{__name__}:watching_loss"\n'
    )
    shown = show("course.toml", "--code", f"{__name__}:Watcher", f"{__name__}:watching_loss")
    SEEN.clear()
    p2pfl.simulate("course.toml")
    found = re.search(r"input: (\w+) of shape (\(.*\)), from (\S+) to (\S+)", shown)
    label = re.search(r"which is output (\d+) ", shown)
    assert found and label
    ends = pytest.approx((float(found[3]), float(found[4])), rel=1e-4)
    x, y = next((x, y) for x, y in SEEN if (x.min().item(), x.max().item()) == ends)
    assert (x.dtype, str(tuple(x.shape)), y) == (getattr(torch, found[1]), found[2], int(label[1]))


def test_options_alone_show_the_example_of_a_course(show: Show) -> None:
    table()
    Path("course.toml").write_text('[course]\nname = "fedavg"\n[topology]\nn = 2\n')
    course = ["course.toml"]
    alone, of_course = (re.findall(r"(?m)^  .*", show(*given, "--data", "a.csv")) for given in ([], course))
    assert "'age' " in alone[1]
    assert alone == of_course


def test_an_image_is_shown_with_its_own_file(show: Show) -> None:
    images()
    shown = show("--data", "scans", "--data.image-size", "5", "6")
    found = re.search(r"file: scans/(\w)/(\d+).png", shown)
    assert found and "6 wide, 5 high" in shown and f"label: {found[1]!r}" in shown
    assert f"shape (1, 5, 6), from {int(found[2]) / 255:.5g} " in shown


def test_a_scaled_label_is_shown_in_both_units(show: Show) -> None:
    Path("a.csv").write_text("a,label\n" + "".join(f"{row / 20},{1000 + row}\n" for row in range(20)))
    assert re.search(r"label: -1\.\d+, scaled from 100\d\n", show("--data", "a.csv", "--data.task", "regression"))


def test_a_chat_is_shown_with_the_tokens_that_are_trained_on(show: Show) -> None:
    Path("a.jsonl").write_text('{"prompt": "to be", "answer": "or not"}\n' * 200)
    words = str(save_chat_template(save_tokenizer(Path("words").absolute())))
    shown = show("--data", "a.jsonl", "--data.task", "language", "--data.tokenizer", words)
    assert re.search(r"context \| .*to be", shown) and re.search(r"trained \| .*or not", shown)


@pytest.mark.smoke
def test_text_stays_text(show: Show) -> None:
    Path("a.txt").write_text("\x1b[2J[red]:smile:\u202e\n" * 40)
    shown = show("--data", "a.txt", "--data.task", "language", "--data.window", "20")
    assert r"text: '\x1b[2J[red]:smile:\u202e\n' (20 tokens)" in shown
    assert r"label: '[2J[red]:smile:\u202e\n\x1b'" in shown


@pytest.mark.smoke
def test_a_link_is_shown_with_the_fields_of_its_graph(show: Show) -> None:
    np.savez("a.npz", edges=np.arange(40).reshape(2, 20))
    assert "input edge_index: int64" in show("--data", "a.npz", "--data.task", "links", "--data.negatives", "1")


def test_the_notes_of_the_reader_are_shown_once(show: Show) -> None:
    np.savez("a.npz", x=RANDOM, y=np.arange(20) % 2, ids=np.arange(20))
    assert show("--data", "a.npz").count("'ids'") == show("digits", "--data", "a.npz").count("'ids'") == 1


@pytest.mark.parametrize(
    ("arguments", "named"),
    [([], "action"), (["show"], "course file"), (["show", "--data", "digits", "--to", "a"], "--to")],
)
def test_mistakes_are_named(arguments: list[str], named: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["data", *arguments]) == 2
    assert named in capsys.readouterr().err
