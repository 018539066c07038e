"""The counts of a loader's batches add up to the size of its data set."""

from typing import Any

import pytest
import torch
from torch.nn.utils.rnn import pack_sequence
from torch.utils.data import DataLoader

from p2pfl.integrations.examples import ExampleCounter
from tests.pyg import pyg

ROWS = [(torch.zeros(3, 4, 4), "a text")] * 19
BUCKETS = [range(2), range(2, 7), range(7, 19)]


def images(rows: Any) -> Any:
    return [image for image, _ in rows]


def graphs(rows: Any) -> Any:
    data = pyg("data")
    return data.Batch.from_data_list([data.Data(x=image) for image in images(rows)])


COLLATORS = {
    "default": None,
    "detection": lambda rows: (images(rows), [{"boxes": torch.zeros(3, 4)} for _ in rows]),
    "pinned detection": lambda rows: [images(rows), [{"boxes": torch.zeros(0, 4)} for _ in rows]],
    "dict": lambda rows: {"images": images(rows), "scale": 2.0},
    "views": lambda rows: ([torch.stack(images(rows))] * 2, torch.zeros(len(rows))),
    "strings": lambda rows: [text for _, text in rows],
    "prompts": lambda rows: [{"prompt": text} for _, text in rows],
    "graphs": graphs,
    "sequences": lambda rows: pack_sequence(images(rows)),
    "patches": lambda rows: {"pixel_values": torch.zeros(99, 2), "input_ids": torch.zeros(len(rows), 7)},
    "shared positions": lambda rows: {"input_ids": torch.zeros(len(rows), 3), "position_ids": torch.arange(3)[None]},
    "numbered": lambda rows: {"input_ids": torch.zeros(1, len(rows)), "seq_idx": torch.arange(len(rows))[None]},
    "packed": lambda rows: {"position_ids": torch.tensor([[0, 1, 2] * len(rows) + [0, 0]])},
}


def total(loader: Any, *, is_indexed: bool = True) -> float:
    counter = ExampleCounter()
    return sum(counter.count(batch, loader, at if is_indexed else None) for at, batch in enumerate(loader))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore:.*torch.jit.script:FutureWarning")
@pytest.mark.parametrize(
    "kind", [pytest.param(kind, marks=[pytest.mark.slow] if kind == "graphs" else []) for kind in COLLATORS]
)
def test_batches_are_counted_with_any_sampler(kind: str, caplog: pytest.LogCaptureFixture) -> None:
    loader = DataLoader(ROWS, 7, collate_fn=COLLATORS[kind])
    assert total(loader) == total(loader, is_indexed=False) == 19
    assert total(DataLoader(ROWS, batch_sampler=BUCKETS, collate_fn=COLLATORS[kind])) == 19
    assert not caplog.records


@pytest.mark.parametrize("collate", [images, lambda rows: torch.zeros(2, len(rows)), lambda rows: object()])
def test_a_plain_loader_knows_what_a_batch_hides(collate: Any, caplog: pytest.LogCaptureFixture) -> None:
    assert total(DataLoader(ROWS, 7, collate_fn=collate)) == 19
    assert not caplog.records


def test_examples_that_a_collator_drops_do_not_count() -> None:
    assert total(DataLoader(ROWS, 7, collate_fn=lambda rows: torch.stack(images(rows[1:])))) == 16


@pytest.mark.parametrize("collate", [images, lambda rows: object()])
def test_an_estimate_is_named_once(collate: Any, caplog: pytest.LogCaptureFixture) -> None:
    assert total(DataLoader(ROWS, batch_sampler=BUCKETS, collate_fn=collate)) == pytest.approx(19)
    [warning] = caplog.messages
    assert "collate_fn" in warning
    assert "6.33" in warning


class Keyed(dict):
    __getattr__ = dict.__getitem__


def test_a_batch_that_cannot_be_inspected_ends_no_training() -> None:
    assert total(DataLoader(ROWS, 7, collate_fn=lambda rows: Keyed(x=images(rows)))) == 19


@pytest.mark.parametrize("options", [{"batch_size": None}, {"collate_fn": lambda rows: rows[0]}])
def test_the_items_of_a_data_set_may_be_batches_or_examples(options: Any, caplog: pytest.LogCaptureFixture) -> None:
    assert total(DataLoader([(torch.zeros(8, 5, 2), torch.zeros(8, 3, 2))] * 5, **options)) == 40
    assert total(DataLoader([(torch.zeros(3, 4, 4), 7)] * 5, **options)) == 5
    assert not caplog.records


def test_counts_that_outgrow_the_data_set_are_replaced(caplog: pytest.LogCaptureFixture) -> None:
    time_first = DataLoader(ROWS, batch_sampler=BUCKETS, collate_fn=lambda rows: torch.zeros(50, len(rows)))
    assert total(time_first) == pytest.approx(19)
    assert len(caplog.records) == 1
