"""Runs a script as `p2pfl.simulate` does, but as tasks on users' nodes. The tables of all places get columns by it."""

import asyncio
import math
import tempfile
from contextlib import suppress
from contextvars import ContextVar
from pathlib import Path

import pytest

import p2pfl
from p2pfl.errors import CourseError
from p2pfl.script.places.simulated import simulated_host
from p2pfl.script.simulation.wiring import signer_of
from p2pfl.sim.loop import run_virtual
from p2pfl.text import toml_value
from tests.peer_protocol.members import as_after_a_kill

_SERVER = "server"
_STAGGER_SECONDS = 0.001  # A server gives its seats in the order of arrival, and a trace names a site by its index.
_PARTING_SECONDS = 3600  # As in a simulation, a script that hangs is given up so long after another one has ended.
_STALL_SECONDS = 86_400
_HOST = ContextVar("host", default=None)


class OnUsersNodes(str):
    """Equals the name of its topology, so that a test expects the same of both places."""

    __slots__ = ()


def on_users_nodes(topology):
    """A column for `parametrize`."""
    return pytest.param(OnUsersNodes(topology), id=f"users-{topology}")


def run_sites(topology, script, settings, folder=None):
    """Each site's result of an async function, in the place that `topology` stands for; None if it has not ended."""
    if not isinstance(topology, OnUsersNodes):
        return p2pfl.simulate(script, settings=settings, folder=folder).results
    with tempfile.TemporaryDirectory() as temporary:
        return run_virtual(_World(script, settings, Path(folder or temporary)).run())


def new_group(**arguments):
    """The `Group` of the calling script. A simulation places it by itself."""
    host = _HOST.get()
    return p2pfl.Group(**arguments) if host is None else host.new_group(**arguments)


def host_index():
    """The index of the calling script's site, before it has a group."""
    host = _HOST.get()
    return simulated_host().plan.index if host is None else host.index


class _World:
    def __init__(self, script, settings, folder):
        settings = dict(settings)
        settings.pop("train_seconds", None)  # Only a simulation lets time pass for a script.
        count = settings.pop("nodes")
        trace = settings.pop("availability.trace", None)
        self.script = script
        self.folder = folder
        self.changes = [line.split(",") for line in Path(trace).read_text().split()] if trace else []
        self.network = p2pfl.MemoryNetwork(seed=0, latency_ms=settings.pop("network.latency_ms", 10))
        self.has_server = settings.get("topology.family") == "star"
        self.arguments = {"sites": count, "masked": not settings.pop("unmasked", False), **self._course(settings)}
        self.sites = [_Site(self, index, f"site-{index}") for index in range(count)]

    def _course(self, settings):
        if settings.keys() <= {"topology.family"}:
            return {"topology": settings.get("topology.family", "peers")}
        file = self.folder / "course.toml"
        lines = [f"{key} = {toml_value(value)}" for key, value in {"model.name": "script", **settings}.items()]
        file.write_text("\n".join(lines))
        return {"course": file}

    @property
    def addresses(self):
        return [_SERVER] if self.has_server else [site.name for site in self.sites]

    async def run(self):
        """Raises the first error of any script."""
        servers = [_Server(self, -1, _SERVER)] if self.has_server else []
        lives = [asyncio.create_task(host.live()) for host in (*servers, *self.sites)]
        living = set(lives)
        seconds = _STALL_SECONDS
        try:
            while living:
                ended, living = await asyncio.wait(living, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
                if not ended:
                    break
                for life in ended:
                    life.result()
                if any(site.has_ended for site in self.sites):
                    seconds = _PARTING_SECONDS
        finally:
            for life in lives:
                life.cancel()
            await asyncio.wait(lives)
        assert any(site.has_ended for site in self.sites), "all scripts hang"
        return [site.result for site in self.sites]


class _Site:
    """Keeps its identity and its folder over all starts of its program."""

    def __init__(self, world, index, name):
        self.world = world
        self.index = index
        self.name = name
        self.node = None
        self.has_ended = False
        self.result = None

    def new_group(self, **arguments):
        world = self.world
        placed = {**world.arguments, "peers": world.addresses, "folder": world.folder / self.name / "state"}
        return p2pfl.Group(self.node, **{**placed, **arguments})

    async def live(self):
        """Run the program whenever this host is up, until it has ended."""
        clock = asyncio.get_running_loop().time
        _HOST.set(self)
        for since, until in self._uptimes():
            await asyncio.sleep(since - clock())
            await self._start(None if until == math.inf else until - clock())
            if self.has_ended:
                return

    def _uptimes(self):
        since = (self.index + 1) * _STAGGER_SECONDS
        for who, time, is_up in self.world.changes:
            if who not in (str(self.index), self.name):
                continue
            if is_up == "1":
                since = float(time)
            else:
                yield since, float(time)
                since = None
        if since is not None:
            yield since, math.inf

    async def _start(self, seconds):
        """Run the program on a new node, and kill both after so long."""
        as_after_a_kill()
        network = self.world.network
        transport = network.transport(signer=signer_of(0, self.index))
        self.node = p2pfl.Node(transport=transport, listen=self.name, name=self.name)
        process = asyncio.create_task(self._process())
        try:
            await asyncio.wait([process], timeout=seconds)
        finally:
            is_killed = process.cancel()
            if is_killed:
                network.kill(self.node.id)
                await asyncio.wait([process])
        if not (is_killed and process.cancelled()):
            self.result = process.result()
            self.has_ended = True

    async def _process(self):
        async with self.node:
            return await self._program()

    async def _program(self):
        return await self.world.script()


class _Server(_Site):
    async def _program(self):
        with suppress(CourseError):  # Its sites have left early, and a test judges a run by what they have got.
            await self.new_group(peers=()).serve()
