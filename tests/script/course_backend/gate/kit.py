"""The rows of the gate's table are subclasses of `Script`, in the modules rows_*.py beside this one."""

import asyncio
from dataclasses import dataclass, field

import torch
from torch import nn

import p2pfl
from p2pfl.journal.sent import SentLog
from p2pfl.script.places.simulated import simulated_host
from p2pfl.wire.reveals import Reveals

TOPOLOGIES = {"peers": {}, "star": {"topology.family": "star"}, "ring": {"topology.family": "ring", "unmasked": True}}
BEFORE_LOOP = -1
VALUES = {Reveals.FIRST_MODEL, Reveals.OWN_MODEL, Reveals.UPDATE, Reveals.MASKED_UPDATE, Reveals.METRICS}


class Script:
    """The script of one site. As it stands, it is healthy: a small regression with other targets at each site.

    A healthy row prints no warning, and passes `check`. A mistaken one has `word`, or `error` if no word accepts it.
    """

    word = None
    error = None
    culprits = (1,)
    """The sites that have the mistake."""
    wrong_round = 0
    """From the start of this round on, no value may leave a culprit. A row with its own `run` calls `goes_wrong`."""
    phrase = ""
    """A part of the stop's sentence, such as the name of the tensor."""
    exempt = ()
    """The topologies in which the row has no meaning. Its docstring says why."""
    sites, rounds, weight = 4, 3, 1
    fewest_sites = 3
    """How many sites run a mistaken script of the table, except on a ring. Raise it if the mistake needs more."""

    def __init__(self, index, topology):
        self.index, self.topology = index, topology
        self.is_culprit = index in self.culprits
        self.has_gone_wrong = False
        self.options = {}  # of group.rounds
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Tanh(), nn.Linear(16, 4))
        self.draw = torch.Generator().manual_seed(index)
        self.x = torch.randn(64, 8, generator=self.draw)
        self.y = self.x @ torch.randn(8, 4, generator=self.draw) / 3
        self.prepare()

    def prepare(self):
        pass

    def backward(self, model):
        model.zero_grad()
        (model(self.x) - self.y).square().mean().backward()

    def step(self, optimizer):
        optimizer.step()

    def fit(self, model, steps=12):
        optimizer = torch.optim.SGD(model.parameters(), 0.5)
        for _ in range(steps):
            self.backward(model)
            self.step(optimizer)

    def train(self, round):
        self.fit(self.model)

    def after_mean(self, round):
        pass

    async def goes_wrong(self):
        await asyncio.sleep(1)  # the values of the round before may still be on their way
        self.has_gone_wrong = True

    async def run(self, group):
        if self.wrong_round == BEFORE_LOOP:
            await self.goes_wrong()
        async for round in group.rounds(self.model, self.rounds, **self.options):
            if round.number == self.wrong_round:
                await self.goes_wrong()
            self.train(round.number)
            await round.average(weight=self.weight)
            self.after_mean(round.number)

    @classmethod
    def check(cls, scripts):
        """Asserts that a healthy run has the right result. `scripts`: those of all sites, after the run."""
        if not scripts[0].options.get("local"):
            for script in scripts:
                torch.testing.assert_close(script.model.state_dict(), scripts[0].model.state_dict(), rtol=0, atol=0)


def by_hand(row):
    """The final state of a hand-written FedAvg of a row, which peers and a star must reach."""
    scripts = [row(index, "by hand") for index in range(row.sites)]
    common = {name: value.clone() for name, value in scripts[0].model.state_dict().items()}
    total = sum(script.weight for script in scripts)
    for round in range(row.rounds):
        for script in scripts:
            script.model.load_state_dict(common)
            script.train(round)
        for name, value in common.items():
            mean = sum(script.weight * script.model.state_dict()[name].double() for script in scripts) / total
            common[name] = (mean if value.is_floating_point() else mean.round()).to(value.dtype)
    return common


@dataclass
class Trial:
    """One simulation of a row, with a tap on the links of its culprits."""

    row: type
    topology: str
    scripts: dict = field(default_factory=dict)  # by index
    stopped: set = field(default_factory=set)  # the indexes of the sites whose scripts have raised
    tapped: list = field(default_factory=list)  # the kinds of values that culprits have sent since their mistakes

    def run(self, monkeypatch, folder=None, **settings):
        add = SentLog.add

        def tapping(log, round, body, *more):
            script = self.scripts.get(simulated_host().plan.index)
            if script is not None and script.is_culprit and script.has_gone_wrong and body.reveals in VALUES:
                self.tapped.append(body.reveals)
            add(log, round, body, *more)

        settings = {"nodes": self.row.sites, "train_seconds": 0.01, **TOPOLOGIES[self.topology], **settings}
        with monkeypatch.context() as patch:
            patch.setattr(SentLog, "add", tapping)
            p2pfl.simulate(self._site, settings=settings, folder=folder)
        return [self.scripts[index] for index in range(self.row.sites)]

    async def _site(self):
        async with p2pfl.Group() as group:
            script = self.scripts[group.index] = self.row(group.index, self.topology)
            try:
                await script.run(group)
            except Exception:
                self.stopped.add(script.index)
                raise
