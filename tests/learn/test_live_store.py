"""A user's `Dataset` that is read anew for every batch, and the note if it is not."""

import asyncio
import pickle  # noqa: TID251 - as a worker in another process gets it
import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, Dataset, SubsetRandomSampler, WeightedRandomSampler, default_collate

from p2pfl.cli.main import main
from p2pfl.compute.processes import Processes
from p2pfl.compute.threads import Threads
from p2pfl.course.build import Setup, prepare
from p2pfl.course.building.notes import data_notes
from p2pfl.course.config import Config, from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError
from p2pfl.learn.evaluation.evaluate import evaluate
from p2pfl.learn.training.batches import step_rows
from p2pfl.learn.training.train import fit

pytestmark = pytest.mark.slow
DRAWN: list[float] = []


class Points(Dataset[Any]):
    """The first feature is the label: 3, 5 or 7."""

    def __init__(self, noise: float = 0.0, size: int = 30) -> None:
        self.noise, self.size = noise, size

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, at: int) -> Any:
        draws = torch.rand(()).item(), random.random(), np.random.rand()
        DRAWN.append(draws[0])
        label = 3 + at % 3 * 2
        return torch.tensor([label, at / 30, *(self.noise * each for each in draws)]), label


class Sentences(Points):
    def __getitem__(self, at: int) -> Any:
        return torch.arange(1, 2 + at % 5), "ab"[at % 5 > 2]


class Masked(Points):
    def __getitem__(self, at: int) -> Any:
        image = torch.rand(1, 4, 4)
        return {"image": image, "label": (image[0] * 3).long()}


class Bag(nn.Module):
    def __init__(self, outputs: int) -> None:
        super().__init__()
        self.table = nn.Embedding(6, outputs)

    def forward(self, tokens: Tensor, lengths: Tensor) -> Tensor:
        return self.table(tokens).sum(1) / lengths[:, None]


def pixelwise(outputs: int) -> nn.Module:
    return nn.Conv2d(1, outputs, 1)


def noisy() -> Any:
    return Points(1.0), Points(size=6)


def sentences() -> Any:
    return Sentences()


def by_length(items: Sequence[Any]) -> dict[str, Any]:
    """Sorts the batch, as packed sequences need it."""
    tokens, labels = zip(*sorted(items, key=lambda item: -len(item[0])), strict=True)
    return {"tokens": pad_sequence(list(tokens), True), "lengths": [*map(len, tokens)], "label": labels}


def mixup(items: list[Any]) -> tuple[Tensor, Tensor]:
    x, y = default_collate(items)
    shares = functional.one_hot((y - 3) // 2, 3).float()
    return x.lerp(x.roll(1, 0), 0.25), shares.lerp(shares.roll(1, 0), 0.25)


def config(model: str = "", **data: Any) -> Config[Any]:
    named = {key: f"{__name__}:{value}" if key in ("source", "collate") else value for key, value in data.items()}
    tables = {"course": {"name": "fedavg", "rounds": 2}, "topology": {"n": 3}, "train": {"batch_size": 5}}
    return from_mapping({**tables, "data": named, "model": {"name": f"{__name__}:{model}" if model else "logistic"}})


def first_batch(setup: Setup, seed: int | None = 1) -> Any:
    return setup.dataset.train.batch(setup.dataset.train_indices[:9], seed)


@pytest.mark.parametrize(
    ("value", "noted"),
    [
        (Points(1.0), True),
        (noisy(), True),
        (DataLoader(Points(1.0), 4), True),
        (DataLoader(Points(), 4, collate_fn=lambda items: default_collate(random.sample(items, len(items)))), True),
        (Points(), False),
        (DataLoader(Points(), 4, shuffle=True), False),
    ],
)
def test_a_note_says_that_an_augmentation_is_frozen(value: Any, noted: bool) -> None:
    assert any("data.live" in note for note in data_notes(prepare(config(), data=value))) == noted


def test_without_random_numbers_a_live_course_trains_as_one_that_reads_once() -> None:
    once, live = (simulate(prepare(config(live=each, standardise=False), data=Points())) for each in (False, True))
    torch.testing.assert_close(live.params, once.params)
    assert live.rounds[-1].metrics == pytest.approx(once.rounds[-1].metrics)


def test_every_step_of_every_seat_and_round_draws_anew() -> None:
    setup = prepare(config(source="noisy", live=True))
    DRAWN.clear()
    for seed in (1, 2):
        for shard in setup.shards.values():
            fit(setup.model.initial, setup.model, shard, setup.config.train, seed + 10 * int(shard.indices[0]))
    assert len(set(DRAWN)) == len(DRAWN) == 60


def test_a_training_is_the_loop_over_seeded_batches_and_leaves_the_generators_alone() -> None:
    setup = prepare(config(source="noisy", live=True))
    shard, train, layer = setup.shards[1], setup.config.train, nn.Linear(5, 3)
    nn.utils.vector_to_parameters(setup.model.initial.clone(), layer.parameters())
    optimizer = torch.optim.SGD(layer.parameters(), train.lr)
    for rows, seed in step_rows(shard, train, 7):
        torch.manual_seed(seed), random.seed(seed), np.random.seed([seed % 2**32, seed >> 32])
        x, y = default_collate([Points(1.0)[row] for row in rows.tolist()])
        optimizer.zero_grad()
        functional.cross_entropy(layer(x.float()), (y - 3) // 2).backward()
        optimizer.step()
    before = torch.get_rng_state(), random.getstate()
    found = fit(setup.model.initial, setup.model, shard, train, 7).params
    torch.testing.assert_close(found, nn.utils.parameters_to_vector(layer.parameters()))
    assert torch.equal(before[0], torch.get_rng_state())
    assert before[1] == random.getstate()


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_threads_and_worker_processes_give_the_same_bytes() -> None:
    setup = prepare(config(source="noisy", live=True))
    usual = simulate(setup)
    for compute in (Processes(2), Threads(2)):
        assert torch.equal(simulate(setup, compute).params, usual.params)
        asyncio.run(compute.close())


def test_another_process_calls_the_source_itself() -> None:
    setup = prepare(config(source="noisy", live=True))
    sent = pickle.dumps(setup.dataset.store)
    assert b"Points" not in sent
    batch = pickle.loads(sent).batch(setup.dataset.train, setup.dataset.train_indices[:9], 1)
    assert torch.equal(batch.inputs, first_batch(setup).inputs)


@pytest.mark.parametrize("loader", [False, True])
def test_a_collate_function_pads_each_batch_and_its_labels_follow_its_order(loader: bool) -> None:
    given = {"live": True} if loader else {"source": "sentences", "collate": "by_length"}
    data = DataLoader(Sentences(), 3, collate_fn=by_length) if loader else None
    setup = prepare(config("Bag", labels=["b", "a"], **given), data=data)
    batch = first_batch(setup)
    assert batch.targets.tolist() == (batch.inputs["lengths"] <= 3).long().tolist() == sorted(batch.targets.tolist())
    assert [each.shape for each in setup.dataset.store.fields] == [(0,), ()]
    assert (
        simulate(setup).rounds[-1].metrics["loss"] < evaluate(setup.model.initial, setup.model, setup.dataset.test).loss
    )


def test_masks_change_with_their_images() -> None:
    setup = prepare(config("pixelwise", live=True), data=Masked())
    batch = first_batch(setup)
    assert torch.equal(batch.targets, (batch.inputs[:, 0] * 3).long())
    assert not torch.equal(batch.targets, first_batch(setup, 2).targets)
    assert any("augmented too" in note for note in data_notes(setup))
    assert simulate(setup).rounds[-1].metrics["loss"] > 0


def test_mixup_trains_on_shares_of_classes() -> None:
    setup = prepare(
        config(live=True), data=(DataLoader(Points(), 4, collate_fn=mixup), DataLoader(Points(), 4, collate_fn=mixup))
    )
    batch = first_batch(setup)
    torch.testing.assert_close(batch.targets @ torch.tensor([3.0, 5, 7]), batch.inputs[:, 0])
    assert "accuracy" in simulate(setup).rounds[-1].metrics


def test_a_sampler_of_a_subset_is_kept() -> None:
    loaders = [DataLoader(Points(), 4, sampler=SubsetRandomSampler(rows)) for rows in (range(9, 30), range(3))]
    setup = prepare(config(live=True), data=tuple(loaders))
    assert (first_batch(setup).inputs[:, 1] * 30).round().tolist() == [*range(9, 18)]
    assert len(setup.dataset.test) == 3


def test_its_own_augmentation_gives_the_contrastive_task_two_views() -> None:
    class Unlabelled(Points):
        def __getitem__(self, at: int) -> Any:
            return super().__getitem__(at)[0]

    setup = prepare(config(live=True, task="contrastive"), data=Unlabelled(1.0))
    first, second = setup.model.task.batch(setup.dataset.train, setup.dataset.train_indices, 1).inputs.chunk(2)
    assert torch.equal(first[:, :2], second[:, :2])
    assert (first[:, 2:] != second[:, 2:]).all()


def test_the_model_of_a_live_run_takes_arrays(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("course.toml").write_text(f"course.name = 'fedavg'\ndata = {{source = '{__name__}:noisy', live = true}}")
    np.savez("new.npz", x=np.ones((4, 5), np.float32))
    assert main(["simulate", "course.toml", "--course.rounds", "1", "--topology.n", "3", "--run", "run"]) == 0
    assert main(["predict", "runs/run", "new.npz", "--to", "found.csv"]) == 0
    assert len(Path("found.csv").read_text().splitlines()) == 5
    assert main(["evaluate", "runs/run"]) == 0


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("data", "value", "field"),
    [
        ({"live": True}, None, "data.live"),
        ({"live": True}, (np.ones((9, 2)), np.arange(9) % 2), "data.live"),
        ({"live": True}, DataLoader(Points(), 4, sampler=WeightedRandomSampler([1.0] * 30, 9)), "data.live"),
        ({"live": True}, Sentences(), "data.collate"),
        ({"collate": "absent"}, Points(), "data.collate"),
        ({"collate": "mixup"}, Sentences(), "collate function"),
        ({"live": True, "standardise": True}, Points(), "data.standardise"),
    ],
)
def test_what_cannot_be_read_live_is_refused(data: dict[str, Any], value: Any, field: str) -> None:
    with pytest.raises(ConfigError, match=field):
        prepare(config(**data), data=value)
