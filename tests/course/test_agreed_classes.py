"""Sites whose data are no tables get the classes of all sites, and an advised list of classes can be pasted."""

import random
import re
import tomllib

import pytest
import torch
from torch.utils.data import TensorDataset

from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.data.classes import united_classes
from p2pfl.data.names import as_setting, lacking
from p2pfl.data.schema import DataSchema
from p2pfl.errors import ConfigError
from p2pfl.text import one_line
from tests.course.hosting.kit import image_folder

ODD = [
    "Crohn's",
    'the "other"',
    "Zürich",
    "back\\slash",
    "猫",
    "a\u00a0b",
    "😀",
    *(f"class {each}" for each in "abcdef"),
]


def own(sites=3, **tables):
    usual = {"course": {"name": "fedavg"}, "topology": {"n": sites + 1}, "partition": {"scheme": "own"}}
    return from_mapping(usual | tables)


def pasted(error):
    """The table [data] that a message advises, as the terminal shows it."""
    return tomllib.loads(re.search(r"data\.labels = \[.*\]", one_line(str(error)))[0])["data"]


def pictures(classes):
    """Images whose pixels tell their class."""
    y = torch.tensor(classes).repeat(10)
    return y.float().view(-1, 1, 1, 1).repeat(1, 1, 2, 2) / 100, y


@pytest.mark.parametrize("given", [tuple, lambda pair: TensorDataset(*pair)])
def test_class_numbers_of_all_sites_are_ordered_as_numbers(given):
    data = {1: pictures([0, 2, 3]), 2: pictures([10, 11]), 3: pictures([4])}
    setup = prepare(own(), data={seat: given(each) for seat, each in data.items()})
    for seat, shard in setup.shards.items():
        assert shard.dataset.classes == ("0", "2", "3", "4", "10", "11")
        assert [int(shard.dataset.classes[number]) for number in shard.dataset.y] == data[seat][1].tolist()
    assert any("'11'" in note and "outputs 0 to 5" in note for note in setup.dataset.notes)


def test_class_k_is_output_k_of_a_module_at_every_site(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    source = "from torch import nn\ndef net(outputs): return nn.Sequential(nn.Flatten(), nn.Linear(4, outputs))"
    (tmp_path / "flat.py").write_text(source)
    data = {1: pictures([0, 2, 3]), 2: pictures([1, 11]), 3: pictures([4])}
    setup = prepare(own(model={"name": "./flat.py:net"}), data=data)
    assert setup.model.width == 12
    assert all(torch.equal(shard.dataset.y, data[seat][1]) for seat, shard in setup.shards.items())


def test_masks_get_the_classes_of_all_sites(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "pixels.py").write_text("import torch\ndef net(): return torch.nn.Conv2d(1, 4, 1)")
    data = {seat: (torch.rand(20, 1, 4, 4), torch.arange(320).view(20, 4, 4).byte() % (seat + 2)) for seat in (1, 2)}
    setup = prepare(own(2, model={"name": "./pixels.py:net"}), data=data)
    assert setup.dataset.classes == ("0", "1", "2", "3")
    assert torch.equal(setup.dataset.y, data[1][1])


@pytest.mark.slow
@pytest.mark.parametrize("sites", [[("dog", "emu"), ("cat",), ("Ant", "dog")], [("1", "2"), ("10", "2"), ("0", "1")]])
def test_folders_have_the_order_of_one_folder_with_all_of_them(tmp_path, sites):
    files = [image_folder(tmp_path / str(seat), names) for seat, names in enumerate(sites)]
    setup = prepare(own(data={"files": files, "image_size": [4, 4]}))
    for names, shard in zip(sites, setup.shards.values(), strict=True):
        classes = shard.dataset.classes
        assert list(classes) == sorted({name for each in sites for name in each})
        assert {classes[number] for number in shard.dataset.y} == set(names)
    assert any("only other sites have" in note for note in setup.dataset.notes)


def test_under_noise_the_advised_classes_are_those_of_all_sites_and_can_be_pasted():
    names = {1: ODD[:5], 2: ODD[5:9], 3: ODD[9:]}
    data = {seat: (torch.rand(10 * len(each), 1, 2, 2), each * 10) for seat, each in names.items()}
    noise = {"privacy": {"mode": "ldp", "epsilon": 1.0}, "course": {"name": "fedavg", "weights": "equal"}}
    with pytest.raises(ConfigError, match=r"data\.labels") as caught:
        prepare(own(**noise), data=data)
    assert len(prepare(own(**noise, data=pasted(caught.value)), data=data).dataset.classes) == len(ODD)


def test_a_list_of_classes_that_is_too_short_is_completed():
    data = {1: (torch.rand(10 * len(ODD), 1, 2, 2), ODD * 10)}
    with pytest.raises(ConfigError, match=r"data\.labels") as caught:
        prepare(own(1, data={"labels": ["class b", "class a"]}), data=data)
    classes = prepare(own(1, data=pasted(caught.value)), data=data).dataset.classes
    assert classes[:2] == ("class b", "class a") and len(classes) == len(ODD)


@pytest.mark.parametrize("other", [[0, 1], ["n", "y"]])
def test_classes_that_a_site_codes_in_another_way_are_not_united_silently(other):
    data = {1: (torch.rand(20, 1, 2, 2), ["no", "yes"] * 10), 2: (torch.rand(20, 1, 2, 2), other * 10)}
    with pytest.raises(ConfigError, match=r"seat 2.*data\.labels"):
        prepare(own(2), data=data)


def test_rows_have_as_many_labels_at_all_sites():
    data = {seat: (torch.rand(20, 4), torch.ones(20, 2 + seat)) for seat in (1, 2)}
    with pytest.raises(ConfigError, match="seat 2 has 4 labels"):
        prepare(own(2), data=data)


@pytest.mark.parametrize(
    ("sites", "classes"),
    [
        ([("z", "(withheld 1)", "a"), ("(withheld 1)", "m", "(withheld 2)")], ("z", "m", "a")),
        ([("a", "(withheld 1)", "(withheld 2)"), ("a", "d")], ("a", "d")),
    ],
)
def test_a_withheld_class_neither_moves_nor_hides_a_named_one(sites, classes):
    assert united_classes(DataSchema(classes=sites[0], shape=(1, 2, 2)), sites) == classes


def test_any_text_survives_the_terminal_and_toml():
    draw = random.Random(0)
    letters = "a '\"\\\n\t\x1b\x7f\x85\u00a0\u200d\u202e[].=#é猫😀"
    for _ in range(200):
        key, *values = ("".join(draw.choices(letters, k=3)) for _ in range(20))
        assert tomllib.loads(one_line(as_setting(("data", key), values))) == {"data": {key: values}}


def test_the_advised_option_names_every_missing_column():
    missing = [f"age{letter}" for letter in "abcdefghijk"]
    sentence = lacking("this host", missing, [f"{name}_years" for name in missing])
    assert sentence.split("--column ")[1].split() == [f"{name}={name}_years" for name in missing]
