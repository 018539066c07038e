"""A prepared course in a simulated world, with the events and the final models of all seats."""

import asyncio
from dataclasses import dataclass, field

from p2pfl.compute.cohort import CohortCompute
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.node.events import Trouble
from p2pfl.node.settings import NodeSettings
from p2pfl.rounds.algorithm import HoldsModel
from p2pfl.sim.devices import DeviceSpec
from p2pfl.sim.loop import run_virtual
from p2pfl.sim.network import NetworkSpec
from p2pfl.sim.world import World
from tests.matrix.table import tables_of


@dataclass
class Peers:
    world: World
    events: list = field(default_factory=list)
    on_event: object = None

    def run(self, *stories):
        def observe(seconds, seat, event):
            self.events.append((seconds, seat, event))
            if self.on_event is not None:
                self.on_event(seat, event)

        async def both():
            tasks = [asyncio.create_task(story) for story in stories]
            await self.world.run(observe)
            for task in tasks:
                assert task.done(), "the course has ended before the story"
                task.result()

        run_virtual(both())
        return self

    def told(self, kind, seat=None):
        return [event for _, at, event in self.events if isinstance(event, kind) and seat in (None, at)]

    @property
    def troubles(self):
        return [str(event) for event in self.told(Trouble)]

    def role(self, seat, kind):
        return next(role for role in self.world.seats[seat].roles if isinstance(role, kind))

    def model(self, seat):
        return self.role(seat, HoldsModel).params.numpy().tobytes()


def peers(name="fedavg", n=None, more=None, network=None, **course):
    """`name`: a line of the matrix; `more`: other tables; `course`: by default, all peers train and elect a leader."""
    tables = tables_of(name, **{"rounds": 3, "coordinator": "elect", "server_trains": True, **course})
    for table, values in (more or {}).items():
        tables[table] = {**tables.get(table, {}), **values}
    tables["topology"] = {**(more or {}).get("topology", {}), "n": n or tables["topology"]["n"]}
    setup = prepare(from_mapping({"seed": 3, **tables}))
    network = network or NetworkSpec(latency_ms=10)
    world = World(
        setup.topology.n, setup.roles, CohortCompute(), network, DeviceSpec(100.0), mortal=True, settings=NodeSettings()
    )
    return Peers(world)
