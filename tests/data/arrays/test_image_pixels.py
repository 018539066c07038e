"""Every bit of an image is used, or named in a note, and no image changes the numbers of another."""

import struct
import tomllib
import zlib
from pathlib import Path

import numpy as np
import pytest

from p2pfl.data.arrays.image_example import describe_image
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError
from tests.data.arrays.image_kit import Image, read, save

LEVELS = np.arange(4096, dtype=np.uint16).reshape(64, 64)
COLOURS = np.random.default_rng(0).integers(0, 256, (9, 7, 3), np.uint8)


@pytest.mark.parametrize("name", ["a.png", "a.tif", "a.pgm"])
def test_all_grey_levels_are_kept(tmp_path: Path, name: str) -> None:
    save(tmp_path / "cat" / name, LEVELS)
    found = read(tmp_path, image_size=(64, 64))
    np.testing.assert_array_equal((found.x[0, 0] * 65535).round(), LEVELS)
    (note,) = found.notes
    advised = tomllib.loads(note.partition("set ")[2].removesuffix(" or narrower"))["data"]["image_range"]
    ranged = read(tmp_path, image_size=(64, 64), image_range=tuple(advised))
    np.testing.assert_allclose(ranged.x[0, 0], LEVELS / 4095, rtol=1e-6)
    assert ranged.notes == ()


@pytest.mark.parametrize("colour", [False, True])
@pytest.mark.parametrize("mode", ["1", "L", "P", "RGB", "RGBA", "CMYK"])
def test_pixels_are_those_of_pillow(tmp_path: Path, mode: str, colour: bool) -> None:
    (tmp_path / "cat").mkdir()
    Image.fromarray(COLOURS).convert(mode).save(path := tmp_path / "cat" / "a.tif")
    with Image.open(path) as image:
        expected = np.atleast_3d(image.convert("RGB" if colour else "L").resize((5, 4))).transpose(2, 0, 1)
    found = read(tmp_path, image_size=(4, 5), colour=colour)
    np.testing.assert_array_equal(found.x[0], expected.astype(np.float32) / 255)
    assert any("data.colour" in note for note in found.notes) == (not colour and mode not in ("1", "L"))


@pytest.mark.parametrize(("kind", "white"), [(np.uint16, 65535), (np.int32, 65535), (np.float32, 1)])
def test_an_image_has_its_scale_whatever_lies_beside_it(tmp_path: Path, kind: type, white: int) -> None:
    dark = COLOURS[..., 0]
    save(tmp_path / "cat" / "a.tif", dark.astype(kind))
    expected = np.asarray(Image.fromarray(dark.astype(np.float32)).resize((4, 4))) / white
    np.testing.assert_array_equal(read(tmp_path).x[0, 0], expected)
    save(tmp_path / "cat" / "b.png", LEVELS * 16)
    save(tmp_path / "cat" / "c.png", dark)
    found = read(tmp_path)
    np.testing.assert_array_equal(found.x[0, 0], expected)
    assert any("mixes images" in note for note in found.notes)


def test_values_outside_the_range_count_as_its_ends(tmp_path: Path) -> None:
    save(tmp_path / "cat" / "a.tif", np.array([[-1000, -100, 0, 300, 900]], np.float32))
    found = read(tmp_path, image_size=(1, 5), image_range=(-100, 300))
    assert found.x.flatten().tolist() == [0, 0, 0.25, 1, 1]
    assert "outside data.image_range" in found.notes[0]


@pytest.mark.parametrize("ends", [(1,), (5, 5), (0, np.inf), (0, 1, 2)])
def test_a_range_has_two_ends(ends: tuple[float, ...]) -> None:
    with pytest.raises(ConfigError, match=r"data\.image_range"):
        DataSpec(image_range=ends)


def test_values_that_are_no_numbers(tmp_path: Path) -> None:
    save(tmp_path / "cat" / "a.tif", np.full((4, 4), np.nan, np.float32))
    with pytest.raises(ConfigError, match=r"a\.tif .* not finite"):
        read(tmp_path)


def deep_colour_png() -> bytes:
    """One grey pixel with three channels of 16 bits, which Pillow cannot write."""
    chunks = [b"IHDR" + struct.pack(">IIBBBBB", 1, 1, 16, 2, 0, 0, 0), b"IDAT" + zlib.compress(b"\0" + b"\x0f\xff" * 3)]
    framed = (struct.pack(">I", len(each) - 4) + each + struct.pack(">I", zlib.crc32(each)) for each in chunks)
    return b"\x89PNG\r\n\x1a\n" + b"".join(framed)


def test_one_note_names_all_that_is_lost(tmp_path: Path) -> None:
    save(tmp_path / "cat" / "grey.png", np.full((4, 4, 3), 9, np.uint8))
    assert read(tmp_path).notes == ()
    save(tmp_path / "cat" / "film.tif", COLOURS[..., 0], save_all=True, append_images=[Image.new("L", (7, 9))])
    save(tmp_path / "cat" / "clear.png", np.zeros((4, 4, 4), np.uint8))
    (tmp_path / "cat" / "deep.png").write_bytes(deep_colour_png())
    (note,) = read(tmp_path).notes
    assert all(f"1 of 4 have {what}" in note for what in ("several frames", "transparent parts", "16 bits with colour"))


def test_former_runs_keep_their_pixels_and_files(tmp_path: Path) -> None:
    save(tmp_path / "data" / "cat" / "a" / "dark.png", LEVELS % 256)
    save(tmp_path / "other" / "b.png", LEVELS)
    (tmp_path / "data" / "cat" / "link").symlink_to(tmp_path / "other")
    (tmp_path / "data" / "dog").mkdir()
    settings = {"image_size": (64, 64), "reading": ("coarse-images",), "group": "site"}
    np.testing.assert_array_equal((read(tmp_path / "data", **settings).x[:, 0] * 255).round(), [LEVELS % 256])
    save(tmp_path / "data" / "cat" / "b.png", LEVELS)
    found = read(tmp_path / "data", **settings)
    np.testing.assert_array_equal((found.x[:, 0] * 255).round(), [LEVELS * 0, LEVELS >> 8])
    assert (found.groups, found.has_deep_images) == (None, False)


def test_an_image_is_described(tmp_path: Path) -> None:
    save(tmp_path / "cat" / "tom" / "a.png", LEVELS)
    spec = DataSpec(source=str(tmp_path), image_size=(64, 64), person="{id}/*", image_range=(0, 4095))
    _, stored, given, *rest = describe_image(spec)
    assert stored.endswith("16 bits, values from 0 to 4095")
    assert "1 x 64 x 64, values from 0 to 1," in given
    assert rest == ["class: cat", "person: tom"]
    with pytest.raises(ConfigError, match="has 1 image"):
        describe_image(spec, 1)
