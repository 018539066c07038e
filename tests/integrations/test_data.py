"""A trainer that starts in a later round sees the examples that an undisturbed one sees from that step on."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset

from tests.integrations import test_rounds
from tests.integrations.test_rounds import ScriptedGroup

pytestmark = [*test_rounds.pytestmark, pytest.mark.filterwarnings("ignore:You defined a `validation_step`")]

ROWS = 9  # five batches, of which the last is short


class Rows(Dataset[Any]):
    def __init__(self) -> None:
        self.loaded: list[int] = []

    def __len__(self) -> int:
        return ROWS

    def __getitem__(self, row: int) -> dict[str, int]:
        self.loaded.append(row)
        return {"x": row}


class RowStream(IterableDataset[Any]):
    """Each epoch has other numbers."""

    epoch = 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __iter__(self) -> Iterator[dict[str, int]]:
        return ({"x": 100 * self.epoch + row} for row in range(ROWS))


class ResumingLoader:
    """It goes on by itself after a checkpoint."""

    done = 0

    def __len__(self) -> int:
        return 5

    def __iter__(self) -> Iterator[dict[str, Tensor]]:
        first, self.restored = getattr(self, "restored", 0), 0
        for self.done in range(first + 1, 6):
            yield {"x": torch.tensor([self.done])}

    def state_dict(self) -> dict[str, int]:
        return {"done": self.done}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.restored = state["done"]


@dataclass
class Job:
    """Twelve steps in six rounds, or four epochs in four."""

    data: str = "shuffled"
    accumulation: int = 1
    by_epochs: bool = False
    saves_in: str = "batch"
    is_manual: bool = False
    rows: Rows = field(default_factory=Rows)

    @property
    def rounds(self) -> int:
        return 4 if self.by_epochs else 6

    @property
    def round_steps(self) -> int:
        return -(-5 // self.accumulation) if self.by_epochs else 2

    def loader(self) -> Any:
        sampler: Any = DistributedSampler(self.rows, 1, 0)
        match self.data:
            case "stream":
                return DataLoader(RowStream(), 2)
            case "unseeded":
                return DataLoader(self.rows, 2, shuffle=True)
            case "generator":
                return DataLoader(self.rows, 2, shuffle=True, generator=torch.Generator().manual_seed(1))
            case "workers":
                return DataLoader(self.rows, 2, sampler=sampler, num_workers=1, prefetch_factor=1)
            case "two loaders":
                return {"x": DataLoader(range(ROWS), 2, sampler=sampler), "y": DataLoader(range(3), 2)}
            case "resuming":
                return ResumingLoader()
        return DataLoader(self.rows, 2, sampler=sampler)


Seen = list[tuple[Any, ...]]
"""Of each batch: the step, the examples, and what else must not change."""


def transformers(job: Job, group: Any, folder: Path, checkpoint: int = 0, **more: Any) -> Seen:
    from transformers import Trainer, TrainingArguments

    from p2pfl.integrations.transformers import FederatedCallback

    seen: Seen = []

    class Model(nn.Linear):
        def forward(self, x: Tensor) -> Any:
            epoch = None if job.data == "stream" else int((trainer.state.epoch or 0) + 1e-9)
            seen.append((trainer.state.global_step, x.tolist(), epoch))
            return {"loss": self.bias.sum()}

    arguments = TrainingArguments(
        str(folder), num_train_epochs=4, max_steps=-1 if job.by_epochs else 12, per_device_train_batch_size=2,
        gradient_accumulation_steps=job.accumulation, use_cpu=True, disable_tqdm=True, save_steps=job.round_steps,
        **more,
    )  # fmt: skip
    callback = FederatedCallback(group, every_steps=None if job.by_epochs else 2)
    data = RowStream() if job.data == "stream" else job.rows
    trainer = Trainer(Model(1, 1), arguments, train_dataset=data, callbacks=[callback])
    trainer.train(str(folder / f"checkpoint-{checkpoint}") if checkpoint else None)
    return seen


def lightning(job: Job, group: Any, folder: Path, checkpoint: int = 0, **more: Any) -> Seen:
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint

    from p2pfl.integrations.lightning import FederatedCallback

    seen: Seen = []
    loader = job.loader()

    class Module(LightningModule):
        def on_train_epoch_start(self) -> None:
            if job.data == "stream":
                loader.dataset.set_epoch(self.current_epoch)

        def training_step(self, batch: dict[str, Tensor], at: int) -> Tensor | None:
            loop = self.trainer.fit_loop.epoch_loop
            rate = self.trainer.optimizers[0].param_groups[0]["lr"]
            counts = (self.current_epoch, at, loop._batches_that_stepped, rate)
            seen.append((self.global_step, torch.cat([*batch.values()]).tolist(), *counts))
            if job.is_manual:
                return self.optimizers().step()
            return self.net.bias.sum()

        def validation_step(self, batch: Any) -> None:
            pass

        def configure_optimizers(self) -> Any:
            optimizer = torch.optim.SGD(self.parameters(), 1)
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]

    module = Module()
    module.net = nn.Linear(1, 1)
    module.automatic_optimization = not job.is_manual
    when = (
        {"every_n_train_steps": 1} if job.saves_in == "batch" else {"save_on_train_epoch_end": job.saves_in == "epoch"}
    )
    saving = ModelCheckpoint(folder, "{step}", save_top_k=-1, enable_version_counter=False, **when)
    trainer = Trainer(
        accelerator="cpu", max_epochs=4 if job.by_epochs else -1, max_steps=-1 if job.by_epochs else 12, logger=False,
        accumulate_grad_batches=job.accumulation, enable_progress_bar=False, enable_model_summary=False,
        callbacks=[FederatedCallback(group, every_steps=None if job.by_epochs else 2), saving], **more,
    )  # fmt: skip
    validation = [0] if job.saves_in == "validation" else None
    trainer.fit(module, loader, validation, ckpt_path=folder / f"step={checkpoint}.ckpt" if checkpoint else None)
    return seen


def from_round(job: Job, first: int) -> ScriptedGroup:
    return ScriptedGroup(*range(first, job.rounds), count=job.rounds)


CASES = {  # the job, and restarts as (round, step of the checkpoint)
    "steps": (Job(), [(1, 0), (4, 0), (5, 0), (3, 6), (4, 2)]),
    "accumulation": (Job(accumulation=2), [(2, 0), (3, 0), (4, 4)]),
    "epochs": (Job(by_epochs=True), [(2, 0), (2, 10), (3, 5)]),
    "stream": (Job("stream", accumulation=2), [(1, 0), (3, 0), (4, 0), (2, 4), (5, 2)]),
}
OF_LIGHTNING = {
    "saved after an epoch": (Job(saves_in="epoch"), [(3, 5), (5, 10)]),
    "saved after a validation": (Job(saves_in="validation", by_epochs=True), [(1, 5), (3, 5)]),
    "generator": (Job("generator"), [(1, 0), (4, 0), (4, 6)]),
    "workers": (Job("workers"), [(4, 6)]),
    "two loaders": (Job("two loaders"), [(4, 0)]),
    "resuming": (Job("resuming"), [(3, 6), (4, 6), (4, 2)]),
    "manual": (Job(is_manual=True, saves_in="epoch"), [(4, 0)]),
    "epochs of a stream": (Job("stream", by_epochs=True, saves_in="validation"), [(2, 10), (2, 0)]),
}


@pytest.mark.parametrize(
    ("train", "case"),
    [
        *((train, case) for train in (transformers, lightning) for case in CASES),
        *((lightning, each) for each in OF_LIGHTNING),
    ],
)
def test_a_restarted_trainer_sees_what_an_undisturbed_one_sees(train: Any, case: str, tmp_path: Path) -> None:
    job, restarts = (CASES | OF_LIGHTNING)[case]
    whole = train(job, from_round(job, 0), tmp_path)
    for first, checkpoint in restarts:
        seen = train(job, from_round(job, first), tmp_path, checkpoint)
        expected = [each for each in whole if each[0] >= first * job.round_steps]
        if job.data == "stream" and job.by_epochs:  # only the epochs are known, and not their steps
            seen, expected = ([each[1:4] for each in batches] for batches in (seen, expected))
        assert seen == expected, (first, checkpoint)


@pytest.mark.parametrize("train", [transformers, lightning])
def test_skipped_examples_are_not_loaded(train: Any, tmp_path: Path) -> None:
    seen = train(job := Job(), from_round(job, 4), tmp_path)
    trained = [row for each in seen for row in each[1]]
    assert job.rows.loaded[: len(trained)] == trained


@pytest.mark.parametrize("train", [transformers, lightning])
def test_missed_rounds_skip_no_examples(train: Any, tmp_path: Path) -> None:
    whole = train(job := Job(), from_round(job, 0), tmp_path)
    seen = train(job, ScriptedGroup(0, 2, 3, 4, 5, count=6), tmp_path)
    assert [each[1] for each in seen] == [each[1] for each in whole[:10]]


def test_lightning_continues_an_order_from_the_global_generator_in_the_first_epoch(tmp_path: Path) -> None:
    def start(first: int) -> Seen:
        torch.manual_seed(0)
        return lightning(job := Job("unseeded"), from_round(job, first), tmp_path)

    assert start(1)[:3] == start(0)[2:5]


def test_transformers_can_be_told_to_skip_nothing(tmp_path: Path) -> None:
    seen = transformers(job := Job("stream"), from_round(job, 1), tmp_path, ignore_data_skip=True)
    assert seen[0][:2] == (2, [0, 1])
