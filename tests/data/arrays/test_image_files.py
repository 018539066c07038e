"""Every file and folder among images is used, refused, or named in a note."""

import os
import random
from pathlib import Path

import pytest

from p2pfl.data.arrays.images import list_folder
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError

ENDINGS = (".jpg", ".jpeg", ".png", ".ppm", ".bmp", ".pgm", ".tif", ".tiff", ".webp")


def touch(folder: Path, *names: str) -> None:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).touch()


def by_torchvision_rules(root: Path) -> tuple[list[str], list[tuple[str, str]]]:
    """Each folder is a class. Its images lie at any depth, also behind links, in the order of folders and names."""
    classes = sorted(entry.name for entry in os.scandir(root) if entry.is_dir())
    files = []
    for label in classes:
        for folder, _, names in sorted(os.walk(root / label, followlinks=True)):
            files += [(f"{folder}{os.sep}{name}", label) for name in sorted(names) if name.lower().endswith(ENDINGS)]
    return classes, files


@pytest.mark.parametrize("seed", range(5))
def test_files_and_classes_are_those_of_torchvision(tmp_path: Path, seed: int) -> None:
    draw, root = random.Random(seed), tmp_path / "data"
    for number in range(60):
        folders = draw.choices(["a", "B", "a b", "a-1", "10", "9"], k=draw.randint(1, 3))
        touch(root, "/".join([*folders, f"{number}{draw.choice([*ENDINGS, '.PNG', '.txt', ''])}"]))
    touch(tmp_path, "one/deep/x.png", "two/y.jpg", "z.png")
    (root / "a" / "linked").symlink_to(tmp_path / "one")
    (root / "linked").symlink_to(tmp_path / "two")
    (root / "B" / "z.png").symlink_to(tmp_path / "z.png")
    found = list_folder(root, DataSpec())
    assert (list(found.classes), [(str(file.path), file.label) for file in found.files]) == by_torchvision_rules(root)


def test_links_that_lead_back_are_not_followed(tmp_path: Path) -> None:
    root = tmp_path / "data"
    touch(root, "cat/tom/a.png", "dog/b.png")
    links = {"cat/tom/up": root / "cat", "cat/root": root, "cat/above": tmp_path, "cat/again": root / "cat" / "tom"}
    for name, target in (links | {"all": root, "dog/self": root / "dog" / "self", "dog/gone.png": root / "no"}).items():
        (root / name).symlink_to(target)
    found = list_folder(root, DataSpec())
    assert [file.below for file in found.files] == [("tom", "a.png"), ("b.png",)]
    assert found.classes == ("cat", "dog")
    (note,) = found.notes
    assert all(part in note for part in ("'all'", "read already, in 'cat' (4)", "broken links, in 'dog' (2)"))


def test_one_note_names_all_that_is_left_out(tmp_path: Path) -> None:
    touch(tmp_path, *(f"pets/{part}/{name}/a.png" for part in ("train", "test", "val") for name in ("cat", "dog")))
    touch(tmp_path, "list.csv", "pets/more/a.png", "pets/train/loose.png", "pets/test/cat/tom.txt")
    touch(tmp_path, "pets/train/dog/.old/a.png")
    found = list_folder(tmp_path, DataSpec())
    assert (len(found.files), found.train) == (4, 2)
    (note,) = found.notes
    for name in ("'list.csv'", "'pets/val'", "'pets/more'", "'pets/train/loose.png'", "'.txt' (1)", "hidden"):
        assert name in note
    assert "tom" not in note


def test_all_empty_classes_are_named(tmp_path: Path) -> None:
    touch(tmp_path, "cat/a.png")
    for number in range(12):
        (tmp_path / f"empty{number}").mkdir()
    (note,) = list_folder(tmp_path, DataSpec()).notes
    assert all(f"'empty{number}'" in note for number in range(12))


def test_a_class_that_only_the_test_has(tmp_path: Path) -> None:
    touch(tmp_path, "train/cat/a.png", "test/dog/a.png")
    with pytest.raises(ConfigError, match="the training part has no class 'dog'"):
        list_folder(tmp_path, DataSpec())
    assert list_folder(tmp_path, DataSpec(labels=("cat", "dog"))).classes == ("cat", "dog")


def test_a_part_without_the_other_is_named(tmp_path: Path) -> None:
    touch(tmp_path, "train/cat/a.png", "more/a.png")
    assert "train counts as a class" in list_folder(tmp_path, DataSpec()).notes[0]
