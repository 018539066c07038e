"""Data sets of what a user's own code returns: the same examples in all forms, and a sentence for each mistake."""

import importlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, TensorDataset, random_split
from torch.utils.data import Dataset as TorchDataset

from p2pfl.data.arrays import streams
from p2pfl.data.arrays.streams import Given
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError
from tests.learn.kit import save_tokenizer

RNG = np.random.default_rng(0)
Y = RNG.integers(0, 3, 50)
X = RNG.normal(size=(50, 4)).astype(np.float32)
NAMES = np.array(["ill", "unsure", "well"])


def load(value: Any, **spec: Any) -> Any:
    return load_dataset(DataSpec(**spec), 0, Given(value, "load.py:patients"))


def batches(size: int = 20) -> Iterator[tuple[Any, Any]]:
    return ((X[at : at + size], Y[at : at + size]) for at in range(0, 50, size))


class Stream(IterableDataset[Any]):
    def __iter__(self) -> Iterator[Any]:
        return zip(X, Y, strict=True)


class Scans(TorchDataset[Any]):
    """As torchvision's data sets: images and numbers, with the names of the classes."""

    classes = [*NAMES]

    def __len__(self) -> int:
        return 50

    def __getitem__(self, place: int) -> Any:
        return torch.from_numpy(X[place]), int(Y[place])


FORMS: dict[str, Callable[[], Any]] = {
    "arrays": lambda: (X, Y),
    "lists": lambda: [X.tolist(), Y.tolist()],
    "tensors": lambda: (torch.from_numpy(X), torch.from_numpy(Y)),
    "a dict": lambda: {"x": X, "y": Y},
    "a dict of keras": lambda: {"x_train": X, "y_train": Y, "about": "patients"},
    "a torch data set": lambda: TensorDataset(torch.from_numpy(X), torch.from_numpy(Y)),
    "a list of examples": lambda: [*zip(X, Y.tolist(), strict=True)],
    "a loader": lambda: DataLoader(Scans(), batch_size=7),
    "batches": batches,
    "an iterable data set": Stream,
    "dicts from a loader": lambda: ({"image": x, "label": y} for x, y in batches()),
}


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
def test_every_form_gives_the_same_examples(form: str) -> None:
    found = load(FORMS[form]())
    assert np.array_equal(found.x.numpy(), X) and found.x.dtype == torch.float32
    assert np.array_equal(found.y.numpy(), Y)
    assert (len(found.train), len(found.test), found.name) == (40, 10, "patients")
    assert found.classes == (tuple(NAMES) if form == "a loader" else ("0", "1", "2"))


@pytest.mark.parametrize(
    "value",
    [
        (X[:30], Y[:30], X[30:], Y[30:]),
        (X[:30], X[30:], Y[:30], Y[30:]),  # as train_test_split of scikit-learn gives them
        {"x_train": X[:30], "y_train": Y[:30], "x_test": X[30:], "y_test": Y[30:]},
        (TensorDataset(*map(torch.from_numpy, (X[:30], Y[:30]))), [*zip(X[30:], Y[30:], strict=True)]),
    ],
)
def test_parts_for_training_and_testing(value: Any) -> None:
    found = load(value)
    assert np.array_equal(found.x.numpy(), X) and np.array_equal(found.y.numpy(), Y)
    assert found.train_indices.tolist() == [*range(30)]
    assert found.test_indices.tolist() == [*range(30, 50)]


def test_names_of_classes_and_columns() -> None:
    assert load((X, NAMES[Y])).classes == tuple(NAMES)
    assert load((X, NAMES[Y].astype(object)), labels=("well", "unsure", "ill")).classes == ("well", "unsure", "ill")
    parts = random_split(Scans(), [30, 20], torch.Generator().manual_seed(0))
    assert load(tuple(parts)).classes == tuple(NAMES)
    bunch = {"data": X, "target": Y, "target_names": NAMES, "feature_names": list("abcd"), "DESCR": "as scikit-learn's"}
    found = load(bunch)
    assert (found.classes, found.features) == (tuple(NAMES), ("a", "b", "c", "d"))


def test_other_targets_and_inputs() -> None:
    assert load((X, X[:, 0]), task="regression").y.dtype == torch.float32
    assert load({"x": X, "y": Y, "groups": NAMES[Y]}).group_names == tuple(NAMES)
    pixels = RNG.integers(0, 256, (50, 8, 8, 3), np.uint8)
    for value in ((pixels, Y), [*zip(pixels, Y, strict=True)]):
        found = load(value)
        assert found.input_shape == (3, 8, 8) and 0.9 < found.x.max() <= 1
        assert found.notes == ("x has its channels last",)


def test_integers_in_a_tensor_stay_codes() -> None:
    tokens = torch.from_numpy(RNG.integers(0, 99, (50, 6)))
    for value in ((tokens, Y), TensorDataset(tokens, torch.from_numpy(Y))):
        assert torch.equal(load(value).x, tokens)
    assert load((tokens.numpy(), Y)).x.dtype == torch.float32


def test_texts(tmp_path: Path) -> None:
    texts = ["the cat", "a dog"] * 25
    found = load((texts, Y), text="x", tokenizer=save_tokenizer(tmp_path), window=5)
    assert found.x.shape == (50, 5) and not found.x.is_floating_point()


def test_a_long_reading_tells_how_far_it_is(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr(streams, "_TELLS_EVERY", -1)
    load(batches(25))
    assert caplog.messages[1] == "load.py:patients: 50 examples, 0.0 GB so far; a generator must end after one pass"


@pytest.mark.slow
def test_data_frames() -> None:
    pandas = pytest.importorskip("pandas")
    frame = pandas.DataFrame(X, columns=list("abcd")).assign(sex=np.where(Y > 1, "f", "m"), label=NAMES[Y])
    features = ("a", "b", "c", "d", "sex=f", "sex=m")
    polars = importlib.import_module("polars").from_dict(frame.to_dict("list"))
    for value in (frame, polars, (frame.drop(columns="label"), frame["label"])):
        found = load(value)
        assert (found.features, found.classes) == (features, tuple(NAMES))
        assert np.allclose(found.x[:, :4].numpy(), X) and np.array_equal(found.y.numpy(), Y)
        assert {column.name for column in found.columns} == {*frame.columns}
    frame.loc[3, "a"] = None
    with pytest.raises(ConfigError, match=r"load.py:patients, line 4, column 'a' is empty"):
        load(frame)
    found = load((frame[:30], frame[30:]), missing="drop")
    assert (found.features, len(found.train), len(found.test)) == (features, 29, 20)
    x = frame.drop(columns="label")
    assert len(load((x[:30], Y[:30], x[30:], Y[30:]), missing="drop").test) == 20


@pytest.mark.slow
def test_data_sets_of_hugging_face() -> None:
    datasets = pytest.importorskip("datasets")
    whole = datasets.Dataset.from_dict({"a": X[:, 0], "b": X[:, 1], "label": Y})
    parts = datasets.DatasetDict(train=whole.select(range(30)), test=whole.select(range(30, 50)))
    for value, size in ((whole, 40), (parts, 30), ((parts["train"], parts["test"]), 30)):
        found = load(value)
        assert np.array_equal(found.x.numpy(), X[:, :2]) and len(found.train) == size


class Broken(Scans):
    def __getitem__(self, place: int) -> Any:
        return X[place] if place < 9 else X[place][None], Y[place]


def late() -> Iterator[Any]:
    yield X[:9], Y[:9]
    raise OSError("the database is gone")


GAP, NESTED = X.copy(), X.astype(object)
GAP[7, 2], NESTED[3, 1] = np.nan, None


@pytest.mark.parametrize(
    ("value", "words"),
    [
        (None, "gives None; it must give x and y"),
        (3, "gives an object of type int; it must give x and y"),
        ("digits", "gives an object of type str"),
        ((X, Y, X), "gives 3 values; it must give x and y"),
        ((X, Y[:9]), "has 50 rows of x but 9 of y"),
        ((GAP, Y), "not a finite number in row 7, column"),
        ((NESTED, Y), "x holds Python objects, such as NoneType"),
        (([[[1], [2, 3]], [[1], [2]]], [0, 1]), "x has rows of different lengths"),
        ((X[:, 0], Y), r"x is float32 of shape \(50,\)"),
        ((X[:0], Y[:0]), "gives no examples"),
        ({"a": X, "b": Y}, "gives a dict with a, b; name its arrays x and y"),
        (iter(()), "gives no examples"),
        (iter(X), "item 0 is a ndarray; give pairs"),
        (iter([{"a": X}]), "item 0 is a dict with a; give pairs.*data.label"),
        (iter([(X, Y), (X[:, None], Y)]), r"batch 1 has examples of shape \(1, 4\), but those before have \(4,\)"),
        (iter([(X, Y), (X[:9], Y[:8])]), "batch 1 has 9 rows of x but 8 of y"),
        (iter([(X, Y), (X.astype(np.uint8), Y)]), "batch 1 has x of type uint8, unlike those before"),
        (iter([(X, Y), (GAP, Y)]), "not a finite number in row 57"),
        (iter([(X, Y), (X, NAMES[Y])]), "some labels are texts and others are numbers"),
        (Broken(), r"example 9 has shape \(1, 4\), but those before have \(4,\)"),
        (late(), "load.py:patients: OSError: the database is gone"),
    ],
)
def test_mistakes(value: Any, words: str) -> None:
    with pytest.raises(ConfigError, match=words) as raised:
        load(value)
    assert "\n" not in str(raised.value)


def test_a_draw_of_each_class_takes_no_node_without_a_label() -> None:
    y = np.where(np.arange(50) < 30, Y, -1)
    dataset = load({"x": X, "y": y, "edges": np.arange(50).reshape(2, 25)}, train_per_class=2)
    assert sorted(dataset.train.labels.tolist()) == [0, 0, 1, 1, 2, 2]
    assert sorted([*dataset.train_indices.tolist(), *dataset.test_indices.tolist()]) == [*range(30)]


@pytest.mark.parametrize("name", ["groups", "y_test"])
def test_an_array_that_a_data_frame_cannot_use_is_named(name: str) -> None:
    given = {"x": pytest.importorskip("pandas").DataFrame(X, columns=list("abcd")), "y": Y}
    [note] = set(load(given | {name: Y}).notes) - set(load(given).notes)
    assert note.startswith(name)
