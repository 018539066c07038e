"""A user's programs whose folders keep a best round, a stop, absences, local state and the state of callbacks.

`kept.tar.gz` has a copy, which the tests run. As a script, it plays each run in part, with the code and the test kit
of a release. All runs stay unfinished.
"""

import asyncio
import random
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch

import p2pfl
from tests.end_to_end.process import free_port
from tests.peer_protocol.members import Hosts

ROUNDS = 6
STOP = 4  # the rounds that a stored run has had, unless it is spoilt
STAR = {"topology": "star", "sites": 3}
RUNS = {"peers": {}, "late": {"masked": False}, "star": STAR, "spoilt": STAR}


class Stopped(Exception):
    """Ends a run of one site in the middle."""


def hosts_in(name, count, **options):
    hosts = Hosts(count, Path(name), **options)
    for site in range(count):
        Path(name, str(site)).mkdir(parents=True, exist_ok=True)
        hosts.identities[site] = p2pfl.Identity.load_or_create(Path(name, str(site), "identity.key"))
    return hosts


async def add(name, stop, group, site):
    """Each site adds its number in each round. The second round is kept, or site 0 alone prunes in the third."""
    model = {"w": np.zeros(2, np.float32), "mask": np.ones(8, np.float32)}
    async for round in group.rounds(model, ROUNDS, local=[]):
        if round.number == stop:
            await asyncio.Event().wait()
        await asyncio.sleep(10)
        model["w"] += site
        if (name, site, round.number) == ("spoilt", 0, 2):
            model["mask"][0] = 0
        await round.average()
        if name != "spoilt" and round.number == 1:
            await round.keep()
    return model["w"][0].item()


async def serve(hosts):
    async with hosts.node(3) as node:
        await p2pfl.Group(node, folder=hosts.folder / "3", **STAR).serve()


def start(name, stop=None):
    """Sites 0 to 2 of a run, and on a star the server as host 3."""
    hosts = hosts_in(name, 4, **RUNS[name])
    if RUNS[name] is STAR:
        hosts.options["peers"] = ["host3"]
        hosts.tasks[3] = asyncio.create_task(serve(hosts))
    for site in range(3):
        hosts.start(site, partial(add, name, stop))
    return hosts


class Outside:
    """Trains a layer with running statistics beside the model, on random inputs, and lowers a rate in place."""

    def __init__(self):
        torch.manual_seed(0)
        self.model, self.norm = torch.nn.Linear(1, 1), torch.nn.BatchNorm1d(1)
        self.rate = torch.tensor(0.1)
        self.optimizer = torch.optim.SGD([*self.model.parameters(), *self.norm.parameters()], 0.1, momentum=0.5)
        self.local = [{"rate": self.rate}]

    def step(self):
        self.optimizer.zero_grad()
        (self.rate * self.model(self.norm(torch.rand(4, 1))).square().mean()).backward()
        self.optimizer.step()
        self.rate *= 0.9

    def result(self):
        return [each.item() for part in (self.model, self.norm) for each in part.state_dict().values()]


class Draws:
    """Has no local state but the default generators."""

    def __init__(self):
        for seed in (random.seed, np.random.seed, torch.manual_seed):
            seed(0)
        self.model, self.local = {"w": np.zeros(3, np.float32)}, []

    def step(self):
        self.model["w"] += [random.random(), np.random.random(), torch.rand(()).item()]

    def result(self):
        return self.model["w"].tolist()


class Counter(Outside):
    """Sets its rate from a counter that a restart does not restore."""

    steps = 0

    def step(self):
        self.steps += 1
        self.optimizer.param_groups[0]["lr"] = 0.1 / self.steps
        super().step()


async def alone(kind, stop=None):
    """Returns the result of a training at one site, or its error."""

    async def program(group, _):
        training = kind()
        async for round in group.rounds(training.model, ROUNDS, local=training.local):
            if round.number == stop:
                raise Stopped
            training.step()
            await round.average()
        return training.result()

    (outcome,) = await hosts_in(kind.__name__.lower(), 1, masked=False).run(program)
    return outcome


class Level(torch.nn.Module):
    """Each round moves it a fifth of the way to 1. The validation's target is 0.35, so the second round is the best."""

    def __init__(self):
        super().__init__()
        self.level = torch.nn.Parameter(torch.zeros(1))

    def forward(self, labels):
        return {"loss": (self.level - labels).square().mean()}


def lightning(group, begin_epoch):
    from lightning import pytorch as pl

    from p2pfl.integrations.lightning import FederatedCallback

    class Module(Level, pl.LightningModule):
        def training_step(self, batch):
            begin_epoch(self.current_epoch)
            return self(batch)

        def validation_step(self, batch):
            self.log("val_loss", self(batch)["loss"])

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    monitors = [pl.callbacks.EarlyStopping("val_loss"), pl.callbacks.ModelCheckpoint("out", monitor="val_loss")]
    callbacks = [*monitors, FederatedCallback(group, metrics=["val_loss"])]
    trainer = pl.Trainer(
        max_epochs=20, callbacks=callbacks, accelerator="cpu", logger=False, enable_progress_bar=False,
        enable_model_summary=False,
    )  # fmt: skip
    trainer.fit(Module(), *(torch.utils.data.DataLoader(torch.full([2], each), 2) for each in (1.0, 0.35)))


def transformers(group, begin_epoch):
    from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments

    from p2pfl.integrations.transformers import FederatedCallback

    class Watcher(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            begin_epoch(int(state.epoch))

    arguments = TrainingArguments(
        "out", num_train_epochs=20, optim="sgd", learning_rate=0.1, lr_scheduler_type="constant", max_grad_norm=0,
        eval_strategy="epoch", save_strategy="epoch", save_only_model=True, load_best_model_at_end=True, use_cpu=True,
        report_to="none", disable_tqdm=True,
    )  # fmt: skip
    rows, held_out = ([{"labels": each}] * 2 for each in (1.0, 0.35))
    callbacks = [EarlyStoppingCallback(3), FederatedCallback(group, metrics=["eval_loss"]), Watcher()]
    Trainer(Level(), arguments, train_dataset=rows, eval_dataset=held_out, callbacks=callbacks).train()


def fit(trainer, stop=None):
    """Train at one site, with a patience of three rounds. Returns the epochs that this start has trained."""
    epochs = []

    def begin_epoch(number):
        if number == stop:
            raise Stopped
        epochs.append(number)

    address = f"127.0.0.1:{free_port()}"
    with p2pfl.Group(peers=[address], listen=address, masked=False, folder=trainer.__name__) as group:
        trainer(group, begin_epoch)
    return epochs


async def play_groups():
    """Among peers, site 3 stands in the third round. With masks it is then killed and left out, and returns."""
    for name in RUNS:
        hosts = start(name, STOP)
        if RUNS[name] is not STAR:
            hosts.start(3, partial(add, name, 2))
        await asyncio.sleep(60)
        if name == "peers":
            await hosts.kill(3)
            hosts.leave_out(3, at=range(3))
            await asyncio.sleep(120)
            hosts.start(3, partial(add, name, STOP))
        await asyncio.sleep(120)
        for site in list(hosts.tasks):
            await hosts.kill(site)
    for kind in (Outside, Draws, Counter):
        outcome = await alone(kind, STOP)
        assert isinstance(outcome, Stopped), outcome


async def play_job(home):
    """Four standing sites have a job that has lost south, and is cancelled. The tests go on with their own kit."""
    from tests.studies.scripts.test_lost_partners import jobs_of_four

    with pytest.MonkeyPatch.context() as patch:
        async with jobs_of_four(home, patch) as jobs:
            assert [*map(len, await jobs.run(lost=("south", 1)))] == [4, 3, 3]
            await jobs.sites["anna"].cancel(jobs.last.id)
            await asyncio.sleep(5)


if __name__ == "__main__":
    p2pfl.run_virtual(play_groups())
    Path("jobs").mkdir()
    p2pfl.run_virtual(play_job(Path("jobs").absolute()))
    for each in (lightning, transformers):
        with pytest.raises(Stopped):
            fit(each, STOP)
