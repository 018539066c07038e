"""Healthy scripts in the manner of well-known public ones. They were written without a look at the detectors."""

import copy
import math

import torch
from torch import nn
from torch.nn import functional
from torch.optim import lr_scheduler

from tests.script.course_backend.gate.kit import Script


class _Images(Script):
    """The sites have 16 to 64 images of 8 by 8 pixels, and each lacks another class."""

    def prepare(self):
        self.weight = 16 * (1 + self.index)
        self.y = (torch.randint(3, (self.weight,), generator=self.draw) + self.index) % 4
        self.x = torch.randn(self.weight, 1, 8, 8, generator=self.draw) + self.y.view(-1, 1, 1, 1) / 2
        torch.manual_seed(100 + self.index)  # as if the script had no seed
        self.build()

    def batches(self):
        return zip(self.x.split(8), self.y.split(8), strict=True)

    def descend(self, optimizer, loss):
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()


class MnistExample(_Images):
    """PyTorch's example: dropout, Adadelta at a rate of 1, StepLR, and a test after each epoch."""

    def build(self):
        layers = nn.Conv2d(1, 8, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Dropout(0.25), nn.Flatten(), nn.Linear(72, 4)
        self.model = nn.Sequential(*layers)
        self.optimizer = torch.optim.Adadelta(self.model.parameters(), lr=1.0)
        self.schedule = lr_scheduler.StepLR(self.optimizer, step_size=1, gamma=0.7)

    async def run(self, group):
        async for round in group.rounds(self.model, self.rounds):
            self.model.train()
            for x, y in self.batches():
                self.descend(self.optimizer, functional.cross_entropy(self.model(x), y))
            await round.average(weight=self.weight)
            self.model.eval()
            await group.average((self.model(self.x).argmax(1) == self.y).float().mean().item(), weight=1)
            self.schedule.step()


class Dcgan(_Images):
    """Two networks with batch norm and two optimizers, and samples of a fixed noise without eval()."""

    def build(self):
        torch.manual_seed(0)  # an initialiser of its own needs the seed
        maker = nn.Sequential(nn.ConvTranspose2d(4, 8, 4, bias=False), nn.BatchNorm2d(8), nn.ReLU())
        maker.extend([nn.ConvTranspose2d(8, 1, 4, 2, 1, bias=False), nn.Tanh()])
        judge = nn.Sequential(nn.Conv2d(1, 8, 4, 2, 1, bias=False), nn.BatchNorm2d(8), nn.LeakyReLU(0.2))
        judge.extend([nn.Conv2d(8, 1, 4, bias=False), nn.Flatten(0)])
        self.model = nn.ModuleList([maker, judge])
        for each in self.model.parameters():
            if each.dim() > 1:
                nn.init.normal_(each, 0, 0.02)
        self.optimizers = [torch.optim.Adam(each.parameters(), 2e-4, betas=(0.5, 0.999)) for each in self.model]

    def train(self, round):
        maker, judge = self.model
        for x, _ in self.batches():
            fake = maker(torch.randn(8, 4, 1, 1))
            losses = functional.softplus(-judge(x)) + functional.softplus(judge(fake.detach()))
            self.descend(self.optimizers[1], losses.mean())
            self.descend(self.optimizers[0], functional.softplus(-judge(fake)).mean())

    def after_mean(self, round):
        if round < self.rounds - 1:
            with torch.no_grad():
                self.model[0](torch.ones(8, 4, 1, 1).normal_())


class Wgan(Dcgan):
    """The critic makes several steps of RMSprop for each of the generator, and its weights are clipped."""

    def build(self):
        super().build()
        self.optimizers = [torch.optim.RMSprop(each.parameters(), 5e-5) for each in self.model]

    def train(self, round):
        maker, critic = self.model
        for step, (x, _) in enumerate(self.batches()):
            for each in critic.parameters():
                each.data.clamp_(-0.01, 0.01)
            self.descend(self.optimizers[1], (critic(maker(torch.randn(8, 4, 1, 1)).detach()) - critic(x)).mean())
            if step % 5 == 4:
                self.descend(self.optimizers[0], -critic(maker(torch.randn(8, 4, 1, 1))).mean())


class Vae(_Images):
    """Its loss is a sum over pixels and images, and so in the hundreds."""

    def build(self):
        self.model = nn.ModuleDict({"encoder": nn.Linear(64, 8), "decoder": nn.Linear(4, 64)})
        self.optimizer = torch.optim.Adam(self.model.parameters(), 1e-3)

    def train(self, round):
        for x, _ in self.batches():
            mean, log_variance = self.model.encoder(x.flatten(1)).chunk(2, 1)
            made = self.model.decoder(mean + torch.randn_like(mean) * (log_variance / 2).exp())
            error = functional.binary_cross_entropy_with_logits(made, x.flatten(1).sigmoid(), reduction="sum")
            self.descend(self.optimizer, error - (1 + log_variance - mean**2 - log_variance.exp()).sum() / 2)


class WordLanguageModel(_Images):
    """Tied embeddings, clipped gradients, and steps by hand at a rate of 20."""

    def build(self):
        self.tokens = torch.randint(10 * self.index, 20 + 10 * self.index, (12, 4, 9), generator=self.draw)
        torch.manual_seed(0)  # an initialiser of its own needs the seed
        layers = {"embedding": nn.Embedding(60, 16), "rnn": nn.LSTM(16, 16, batch_first=True), "out": nn.Linear(16, 60)}
        self.model = nn.ModuleDict(layers)
        nn.init.uniform_(self.model.embedding.weight, -0.1, 0.1)
        self.model.out.weight = self.model.embedding.weight

    def train(self, round):
        model = self.model
        for tokens in self.tokens:
            model.zero_grad()
            scores = model.out(model.rnn(model.embedding(tokens[:, :-1]))[0])
            functional.cross_entropy(scores.flatten(0, 1), tokens[:, 1:].flatten()).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.25)
            for each in model.parameters():
                each.data.add_(each.grad, alpha=-20)


class NanoGpt(_Images):
    """A causal mask as a buffer, groups of AdamW, accumulation, a scaler, and a rate that is set by hand from 0."""

    def build(self):
        self.tokens = torch.randint(30, (4, 4, 9), generator=self.draw)
        block = nn.TransformerEncoderLayer(16, 2, 32, batch_first=True, norm_first=True)
        self.model = nn.ModuleDict({"wte": nn.Embedding(30, 16), "wpe": nn.Embedding(12, 16), "block": block})
        self.model.register_buffer("bias", torch.tril(torch.ones(8, 8)))
        matrices = [each for each in self.model.parameters() if each.dim() > 1]
        vectors = [each for each in self.model.parameters() if each.dim() == 1]
        self.optimizer = torch.optim.AdamW([{"params": matrices}, {"params": vectors, "weight_decay": 0}], 6e-4)
        self.scaler = torch.amp.GradScaler("cpu")

    def train(self, round):
        model = self.model
        for group in self.optimizer.param_groups:
            group["lr"] = 6e-4 * math.sin(round)
        for tokens in self.tokens:
            hidden = model.block(model.wte(tokens[:, :-1]) + model.wpe(torch.arange(8)), model.bias == 0)
            loss = functional.cross_entropy((hidden @ model.wte.weight.T).flatten(0, 1), tokens[:, 1:].flatten())
            self.scaler.scale(loss / 4).backward()
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.optimizer.zero_grad(set_to_none=True)


class Dqn(_Images):
    """The target network lies outside the model, and follows it softly. The replay buffer fills in the first round."""

    def build(self):
        self.model = nn.Sequential(nn.Flatten(), nn.Linear(64, 16), nn.ReLU(), nn.Linear(16, 4))
        self.target = copy.deepcopy(self.model)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), 1e-4, amsgrad=True)

    def train(self, round):
        for x, action in self.batches():
            if round:
                with torch.no_grad():
                    wanted = 1 + 0.99 * self.target(x.roll(1, 0)).max(1).values
                self.descend(self.optimizer, functional.huber_loss(self.model(x)[range(8), action], wanted))
            own, target = self.model.state_dict(), self.target.state_dict()
            self.target.load_state_dict({name: 0.005 * own[name] + 0.995 * target[name] for name in own})


class TransferLearning(_Images):
    """A frozen body whose batch norm still runs, a new head, and the best weights after the loop."""

    def build(self):
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(0)
            body = nn.Sequential(nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.ReLU(), nn.Flatten())
            body(torch.randn(32, 1, 8, 8))
        self.model = nn.Sequential(body.requires_grad_(False), nn.Linear(144, 4))
        self.optimizer = torch.optim.SGD(self.model[1].parameters(), 0.001, momentum=0.9)
        self.schedule = lr_scheduler.ReduceLROnPlateau(self.optimizer, patience=0)

    async def run(self, group):
        best = math.inf, None
        async for round in group.rounds(self.model, self.rounds):
            self.model.train()
            for x, y in self.batches():
                self.descend(self.optimizer, functional.cross_entropy(self.model(x), y))
            await round.average(weight=self.weight)
            self.model.eval()
            loss = await group.average(functional.cross_entropy(self.model(self.x), self.y).item(), self.weight)
            self.schedule.step(loss)
            if loss < best[0]:
                best = loss, copy.deepcopy(self.model.state_dict())
        if self.topology != "ring":  # there, the sites have one model only after the loop
            self.model.load_state_dict(best[1])


class SuperConvergence(_Images):
    """One cycle up to a high rate, with mixup, a branch that begins at zero, and scaled scores, or it would diverge."""

    rounds = 4

    def build(self):
        branch = nn.Sequential(nn.Conv2d(1, 1, 3, padding=1, bias=False), nn.BatchNorm2d(1))
        nn.init.zeros_(branch[1].weight)
        self.model = nn.ModuleDict({"branch": branch, "head": nn.Linear(64, 4)})
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1, momentum=0.9, nesterov=True, weight_decay=5e-4)
        self.schedule = lr_scheduler.OneCycleLR(self.optimizer, 0.4, total_steps=self.rounds * self.weight // 8)

    def train(self, round):
        for x, y in self.batches():
            share = torch.rand(()).item()
            mixed = share * x + (1 - share) * x.flip(0)
            labels = functional.one_hot(y, 4) * share + functional.one_hot(y.flip(0), 4) * (1 - share)
            scores = 0.125 * self.model.head((mixed + self.model.branch(mixed)).flatten(1))
            self.descend(self.optimizer, functional.cross_entropy(scores, labels, label_smoothing=0.1))
            self.schedule.step()


class SineWaves(_Images):
    """An LSTM in double precision, fitted by L-BFGS with a closure."""

    def build(self):
        self.waves = torch.sin((torch.arange(12) + torch.randint(40, (6, 1), generator=self.draw)) / 2).double()
        self.model = nn.ModuleList([nn.LSTM(1, 8, batch_first=True), nn.Linear(8, 1)]).double()
        self.optimizer = torch.optim.LBFGS(self.model.parameters(), lr=0.8, max_iter=8, line_search_fn="strong_wolfe")

    def train(self, round):
        def closure():
            self.optimizer.zero_grad()
            made = self.model[1](self.model[0](self.waves[:, :-1, None])[0])
            loss = functional.mse_loss(made[..., 0], self.waves[:, 1:])
            loss.backward()
            return loss

        self.optimizer.step(closure)


class Diffusion(_Images):
    """A schedule of noise in buffers, and a frozen moving average in the model that begins in the second round."""

    def build(self):
        network = nn.Sequential(nn.Conv2d(1, 4, 3, padding=1), nn.GroupNorm(2, 4), nn.SiLU(), nn.Conv2d(4, 1, 1))
        self.model = nn.ModuleDict({"network": network, "ema": copy.deepcopy(network).requires_grad_(False)})
        self.model.register_buffer("alphas", (1 - torch.linspace(1e-4, 0.02, 50)).cumprod(0))
        self.optimizer = torch.optim.Adam(network.parameters(), 1e-3)

    def train(self, round):
        for x, _ in self.batches():
            alpha = self.model.alphas[torch.randint(50, (8,))].view(-1, 1, 1, 1)
            noise = torch.randn_like(x)
            guess = self.model.network(alpha.sqrt() * x + (1 - alpha).sqrt() * noise)
            self.descend(self.optimizer, functional.l1_loss(guess, noise))
            if round:
                for average, own in zip(self.model.ema.parameters(), self.model.network.parameters(), strict=True):
                    average.lerp_(own.detach(), 0.1)


class Recommender(_Images):
    """Sparse embeddings that begin near zero, with SparseAdam. Each site has other users."""

    def build(self):
        torch.manual_seed(0)  # an initialiser of its own needs the seed
        self.model = nn.ModuleList([nn.Embedding(40, 4, sparse=True), nn.Embedding(200, 4, sparse=True)])
        for each in self.model.parameters():
            nn.init.normal_(each, std=0.01)
        self.users = 10 * self.index + torch.randint(10, (self.weight,), generator=self.draw)
        self.items = torch.randint(200, (self.weight,), generator=self.draw)
        self.optimizer = torch.optim.SparseAdam(list(self.model.parameters()), 0.05)

    def train(self, round):
        for _ in range(20):
            ratings = (self.model[0](self.users) * self.model[1](self.items)).sum(1)
            self.descend(self.optimizer, functional.mse_loss(ratings, 1.0 + self.y))
