"""A training begins at the global model, and changes it: mistaken and healthy scripts, in each kind of topology."""

import copy

import pytest
import torch
from torch import nn
from torch.nn.utils import prune
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader, TensorDataset

import p2pfl
from p2pfl.errors import ConfigError
from tests.app.script_courses.test_ends import RING, STAR

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::FutureWarning"),  # Lightning uses what torch will remove
    pytest.mark.filterwarnings("ignore:.*does not have many workers:UserWarning"),
]
EVERYWHERE = pytest.mark.parametrize(
    "topology",
    [
        pytest.param({}, id="peers"),
        pytest.param(STAR, id="star", marks=pytest.mark.costly),
        pytest.param(RING, id="ring", marks=pytest.mark.costly),
    ],
)
SITES, ROUNDS = 3, 4
WENT_BACK, ZERO = "this site's earlier weights", "exactly zero"


class Plain:
    """The sites' targets differ so much that each training ends near the last one, and far from the global model."""

    weight = 1

    def __init__(self, index):
        torch.manual_seed(0)
        self.index = index
        self.model = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Tanh(), nn.Linear(16, 4))
        self.draw = torch.Generator().manual_seed(index)
        self.x = torch.randn(64, 8, generator=self.draw)
        self.y = self.x @ torch.randn(8, 4, generator=self.draw) / 3
        self.local = {}
        self.prepare()

    def prepare(self):
        pass

    def backward(self, model):
        model.zero_grad()
        (model(self.x) - self.y).square().mean().backward()

    def fit(self, model, steps=12):
        optimizer = torch.optim.SGD(model.parameters(), 0.5)
        for _ in range(steps):
            self.backward(model)
            self.step(optimizer)

    def step(self, optimizer):
        optimizer.step()

    def train(self, round):
        self.fit(self.model)


class LocalHead(Plain):
    def prepare(self):
        self.local = {"head": self.model[-1]}


class AveragedWeights(Plain):
    def train(self, round):
        self.average = AveragedModel(self.model)
        self.fit(self.model)
        self.model.load_state_dict(self.average.module.state_dict())

    def step(self, optimizer):
        optimizer.step()
        self.average.update_parameters(self.model)


class SharpnessAware(Plain):
    def step(self, optimizer):
        climbs = [(each, 0.05 * each.grad) for each in self.model.parameters()]
        for each, climb in climbs:
            each.data += climb
        self.backward(self.model)
        for each, climb in climbs:
            each.data -= climb
        optimizer.step()


class OwnMask(Plain):
    """Each site keeps another tenth, so most entries begin where this site has left them."""

    def prepare(self):
        layers = self.model[0], self.model[-1]
        self.masks = [(each.weight, torch.rand(each.weight.shape, generator=self.draw) < 0.1) for each in layers]

    def project(self):
        for weight, mask in self.masks:
            weight.data *= mask

    def train(self, round):
        self.project()
        self.fit(self.model)

    def step(self, optimizer):
        optimizer.step()
        self.project()


class OwnBound(OwnMask):
    def prepare(self):
        self.bound = 0.01 + 0.05 * torch.rand(1, generator=self.draw).item()

    def project(self):
        for layer in self.model[0], self.model[-1]:
            layer.weight.data.clamp_(-self.bound, self.bound)


class Pruned(Plain):
    def prepare(self):
        prune.l1_unstructured(self.model[0], "weight", 0.8)
        self.model[0].register_buffer("weight_mask", self.model[0].weight_mask, persistent=False)  # it stays here


class OnACopy(Plain):
    def train(self, round):
        trained = copy.deepcopy(self.model)
        self.fit(trained)
        self.model.load_state_dict(trained.state_dict())


class WithPersonalCopy(OnACopy):
    """It fine-tunes its last update for itself, beside the training that it shares."""

    personal = None

    def train(self, round):
        if self.personal is not None:
            self.fit(self.personal)
        super().train(round)
        self.personal = copy.deepcopy(self.model)


class OnlyStatistics(Plain):
    def prepare(self):
        self.model.requires_grad_(False)

    def train(self, round):
        self.model(self.x)


class StatisticsOfACopy(OnlyStatistics):
    """The copy has a bias of the shape of a running mean, and both have begun as zeros."""

    def prepare(self):
        super().prepare()
        self.x += 5
        self.model[1].bias.data.normal_(0, 0.01)
        self.model = self.model[1:2]
        self.x, self.y = self.x.repeat(1, 2), self.y.repeat(1, 4)

    def train(self, round):
        trained = copy.deepcopy(self.model).requires_grad_()
        self.fit(trained)
        self.model[0].running_mean.copy_(trained[0].running_mean)


class Resuming(Plain):
    checkpoint = None
    first = 1

    def train(self, round):
        if round >= self.first:
            self.model.load_state_dict(self.checkpoint)
        self.go_on(round)

    def go_on(self, round):
        self.fit(self.model)
        self.checkpoint = copy.deepcopy(self.model.state_dict())


class Watching(Resuming):
    def __init__(self, index):
        super().__init__(index)
        self.weight, self.first = (0, 1) if index == 1 else (1, ROUNDS)


class ResumingAnEarlierStepInHalves(Resuming):
    def go_on(self, round):
        self.fit(self.model, 11)
        self.checkpoint = copy.deepcopy(self.model).half().state_dict()
        self.fit(self.model, 1)


class ResumingAfterTheLastEpoch(Resuming):
    def go_on(self, round):
        if not round:
            super().go_on(round)


class ResumingAnOldBestLate(Resuming):
    first = 11

    def go_on(self, round):
        self.fit(self.model)
        if round == 7:
            self.checkpoint = copy.deepcopy(self.model.state_dict())


class KeepingItsCopy(Plain):
    def train(self, round):
        self.trained = self.trained if round else copy.deepcopy(self.model)
        self.fit(self.trained)
        self.model.load_state_dict(self.trained.state_dict())


class NeverLoadingItsCopy(Plain):
    def train(self, round):
        self.fit(copy.deepcopy(self.model).requires_grad_())


class Frozen(NeverLoadingItsCopy):
    def prepare(self):
        self.model.requires_grad_(False)


class NewLightning(Plain):
    """It builds a new trainer in each round, as scripts for other frameworks do."""

    resumes = False

    def train(self, round):
        lightning = pytest.importorskip("lightning")

        class Task(lightning.LightningModule):
            def training_step(self, batch):
                return (self.model(batch[0]) - batch[1]).square().mean()

            def configure_optimizers(self):
                return torch.optim.SGD(self.parameters(), 0.5)

        task = Task()
        task.model = self.model
        quiet = dict.fromkeys(("logger", "enable_progress_bar", "enable_model_summary", "enable_checkpointing"), False)
        trainer = lightning.Trainer(max_epochs=1 + round * self.resumes, accelerator="cpu", **quiet)
        checkpoint = f"site-{self.index}.ckpt"
        batches = DataLoader(TensorDataset(self.x, self.y), 16)
        trainer.fit(task, batches, ckpt_path=checkpoint if round and self.resumes else None)
        trainer.save_checkpoint(checkpoint)


class NewHuggingFace(Plain):
    resumes = False

    def train(self, round):
        transformers = pytest.importorskip("transformers")

        class Task(nn.Module):
            def forward(self, x, labels):
                return {"loss": (self.model(x) - labels).square().mean()}

        task = Task()
        task.model = self.model
        options = transformers.TrainingArguments(
            f"site-{self.index}",
            num_train_epochs=1 + round * self.resumes,
            learning_rate=0.02,
            save_strategy="epoch",
            use_cpu=True,
            disable_tqdm=True,
        )
        rows = [{"x": x, "labels": y} for x, y in zip(self.x, self.y, strict=True)]
        trainer = transformers.Trainer(task, options, train_dataset=rows)
        trainer.train(resume_from_checkpoint=bool(round and self.resumes))


class ResumingLightning(NewLightning):
    resumes = True


class ResumingHuggingFace(NewHuggingFace):
    resumes = True


class Lora(Plain):
    def prepare(self):
        peft = pytest.importorskip("peft")
        self.model = peft.get_peft_model(self.model, peft.LoraConfig(r=2, lora_alpha=1, target_modules=["0", "3"]))


HEALTHY = (
    Plain, LocalHead, AveragedWeights, SharpnessAware, OwnMask, OwnBound, Pruned, OnACopy, WithPersonalCopy,
    Watching, NewLightning, NewHuggingFace, Lora,
)  # fmt: skip
MISTAKEN = {  # the words of its warning, and the round of the mistake
    Resuming: (WENT_BACK, 1),
    ResumingAnEarlierStepInHalves: (WENT_BACK, 1),
    ResumingAfterTheLastEpoch: (WENT_BACK, 1),
    ResumingAnOldBestLate: (WENT_BACK, 11),
    ResumingLightning: (WENT_BACK, 1),
    ResumingHuggingFace: (WENT_BACK, 1),
    KeepingItsCopy: (WENT_BACK, 1),
    NeverLoadingItsCopy: ("works on a copy", 0),
    Frozen: ("call requires_grad_()", 0),
}


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def warnings_of(script, topology, rounds, caplog):
    async def site():
        async with p2pfl.Group() as group:
            own = script(group.index)
            async for round in group.rounds(own.model, rounds, local=own.local):
                own.train(round.number)
                await round.average(weight=own.weight)

    caplog.clear()
    try:
        p2pfl.simulate(site, settings={"nodes": SITES, "train_seconds": 0.01, **topology})
    except ConfigError as refusal:  # only peers can share a model that has nothing but buffers
        return [str(refusal)]
    return [each.getMessage() for each in caplog.records if each.levelname == "WARNING" and "p2pfl" in each.name]


@EVERYWHERE
@pytest.mark.parametrize("script", HEALTHY)
def test_a_healthy_script_is_not_warned(script, topology, caplog):
    warnings = warnings_of(script, topology, ROUNDS, caplog)
    if script is Watching:  # it is told that the means lack it
        warnings = [each for each in warnings if "undone" in each or ZERO in each]
    assert not warnings


@EVERYWHERE
@pytest.mark.parametrize("script", MISTAKEN)
def test_a_site_that_trains_alone_is_told_in_that_round(script, topology, caplog):
    words, round = MISTAKEN[script]
    assert words in warnings_of(script, topology, round + 1, caplog)[0]


@pytest.mark.parametrize("script", [OnlyStatistics, StatisticsOfACopy])
def test_peers_may_share_only_the_statistics_of_a_frozen_model(script, caplog):
    assert not warnings_of(script, {}, ROUNDS, caplog)
