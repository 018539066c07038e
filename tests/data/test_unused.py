"""Each file, field and setting that a reader leaves out is named in one note."""

import gzip
import json
import logging
import pickle  # noqa: TID251 - writes files as CIFAR's authors did
import struct
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import p2pfl
from p2pfl.cli.main import main
from p2pfl.data.arrays.saved import arrays_of
from p2pfl.data.arrays.streams import Given
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError
from tests.data.arrays.test_saved import Split
from tests.data.published.test_planetoid import write as write_planetoid
from tests.learn.kit import save_tokenizer

X = np.random.default_rng(0).random((20, 3), np.float32)
Y = np.arange(20) % 2
EDGES = np.arange(20).reshape(2, 10)
MASKS = {"train_mask": np.arange(20) < 10, "test_mask": np.arange(20) >= 10}


def told(source: Path | str, **settings: Any) -> str:
    return "\n".join(load_dataset(DataSpec(source=str(source), **settings)).notes)


def idx(folder: Path) -> dict[str, Any]:
    for part in ("train", "t10k"):
        for name, array in (("images-idx3", np.zeros((20, 2, 2))), ("labels-idx1", Y)):
            content = struct.pack(f">HBB{array.ndim}I", 0, 8, array.ndim, *array.shape) + array.astype("B").tobytes()
            (folder / f"{part}-{name}-ubyte").write_bytes(content)
            (folder / f"{part}-{name}-ubyte.gz").write_bytes(gzip.compress(content))
    return {}


def cifar(folder: Path, **more: Any) -> dict[str, Any]:
    batch = {"data": np.zeros((20, 3072), np.uint8), "fine_labels": Y.tolist(), "filenames": ["a"] * 20, **more}
    for name, content in (("train", batch), ("test", batch), ("meta", {"fine_label_names": ["a", "b"]})):
        (folder / name).write_bytes(pickle.dumps(content, 2))
    return {}


def leaf(folder: Path, **more: Any) -> dict[str, Any]:
    content = {"users": ["a"], "num_samples": [20], "user_data": {"a": {"x": X.tolist(), "y": Y.tolist(), **more}}}
    for part in ("train", "test"):
        (folder / part).mkdir()
        (folder / part / "all.json").write_text(json.dumps(content | more))
    return {}


def planetoid(folder: Path) -> dict[str, Any]:
    write_planetoid(folder)
    return {"train_per_class": 1}


def tu(folder: Path) -> dict[str, Any]:
    files = {"graph_indicator": np.arange(20) // 2 + 1, "A": EDGES.reshape(10, 2) + 1, "graph_labels": Y[:10]}
    for name, array in (files | {"node_labels": Y}).items():
        np.savetxt(folder / f"T_{name}.txt", array, "%d", ",")
    return {}


def triples(folder: Path) -> dict[str, Any]:
    (folder / "train.txt").write_text("".join(f"n{node} likes n{node + 1}\n" for node in range(20)))
    return {"task": "links", "negatives": 1}


def saved(folder: Path, **splits: dict[str, Any]) -> dict[str, Any]:
    datasets = pytest.importorskip("datasets")
    splits = splits or {"train": {"a": X[:, 0], "label": Y}}
    datasets.DatasetDict({name: datasets.Dataset.from_dict(each) for name, each in splits.items()}).save_to_disk(folder)
    return {}


FURTHER = [
    (idx, "emnist-mapping.txt"),
    (cifar, "valid"),
    (leaf, "val"),
    (leaf, "train/more.jsonl"),
    (planetoid, "trans.tiny.x"),
    (tu, "T_node_attributes.txt"),
    (tu, "T_graph_attributes.txt"),
    (triples, "valid.txt"),
    (saved, "more.csv"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("write", "name"), FURTHER)
def test_further_files_and_idle_settings_are_named(
    tmp_path: Path, write: Callable[[Path], dict[str, Any]], name: str
) -> None:
    settings = write(tmp_path)
    (tmp_path / "README.txt").touch()
    (tmp_path / ".DS_Store").touch()
    assert told(tmp_path, **settings) == ""
    assert told(tmp_path, colour=True, **settings).count("data.colour") == 1
    (tmp_path / name).touch()
    assert told(tmp_path, **settings).count(repr(name)) == 1


def test_what_lies_beside_an_inner_data_set_is_named(tmp_path: Path) -> None:
    for name in ("MNIST/raw", "MNIST/processed", "ours"):
        (tmp_path / name).mkdir(parents=True)
    idx(tmp_path / "MNIST/raw")
    assert "'MNIST/processed' and 'ours' are not used" in told(tmp_path)


@pytest.mark.parametrize(("write", "name"), [(cifar, "coarse_labels"), (leaf, "hierarchies")])
def test_further_fields_are_named(tmp_path: Path, write: Callable[..., object], name: str) -> None:
    write(tmp_path, **{name: Y.tolist()})
    assert told(tmp_path).count(name) == 1


def test_further_columns_of_graph_labels_are_noted(tmp_path: Path) -> None:
    tu(tmp_path)
    np.savetxt(tmp_path / "T_graph_labels.txt", Y.reshape(2, 10).T, "%d", ",")
    assert "first column of T_graph_labels.txt" in told(tmp_path)


def test_of_several_citation_graphs_none_is_chosen_unless_a_run_has_begun(tmp_path: Path) -> None:
    for path in list(write_planetoid(tmp_path).iterdir()):
        path.with_name(path.name.replace("tiny", "other")).write_bytes(path.read_bytes())
    with pytest.raises(ConfigError, match=r"data.source .* several data sets \(other and tiny\)"):
        told(tmp_path)
    assert "the labels of 3 of the nodes are not used" in told(tmp_path, reading=("any-graph",))


PARTS = {f"{part}_{role}": array for part in ("train", "val", "test") for role, array in (("images", X), ("labels", Y))}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arrays", "settings", "named"),
    [
        (PARTS, {}, ["'val_images' and 'val_labels' are not used"]),
        (PARTS, {"drop": ("val_images", "val_labels")}, []),
        ({name: array for name, array in PARTS.items() if "test" not in name}, {}, []),
        ({"x": X, "y": Y, "x_test": X, "y_test": Y}, {"test_share": 0.5}, ["data.test_share"]),
        ({"x": X, "y": Y, "x_test": X, "y_test": Y, "site": Y}, {"group": "site"}, ["'site'", "data.group"]),
        ({"x": X, "y": Y, "groups": Y}, {"min_group": 2}, []),
        ({"x": X, "y": Y}, {"min_group": 2}, ["data.min_group"]),
        ({"x": X, "y": Y, **MASKS}, {}, ["'test_mask' and 'train_mask' are not used"]),
        ({"x": X, "y": Y, "edge_index": EDGES, **MASKS}, {}, []),
        ({"x": X, "y": Y, "edges": EDGES, "edge_weight": Y[:10]}, {}, ["'edge_weight'"]),
        ({"x": X, "y": Y, "edges": EDGES}, {"task": "links", "negatives": 1}, ["'y' is not used"]),
    ],
)
def test_arrays_are_accounted_for_in_files_and_in_dicts(
    tmp_path: Path, arrays: dict[str, Any], settings: dict[str, Any], named: list[str]
) -> None:
    np.savez(tmp_path / "a.npz", **arrays)
    spec = DataSpec(source=str(tmp_path / "a.npz"), **settings)
    for given in (None, Given(arrays, "data")):
        notes = load_dataset(spec, given=given).notes
        assert len(notes) == len(named)
        assert all(name in note for name, note in zip(named, notes, strict=True))


def test_settings_that_name_arrays_of_a_file_are_not_silent(tmp_path: Path) -> None:
    np.savez(tmp_path / "a.npz", x=X, y=Y, ill=Y, groups=Y)
    notes = told(tmp_path / "a.npz", label="ill", drop=("groups",))
    assert "'ill' is not used" in notes and "data.label" in notes and "data.drop does not remove groups" in notes


def test_idle_settings_of_built_in_data_and_of_plain_text_are_named(tmp_path: Path) -> None:
    assert told("digits", test_share=0.5) == ""
    assert "'data.drop' and 'data.image_size'" in told("digits", drop=("a",), image_size=(9, 9))
    (tmp_path / "a.txt").write_text("to be " * 50)
    assert "setting 'data.group' is" in told(tmp_path / "a.txt", task="language", window=4, test_share=0.5, group="a")


@pytest.mark.slow
def test_further_splits_and_columns_of_a_saved_folder_are_named(tmp_path: Path) -> None:
    rows = {"text": ["to be"] * 20, "stars": Y, "label": Y}
    saved(tmp_path / "a", train=rows, validation=rows, test=rows, unsupervised=rows)
    notes = told(tmp_path / "a", text="text", tokenizer=str(save_tokenizer(tmp_path)), drop=("star",))
    assert "splits 'unsupervised' and 'validation' are not used" in notes
    assert "column 'stars' is not used" in notes
    assert "data.drop has 'star'" in notes


@pytest.mark.slow
def test_columns_of_a_test_split_are_found_by_name(tmp_path: Path) -> None:
    rows = {"a": [1] * 20, "b": [2] * 20, "label": Y}
    saved(tmp_path, train=rows, test=dict(reversed(rows.items())))
    assert load_dataset(DataSpec(source=str(tmp_path))).x[-1].tolist() == [1, 2]


def test_classes_of_a_test_split_are_found_by_name() -> None:
    def split(*names: str) -> Split:
        return Split({"a": [1, 2], "label": [0, 1]}, label=SimpleNamespace(names=names))

    splits = {"train": split("ant", "bee", "cat"), "test": split("cat", "bee")}
    assert arrays_of(splits, DataSpec()).members["y_test"].tolist() == [2, 1]
    with pytest.raises(ConfigError, match=r"data\.source has the classes 'dog'"):
        arrays_of(splits | {"test": split("cat", "dog")}, DataSpec())


def test_texts_that_the_window_cuts_are_counted(tmp_path: Path) -> None:
    texts = ["to be", "be or not", "or not to be", "not to be or not to"]  # with two marks each
    (tmp_path / "a.csv").write_text("text,label\n" + "".join(f"{text},{len(text) % 2}\n" for text in texts))
    settings = {"text": "text", "tokenizer": str(save_tokenizer(tmp_path))}
    assert "2 of 4 texts are cut off after 5 tokens (data.window = 8 " in told(tmp_path / "a.csv", window=5, **settings)
    assert "cut off" not in told(tmp_path / "a.csv", window=8, **settings)


@pytest.mark.slow
def test_the_notes_of_every_site_reach_the_user_once(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    np.savez(tmp_path / "1.npz", x=X, y=Y, ids=Y)
    np.savez(tmp_path / "2.npz", x=X, y=Y, ids=Y)
    np.savez(tmp_path / "3.npz", x=X, y=Y, ages=Y)
    course = tmp_path / "course.toml"
    course.write_text(
        '[course]\nname = "fedavg"\nrounds = 1\n[topology]\nn = 4\n[partition]\nscheme = "own"\n'
        f'[data]\nsource = "{tmp_path}/{{seat}}.npz"\n'
    )
    assert main(["simulate", str(course), "--runs", str(tmp_path), "--compare-alone", "never"]) == 0
    printed = capsys.readouterr().out
    caplog.clear()
    with caplog.at_level(logging.INFO, "p2pfl"):
        p2pfl.simulate(course)
    for shown in (printed, caplog.text):
        assert shown.count("'ids'") == shown.count("'ages'") == 1
        assert "seat 3 were read: the array 'ages'" in shown
