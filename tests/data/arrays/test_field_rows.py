"""Examples with several fields or uneven lengths, in each form in which users have them."""

from typing import Any

import msgspec
import numpy as np
import pytest
import torch
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, StackDataset, TensorDataset

from p2pfl.data.arrays.streams import Given
from p2pfl.data.dataset import Dataset
from p2pfl.data.expected_schema import ExpectedSchema, kind_of, with_labels
from p2pfl.data.schema import DataSchema, FieldKind
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError

ROWS = 150  # more than are stacked at once
NUMBERS = torch.rand(ROWS, 3, generator=torch.Generator().manual_seed(0))
IDS, Y = torch.arange(ROWS) % 7, torch.arange(ROWS) % 2
TEXTS = [torch.arange(1, 3 if row < 70 else 2 + row % 5) + row for row in range(ROWS)]
SOME = torch.tensor([141, 3, 72, 0])


def load(value: Any, **settings: Any) -> Dataset:
    return load_dataset(DataSpec(**settings), 0, Given(value, "load.py:mine"))


@pytest.mark.slow
@pytest.mark.parametrize(
    "value",
    [
        TensorDataset(IDS, NUMBERS, Y),
        StackDataset(TensorDataset(IDS, NUMBERS), Y),
        DataLoader(TensorDataset(IDS, NUMBERS, Y), 16),
        DataLoader(StackDataset(TensorDataset(IDS, NUMBERS), Y), 16),
        ((IDS.numpy(), NUMBERS.double().numpy()), Y),
        StackDataset(ids=IDS, numbers=NUMBERS, label=Y),
        DataLoader(StackDataset(ids=IDS, features=NUMBERS, target=Y), 16),
        {"ids": IDS, "x": NUMBERS, "y": Y},
        {"x": {"ids": IDS.tolist(), "numbers": NUMBERS}, "y": Y, "groups": IDS},
        ((IDS[:100], NUMBERS[:100]), (IDS[100:], NUMBERS[100:]), Y[:100], Y[100:]),
        ((IDS[:100], NUMBERS[:100]), Y[:100], (IDS[100:], NUMBERS[100:]), Y[100:]),
    ],
)
def test_no_field_is_lost(value: Any) -> None:
    batch = load(value).train.batch(SOME)
    torch.testing.assert_close([*batch.inputs.values(), batch.targets], [IDS[SOME], NUMBERS[SOME], Y[SOME]])


@pytest.mark.slow
@pytest.mark.parametrize(
    "value",
    [
        [(text, text % 3) for text in TEXTS],
        (TEXTS, [text % 3 for text in TEXTS]),
        ([text.tolist() for text in TEXTS], [(text % 3).tolist() for text in TEXTS]),
        StackDataset(tokens=TEXTS, labels=[text % 3 for text in TEXTS]),
    ],
)
def test_each_batch_is_padded_to_its_longest(value: Any) -> None:
    dataset = load(value)
    batch, padded = dataset.train.batch(SOME), pad_sequence([TEXTS[row] for row in SOME], batch_first=True)
    expected = [padded, padded > 0, (padded % 3).where(padded > 0, -100)]
    torch.testing.assert_close([*batch.inputs.values(), batch.targets], expected)
    assert padded.shape[1] < max(map(len, TEXTS))
    assert (dataset.task, kind_of(dataset).targets, kind_of(dataset).fields[0].shape) == ("tagging", (0,), (0,))
    renamed = with_labels(dataset, ("2", "1", "0")).train.batch(SOME).targets
    assert torch.equal(renamed, (2 - padded % 3).where(padded > 0, -100))


@pytest.mark.parametrize(
    ("y", "named", "task", "classes"),
    [
        (torch.arange(ROWS * 4).view(ROWS, 2, 2) % 3, "classification", "segmentation", 3),
        ((NUMBERS > 0.3).float().view(ROWS, 1, 3), "classification", "masks", 0),
        (NUMBERS > 0.3, "classification", "multilabel", 0),
        (NUMBERS > 0.3, "tagging", "tagging", 2),
        (torch.eye(2)[Y], "classification", "", 2),
        (torch.eye(2)[Y], "multilabel", "multilabel", 0),
        ((NUMBERS > 0.3).float(), "regression", "", 0),
    ],
)
def test_the_shape_of_labels_or_the_setting_tells_the_task(y: Any, named: str, task: str, classes: int) -> None:
    dataset = load((NUMBERS, y), task=named)
    assert (dataset.task, len(dataset.classes)) == (task, classes)


def test_arrays_that_stay_unused_are_named() -> None:
    given = {"x": NUMBERS, "y": Y, "ids": IDS, "x_test": NUMBERS[:9], "y_test": Y[:9]}
    assert ["ids" in note for note in load(given).notes] == [True]
    assert not load(given, drop=("ids",)).notes


@pytest.mark.parametrize(
    ("value", "words"),
    [
        ([{"a": NUMBERS[0], "path": "a.png", "y": 0}], "'path'.*data.drop"),
        ([{"a": NUMBERS[0], "y": 0}, {"b": NUMBERS[0], "y": 0}], "example 1 has the fields b"),
        ([{"a": NUMBERS[0], "y": 0}, {"a": IDS[:4], "y": 0}], "example 1 has 'a' of another type"),
        ([{"a": torch.ones(channels, 2, 2), "y": 0} for channels in (1, 3)], "example 1 has the field 'a' of shape"),
        ([{"a": NUMBERS[0] * np.nan, "y": 0}], "not a finite number"),
        ([{"a": IDS[:0], "y": 0}], "no values in the field 'a'"),
        (((IDS, NUMBERS[:9]), Y), "9 rows of 1"),
        ((TEXTS, [text / 2 for text in TEXTS]), "y has uneven lengths"),
    ],
)
def test_mistakes(value: Any, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        load(value)


def test_row_numbers_are_never_features() -> None:
    dataset = load(TensorDataset(IDS, NUMBERS, Y))
    with pytest.raises(ConfigError):
        dataset.batch(SOME)
    with pytest.raises(ConfigError):
        dataset.with_inputs(torch.neg)


@pytest.mark.smoke
def test_hosts_compare_fields_but_not_their_order_or_lengths() -> None:
    kind = kind_of(load({"tokens": TEXTS, "numbers": NUMBERS, "y": Y}))
    like = ExpectedSchema(msgspec.json.decode(msgspec.json.encode(kind), type=DataSchema), "the hub")
    assert kind_of(like.blank()) == kind
    like.check(load({"numbers": NUMBERS, "tokens": IDS[:, None].repeat(1, 9), "y": Y}), "this host")
    for other in ({"tokens": TEXTS, "numbers": NUMBERS[:, :2]}, {"words": TEXTS, "numbers": NUMBERS}, {"x": NUMBERS}):
        with pytest.raises(ConfigError, match="fields numbers"):
            like.check(load(other | {"y": Y}), "this host")


@pytest.mark.parametrize("shape", [(-1,), (1 << 20, 1 << 20), (0,) * 8, (1,) * 9])
def test_fields_that_a_peer_describes_are_bounded(shape: tuple[int, ...]) -> None:
    with pytest.raises(ConfigError):
        ExpectedSchema(DataSchema(fields=(FieldKind("a", "numbers", shape),), shape=(1,)), "the hub").blank()
