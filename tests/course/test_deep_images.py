"""Scans of 12 bits are learnt with the default settings, and new ones are read as the run read its own."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import p2pfl
from p2pfl.cli.init import init_command
from p2pfl.course.build import prepare
from tests.data.arrays.image_kit import save, scans

pytestmark = pytest.mark.slow


def course(source: str, **tables: Any) -> Any:
    data = {"source": source, "image_size": [8, 8], **tables.pop("data", {})}
    return p2pfl.from_mapping({"course": {"name": "fedavg"}, "data": data, **tables})


def test_default_settings_learn_small_contrasts(tmp_path: Path) -> None:
    assert "accuracy 1.0000" in repr(p2pfl.simulate(course(scans(tmp_path))))


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("tables", "scales"),
    [
        ({}, 64),
        ({"model": {"name": "cnn"}}, 1),
        ({"data": {"augment": ["flip"]}}, 1),
        ({"data": {"standardise": False}}, 0),
        ({"data": {"reading": ["coarse-images"]}}, 0),
    ],
)
def test_what_is_standardised(tmp_path: Path, tables: dict[str, Any], scales: int) -> None:
    scaling = prepare(course(scans(tmp_path, 10), **tables)).dataset.scaling
    assert len(scaling.means if scaling else ()) == scales


def test_sites_and_public_images_have_one_scale(tmp_path: Path) -> None:
    for seat in range(3):
        scans(tmp_path / str(seat), 15, seed=seat)
    tables = {"partition": {"scheme": "own"}, "topology": {"n": 3}}
    setup = prepare(course(f"{tmp_path}/{{seat}}", **tables))
    assert {shard.dataset.scaling for shard in setup.shards.values()} == {setup.dataset.scaling} != {None}
    source = str(tmp_path / "0")
    setup = prepare(course(source, course={"name": "feddf"}, data={"public": source}))
    assert torch.equal(setup.public.shard.dataset.x, setup.dataset.x)


@pytest.mark.parametrize(("model", "axes"), [("mlp", 0), ("cnn", (0, 2, 3))])
def test_the_scale_is_that_of_all_sites_together(tmp_path: Path, model: str, axes: Any) -> None:
    for seat, level in enumerate((500, 1000, 3000)):
        random = np.random.default_rng(seat)
        for number in range(12 + 10 * seat):
            scan = random.normal(level + 20 * np.arange(64).reshape(8, 8), 40)
            save(tmp_path / str(seat) / "ab"[number % 2] / f"{number}.png", scan.astype(np.uint16))
    tables = {"partition": {"scheme": "own"}, "topology": {"n": 3}, "model": {"name": model}}
    tables["course"] = {"name": "fedavg", "privacy": "secagg", "server_trains": True}
    setup = prepare(course(f"{tmp_path}/{{seat}}", **tables))
    x = torch.cat([shard.dataset.x[shard.indices] for shard in setup.shards.values()]).numpy()
    assert x.mean(axes) == pytest.approx(0, abs=0.05)
    assert x.std(axes) == pytest.approx(1, abs=0.05)


def test_masked_peers_learn_small_contrasts_with_what_init_writes(tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    assert init_command([str(tmp_path), "--peers", "--data", scans(tmp_path / "scans")]) == 0
    assert "pixels are standardised by the mean and deviation of all sites' images" in capsys.readouterr().out
    config = p2pfl.load_config(tmp_path / "course.toml")
    assert config.data.image_range == (0, 4095)
    assert "accuracy 1.0000" in repr(p2pfl.simulate(config))
