"""Starts and watches the child processes of jobs, once each site has a slot for its own."""

import asyncio
import signal
import sys
from collections.abc import Awaitable, Callable
from functools import partial

import msgspec

from p2pfl.errors import CourseError, P2pflError
from p2pfl.host.interruption import interrupted_by
from p2pfl.node.node import Node
from p2pfl.studies.jobs.runner import SiteJob
from p2pfl.studies.jobs.store import JobStore, save
from p2pfl.studies.runners.training_links import LinkCarrier
from p2pfl.studies.trainings.plan import LOG, OUTCOME, PLAN
from p2pfl.studies.trainings.process_group import TrainingLimits, TrainingStopped, run_limited
from p2pfl.studies.trainings.slots import SlotLeases

__all__ = ["JobChildren"]

_FINISH_SECONDS = 600.0  # for a child that is slower than the leader
_STARTS = 3  # of a child that ends without an outcome, as when it is killed
Beside = Callable[[], Awaitable[P2pflError | None]]


class JobChildren:
    """The processes of one site, for courses and for scripts. They share its slots and its links."""

    def __init__(self, node: Node, limits: TrainingLimits, store: JobStore) -> None:
        self._node = node
        self._limits = limits
        self._store = store
        self._carrier = LinkCarrier()
        self._leases = SlotLeases(node, limits.slots, self._has_finished)
        node.add(self._carrier, self._leases)

    async def outcome(self, local: SiteJob, module: str, plan: msgspec.Struct, beside: Beside) -> bytes:
        """Run a module of this package until it has written its outcome, unless it did so before a restart.

        `beside` runs as long as the child does. If it returns PeersLost, the child stops and is started again later.
        """
        if not self._has_finished(local.id):
            async with interrupted_by(partial(_left_behind, local)):
                await self._leases.lease(local.id, local.job.sites, partial(self._run, local, module, plan, beside))
        return (local.folder / OUTCOME).read_bytes()

    async def await_end(self, job_id: str) -> None:
        """Wait until this site's child has ended, which may be after the leader's. Its lease ends the wait."""
        while job_id in self._leases.held:
            await self._node.change()

    def lacks_slot(self, job_id: str) -> bool:
        """Whether other jobs have all slots of this site."""
        held = self._leases.held
        return job_id not in held and len(held) >= self._limits.slots

    def _has_finished(self, job_id: str) -> bool:
        return job_id in self._store.records and (self._store.records[job_id].folder / OUTCOME).exists()

    async def _run(self, local: SiteJob, module: str, plan: msgspec.Struct, beside: Beside) -> None:
        folder = local.folder.absolute()
        save(folder / PLAN, plan)
        # A script gets the kind of loop that --loop has chosen for this site.
        loop = "asyncio" if isinstance(asyncio.get_running_loop(), asyncio.BaseEventLoop) else "uvloop"
        command = (sys.executable, "-P", "-m", f"{__package__}.{module}", loop, str(folder))
        log = folder / LOG
        async with self._carrier.carrying(local), interrupted_by(beside):
            for _ in range(_STARTS):
                code = await run_limited(command, log, self._limits)
                if (folder / OUTCOME).exists():
                    return
        words = _words_for_exit(code)
        raise TrainingStopped(f"the training's process {words}; see {log}", f"its training's process {words}")


def _words_for_exit(code: int) -> str:
    """For a process that has left no outcome in any of its starts. `code`: that of the last one."""
    if code == -signal.SIGKILL:
        return f"was killed {_STARTS} times, probably by the system for lack of memory"
    if code < 0:
        return f"has crashed {_STARTS} times ({signal.strsignal(-code)})"
    return f"has exited {_STARTS} times without a result, last with code {code}"


async def _left_behind(local: SiteJob) -> CourseError:
    await local.ended.wait()
    await asyncio.sleep(_FINISH_SECONDS)
    return CourseError("the job has ended without this site")
