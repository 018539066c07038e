"""Images are read as viewers show them, from folders as people save them."""

from pathlib import Path

import numpy as np
import pytest

from p2pfl.data.arrays.images import image_dataset
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError

image = pytest.importorskip("PIL.Image", reason="pip install pillow")

GREY = np.arange(0, 240, 10, np.uint8).reshape(4, 6)


def read(folder: Path, *, colour: bool = False) -> np.ndarray:
    found = image_dataset(folder, DataSpec(image_size=(4, 6), colour=colour))
    return (found.x * 255).round().numpy()


def one(tmp_path: Path, name: str = "a.png") -> Path:
    (tmp_path / "cat").mkdir(exist_ok=True)
    return tmp_path / "cat" / name


@pytest.mark.slow
@pytest.mark.parametrize("orientation", range(1, 9))
def test_photographs_are_upright(tmp_path: Path, orientation: int) -> None:
    turns = [GREY, GREY[:, ::-1], GREY[::-1, ::-1], GREY[::-1], GREY.T, np.rot90(GREY), GREY[::-1, ::-1].T]
    held = [*turns, np.rot90(GREY, -1)][orientation - 1]
    exif = image.Exif()
    exif[0x0112] = orientation
    image.fromarray(np.ascontiguousarray(held)).save(one(tmp_path), exif=exif)
    np.testing.assert_array_equal(read(tmp_path)[0, 0], GREY)


@pytest.mark.parametrize("name", ["a.png", "a.tif", "a.TIFF"])
def test_sixteen_bits(tmp_path: Path, name: str) -> None:
    image.fromarray(GREY.astype(np.uint16) * 257).save(one(tmp_path, name))
    np.testing.assert_array_equal(read(tmp_path)[0, 0], GREY)
    assert read(tmp_path, colour=True)[0, :, 3, 5].tolist() == [230] * 3


@pytest.mark.slow
def test_damaged_and_missing_images(tmp_path: Path) -> None:
    one(tmp_path).write_bytes(b"\x89PNG")
    with pytest.raises(ConfigError, match=r"a.png cannot be read as an image"):
        read(tmp_path)
    with pytest.raises(ConfigError, match="has neither idx files nor a sub-folder of images"):
        read(tmp_path / "cat")


@pytest.mark.parametrize("mode", ["RGBA", "LA", "P"])
def test_what_is_transparent_is_white(tmp_path: Path, mode: str) -> None:
    drawing = image.new("LA", (6, 4), (0, 0))  # black on a transparent background, which is black as well
    drawing.putpixel((1, 2), (0, 255))
    drawing.convert("RGBA").convert(mode).save(one(tmp_path))
    expected = np.full((4, 6), 255)
    expected[2, 1] = 0
    np.testing.assert_array_equal(read(tmp_path)[0, 0], expected)


@pytest.mark.slow
@pytest.mark.parametrize("above", ["", "pets", "pets/all"])
@pytest.mark.parametrize("parts", [("Train", "Test"), ("TRAINING", "Validation"), ("train", "test")])
def test_parts_in_any_capitals_and_one_level_too_high(tmp_path: Path, parts: tuple[str, str], above: str) -> None:
    for part in parts:
        for name in ("cat", "dog"):
            folder = tmp_path / above / part / name
            folder.mkdir(parents=True)
            for number in range(2):
                image.fromarray(GREY).save(folder / f"{number}.png")
            (folder / "._0.png").write_bytes(b"what macOS adds")
    (tmp_path / "__MACOSX").mkdir()
    (tmp_path / ".ipynb_checkpoints").mkdir()
    found = load_dataset(DataSpec(source=str(tmp_path)))
    assert (found.classes, len(found.train), len(found.test)) == (("cat", "dog"), 4, 4)


def test_a_host_with_one_class(tmp_path: Path) -> None:
    folder = tmp_path / "dog" / "old"
    folder.mkdir(parents=True)
    for number in range(5):
        image.fromarray(GREY).save(folder / f"{number}.png")
    found = load_dataset(DataSpec(source=str(tmp_path), labels=("cat", "dog")))
    assert (found.classes, found.y.tolist()) == (("cat", "dog"), [1] * 5)


def test_parts_that_look_like_classes(tmp_path: Path) -> None:
    for site in ("north", "south"):
        for name in ("cat", "dog"):
            (tmp_path / site / name).mkdir(parents=True)
            image.fromarray(GREY).save(tmp_path / site / name / "a.png")
    found = load_dataset(DataSpec(source=str(tmp_path)))
    assert found.classes == ("north", "south")
    assert "north and south" in found.notes[0]
    assert found.notes[0].endswith("the same sub-folders; if those are the classes, the folder is one level too high")


@pytest.mark.parametrize("name", ["b.HEIC", "b.nef", "b.nii"])
def test_images_that_would_be_left_out(tmp_path: Path, name: str) -> None:
    image.fromarray(GREY).save(one(tmp_path))
    one(tmp_path, name).write_bytes(b"from a telephone")
    with pytest.raises(ConfigError, match=rf"{name} is in an image format that is not supported; convert it to .png"):
        read(tmp_path)


def test_images_without_a_class(tmp_path: Path) -> None:
    for name in ("train/cat/a.png", "train/dog/a.png", "test/a.png"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        image.fromarray(GREY).save(tmp_path / name)
    with pytest.raises(
        ConfigError, match=r"test has neither .* for each class; move its images into sub-folders named by"
    ):
        load_dataset(DataSpec(source=str(tmp_path)))


def folder_of(folder: Path, names: list[str], pixels: np.ndarray = GREY) -> str:
    for name in names:
        for row in range(2):
            (folder / name).mkdir(parents=True, exist_ok=True)
            image.fromarray(pixels).save(folder / name / f"{row}.png")
    return str(folder)


@pytest.mark.parametrize("parts", [("training_set", "test_set"), ("Train Data", "validation-data")])
def test_parts_that_are_called_sets(tmp_path: Path, parts: tuple[str, str]) -> None:
    source = folder_of(tmp_path, [f"{part}/{name}" for part in parts for name in ("cat", "dog")])
    found = load_dataset(DataSpec(source=source))
    assert (found.classes, len(found.train), len(found.test)) == (("cat", "dog"), 4, 4)


@pytest.mark.slow
def test_classes_that_may_be_none_are_told(tmp_path: Path) -> None:
    source = folder_of(tmp_path, ["cat", "dog"])
    (tmp_path / "old").mkdir()
    assert "has no images of 'old'" in " ".join(load_dataset(DataSpec(source=source)).notes)
    (tmp_path / "old").rename(tmp_path / "Cat.")
    assert "has both 'Cat.' and 'cat'" in " ".join(load_dataset(DataSpec(source=source)).notes)
