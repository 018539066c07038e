"""The rows of the table of restarts are subclasses of `Recipe`, in the modules rows_*.py beside this one."""

import asyncio
import random
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
import pytest
import torch
import torch._dynamo  # the first optimizer would load it, too late to be frozen, and slow down each search of the heap
from torch import nn

import p2pfl
from p2pfl.journal.sent import SentLog
from p2pfl.script.places.simulated import simulated_host
from p2pfl.wire.reveals import Reveals

TOPOLOGIES = {"peers": {}, "star": {"topology.family": "star"}}
PLACES = ("before_training", "after_training", "within_mean", "after_mean", "behind_loop")
SITES = 3
VICTIM = 1
ROUNDS = 5
KILLED_ROUND = 2  # two rounds have shown what is kept, and two are left to show what is lost
STEPS = 4  # in each round
TOTAL_STEPS = ROUNDS * STEPS
_KILL_SECOND = 5  # all rounds before it are over by then
_UPDATES = {Reveals.OWN_MODEL, Reveals.UPDATE, Reveals.MASKED_UPDATE}


def network(outputs=2):
    return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, outputs))


class Recipe:
    """The script of one site: a small regression, with other targets at each site.

    A row resumes without a word, unless it has `stop`. Its direct subclass without one is then its mended form.
    """

    stop = None
    """A part of the sentence with which it stops after a kill within the loop."""
    stops_at_first_start = False
    has_state = True
    """Whether a site would end otherwise if it got back only the global model."""
    is_tree = False
    """Whether `model` is replaced in each round, and not changed in place."""
    personalized = ()
    """The beginnings of the names of the weights that are not averaged."""

    def __init__(self, index):
        self.index = index
        self.options = {}  # of group.rounds
        draw = torch.Generator().manual_seed(index)
        self.x = torch.randn(8 * STEPS, 4, generator=draw)
        self.y = self.x @ torch.randn(4, 2, generator=draw) / 2
        _seed(0)
        self.model = self.build()
        _seed(1 + index)
        self.prepare()

    def build(self):
        return network()

    def prepare(self):
        """All that the script does between building its model and its loop."""

    def batches(self):
        return zip(self.x.chunk(STEPS), self.y.chunk(STEPS), strict=True)

    def loss(self, x, y):
        return (self.model(x) - y).square().mean()

    def step(self, x, y):
        self.optimizer.zero_grad()
        self.loss(x, y).backward()
        self.optimizer.step()

    def train(self, number):
        for x, y in self.batches():
            self.step(x, y)

    def after_mean(self, number):
        pass

    def weights(self):
        """Copies, as arrays by their names."""
        return arrays_of(self.model)

    def load(self, weights):
        self.model.load_state_dict({name: torch.as_tensor(each) for name, each in weights.items()}, strict=False)

    def result(self):
        """All that the script would use behind its loop."""
        return self.weights()


def arrays_of(module, prefix=""):
    return {prefix + name: each.detach().float().numpy().copy() for name, each in module.state_dict().items()}


def _seed(seed):
    random.seed(seed)
    np.random.seed(seed)
    torch.manual_seed(seed)


def _generators():
    return random.getstate(), np.random.get_state(), torch.get_rng_state()


def _set_generators(states):
    for write, state in zip((random.setstate, np.random.set_state, torch.set_rng_state), states, strict=True):
        write(state)


def by_hand(row, *, forgets=False):
    """A hand-written FedAvg. It returns each site's result, and the victim's update in each round.

    `forgets`: whether the victim is built anew in the killed round.
    """
    scripts, generators, updates = {}, {}, []

    def start(index):
        scripts[index] = row(index)
        generators[index] = _generators()

    def run(index, method, number):
        _set_generators(generators[index])
        method(number)
        generators[index] = _generators()

    for index in range(SITES):
        start(index)
    common = {name: each for name, each in scripts[0].weights().items() if not name.startswith(row.personalized)}
    for number in range(ROUNDS):
        if forgets and number == KILLED_ROUND:
            start(VICTIM)
            scripts[VICTIM].load(common)
        for index, script in scripts.items():
            run(index, script.train, number)
        trained = [script.weights() for script in scripts.values()]
        updates.append(trained[VICTIM])
        common = {name: np.mean([each[name] for each in trained], axis=0) for name in common}
        for index, script in scripts.items():
            script.load(common)
            run(index, script.after_mean, number)
    return [script.result() for script in scripts.values()], updates


@dataclass
class Trial:
    """One simulation of a row, in which the victim is killed at `place`. It holds no script, as a kill leaves none."""

    row: type
    topology: str
    place: str | None = None
    starts: list = field(default_factory=list)  # for each start of the victim, the last round and place that it reached
    updates: list = field(default_factory=list)  # the round and the weights of each that has left the victim
    stopped: set = field(default_factory=set)  # the indexes of the sites whose scripts have raised
    results: list = field(default_factory=list)
    _trained: tuple | None = None

    def run(self):
        settings = {"nodes": SITES, "train_seconds": 0.01, **TOPOLOGIES[self.topology]}
        if self.place is not None:
            Path("trace.csv").write_text(f"{VICTIM},{_KILL_SECOND},0\n{VICTIM},{_KILL_SECOND + 2},1")
            settings["availability.trace"] = "trace.csv"
        add = SentLog.add

        def tapping(log, round, body, *more):
            if simulated_host().plan.index == VICTIM and body.reveals in _UPDATES and self._trained is not None:
                self.updates.append(self._trained)
                self._trained = None
            add(log, round, body, *more)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(SentLog, "add", tapping)
            self.results = p2pfl.simulate(self._site, settings=settings).results
        return self

    @property
    def target(self):
        return (ROUNDS if self.place == "behind_loop" else KILLED_ROUND), self.place

    async def _site(self):
        async with p2pfl.Group() as group:
            if group.index == VICTIM:
                self.starts.append(None)
                self._trained = None
            try:
                return await self._script(group)
            except Exception:
                self.stopped.add(group.index)
                raise

    async def _script(self, group):
        script = self.row(group.index)
        rounds = group.rounds(script.model, ROUNDS, **script.options)
        async for round in rounds:
            await self._reach(group, round.number, "before_training")
            if script.is_tree:
                script.model = round.state
            script.train(round.number)
            if script.is_tree:
                round.state = script.model
            await self._reach(group, round.number, "after_training")
            if group.index == VICTIM:
                self._trained = round.number, script.weights()
            await self._reach(group, round.number, "within_mean")
            await round.average()
            await self._reach(group, round.number, "after_mean")
            script.after_mean(round.number)
        if script.is_tree:
            script.model = rounds.state
        await self._reach(group, ROUNDS, "behind_loop")
        await group.average(1.0, weight=1, name="score")  # the others wait here for a victim behind its loop
        return script.result()

    async def _reach(self, group, number, place):
        """The victim waits at its place for the kill. It stays within a mean as long as another site is late."""
        if group.index == VICTIM:
            self.starts[-1] = number, place
        late = VICTIM + 1 if place == "within_mean" else VICTIM
        if (number, place) == self.target and group.index == late and len(self.starts) == 1:
            await asyncio.sleep(_KILL_SECOND + 1)
