"""Runs the members of one simulated group: starts their scripts, kills them in outages, and starts them again."""

import asyncio
import math
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextvars import copy_context
from itertools import repeat
from typing import Any

from p2pfl.host.monitoring.words import span
from p2pfl.script.simulation.member import GroupPlan, NodeWait, StartPlan
from p2pfl.script.simulation.record import CourseRun, GroupRecord, SiteRecord
from p2pfl.script.simulation.turns import ScriptLoop
from p2pfl.script.simulation.wiring import SiteNetwork
from p2pfl.sim.draws import uniform
from p2pfl.sim.loop import Stalled
from p2pfl.text import joined

__all__ = ["ScriptFailed", "ScriptWorld"]

_PATIENCE_SECONDS = 86_400.0  # without any result, beyond trainings and outages; a group waits an hour at most
_PARTING_SECONDS = 3600.0  # the same once a script has ended; the others may then wait for a majority for ever
_LOOK_SECONDS = 600.0  # between two looks at whether the others wait for a site that is lost for good
_PATIENT_TRAININGS = 10  # a group waits as long for a member that it has never timed


class ScriptFailed(Exception):
    """Carries the error of a member's script through the event loop, which a SystemExit would end."""

    def __init__(self, site: str, error: BaseException, traceback: str = "", refusal: str = "") -> None:
        """`traceback`: for an error from another process, which has lost its own. `refusal`: see `refusal_line`."""
        super().__init__(site, error)
        self.site = site
        self.error = error
        self.traceback = traceback
        self.refusal = refusal


class ScriptWorld(ABC):
    """The hosts of a group. Make it on a running ScriptLoop. A subclass runs the scripts, in processes or threads."""

    def __init__(self, plan: GroupPlan, record: GroupRecord) -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, ScriptLoop), "only that loop gives members their turns"
        settings = plan.settings
        self._loop = loop
        self._plan = plan
        self._record = record
        self._sites = record.sites
        self._availability = settings.outages()
        self._wire = SiteNetwork(settings)
        self._is_halted = False
        self._context = copy_context()  # that of no member
        self._failure: asyncio.Future[ScriptFailed] = loop.create_future()
        self._coordinating: dict[CourseRun, list[asyncio.Task[None]]] = {}
        self._reopening: dict[SiteRecord, asyncio.Task[None]] = {}  # see `_reopen`
        record.coordinators = [] if plan.is_baseline else [SiteRecord(-1 - seat) for seat in settings.coordinators]
        record.on_course = self._start_coordinators
        self._kill_due: dict[SiteRecord, asyncio.Future[None]] = {}  # for the latest start of each
        record.on_kill_due = lambda site: self._kill_due[site].set_result(None)

    @abstractmethod
    def _start(self, site: SiteRecord, plan: StartPlan) -> asyncio.Future[object]:
        """Start a member's script. The future has its result, unless it fails or is killed."""

    @abstractmethod
    def _kill(self, site: SiteRecord) -> None:
        """End a script without a goodbye. Its future is cancelled next."""

    @abstractmethod
    def _waits(self) -> list[NodeWait]:
        """See `ScriptStart.waits`, for all running scripts."""

    async def run(self) -> None:
        """Run until all scripts have ended that still can, or until Ctrl-C. Raises ScriptFailed and Stalled."""
        loop = self._loop
        order = sorted(self._sites, key=lambda site: uniform(self._plan.settings.seed, "start", site.index))
        host_of = {site: asyncio.create_task(self._host(site)) for site in order}
        hosts = list(host_of.values())
        try:
            while not (self._is_halted or loop.interrupted.done() or all(host.done() for host in hosts)):
                living = [host for host in hosts if not host.done()]
                lost = {site.name for site, host in host_of.items() if host.done() and site.ended_at is None}
                if lost:
                    self._require_needless(lost)
                if loop.time() >= (deadline := self._deadline()):
                    self._require_needless({site.name for site in self._sites})
                    self._require_an_end(lost)
                    return
                if lost:
                    deadline = min(deadline, loop.time() + _LOOK_SECONDS)
                awaited: list[asyncio.Future[Any]] = [*living, loop.interrupted, self._failure]
                await asyncio.wait(awaited, timeout=deadline - loop.time(), return_when=asyncio.FIRST_COMPLETED)
                for host in filter(asyncio.Task.done, living):
                    host.result()
            await self._await_coordinators()
        finally:
            self._halt()
            hosts += self._coordinators
            hosts += self._reopening.values()
            for host in hosts:
                host.cancel()
            await asyncio.wait(hosts)
        if self._failure.done():
            raise self._failure.result()

    @property
    def _coordinators(self) -> list[asyncio.Task[None]]:
        return [task for tasks in self._coordinating.values() for task in tasks if not task.done()]

    def _start_coordinators(self, run: CourseRun) -> None:
        if run not in self._coordinating:
            earlier = self._coordinators
            self._coordinating[run] = [
                self._loop.create_task(self._coordinate(node, run, earlier), context=self._context.copy())
                for node in self._record.coordinators
            ]

    async def _coordinate(self, node: SiteRecord, run: CourseRun, earlier: list[asyncio.Task[None]]) -> None:
        """Run a server whenever its host is up, until it has finished. The script's earlier runs have its address."""
        if earlier:
            await asyncio.wait(earlier)
        if (reopening := self._reopening.get(node)) is not None:
            reopening.cancel()
            await asyncio.wait([reopening])
        uptimes = self._availability.uptimes(node.index)
        while (until := await self._await_uptime(uptimes)) is not None:
            if await self._run_script(node, until, run):
                self._reopening[node] = asyncio.create_task(self._reopen(node, run, uptimes))
                return

    async def _reopen(self, node: SiteRecord, run: CourseRun, uptimes: Iterator[tuple[float, float]]) -> None:
        """Start a finished server after each further outage, as its operator would, for sites that missed the end."""
        while (until := await self._await_uptime(uptimes)) is not None:
            await self._run_script(node, until, run)

    async def _await_uptime(self, uptimes: Iterator[tuple[float, float]]) -> float | None:
        """Wait until a host is up. Returns the time of its next outage, or None if it is never started again."""
        now = self._loop.time()
        for since, until in uptimes:
            if self._is_halted:
                return None
            if until <= max(since, now):
                continue
            if since > now:
                await asyncio.sleep(since - now)
            return until
        return None

    async def _await_coordinators(self) -> None:
        """They store the final model after the sites have got it."""
        if self._coordinators and not (self._is_halted or self._loop.interrupted.done()):
            await asyncio.wait(self._coordinators, timeout=_PARTING_SECONDS + self._availability.quiet_seconds)

    def _fail(self, failure: ScriptFailed) -> None:
        self._failure.set_result(failure)
        self._halt()

    def _halt(self) -> None:
        self._is_halted = True

    def _deadline(self) -> float:
        record = self._record
        ends = [site.ended_at for site in record.sites if site.ended_at is not None]
        patience = _PARTING_SECONDS if ends else _PATIENCE_SECONDS
        if self._can_go_on():
            patience += self._availability.quiet_seconds
        return max([record.progressed_at, *ends]) + patience + _PATIENT_TRAININGS * record.longest_training

    def _can_go_on(self) -> bool:
        """Whether a member that starts now has anybody to join: a server, now or after its outage, or a majority."""
        if self._coordinators or not all(task.done() for task in self._reopening.values()):
            return True
        return 2 * sum(site.ended_at is None for site in self._sites) > len(self._sites)

    def _require_needless(self, lost: set[str]) -> None:
        """Raise Stalled if a masked sum waits only for sites with these names, which will not come back."""
        for wait in self._waits():
            if wait.sites and lost.issuperset(wait.sites):
                raise Stalled(
                    f"{wait.sentence}, which will not come back, and a masked run leaves no site out without its "
                    "consent; to go on without missing sites, which shows their data, add --may-be-left-out"
                )

    def _require_an_end(self, lost: set[str]) -> None:
        if any(site.ended_at is not None for site in self._sites):
            return
        waits = sorted(wait.sentence for wait in self._waits())
        if lost:
            waits.insert(0, f"the trace never brings back {joined(sorted(lost))}")
        idle = span(self._loop.time() - self._record.progressed_at)
        raise Stalled(f"no site has got a result for {idle}: {'; '.join(waits[:3]) or 'none waits for the group'}")

    async def _host(self, site: SiteRecord) -> None:
        """Run a member's script whenever its host is up, until it has ended."""
        # A restart check kills only the script, on a host that stays up.
        uptimes = repeat((0.0, math.inf)) if self._plan.is_check else self._availability.uptimes(site.index)
        while (until := await self._await_uptime(uptimes)) is not None:
            is_too_late = self._loop.time() > 0 and not self._can_go_on()  # it would wait for the others for ever
            if is_too_late or await self._run_script(site, until):
                return

    async def _run_script(self, site: SiteRecord, until: float, coordinates: CourseRun | None = None) -> bool:
        """Start a script, and kill it at a virtual time or in a due round. Returns whether it has ended before."""
        now = self._loop.time()
        site.starts += 1
        site.started_for.add(coordinates)
        self._kill_due[site] = self._loop.create_future()
        plan = StartPlan(self._plan, site.index, site.starts, now, coordinates, frozenset(site.kills_due))
        life = self._start(site, plan)
        ends: list[asyncio.Future[Any]] = [life, self._kill_due[site]]
        try:
            timeout = None if until == math.inf else until - now
            await asyncio.wait(ends, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
        finally:
            if not life.done():
                self._record.note_work_cut(site)
                self._kill(site)
                life.cancel()
                await _seen_through(life)
        if life.cancelled():
            return False
        site.result = life.result()
        site.ended_at = self._loop.time()
        return True


async def _seen_through(life: asyncio.Future[object]) -> None:
    """Wait for the clean-up of a killed script, even if the simulation ends meanwhile."""
    try:
        await asyncio.wait([life])
    finally:
        await asyncio.wait([life])
