"""Members with `RecordNoise` are killed at random moments. Their ledgers never have fewer steps than have left."""

import asyncio
import random
import shutil
from contextvars import ContextVar

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import p2pfl
from p2pfl.privacy.host_ledgers import HostLedgers
from p2pfl.script.peer_backend.program import Program
from tests.peer_protocol.conftest import one_thread  # noqa: F401 - no thread may write while a kill copies the folder
from tests.peer_protocol.members import Hosts, until
from tests.sweeps import sweep

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("one_thread"),
    pytest.mark.filterwarnings("ignore:Secure RNG turned off", "ignore:Full backward hook is firing"),
]
opacus = pytest.importorskip("opacus")
MEMBERS, ROWS, BATCH, SIGMA, DELTA = 4, 60, 30, 4.0, 1e-5
LATENCY = 0.02
MEAN_SECONDS = 15 * LATENCY  # about those of a masked mean
MODES = [(False, False), (True, True), (True, False), (False, True)]  # overlap, and local=
present_site = ContextVar("present_site")


def outside_epsilon(steps):
    from dp_accounting import GaussianDpEvent, PoissonSampledDpEvent, pld

    event = PoissonSampledDpEvent(BATCH / ROWS, GaussianDpEvent(SIGMA))
    return pld.PLDAccountant(value_discretization_interval=1e-3).compose(event, steps).get_epsilon(DELTA)


class StepsInState:
    """The steps on which the state of a process depends. In `local=`, they outlast a kill, as the momentum does."""

    def __init__(self):
        self.numbers = []

    def state_dict(self):
        return {"numbers": torch.tensor(self.numbers, dtype=torch.int64)}

    def load_state_dict(self, state):
        self.numbers = sorted({*self.numbers, *state["numbers"].tolist()})


class Site:
    """Counts a member's steps over all of its processes, without asking `RecordNoise`."""

    def __init__(self, folder, rng, *, overlap, has_local):
        self.folder = folder
        self.rng = rng
        self.overlap = overlap
        self.has_local = has_local
        self.made = 0
        self.offered = {}  # the steps in the model when a round's mean was asked for, by the round
        self.left = set()
        self.means = 0
        self.is_averaging = False
        self.shortfalls = []

    def charged(self):
        with HostLedgers(self.folder / "ledgers").of_data(None, unit="example") as ledger:
            return ledger.spent

    def note_call(self, round):
        self.left |= self.offered[round]
        if (missing := len(self.left) - sum(each.times for each in self.charged().steps)) > 0:
            self.shortfalls.append((round, missing))

    async def program(self, group, rounds):
        present_site.set(self)
        bare = nn.Linear(64, 2)
        inner = torch.optim.SGD(bare.parameters(), 0.1, momentum=0.9)
        model, optimizer, loader = opacus.PrivacyEngine().make_private(
            module=bare, optimizer=inner, data_loader=DataLoader(TensorDataset(torch.ones(ROWS, 64)), BATCH),
            noise_multiplier=SIGMA, max_grad_norm=1.0,
        )  # fmt: skip
        noise = p2pfl.RecordNoise(optimizer, loader, 100, DELTA, privacy_ledgers=self.folder / "ledgers")
        state = StepsInState()

        def count(*_):
            self.made += 1
            state.numbers.append(self.made)

        async def train():
            for (x,) in noise.loader:
                optimizer.zero_grad()
                model(x).mean().backward()
                optimizer.step()
                await asyncio.sleep(self.rng.uniform(0, MEAN_SECONDS))

        inner.register_step_post_hook(count)
        local = [optimizer, state] if self.has_local else []
        self.is_averaging = False
        async for round in group.rounds(model, rounds, noise=noise, overlap=self.overlap, local=local):
            await train()
            self.offered[round.number] = set(state.numbers)
            self.is_averaging = True
            await round.average(weight=ROWS)
            self.is_averaging = False
            self.means += 1
            if self.has_local and round.number + 1 < rounds:
                await train()  # these steps are only in the momentum, which is saved next
        return noise.spent


class Trial:
    def __init__(self, folder, monkeypatch, seed, rounds):
        overlap, has_local = MODES[seed % len(MODES)]
        self.rng = random.Random(seed)
        self.rounds = rounds
        accept = "dropped_change" if has_local else ()  # such a script trains after the mean
        self.hosts = Hosts(MEMBERS, folder, LATENCY, seed=seed, accept=accept)
        self.sites = [Site(folder / str(n), self.rng, overlap=overlap, has_local=has_local) for n in range(MEMBERS)]
        ask = Program.ask

        async def tapped(program, call, *form):
            if call.id.operation == "round.average" and not call.is_watching:
                present_site.get().note_call(call.id.position.round)
            return await ask(program, call, *form)

        monkeypatch.setattr(Program, "ask", tapped)

    def start(self, numbers):
        for number in numbers:
            self.hosts.start(number, lambda group, number: self.sites[number].program(group, self.rounds))

    async def kill(self, numbers):
        """A cancelled task still cleans up, which a killed process cannot. So its folder is put back."""
        folders = [self.sites[number].folder for number in numbers]
        for number, folder in zip(numbers, folders, strict=True):
            assert not self.hosts.tasks[number].done(), self.hosts.tasks[number].exception()
            shutil.copytree(folder, folder.with_suffix(".killed"))
        tasks = [self.hosts.tasks.pop(number) for number in numbers]
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        for folder in folders:
            shutil.rmtree(folder)
            folder.with_suffix(".killed").rename(folder)

    async def until_all_have_averaged(self):
        before = [site.means for site in self.sites]
        await until(lambda: all(site.means > means for site, means in zip(self.sites, before, strict=True)))

    async def kill_and_restart(self, whom):
        await self.until_all_have_averaged()
        number = self.hosts.leader if whom == "leader" else self.rng.randrange(MEMBERS)
        if self.rng.random() < 0.5:
            await until(lambda: self.sites[number].is_averaging)
        await asyncio.sleep(self.rng.uniform(0, MEAN_SECONDS))
        numbers = range(MEMBERS) if whom == "all" else [number]
        await self.kill(numbers)
        await asyncio.sleep(self.rng.uniform(0, 3 * MEAN_SECONDS))
        self.start(numbers)


@pytest.mark.parametrize("seed", sweep(range(30), [0]))
async def test_after_kills_the_ledger_covers_all_steps_that_have_left(tmp_path, monkeypatch, seed):
    trial = Trial(tmp_path, monkeypatch, seed, rounds=1000)
    trial.start(range(MEMBERS))
    for whom in trial.rng.sample(["anybody", "leader", "all"], 3):
        await trial.kill_and_restart(whom)
    await trial.until_all_have_averaged()
    await trial.kill(range(MEMBERS))
    for site in trial.sites:
        assert site.left and not site.shortfalls
        assert site.charged().epsilon(DELTA) >= outside_epsilon(len(site.left))


@pytest.mark.parametrize("seed", sweep(range(len(MODES)), [0, 1]))
async def test_without_kills_the_ledger_is_within_two_percent(tmp_path, monkeypatch, seed):
    trial = Trial(tmp_path, monkeypatch, seed, rounds=3)
    trial.start(range(MEMBERS))
    for site, reported in zip(trial.sites, await trial.hosts.outcomes(), strict=True):
        assert len(site.left) == site.made > 0 and not site.shortfalls
        least = outside_epsilon(site.made)
        assert least <= site.charged().epsilon(DELTA) == reported <= 1.02 * least
