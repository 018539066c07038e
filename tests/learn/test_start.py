"""Courses that start from existing weights."""

from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file

from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import from_mapping
from p2pfl.errors import ConfigError


def setup(start: object, **model: object) -> Setup:
    tables = {"course": {"name": "fedavg"}, "topology": {"n": 3}, "data": {"subsample": 0.1}}
    return prepare(from_mapping({**tables, "model": {"start": str(start), **model}}))


def save(setup: Setup, path: Path) -> None:
    save_file({name: tensor.clone() for name, tensor in setup.model.module.state_dict().items()}, path)


@pytest.mark.slow
def test_weights_come_from_a_file_or_the_folder_of_a_run(tmp_path: Path) -> None:
    other = prepare(from_mapping({"course": {"name": "fedavg"}, "seed": 9, "data": {"subsample": 0.1}}))
    save(other, tmp_path / "model.safetensors")
    for start in (tmp_path, tmp_path / "model.safetensors"):
        assert torch.equal(setup(start).model.initial, other.model.initial)
    assert not torch.equal(setup("").model.initial, other.model.initial)


def test_weights_that_do_not_fit(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="absent does not exist"):
        setup(tmp_path / "absent")
    (tmp_path / "text.pt").write_text("no weights")
    with pytest.raises(ConfigError, match=r"text\.pt cannot be read as safetensors .*save_model"):
        setup(tmp_path / "text.pt")
    save_file({"other": torch.zeros(1)}, tmp_path / "other.safetensors")
    with pytest.raises(ConfigError, match=r"has no tensor '1\.weight', which the model trains"):
        setup(tmp_path / "other.safetensors")
    save(setup("", hidden=[8]), tmp_path / "small.safetensors")
    with pytest.raises(ConfigError, match=r"'1\.weight' has the shape \(8, 64\) .* and \(16, 64\) in the model"):
        setup(tmp_path / "small.safetensors", hidden=[16])
