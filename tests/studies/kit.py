"""Federations for tests: `in_memory` on virtual time, and `Processes` of the real command.

async with in_memory(tmp_path) as sites:  # east (founder), north and south have data; anna has none
    view = await sites.ask(GLM)
    await sites["north"].approve(view.id)
"""

import asyncio
import hashlib
import io
import os
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, chdir, redirect_stdout, suppress
from pathlib import Path
from typing import Any, Self

import numpy as np
import polars as pl

from p2pfl.cli.main import main
from p2pfl.crypto.identity import Identity, NetworkKey
from p2pfl.crypto.signing import IdentitySigner
from p2pfl.errors import ConfigError
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.access.access_list import AccessList, Entry
from p2pfl.node.access.guard import SHOWN, AccessGuard
from p2pfl.node.credentials.invitation import Personal, admission_of, shared_key
from p2pfl.node.credentials.statements import Voucher
from p2pfl.node.node import Node
from p2pfl.studies.jobs.jobs import JobView
from p2pfl.studies.service.service import SiteService
from p2pfl.studies.sites.control import SiteClient
from p2pfl.studies.sites.site_file import add_data
from tests.end_to_end.process import free_port
from tests.preloaded import NODE

SITES = ("east", "north", "south")
GLM: dict[str, Any] = {"course": {"name": "glm"}, "data": {"label": "ill"}}
SERVICE = (
    *NODE,
    "p2pfl.cli.serve",
    "p2pfl.studies.trainings.published",
    "p2pfl.studies.runners.training_links",
)
"""Libraries for the mark `preloaded`: most of what a service and its trainings load, but nothing that needs polars."""
Frames = Mapping[str, pl.DataFrame | None]


def patients(seed: int, rows: int = 200) -> pl.DataFrame:
    rng = np.random.default_rng(seed)
    age, kg, sex = rng.integers(20, 90, rows), rng.normal(75, 12, rows).round(1), rng.choice(["f", "m"], rows)
    ill = rng.logistic(size=rows) < (age - 55) / 25 + 0.5 * (sex == "m")
    return pl.DataFrame({"age": age, "kg": kg, "sex": sex, "ill": ill.astype(int)})


def usual_frames(rows: int = 200) -> dict[str, pl.DataFrame | None]:
    return {**{name: patients(seed, rows) for seed, name in enumerate(SITES)}, "anna": None}


def signer_of(name: str) -> IdentitySigner:
    return IdentitySigner(Identity(hashlib.sha256(name.encode()).digest()))


class MemorySites(dict[str, SiteService]):
    """The running services by name. `prepare` gets each before it runs."""

    def __init__(self, home: Path, founder: str, prepare: Callable[[SiteService], None]) -> None:
        self.home, self.founder, self.prepare = home, founder, prepare
        self.network, self._key = MemoryNetwork(lambda *_: 0.01), NetworkKey.generate()
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._entries: dict[str, list[Entry]] = {}

    def now(self) -> float:
        return 1.8e9 + asyncio.get_running_loop().time()

    async def start(self, name: str, frame: pl.DataFrame | None = None, *, personal: bool = True) -> SiteService:
        """Start a new member, or one that was stopped."""
        (folder := self.home / name).mkdir(exist_ok=True)
        if frame is not None:
            frame.write_csv(folder / "heart.csv")
        add_data(folder, [] if frame is None else ["heart=heart.csv"])
        signer, founder, shared = signer_of(name), signer_of(self.founder), shared_key(self._key).peer_id
        seed = hashlib.sha256(f"invitation {name}".encode()).digest()
        voucher = Voucher(Identity(seed).peer_id, founder.peer_id, name).signed(founder, "")
        invitation = Personal(voucher, seed, shared, founder.peer_id, (), True) if personal else None
        caps: dict[str, object] = {SHOWN: admission_of(signer.identity, self._key, invitation).text}
        transport = self.network.transport(signer.peer_id, caps, signer)
        node = Node(transport=transport, name=name, listen=name, peers=[self.founder] * (name != self.founder))
        node.dispatch.private = (Exception,)
        guard = AccessGuard(node, AccessList(signer.verifies, "", shared))
        guard.entries.appoint(founder.peer_id)
        guard.entries.witness(self._entries.setdefault(name, []))
        guard.keep = self._entries[name].extend
        service = self[name] = SiteService(node, folder, folder / "ledgers", guard.appoint, self.now)
        self.prepare(service)
        await node.start()
        self._tasks[name] = asyncio.create_task(service.run())
        return service

    async def stop(self, name: str) -> None:
        """A service writes nothing when it stops, so its folder is as after a kill."""
        (task := self._tasks.pop(name)).cancel()
        with suppress(asyncio.CancelledError):
            await task
        await self.pop(name).node.stop()

    async def configure(self, name: str, rules: str = "", policy: str = "", top: str = "") -> None:
        """Restart a site with these lines in site.toml."""
        await self.stop(name)
        text = f'{top}\n[data.heart]\npath = "heart.csv"\n{rules}\n[data.heart.policy]\n{policy}\n'
        (self.home / name / "site.toml").write_text(text)
        await self.start(name)
        await asyncio.sleep(5)

    async def ask(self, tables: dict[str, Any], by: str = "anna", **options: float) -> JobView:
        """Submit a course. Gives the job a moment after its end, or after it has waited for a while."""
        job_id = await self[by].submit(tables, "heart", **options)
        await self[by].wait(job_id, 20)
        await asyncio.sleep(1)
        return await self[by].job(job_id)


@asynccontextmanager
async def in_memory(
    home: Path, frames: Frames | None = None, prepare: Callable[[SiteService], None] = lambda service: None
) -> AsyncIterator[MemorySites]:
    """Members that know each other, with their frames as the data `heart`. The first is the founder."""
    frames = frames or usual_frames()
    sites = MemorySites(home, next(iter(frames)), prepare)
    try:
        for name, frame in frames.items():
            await sites.start(name, frame)
        await asyncio.sleep(2)
        yield sites
    finally:
        for name in list(sites):
            await sites.stop(name)


class Processes(dict[str, SiteClient]):
    """`with Processes(tmp_path) as sites`: a client for each `p2pfl serve`, whose output is in its folder's log.txt."""

    def __init__(self, home: Path, frames: Frames | None = None, *options: str) -> None:
        self.home, self.frames, self._options = home, frames or usual_frames(), options
        self.running: dict[str, subprocess.Popen[bytes]] = {}
        self.arguments: dict[str, list[str]] = {}

    def __enter__(self) -> Self:
        founder, address = next(iter(self.frames)), self.founders_address()
        try:
            self.add(founder, self.frames[founder], "--name", founder, "--listen", address)
            self.until(self[founder].sites)
            for name, frame in list(self.frames.items())[1:]:
                self.add(name, frame, self.command(founder, "invite", "--name", name), *self._options)
            self.until(lambda: all(sum(v.is_online for v in each.sites()) == len(self) for each in self.values()))
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for name in list(self.running):
            self.kill(name)

    def founders_address(self) -> str:
        return f"127.0.0.1:{free_port()}"

    def command(self, name: str, *arguments: str) -> str:
        """The output of `p2pfl` in a member's folder."""
        with chdir(self.home / name), redirect_stdout(io.StringIO()) as output:
            assert main(arguments) == 0
        return output.getvalue().strip()

    def program(self, name: str) -> list[str]:
        """The command `p2pfl` of a member's service."""
        return [sys.executable, "-m", "p2pfl"]

    def add(self, name: str, frame: pl.DataFrame | None, *arguments: str) -> None:
        (self.home / name).mkdir()
        if frame is not None:
            frame.write_csv(self.home / name / "heart.csv")
        self.arguments[name] = [*arguments, *(() if frame is None else ("--data", "heart=heart.csv"))]
        self[name] = SiteClient(self.home / name)
        self.start(name)

    def start(self, name: str) -> None:
        folder, line = self.home / name, [*self.program(name), "serve", *self.arguments[name]]
        with (folder / "log.txt").open("ab") as log:
            env = os.environ | {"XDG_DATA_HOME": str(folder / "share")}
            self.running[name] = subprocess.Popen(line, cwd=folder, env=env, stdout=log, stderr=log)

    def kill(self, name: str) -> None:
        self.running[name].kill()
        self.running.pop(name).wait()

    def until(self, holds: Callable[[], object], seconds: float = 90) -> None:
        """Wait for a condition, and for the services that it asks."""
        end = time.monotonic() + seconds
        while time.monotonic() < end and all(each.poll() is None for each in self.running.values()):
            with suppress(ConfigError):
                if holds():
                    return
            time.sleep(0.05)
        raise AssertionError("\n".join(f"{name}:\n{(self.home / name / 'log.txt').read_text()}" for name in self))
