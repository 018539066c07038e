"""Predictions for each pixel or token, and for dicts without a label, agree with the loaded module."""

import csv
import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch.nn.utils.rnn import pad_sequence

import p2pfl
from p2pfl.cli.main import main
from p2pfl.course.config import from_mapping, to_mapping
from p2pfl.course.references import references
from p2pfl.data.files import read_npz
from tests.learn.tasks import mine
from tests.learn.tasks.test_courses import FILE, tables

pytestmark = pytest.mark.slow


class TrainedRun:
    def __init__(self, folder: Path, name: str, **more: dict[str, Any]) -> None:
        given = tables(name, **more)
        lines = (f"{table}.{key} = {json.dumps(value)}" for table, each in given.items() for key, value in each.items())
        (folder / "course.toml").write_text("\n".join(lines))
        self.folder, self.code = folder, [each.value for each in references(to_mapping(from_mapping(given)))]
        assert self.command("simulate", folder / "course.toml", "--runs", folder, "--run", "run") == 0
        self.module = p2pfl.load_run(folder / "run", self.code).requires_grad_(False)

    def command(self, *arguments: object) -> int:
        return main([*map(str, arguments), "--code", *self.code])

    def predict(self, source: object, to: str) -> int:
        return self.command("predict", self.folder / "run", source, "--to", self.folder / to)

    def table(self, function: str) -> list[dict[str, str]]:
        assert self.predict(f"{FILE}:{function}", "said.csv") == 0
        return list(csv.DictReader((self.folder / "said.csv").read_text().splitlines()))


@pytest.mark.parametrize("masks", [False, True], ids=["segmentation", "masks"])
def test_each_pixel_gets_its_label(tmp_path: Path, masks: bool) -> None:
    more: Any = {"data": {"source": f"{FILE}:masked_scans"}, "model": {"loss": "auto"}} if masks else {}
    run, images = TrainedRun(tmp_path, "unet", course={"rounds": 12}, train={"lr": 1.0}, **more), mine.scans()[0]
    wanted = run.module(images)[:, 0] > 0 if masks else run.module(images).argmax(1)
    assert len(wanted.unique()) > 1
    np.savez(tmp_path / "new.npz", x=images.numpy())
    for source in (tmp_path / "new.npz", f"{FILE}:new_scans", f"{FILE}:{'masked_scans' if masks else 'scans'}"):
        assert run.predict(source, "said.npz") == 0
        said = read_npz(tmp_path / "said.npz")
        assert np.array_equal(said["predicted"], wanted.numpy())
        assert masks or said["classes"].tolist() == ["0", "1", "2"]
    if masks:
        assert run.command("export", tmp_path / "run", "--format", "torch") == 0
        chances = torch.export.load(tmp_path / "run/export/model.pt2").module()(images)
        np.testing.assert_allclose(chances, run.module(images)[:, 0].sigmoid(), atol=1e-5)


@pytest.mark.smoke
def test_each_token_gets_its_label(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run, tokens = TrainedRun(tmp_path, "tagger"), pad_sequence(mine.texts(), batch_first=True)
    chances = run.module(tokens, tokens > 0).softmax(2)[tokens > 0]
    said = run.table("untagged")
    assert [[int(line["row"]), int(line["token"])] for line in said] == tokens.nonzero().tolist()
    assert [int(line["predicted"]) for line in said] == chances.argmax(1).tolist()
    assert [float(line["probability 2"]) for line in said] == pytest.approx(chances[:, 2].tolist(), abs=1e-5)
    assert run.table("sentences") == said
    assert run.table("one_untagged") == said[:2]
    capsys.readouterr()
    assert run.predict(f"{FILE}:uncaptioned", "said.csv") == 2
    assert "image" in capsys.readouterr().err


@pytest.mark.smoke
def test_dicts_need_a_label_only_for_an_evaluation(tmp_path: Path) -> None:
    run = TrainedRun(tmp_path, "both")
    assert run.table("uncaptioned") == run.table("captioned")
    assert run.command("evaluate", tmp_path / "run", "--data", f"{FILE}:uncaptioned") == 2
