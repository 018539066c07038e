"""A gossip course in a world whose nodes have journals, and may be killed or cut off."""

import asyncio
from functools import partial
from random import Random

import torch

from p2pfl.compute.inline import Inline
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.journal.journal import Journal
from p2pfl.node.settings import NodeSettings
from p2pfl.rounds.finish.agreeing import Agreeing
from p2pfl.sim.devices import DeviceSpec
from p2pfl.sim.disk import SimulatedDisk
from p2pfl.sim.loop import run_virtual
from p2pfl.sim.network import NetworkSpec
from p2pfl.sim.open_world import OpenWorld
from p2pfl.sim.world import World

ROUNDS = 2


def setup_of(topology, tables=None, **course):
    settings = {"name": "dpsgd", "rounds": ROUNDS, **course}
    usual = {"data": {"subsample": 0.1}, "model": {"name": "logistic"}, "train": {"lr": 0.3}}
    return prepare(from_mapping({"course": settings, "topology": topology, **usual, **(tables or {})}))


class Finishing:
    """One run. `recast(seat, roles)` may change the roles of a seat before they start."""

    def __init__(self, setup, seed=0, recast=lambda seat, roles: None):
        self.setup, self.events, n = setup, [], setup.topology.n
        disks = {seat: SimulatedDisk(Random(seat)) for seat in range(2 * n)}  # also for newcomers

        def roles(seat, compute):
            found = setup.roles(seat, compute, journal=Journal(disks[seat], "run"))
            recast(seat, found)
            return found

        network = NetworkSpec(latency_ms=50.0, latency_spread=0.5, jitter=0.5)
        devices = DeviceSpec(examples_per_second=20.0, spread=0.7)
        kind = partial(OpenWorld, rounds=setup.config.course.rounds) if setup.has_overlay else World
        self.world = kind(n, roles, Inline(), network, devices, seed, settings=NodeSettings(), mortal=True, disks=disks)

    def play(self, weather=None):
        async def run():
            async with asyncio.timeout(3600), asyncio.TaskGroup() as group:
                if weather is not None:
                    group.create_task(weather(self))
                await self.world.run(lambda *told: self.events.append(told))

        run_virtual(run())
        nodes = [seat.node for seat in self.world.seats.values()]
        assert not any(node.violations or node.dispatch.failures for node in nodes)
        return self

    def role(self, seat, kind=Agreeing):
        return next(role for role in self.world.seats[seat].roles if isinstance(role, kind))

    async def until(self, condition):
        while not (len(self.world.seats) >= self.world.n and condition()):  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.01)

    def told(self, kind):
        """The last event of a kind, by seat."""
        return {seat: event for _, seat, event in self.events if isinstance(event, kind)}

    @property
    def finals(self):
        """The final models of the nodes that have ended, by seat."""
        return {number: seat.roles[-1].params for number, seat in self.world.seats.items() if seat.through}

    def distinct(self, seats=None):
        """The number of different final models."""
        return len({self.finals[seat].numpy().tobytes() for seat in seats or self.finals})

    def mean(self, seats=None):
        """The mean of the models after the last round, with the weights of the course."""
        seats = seats or self.finals
        models = torch.stack([self.world.seats[seat].roles[0].params for seat in seats])
        if self.setup.config.shape.settings.weights != "examples":
            return models.mean(0)
        rows = torch.tensor([float(len(self.setup.shards[seat])) for seat in seats])
        return rows @ models / rows.sum()
