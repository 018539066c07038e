"""A training begins at the global model, changes it, and does not ruin it."""

import copy

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.utils import prune
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader, TensorDataset

from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec
from tests.script.course_backend.gate.kit import Script, by_hand


class _LikeFedAvg(Script):
    @classmethod
    def check(cls, scripts):
        super().check(scripts)
        if scripts[0].topology != "ring":
            torch.testing.assert_close(scripts[0].model.state_dict(), by_hand(cls), rtol=1e-3, atol=1e-3)


# -- where a training begins, and what it trains -----------------------------------------------------------------------


class Plain(_LikeFedAvg):
    """The sites' targets differ so much that each training ends near the last one, and far from the global model."""


class LocalHead(Script):
    def prepare(self):
        self.options = {"local": {"head": self.model[-1]}}


class AveragedWeights(Script):
    def train(self, round):
        self.average = AveragedModel(self.model)
        self.fit(self.model)
        self.model.load_state_dict(self.average.module.state_dict())

    def step(self, optimizer):
        optimizer.step()
        self.average.update_parameters(self.model)


class SharpnessAware(Script):
    def step(self, optimizer):
        climbs = [(each, 0.05 * each.grad) for each in self.model.parameters()]
        for each, climb in climbs:
            each.data += climb
        self.backward(self.model)
        for each, climb in climbs:
            each.data -= climb
        optimizer.step()


class OwnMask(Script):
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


class Pruned(Script):
    def prepare(self):
        prune.l1_unstructured(self.model[0], "weight", 0.8)
        self.model[0].register_buffer("weight_mask", self.model[0].weight_mask, persistent=False)  # it stays here


class OnACopy(Script):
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


class OnlyStatistics(Script):
    """Only peers can share a model that has nothing but buffers."""

    exempt = ("star", "ring")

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


class Resuming(Script):
    word, phrase, wrong_round = "own_weights", "earlier weights", 1
    checkpoint = None

    def train(self, round):
        if self.is_culprit and round >= self.wrong_round:
            self.model.load_state_dict(self.checkpoint)
        self.go_on(round)

    def go_on(self, round):
        self.fit(self.model)
        self.checkpoint = copy.deepcopy(self.model.state_dict())


class ResumingAnEarlierStepInHalves(Resuming):
    def go_on(self, round):
        self.fit(self.model, 11)
        self.checkpoint = copy.deepcopy(self.model).half().state_dict()
        self.fit(self.model, 1)


class ResumingAfterTheLastEpoch(Resuming):
    def go_on(self, round):
        if not (round and self.is_culprit):
            super().go_on(round)


class ResumingAnOldBestLate(Resuming):
    rounds, wrong_round = 12, 11

    def go_on(self, round):
        self.fit(self.model)
        if round == 7:
            self.checkpoint = copy.deepcopy(self.model.state_dict())


class KeepingItsCopy(Script):
    word, phrase, wrong_round = "own_weights", "earlier weights", 1

    def train(self, round):
        self.trained = self.trained if round and self.is_culprit else copy.deepcopy(self.model)
        self.fit(self.trained)
        self.model.load_state_dict(self.trained.state_dict())


class NeverLoadingItsCopy(Script):
    word, phrase = "untrained_model", "trains a copy"

    def train(self, round):
        self.fit(copy.deepcopy(self.model) if self.is_culprit else self.model)


class Frozen(OnlyStatistics):
    word, phrase, culprits = "untrained_model", "call requires_grad_()", (0, 1, 2, 3)

    def train(self, round):
        self.fit(copy.deepcopy(self.model).requires_grad_())


class NewLightning(Script):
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


class NewHuggingFace(Script):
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
    word, phrase, rounds, wrong_round = "own_weights", "earlier weights", 2, 1

    def prepare(self):
        self.resumes = self.is_culprit


class ResumingHuggingFace(NewHuggingFace):
    word, phrase, rounds, wrong_round = "own_weights", "earlier weights", 2, 1

    def prepare(self):
        self.resumes = self.is_culprit


class Lora(Script):
    def prepare(self):
        peft = pytest.importorskip("peft")
        self.model = peft.get_peft_model(self.model, peft.LoraConfig(r=2, lora_alpha=1, target_modules=["0", "3"]))


class SolvesInClosedForm(Script):
    """Each round ends with the same weights as the one before, and no step shows where it has begun."""

    def prepare(self):
        self.model = nn.Linear(8, 4, bias=False)

    def train(self, round):
        self.model.weight.data.copy_(torch.linalg.solve(self.x.T @ self.x, self.x.T @ self.y).T)


class Rewinds(Script):
    """All sites go back to the first weights, and later to the best round. One has most of the rows."""

    rounds = 6

    def prepare(self):
        self.weight = 20 if self.index == 0 else 1
        self.models = []

    def train(self, round):
        self.models.append(copy.deepcopy(self.model.state_dict()))
        if round in (2, 5):
            self.model.load_state_dict(self.models[0 if round == 2 else 4])
        self.fit(self.model)


class Idle(_LikeFedAvg):
    """One site has a rate of 0, one gradients without a step, and one a loss of 0, while the last trains a copy."""

    def train(self, round):
        trained = copy.deepcopy(self.model) if self.index in (0, 3) else self.model
        optimizer = torch.optim.SGD(trained.parameters(), 0.1 if self.index or round else 0)
        self.backward(trained)
        if self.index == 2:
            trained.zero_grad(set_to_none=False)
        if self.index != 1 or round:
            optimizer.step()
        self.model.load_state_dict(trained.state_dict())


class IdleBesideCopies(OnACopy):
    """In a simulation, a site without a step must not take the others' copies for its own."""

    def train(self, round):
        if self.index != 1:
            super().train(round)


class RejectsAWorseCopy(OnACopy):
    def train(self, round):
        if round == 1:
            self.fit(copy.deepcopy(self.model))
        else:
            super().train(round)


class HeadFirst(Script):
    """Only the local head is trained at first. It has the shape of the shared layer."""

    def prepare(self):
        self.model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8))
        self.y = self.y.repeat(1, 2)
        self.options = {"local": [self.model[1]]}

    def train(self, round):
        self.model[0].requires_grad_(round > 0)
        optimizer = torch.optim.SGD([each for each in self.model.parameters() if each.requires_grad], 0.1)
        self.backward(self.model)
        optimizer.step()


# -- the size of an update ---------------------------------------------------------------------------------------------


class _Regression(_LikeFedAvg):
    rounds = 5

    def prepare(self):
        self.model = nn.Linear(8, 4)

    def steps(self):
        return 12

    def train(self, round):
        self.fit(self.model, self.steps())


class LargeTargetsAtOneSite(_Regression):
    def prepare(self):
        super().prepare()
        self.y *= 20 if self.is_culprit else 1


class LargeTargetsEverywhere(_Regression):
    def prepare(self):
        super().prepare()
        self.y *= 1000


class TenTimesTheSteps(_Regression):
    def steps(self):
        return 20 if self.is_culprit else 2


class WarmsUpFromZeros(_Regression):
    def prepare(self):
        super().prepare()
        for each in self.model.parameters():
            nn.init.zeros_(each)

    def train(self, round):
        self.backward(self.model)
        torch.optim.SGD(self.model.parameters(), 1e-5 + round / 10).step()


class BeginsLate(LargeTargetsEverywhere):
    """Three means have not given the model a scale, since they have not moved it."""

    def train(self, round):
        if round >= 3:
            super().train(round)


class Cancels(_Regression):
    """The sites pull in opposite directions, so the model ends far smaller than any update."""

    def prepare(self):
        super().prepare()
        self.y = self.x[:, :4] * (-1) ** self.index + 0.01 * self.y


class Newcomer(_Regression):
    """The model fits all other sites already."""

    def prepare(self):
        super().prepare()
        self.y = self.model(self.x).detach() + self.y * (1 if self.is_culprit else 1e-4)


class UnscaledEverywhere(_LikeFedAvg):
    """Batch normalisation makes up for it."""

    def prepare(self):
        self.x *= 255


class SixteenfoldInputs(Script):
    word, phrase, rounds, scale = "large_update", "scale of this site's inputs", 1, 16
    fewest_sites = 4  # with more rows, a site would make more steps

    def prepare(self):
        self.model = nn.Sequential(nn.Flatten(), nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))
        digits = load_dataset(DataSpec(source="digits"))
        self.x, self.y = digits.batch(digits.train_indices[self.index :: self.sites])
        self.x = self.x / self.x.max() * (self.scale if self.is_culprit else 1)

    def train(self, round):
        optimizer = torch.optim.SGD(self.model.parameters(), 0.3)
        for x, y in zip(self.x.split(64), self.y.split(64), strict=True):
            optimizer.zero_grad()
            nn.functional.cross_entropy(self.model(x), y).backward()
            optimizer.step()


class UnscaledInputs(SixteenfoldInputs):
    scale = 255


class UnscaledLater(Script):
    word, phrase, rounds, wrong_round = "large_update", "running statistics", 4, 3

    def train(self, round):
        self.x *= 255 if self.is_culprit and round == 3 else 1
        self.fit(self.model)


class UnscaledLaterInNumPy(Script):
    word, phrase, rounds, wrong_round = "large_update", "parameters", 4, 3

    def prepare(self):
        self.model = {"w": np.zeros((8, 4))}

    def train(self, round):
        x = self.x.numpy() * (16 if self.is_culprit and round == 3 else 1)
        for _ in range(3):
            self.model["w"] -= 0.1 * x.T @ (x @ self.model["w"] - self.y.numpy()) / len(x)


# -- after the mean ----------------------------------------------------------------------------------------------------


class ClipsAfterTheMean(Script):
    word, phrase = "dropped_change", "0.weight"

    async def run(self, group):
        async for round in group.rounds(self.model, self.rounds):
            self.train(round.number)
            await round.average()
            if self.is_culprit and round.number == 0:
                await self.goes_wrong()
                self.spoil()

    def spoil(self):
        self.model[0].weight.data.clamp_(-0.1, 0.1)


class PrunesAfterTheMean(ClipsAfterTheMean):
    phrase = "0.weight_mask"

    def prepare(self):
        prune.identity(self.model[0], "weight")

    def spoil(self):
        self.model[0].weight_mask[0] = 0


class SamplesWithoutEval(_LikeFedAvg):
    def after_mean(self, round):
        self.model(self.x)


class LooksUpWithMaxNorm(Script):
    def prepare(self):
        self.model = nn.Embedding(128, 4, max_norm=0.5)
        self.x = torch.arange(64)

    def after_mean(self, round):
        self.model(torch.arange(128))


class TakesTheBestAfterTheLoop(Script):
    async def run(self, group):
        self.best = copy.deepcopy(self.model.state_dict())
        await super().run(group)
        self.model.load_state_dict(self.best)
        await group.average(1.5, weight=1)


class PrunesTheGlobalModel(Script):
    """On a ring, each site has another model, and so another mask."""

    exempt = ("ring",)

    def prepare(self):
        prune.identity(self.model[0], "weight")

    def train(self, round):
        sizes = self.model[0].weight_orig.detach().abs()
        self.fit(self.model)
        if round == 1:
            self.model[0].weight_mask.copy_(sizes > sizes.median())
