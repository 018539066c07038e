"""`data.source = "hf:..."`, on local folders that are laid out as repositories of the hub are."""

from dataclasses import replace

import numpy as np
import pytest

from p2pfl.app.course.config import Config, course_hash
from p2pfl.app.course.permission import host_part
from p2pfl.app.course.references import NeedsPermission
from p2pfl.app.host.course_text import draft_of
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec, names_function
from p2pfl.errors import ConfigError, MissingPackage
from p2pfl.rounds.server.settings import FedAvgSettings

pytestmark = pytest.mark.slow
SOURCE = "hf:lab/set"


@pytest.fixture
def datasets(tmp_path, monkeypatch):
    library = pytest.importorskip("datasets")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(library.config, "HF_DATASETS_CACHE", tmp_path / "cache")
    monkeypatch.setattr(library.config, "HF_HUB_OFFLINE", True)
    (tmp_path / "lab/set/data").mkdir(parents=True)
    return library


def test_images_come_with_their_writers_and_classes(datasets):
    from PIL import Image

    pixels = np.random.default_rng(0).integers(256, size=(30, 28, 28), dtype=np.uint8)
    columns = {"writer_id": [*"xyz"] * 10, "hsf_id": [0] * 30, "character": [0, 1] * 15}
    rows = datasets.Dataset.from_dict({"image": [*map(Image.fromarray, pixels)], **columns})
    rows = rows.cast_column("character", datasets.ClassLabel(names=["b", "a"]))
    rows.to_parquet("lab/set/data/train-00000-of-00001.parquet")
    spec = DataSpec(SOURCE, label="character", group="writer_id")
    with pytest.raises(ConfigError, match=r"hsf_id.*data\.drop"):
        load_dataset(spec)
    found = load_dataset(replace(spec, drop=("hsf_id",)))
    np.testing.assert_allclose(found.x[:, 0], pixels / 255, atol=1e-6)
    assert [found.classes[each] for each in found.y] == [*"ba"] * 15
    assert [found.group_names[each] for each in found.groups] == columns["writer_id"]


@pytest.mark.parametrize("ending", ["csv", "jsonl"])
def test_a_subset_is_chosen_by_name(datasets, tmp_path, ending):
    subsets = "".join(f"- config_name: s{at}\n  data_files: data/{at}.{ending}\n" for at in (1, 2))
    (tmp_path / "lab/set/README.md").write_text(f"---\nconfigs:\n{subsets}---\n")
    for at in (1, 2):
        rows = datasets.Dataset.from_dict({"x": np.arange(10.0) * at, "label": [0, 1] * 5})
        (rows.to_csv if ending == "csv" else rows.to_json)(f"lab/set/data/{at}.{ending}")
    assert load_dataset(DataSpec(f"{SOURCE}:s2")).x.flatten().tolist() == [*range(0, 20, 2)]
    with pytest.raises(ConfigError, match=r"data\.source.*s1.*SUBSET"):
        load_dataset(DataSpec(SOURCE))


def test_a_test_split_without_labels_gives_way_to_validation(datasets):
    for split, labels in {"train": [0, 1] * 3, "validation": [1, 1, 0], "test": [-1] * 4}.items():
        rows = datasets.Dataset.from_dict({"x": np.arange(len(labels)), "label": labels})
        rows.cast_column("label", datasets.ClassLabel(names=["a", "b"])).to_parquet(f"lab/set/data/{split}.parquet")
    found = load_dataset(DataSpec(SOURCE))
    assert found.y[found.test_indices].tolist() == [1, 1, 0]
    assert "without labels" in " ".join(found.notes)


def test_a_library_that_runs_scripts_is_refused(datasets, monkeypatch):
    monkeypatch.setattr(datasets, "__version__", "3.6.0")
    with pytest.raises(MissingPackage, match=">=4"):
        load_dataset(DataSpec(SOURCE))


def test_a_host_must_allow_the_download():
    course = Config(FedAvgSettings(), data=DataSpec(SOURCE))
    assert SOURCE in repr(draft_of(course, "hub", "run"))
    assert course_hash(course) != course_hash(replace(course, data=DataSpec("hf:lab/other")))
    with pytest.raises(NeedsPermission, match=f"--code .*{SOURCE}"):
        host_part(course, None, "", ["hf:lab/other"])
    assert host_part(course, None, "", [SOURCE]).data.source == SOURCE
    assert names_function("hf:load") and not names_function("hf:lab/x.py:load")
