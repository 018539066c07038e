"""Images have persons and natural ids, by a pattern of their paths."""

import tomllib
from dataclasses import replace
from pathlib import Path

import pytest

from p2pfl.data.arrays.image_files import ImageFile
from p2pfl.data.arrays.image_ids import IdPattern
from p2pfl.data.partition import partition
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec, OwnExport, PartitionSpec, SiteSpec
from p2pfl.errors import ConfigError
from tests.data.arrays.image_kit import read, write

VISITS = [f"{('ill', 'well')[(who + (at == 0)) % 2]}/p{who}/{at}.png" for who in range(20) for at in range(3)]


def id_of(pattern: str, path: str) -> str:
    return IdPattern("data.person", pattern).id_of(ImageFile(Path(path), "cat", tuple(path.split("/"))))


@pytest.mark.parametrize(
    ("pattern", "path"),
    [
        ("{id}/*", "p7/a.png"),
        ("{id}/*", "p7/visit/a.png"),
        ("*/{id}/*", "bern/p7/a.png"),
        ("{id}_*", "p7_left_1.png"),
        ("{id}_*.png", "some_folder/p7_1.PNG"),
        ("*-{id}-*", "scan-p7-1-2.png"),
        ("{id}.png", "p7.png"),
        ("({id}) */*", "(p7) Ann/a.png"),
    ],
)
def test_patterns(pattern: str, path: str) -> None:
    assert id_of(pattern, path) == "p7"


@pytest.mark.parametrize("pattern", ["patient", "{id}/{id}", "{id}*", "{id}/*", "{id}_*", "*a" * 50 + "{id}b"])
def test_patterns_that_give_no_id(pattern: str) -> None:
    with pytest.raises(ConfigError, match=r"^data\.person is .*\{id\}/\*"):
        id_of(pattern, "a" * 200 + ".png")


@pytest.mark.slow
@pytest.mark.parametrize("above", ["", "bern/"])
def test_the_advised_setting_keeps_persons_whole(tmp_path: Path, above: str) -> None:
    source = write(tmp_path, [name.replace("/p", f"/{above}p") for name in VISITS])
    note = read(tmp_path).notes[-1]
    person = tomllib.loads(note.rpartition("set ")[2])["data"]["person"]
    found = load_dataset(DataSpec(source=source, image_size=(4, 4), person=person))
    parts = [found.test, *partition(found, PartitionSpec(), 4, seed=0)]
    assert [(part.units, len(part)) for part in parts] == [(4, 12)] * 5  # each has images of both classes
    assert len({who for part in parts for who in part.persons}) == 20
    assert not any("data.person" in note or "p1" in note for note in found.notes)


def test_each_class_gives_its_share_of_persons(tmp_path: Path) -> None:
    spec = DataSpec(source=write(tmp_path, [f"{who % 2}/{who}.png" for who in range(20)]), person="{id}.png")
    assert [int(load_dataset(spec, seed).test.labels.sum()) for seed in range(5)] == [2] * 5


def test_a_person_in_both_parts_is_reported(tmp_path: Path) -> None:
    write(tmp_path, ["train/ill/ann_1.png", "train/well/bob_1.png", "test/well/Ann_2.png", "test/ill/eve_1.png"])
    (note,) = read(tmp_path, person="{id}_*").notes
    assert note.startswith("1 of the 2 persons in the test part")
    assert "ann" not in note.lower()


def test_the_persons_of_a_site_with_one_class_are_no_classes(tmp_path: Path) -> None:
    write(tmp_path, ["ill/ann/1.png", "ill/bob/1.png"])
    assert read(tmp_path, person="{id}/*").classes == ("ill",)
    assert "data.labels" in read(tmp_path).notes[0]


def test_natural_ids_and_a_pattern_of_the_site(tmp_path: Path) -> None:
    source = write(tmp_path, [f"{label}/{town}/p{who}_1.png" for label in "ab" for town in "xy" for who in range(5)])
    spec = DataSpec(source=source, group="{id}/*", person="{id}-*")
    found = load_dataset(SiteSpec.of(spec, OwnExport(names={"{id}-*": "{id}_*"})))
    assert (found.group_names, found.train.units + found.test.units) == (("x", "y"), 5)
    with pytest.raises(ConfigError, match=r"data\.group is 'town', but images need a pattern"):
        read(tmp_path, group="town")


@pytest.mark.smoke
@pytest.mark.parametrize("person", ["", "{id}/*"])
def test_under_dp_sgd_no_image_moves_another(tmp_path: Path, person: str) -> None:
    spec = replace(
        SiteSpec(source=write(tmp_path, VISITS), person=person, image_size=(4, 4)), apart=True, by_place=True
    )

    def trained() -> tuple[set[bytes], int]:
        found = load_dataset(spec)
        assert not person or not {*found.train.persons} & {*found.test.persons}
        return {found.x[row].numpy().tobytes() for row in found.train_indices}, found.stated

    before, stated = trained()
    (tmp_path / "ill" / "p0" / "1.png").rename(tmp_path / "well" / "p0" / "1.png")
    after, stated_after = trained()
    assert stated == stated_after == 48
    assert len(before ^ after) <= (0 if person else 1)
