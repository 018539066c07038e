from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from PIL import Image

from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.hosting.course_text import check_model, text_of
from p2pfl.course.permission import host_part
from p2pfl.course.references import NeedsPermission
from p2pfl.course.simulation.run import simulate
from p2pfl.data.expected_schema import kind_of
from p2pfl.errors import ConfigError
from tests.course.hosting.kit import patients

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def with_public(public: float | str, scheme: str = "iid", **data: Any) -> Setup:
    tables = {"course": {"name": "fedmd", "rounds": 2}, "topology": {"n": 3}, "partition": {"scheme": scheme}}
    return prepare(from_mapping({**tables, "data": {"public": public, **(data or {"subsample": 0.1})}}))


def test_a_share_belongs_to_no_client_and_not_to_the_test() -> None:
    setup = with_public(0.25)
    parts = [setup.public.shard, setup.dataset.test, *setup.shards.values()]
    rows = torch.cat([each.indices for each in parts])
    assert len(rows.unique()) == len(rows) == 180
    assert len(parts[0]) == round(0.25 * (180 - len(parts[1])))


def test_labels_of_public_examples_are_not_used() -> None:
    first, second = with_public(0.25), with_public(0.25)
    object.__setattr__(second.dataset, "y", second.dataset.y.clone().index_fill_(0, second.public.shard.indices, 0))
    assert simulate(first).own[1].equal(simulate(second).own[1])


@pytest.mark.smoke
@pytest.mark.parametrize("scheme", ["iid", "own"])
def test_a_table_is_matched_by_name_and_scaled_like_the_data(scheme: str) -> None:
    Path("public.csv").write_text("pressure,age\n120,30\n180,80\n")
    setup = with_public("public.csv", scheme, source=patients(Path("own.csv")), label="diagnosis")
    expected = setup.dataset.scaling.apply(torch.tensor([[30.0, 120.0], [80.0, 180.0]]))
    assert setup.public.shard.dataset.x.equal(expected)
    assert simulate(setup).rounds[-1].participants == 2


@pytest.mark.smoke
def test_a_folder_of_images_needs_no_classes() -> None:
    Path("images").mkdir()
    for shade in (0, 255):
        Image.new("L", (16, 16), shade).save(f"images/{shade}.png")
    x = with_public("images", subsample=0.1, image_size=[8, 8]).public.shard.dataset.x
    assert x.mean((1, 2, 3)).tolist() == [0.0, 1.0]


def test_hosts_need_permission_and_compare_the_examples() -> None:
    x = np.zeros((5, 1, 8, 8), np.float32)
    np.savez("public.npz", x=x)
    hub = with_public("public.npz")
    with pytest.raises(NeedsPermission, match=r"data\.public"):
        host_part(hub.config, None, "", ())
    course = text_of(hub, "hub", "run", kind_of(hub.dataset))
    check_model(with_public("public.npz"), course)
    x[4, 0, 7, 7] = 0.5
    np.savez("public.npz", x=x)
    with pytest.raises(ConfigError, match=r"data\.public"):
        check_model(with_public("public.npz"), course)


@pytest.mark.parametrize("public", [0.0, 1.5, 0.001, "missing.npz", "narrow.npz", "."])
def test_mistakes_name_the_field(public: float | str) -> None:
    np.savez("narrow.npz", x=np.zeros((5, 3), np.float32))
    with pytest.raises(ConfigError, match=r"data\.public"):
        with_public(public)
