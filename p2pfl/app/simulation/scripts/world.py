"""Runs the members of one simulated group: starts their scripts, kills them in outages, and starts them again."""

from __future__ import annotations

import asyncio
import math
from contextvars import copy_context
from dataclasses import replace
from functools import partial
from typing import Any

from p2pfl.app.simulation.scripts.member import GroupPlan, ScriptStart
from p2pfl.app.simulation.scripts.process_state import ProcessSwitch
from p2pfl.app.simulation.scripts.record import SiteRecord
from p2pfl.app.simulation.scripts.script import UserScript
from p2pfl.app.simulation.scripts.turns import ScriptLoop, ScriptThread
from p2pfl.crypto.identity import Identity
from p2pfl.crypto.signing import IdentitySigner
from p2pfl.group.places.simulated import SIMULATED, SIMULATING
from p2pfl.host.status.words import span
from p2pfl.link.memory.delays import SEGMENT_BYTES, Line
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.link.memory.secrets import seeded_bytes
from p2pfl.node.node import Node
from p2pfl.node.settings import OF_HOSTS
from p2pfl.sim.availability import Availability
from p2pfl.sim.loop import Stalled
from p2pfl.sim.network import Losses, Network

__all__ = ["ScriptFailed", "ScriptWorld"]

_PATIENCE_SECONDS = 86_400.0  # without any result, beyond trainings and outages; a group waits an hour at most
_PARTING_SECONDS = 3600.0  # the same once a script has ended; the others may then wait for a majority for ever
_PATIENT_TRAININGS = 10  # a group waits as long for a member that it has never timed
_HEADER_BYTES = 66  # of Ethernet, IP and TCP, on each segment
_IDLE_BYTES_PER_SECOND = 200  # a ping, a pong and an acknowledgement in 1.25 s, with their headers


class ScriptFailed(Exception):
    """Carries the error of a member's script through the event loop, which a SystemExit would end."""

    def __init__(self, site: str, error: BaseException) -> None:
        super().__init__(site, error)
        self.site = site
        self.error = error


class ScriptWorld:
    """The hosts of a group and the network between them. It needs a ScriptLoop."""

    def __init__(self, plan: GroupPlan, script: UserScript, switch: ProcessSwitch) -> None:
        settings = plan.settings
        self._plan = plan
        self._script = script
        self._switch = switch
        self._sites = plan.record.sites
        seeds = {site.index: seeded_bytes(f"{settings.seed}/identity/{site.index}", 32) for site in self._sites}
        self._signers = {index: IdentitySigner(Identity.from_seed(seed)) for index, seed in seeds.items()}
        self._by_id = {self._signers[site.index].peer_id: site for site in self._sites}
        self._availability = Availability(settings.availability, settings.seed, settings.nodes)
        self._wire = Network(settings.network, settings.seed)
        breaks_every = settings.network.loss_every_seconds
        losses = Losses(breaks_every, settings.seed) if breaks_every else None
        self._memory = MemoryNetwork(lines=self._line, opened=losses, seed=settings.seed)
        self._memory.has_steady_delays = True
        self._memory.on_rest = self._count_pings
        self._running: dict[int, ScriptStart] = {}  # by index
        self._is_halted = False
        self._failure: ScriptFailed | None = None

    async def run(self) -> None:
        """Run until all scripts have ended that still can, or until Ctrl-C. Raises ScriptFailed and Stalled."""
        loop = asyncio.get_running_loop()
        assert isinstance(loop, ScriptLoop), "only that loop activates a script's process"
        hosts = [asyncio.create_task(self._host(site)) for site in self._sites]
        try:
            while not (self._is_halted or loop.interrupted.done() or all(host.done() for host in hosts)):
                living = [host for host in hosts if not host.done()]
                if loop.time() >= (deadline := self._deadline()):
                    self._require_an_end()
                    return
                awaited: list[asyncio.Future[None]] = [*living, loop.interrupted]
                await asyncio.wait(awaited, timeout=deadline - loop.time(), return_when=asyncio.FIRST_COMPLETED)
                for host in filter(asyncio.Task.done, living):
                    host.result()
        finally:
            self._halt()
            for host in hosts:
                host.cancel()
            await asyncio.wait(hosts)
        if self._failure is not None:
            raise self._failure

    def _halt(self) -> None:
        """Silence all scripts at once. Their errors would only follow from the first one."""
        self._is_halted = True
        for start in self._running.values():
            start.turns.is_killed = True

    def _deadline(self) -> float:
        record = self._plan.record
        ends = [site.ended_at for site in record.sites if site.ended_at is not None]
        patience = _PARTING_SECONDS if ends else _PATIENCE_SECONDS
        if self._can_go_on():
            patience += self._availability.quiet_seconds
        return max([record.progressed_at, *ends]) + patience + _PATIENT_TRAININGS * record.longest_training

    def _can_go_on(self) -> bool:
        """Whether the members that have not ended are a majority."""
        return 2 * sum(site.ended_at is None for site in self._sites) > len(self._sites)

    def _require_an_end(self) -> None:
        if any(site.ended_at is not None for site in self._sites):
            return
        nodes = (entry.node for start in self._running.values() for entry in start.entries)
        waits = [f"{node.name} waits for {what}" for node in nodes for what, _ in node.waits()[:1]]
        idle = span(asyncio.get_running_loop().time() - self._plan.record.progressed_at)
        raise Stalled(f"no member has got a result for {idle}: {'; '.join(waits[:3]) or 'none waits for the group'}")

    async def _host(self, site: SiteRecord) -> None:
        """Run a member's script whenever its host is up, until it has ended."""
        clock = asyncio.get_running_loop().time
        for is_up, until in self._availability.spells(site.index):
            if until <= clock():
                continue
            if not is_up:
                if until == math.inf:
                    return
                await asyncio.sleep(until - clock())
                continue
            is_too_late = clock() > 0 and not self._can_go_on()  # it would wait for the others for ever
            if is_too_late or await self._run_script(site, until) or self._is_halted:
                return

    async def _run_script(self, site: SiteRecord, until: float) -> bool:
        """Start a script, and kill it at a virtual time. Returns whether it has ended before."""
        loop = asyncio.get_running_loop()
        start = self._new_start(site)
        context = copy_context()
        context.run(SIMULATED.set, start)
        self._running[site.index] = start
        life = asyncio.create_task(self._live(start), context=context)
        try:
            await asyncio.wait([life], timeout=None if until == math.inf else until - loop.time())
        finally:
            if not life.done():
                start.turns.is_killed = True
                self._kill_node(site)
                life.cancel()
                await _seen_through(life)
            del self._running[site.index]
        if start.turns.is_killed:
            return False
        site.result = life.result()
        site.ended_at = loop.time()
        return True

    def _kill_node(self, site: SiteRecord) -> None:
        if self._running[site.index].entries:
            self._memory.kill(self._signers[site.index].peer_id)
        self._wire.forget(site.name)

    async def _live(self, start: ScriptStart) -> object:
        if self._is_halted:
            start.turns.is_killed = True
            return None
        outcome = await start.turns.serve(partial(self._script.run, start.turns))
        error = outcome.exception()
        is_clean_exit = isinstance(error, SystemExit) and not error.code
        if error is not None and not (is_clean_exit or start.turns.is_killed):
            self._failure = ScriptFailed(start.site.name, error)
            self._halt()
        await start.clean_up()
        return None if error else outcome.result()

    def _new_start(self, site: SiteRecord) -> ScriptStart:
        settings = self._plan.settings
        site.starts += 1
        variables = {SIMULATING: "1", "P2PFL_RANK": str(site.index), "P2PFL_SIZE": str(settings.nodes)}
        seed = f"{settings.seed}/{site.index}/{site.starts}"
        state = self._switch.new_state(self._script.argv(site.index), self._script.path, variables, seed)
        turns = ScriptThread(site.name, partial(self._switch.activate, state))
        return ScriptStart(self._plan, site, turns, partial(self._new_node, site))

    def _new_node(self, site: SiteRecord) -> Node:
        signer = self._signers[site.index]
        transport = self._memory.transport(signer.peer_id, signer=signer)
        settings = replace(OF_HOSTS, report_seconds=math.inf)  # nobody can act on a wait, and `run` finds stalls
        node = Node(transport=transport, listen=site.name, name=site.name, settings=settings)
        node.announce_pauses()
        return node

    def _count_pings(self, source: str, seconds: float) -> None:
        """Idle links do not ping on virtual time. With long rounds and a small model, pings are most of the traffic."""
        self._by_id[source].sent_bytes += round(_IDLE_BYTES_PER_SECOND * seconds)

    def _line(self, source: str, destination: str) -> Line:
        sender = self._by_id[source]
        delay = self._wire.line(sender.name, self._by_id[destination].name)

        def counting(size: int, now: float) -> float:
            size += _HEADER_BYTES * math.ceil(size / SEGMENT_BYTES)
            sender.sent_bytes += size
            return delay(size, now)

        return counting


async def _seen_through(life: asyncio.Task[Any]) -> None:
    """Wait for the clean-up of a killed script, even if the simulation ends meanwhile."""
    try:
        await asyncio.wait([life])
    finally:
        await asyncio.wait([life])
