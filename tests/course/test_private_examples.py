"""The examples of DP-SGD: each is in one row, and neither their number nor their part depends on others' content."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils import data as loading
from torch.utils.data import DataLoader, Subset, TensorDataset

from p2pfl.compute.inline import Inline
from p2pfl.course.build import Setup, prepare
from p2pfl.course.building.notes import data_notes
from p2pfl.course.building.seat_data import read_seats
from p2pfl.course.config import from_mapping
from p2pfl.data.dataset import Shard
from p2pfl.errors import ConfigError
from p2pfl.learn.seeded import seeded
from p2pfl.privacy.host_ledgers import HostLedgers
from p2pfl.rounds.server.wrappers.noisy import _Summing
from tests.learn.kit import save_chat_template, save_tokenizer

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::p2pfl.privacy.noise.DeterministicNoise")]

NOISE = {"mode": "ldp", "unit": "example", "epsilon": 1.0}
ROWS = 100
TEN = TensorDataset(torch.arange(10.0)[:, None], torch.arange(10) % 2)


def config_of(**tables: dict[str, Any]) -> Any:
    usual = {"course": {"name": "fedavg"}, "topology": {"n": 2}, "model": {"name": "logistic"}, "privacy": NOISE}
    return from_mapping({name: usual.get(name, {}) | tables.get(name, {}) for name in usual | tables})


def site(folder: Path, positive: int | None, data: dict[str, Any], **tables: dict[str, Any]) -> Setup:
    """A site whose first feature numbers its rows. The test of one row may be positive."""
    tests = ["positive" if row == positive else f"no{row % 20}" for row in range(ROWS)]
    rows = (f"{row},{test},p{row // 3},{row % 2}" for row, test in enumerate(tests))
    (folder / "1.csv").write_text("\n".join(["row,test,patient,label", *rows]))
    usual = {"source": str(folder / "{seat}.csv"), "standardise": False, "drop": ["patient"]}
    values = [f"no{each}" for each in range(20) if f"no{each}" not in data.get("missing_values", ())]
    if data.get("label") == "test":
        usual["labels"] = values
    elif "test" not in (data.get("group"), data.get("person")):
        usual["categories"] = {"test": values}
    return prepare(config_of(**{"partition": {"scheme": "own"}} | tables, data=usual | data), 1)


def numbers(shard: Shard) -> set[int]:
    return set(shard.dataset.x[shard.indices, 0].int().tolist())


FILTER = {"missing": "drop", "missing_values": ["positive"]}
QUESTIONS: dict[str, dict[str, Any]] = {
    "filter": FILTER,
    "subsample": FILTER | {"subsample": 0.77, "test_share": 0.33},
    "label": {"label": "test", "missing": "fill", "missing_values": ["positive"], "ranges": {"row": [-2, 2]}}
    | {"standardise": "auto"},
    "group": {"group": "test", "test_share": 0.5},
    "filtered person": FILTER | {"person": "patient"},
    "values as persons": {"person": "test"},
}


@pytest.mark.parametrize("question", QUESTIONS)
async def test_one_row_changes_no_count_and_moves_no_other_person(question: str, tmp_path: Path) -> None:
    async def seen(positive: int | None) -> tuple[object, set[int]]:
        setup = site(tmp_path, positive, QUESTIONS[question], train={"batch_size": 16})
        context = setup.context(1, Inline())
        found = await context.learner.fit(setup.model.initial, 0)
        return (found.num_examples, found.steps, context.account.spent), numbers(setup.shards[1])

    told, rows = await seen(None)
    for positive in (0, 7, 50, 99):
        own = {"patient": range(positive // 3 * 3, positive // 3 * 3 + 3), "test": range(positive % 20, ROWS, 20)}
        told_then, rows_then = await seen(positive)
        assert told_then == told
        assert rows ^ rows_then <= {positive, *own.get(QUESTIONS[question].get("person", ""), ())}


async def test_rows_that_are_left_out_count_as_zero_gradients(tmp_path: Path) -> None:
    async def step(data: dict[str, Any]) -> torch.Tensor:
        noise = {"epsilon": 0.0, "noise_multiplier": 1e3, "deterministic_noise": True}
        setup = site(tmp_path, None, data | {"drop": ["test"], "group": "patient"}, privacy=noise, train={"steps": 1})
        return (await setup.context(1, Inline()).learner.fit(setup.model.initial, 0)).params - setup.model.initial

    half = {"missing": "drop", "missing_values": [f"p{number}" for number in range(20)], "test_share": 0.6}
    torch.testing.assert_close(await step(half), await step({"test_share": 0.6}), atol=0.1, rtol=0)


async def test_a_shared_step_tells_the_same_count(tmp_path: Path) -> None:
    setup = site(tmp_path, None, {"missing": "drop", "missing_values": ["no3", "no4"]})
    context = setup.context(1, Inline())
    client = _Summing(None, type("Shape", (), {"rounds": 1, "account": context.account}))
    assert (await client.train(context.learner, setup.model.initial, 0)).num_examples == 80 > len(setup.shards[1])


def test_a_course_that_leaves_out_no_row_has_the_parts_that_it_has_without_noise(tmp_path: Path) -> None:
    plain = {"mode": "plain", "unit": "node", "epsilon": 0.0}
    data = FILTER | {"subsample": 0.9}
    one, other = (site(tmp_path, None, data, privacy=each).shards[1] for each in (NOISE, plain))
    assert torch.equal(one.indices, other.indices)
    assert one.stated == len(one)


def test_persons_stay_whole_and_their_shorter_steps_are_noted(tmp_path: Path) -> None:
    setup = site(tmp_path, None, {"person": "patient"})
    assert not set(setup.dataset.train.persons) & set(setup.dataset.test.persons)
    assert any("train.lr" in note for note in data_notes(setup))
    assert not any("DP-SGD" in note for note in data_notes(site(tmp_path, None, {})))


@pytest.mark.parametrize(
    ("field", "data", "partition"),
    [
        ("partition.scheme", {}, {"scheme": "classes"}),
        ("data.group", {"group": "test"}, {"scheme": "iid"}),
        ("data.missing", FILTER, {"scheme": "iid"}),
        ("partition.holdout", FILTER, {"scheme": "own", "holdout": 0.2}),
        ("", {}, {"scheme": "iid", "holdout": 0.2}),
        ("", FILTER | {"group": "test"}, {"scheme": "own"}),
    ],
)
def test_hosts_divide_no_rows_that_were_chosen_by_content(
    field: str, data: dict[str, Any], partition: dict[str, Any], tmp_path: Path
) -> None:
    budgets = site(tmp_path, None, data | {"source": str(tmp_path / "1.csv")}, partition=partition).budgets
    if field:
        with pytest.raises(ConfigError, match=field):
            budgets.kept(HostLedgers(tmp_path))
    else:
        assert budgets.kept(HostLedgers(tmp_path)).ledgers is not None


@pytest.mark.parametrize(
    ("field", "tables"),
    [
        ("partition.scheme", {"partition": {"scheme": "bootstrap"}}),
        ("data.negatives", {"data": {"negatives": 1}}),
        ("data.min_group", {"data": {"min_group": 2}, "partition": {"scheme": "own"}}),
        ("data.train_per_class", {"data": {"train_per_class": 2}, "partition": {"scheme": "own"}}),
        ("neighbours", {"data": {"source": "polblogs"}}),
    ],
)
def test_settings_that_tie_examples_together_are_refused(field: str, tables: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=field):
        prepare(config_of(**tables))


def mixup(items: list[Any]) -> Any:
    x, y = loading.default_collate(items)
    return (x + x.flip(0)) / 2, y


class Streamed(loading.IterableDataset):
    def __iter__(self) -> Any:
        return iter(TEN[place] for place in range(10))


REPEATING: dict[str, Callable[[], Any]] = {
    "weighted": lambda: DataLoader(TEN, 4, sampler=loading.WeightedRandomSampler([9.0] + [1.0] * 9, 10)),
    "replacement": lambda: DataLoader(TEN, 4, sampler=loading.RandomSampler(TEN, replacement=True)),
    "more samples": lambda: DataLoader(TEN, 4, sampler=loading.RandomSampler(TEN, num_samples=11)),
    "batch sampler": lambda: DataLoader(TEN, batch_sampler=[[0, 1, 2], [3, 4, 0]]),
    "unbatched": lambda: DataLoader(TEN, None, sampler=[[0, 1, 2], [3, 4, 0]]),
    "subset": lambda: Subset(TEN, [0, 1, 2, 3, 4, 1]),
    "concatenated": lambda: DataLoader(TEN + Subset(TEN, torch.tensor([3])), 4),
    "list": lambda: [TEN[place] for place in range(10)] * 2,
}
ONCE: dict[str, Callable[[], Any]] = {
    "shuffled": lambda: DataLoader(TEN, 4, shuffle=True),
    "batch sampler": lambda: DataLoader(TEN, batch_sampler=[[9, 0, 1, 2], [3, 4, 5, 6, 7, 8]]),
    "halves": lambda: Subset(TEN, range(5)) + Subset(TEN, range(5, 10)),
    "mixup": lambda: DataLoader(TEN, 4, collate_fn=mixup),
    "workers": lambda: DataLoader(Streamed(), 4, num_workers=2, collate_fn=mixup),
}


@pytest.mark.smoke
@pytest.mark.parametrize("name", REPEATING)
def test_sources_that_repeat_examples_are_refused(name: str) -> None:
    with seeded(0):
        assert prepare(config_of(privacy={"unit": "node"}), data=REPEATING[name]()).shards
        with pytest.raises(ConfigError, match=r"repeats.*model\.loss"):
            prepare(config_of(), data=REPEATING[name]())


@pytest.mark.smoke
def test_a_live_source_that_repeats_examples_is_refused() -> None:
    assert prepare(config_of(data={"live": True}), data=TEN).shards
    with pytest.raises(ConfigError, match="repeats"):
        prepare(config_of(data={"live": True}), data=REPEATING["concatenated"]())


@pytest.mark.filterwarnings("ignore:This DataLoader will create")
@pytest.mark.parametrize("name", ONCE)
def test_other_sources_give_each_example_once_and_unmixed(name: str) -> None:
    assert sorted(prepare(config_of(), data=ONCE[name]()).dataset.x.flatten().tolist()) == [*range(10)]


def test_a_shuffled_loader_keeps_its_order() -> None:
    def read(unit: str) -> torch.Tensor:
        with seeded(0):
            return prepare(config_of(privacy={"unit": unit}), data=ONCE["shuffled"]()).dataset.x

    assert torch.equal(read("example"), read("node"))


def test_overlapping_windows_are_refused(tmp_path: Path) -> None:
    (path := tmp_path / "text.txt").write_text("to be or not " * 100)
    with pytest.raises(ConfigError, match="overlap"):
        prepare(config_of(data={"source": str(path), "task": "language", "window": 8}))


@pytest.mark.parametrize("text", ["", "prompt"])
def test_a_record_of_text_is_one_unit_whatever_its_length(text: str, tmp_path: Path) -> None:
    words = str(save_chat_template(save_tokenizer(tmp_path / "words")))
    records = [{"prompt": "to be " * (1 + row % 7), "answer": "not"} for row in range(30)]
    (path := tmp_path / "1.jsonl").write_text("\n".join(map(json.dumps, records)))

    def read(window: int) -> Shard:
        data = {"source": str(path), "task": "language", "tokenizer": words, "window": window, "text": text}
        return read_seats(config_of(data=data, partition={"scheme": "own"}), [1], 1, None).shards[1]

    short, long = read(8), read(64)
    assert short.stated == long.stated == long.units == 24
    assert (short.units == 24 < len(short)) if text else (len(short) < 24)


def test_ratings_need_public_lists_and_complete_rows(tmp_path: Path) -> None:
    rows = np.random.default_rng(0).integers(1, 4, (20, 3))
    np.savetxt(path := tmp_path / "1.csv", rows, "%d", ",", header="user,item,rating", comments="")

    def read(**data: Any) -> Shard:
        return read_seats(
            config_of(data={"source": str(path), **data}, partition={"scheme": "own"}), [1], 1, None
        ).shards[1]

    lists = {"user": ["1", "2", "3"], "item": ["1", "2", "3"]}
    assert read(categories=lists).stated == 16
    with pytest.raises(ConfigError, match=r"data\.categories"):
        read()
    with pytest.raises(ConfigError, match=r"data\.missing"):
        read(categories=lists, missing="drop")
