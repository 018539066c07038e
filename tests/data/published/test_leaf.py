"""LEAF's users stay together, and their examples are read without changes."""

import json
from pathlib import Path

import pytest

from p2pfl.data.published.leaf import ALPHABET
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError


def write(path: Path, users: dict[str, tuple[list, list]]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    data = {user: {"x": x, "y": y} for user, (x, y) in users.items()}
    path.write_text(
        json.dumps({"users": [*users], "num_samples": [len(y) for _, y in users.values()], "user_data": data})
    )


def test_users_are_natural_ids(tmp_path: Path) -> None:
    write(tmp_path / "data/train/all_data_0_train_9.json", {"f9": ([[0.5, 1], [1, 2]], [7, 3])})
    write(tmp_path / "data/train/all_data_1_train_9.json", {"f1": ([[3, 4]], [3]), "none": ([], [])})
    write(tmp_path / "data/test/all_data_0_test_9.json", {"f9": ([[5, 6]], [7])})
    for source in (tmp_path, tmp_path / "data"):
        found = load_dataset(DataSpec(source=str(source)))
        assert found.x.tolist() == [[0.5, 1], [1, 2], [3, 4], [5, 6]]
        assert (found.classes, found.y.tolist()) == (("3", "7"), [1, 0, 0, 1])
        assert found.groups is not None
        assert [found.group_names[user] for user in found.groups.tolist()] == ["f9", "f9", "f1", "f9"]
        assert found.test_indices.tolist() == [3]


def test_images_have_a_channel(tmp_path: Path) -> None:
    write(tmp_path / "mine.json", {"f1": ([[0.5] * 784] * 5, [0, 1, 0, 1, 61])})
    found = load_dataset(DataSpec(source=str(tmp_path / "mine.json")))
    assert (found.input_shape, found.classes, len(found.test)) == ((1, 28, 28), ("0", "1", "61"), 1)


def test_texts_have_the_same_codes_on_all_hosts(tmp_path: Path) -> None:
    write(tmp_path / "train/a.json", {"ROMEO": (["to b", "o be"], ["e", "\n"])})
    write(tmp_path / "test/a.json", {"ROMEO": (["be o"], ["r"])})
    found = load_dataset(DataSpec(source=str(tmp_path)))
    assert found.classes == tuple(ALPHABET) == tuple(sorted(ALPHABET))
    assert ["".join(ALPHABET[code] for code in text) for text in found.x.tolist()] == ["to b", "o be", "be o"]
    assert [found.classes[code] for code in found.y.tolist()] == ["e", "\n", "r"]


@pytest.mark.parametrize(
    ("x", "y", "sentence"),
    [
        ([[1], [2]], [1], r"user 'f1' has examples that cannot be read \(2 x and 1 y\); remove it"),
        ([[1], [2, 3]], [1, 2], "user 'f1' has examples that cannot be read"),
        (["1.jpg"], [1], "texts or file names, without the character that follows each"),
        ([["3", "a tweet"]], [1], "save them as a .csv file, and set data.text"),
        (["tö"], ["n"], "the character 'ö', which is not in LEAF's alphabet"),
    ],
)
def test_examples_that_cannot_be_read(tmp_path: Path, x: list, y: list, sentence: str) -> None:
    write(tmp_path / "a.json", {"f1": (x, y)})
    with pytest.raises(ConfigError, match=sentence):
        load_dataset(DataSpec(source=str(tmp_path)))


def test_damaged_and_mixed_files(tmp_path: Path) -> None:
    write(tmp_path / "a.json", {"f1": ([[1, 2]], [1])})
    write(tmp_path / "b.json", {"f1": ([[1, 2, 3]], [1])})
    with pytest.raises(
        ConfigError, match=r"examples of float32 of shape \(2,\) and float32 of shape \(3,\); use files"
    ):
        load_dataset(DataSpec(source=str(tmp_path)))
    (tmp_path / "b.json").write_text('{"users": [')
    with pytest.raises(ConfigError, match=r"b.json cannot be read as a JSON file of LEAF"):
        load_dataset(DataSpec(source=str(tmp_path)))
