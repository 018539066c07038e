"""Runs the members of a function within the caller's process, one at a time; see turns.py."""

import asyncio
import gc
import logging
import signal
import sys
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import copy_context
from functools import partial
from typing import Any, TextIO

from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.script.places.simulated import SIMULATED
from p2pfl.script.simulation.member import GroupPlan, NodeWait, StartPlan, watch_optimizers
from p2pfl.script.simulation.process_state import ProcessSwitch
from p2pfl.script.simulation.record import GroupRecord, SiteRecord, drop_advice
from p2pfl.script.simulation.script import UserScript
from p2pfl.script.simulation.script_host import ScriptHost
from p2pfl.script.simulation.sharing import TensorOwners
from p2pfl.script.simulation.stand_ins import on_virtual_time, replacing
from p2pfl.script.simulation.turns import Killed, ScriptThread
from p2pfl.script.simulation.wiring import count_pings, signer_of
from p2pfl.script.simulation.world import ScriptFailed, ScriptWorld
from p2pfl.system.atomic import SKIPS_SYNCS
from p2pfl.system.frames import is_importing
from p2pfl.terminal.labelled_output import LabelledLines

__all__ = ["sharing_process"]


@contextmanager
def sharing_process(script: UserScript) -> Iterator[Callable[[GroupPlan, GroupRecord], ScriptWorld]]:
    """Lend this process to the members of a function. The block gets a function that makes their worlds."""
    with ExitStack() as held:
        held.callback(gc.collect)  # see `_ThreadWorld._start`
        switch = ProcessSwitch()
        held.callback(switch.close)
        held.callback(SKIPS_SYNCS.reset, SKIPS_SYNCS.set(True))
        if "torch" in sys.modules:
            held.enter_context(watch_optimizers())
        held.enter_context(on_virtual_time())
        held.enter_context(replacing(signal, signal=partial(_signal, signal.signal)))
        held.enter_context(replacing(sys, stdout=_LabelledStream(sys.stdout), stderr=_LabelledStream(sys.stderr)))
        events = logging.getLogger("p2pfl.events")
        events.addFilter(_is_news)
        held.callback(events.removeFilter, _is_news)
        yield partial(_ThreadWorld, script, switch, TensorOwners())


class _ThreadWorld(ScriptWorld):
    """The members of a function."""

    def __init__(
        self, script: UserScript, switch: ProcessSwitch, owners: TensorOwners, plan: GroupPlan, record: GroupRecord
    ) -> None:
        super().__init__(plan, record)
        seed = plan.settings.seed
        sites = {signer_of(seed, site.index).peer_id: site for site in (*record.sites, *record.coordinators)}
        self._script = script
        self._switch = switch
        self._owners = owners
        self._network = MemoryNetwork(
            lines=lambda one, other: self._wire.counting_line(sites[one], sites[other]),
            opened=self._wire.losses,
            seed=seed,
        )
        self._network.has_steady_delays = True
        self._network.on_rest = lambda source, seconds: count_pings(sites[source], seconds)
        self._running: dict[SiteRecord, _ThreadStart] = {}

    def _start(self, site: SiteRecord, plan: StartPlan) -> asyncio.Future[object]:
        if plan.number > 1 or (plan.group.settings.has_several_runs and not self._running):
            gc.collect()  # earlier members have left tensors in cycles, and a GPU's allocator never asks for this
        state = self._switch.new_state([str(self._script)], plan.variables, plan.seed_generators)
        turns = ScriptThread(site.name, partial(self._switch.activate, state))
        start = self._running[site] = _ThreadStart(plan, turns, self._network, self._record, site, self._owners)
        context = copy_context()
        context.run(SIMULATED.set, start)
        return asyncio.create_task(self._live(site, start, turns), context=context)

    async def _live(self, site: SiteRecord, start: _ThreadStart, turns: ScriptThread) -> object:
        if self._is_halted:
            raise asyncio.CancelledError
        outcome = await turns.serve(start.coordinate if start.plan.coordinates else partial(self._script.call, turns))
        error = outcome.exception()
        is_clean_exit = isinstance(error, SystemExit) and not error.code
        if error is not None and not (is_clean_exit or turns.is_killed):
            self._fail(ScriptFailed(site.name, error))
        await start.clean_up()
        del self._running[site]
        if turns.is_killed:
            raise asyncio.CancelledError
        return None if error else outcome.result()

    def _kill(self, site: SiteRecord) -> None:
        start = self._running[site]
        start.turns.is_killed = True
        if start.entries or start.signer.peer_id in self._network.names.running:  # a server has a node, but no entry
            self._network.kill(start.signer.peer_id)
        self._wire.forget(site.name)

    def _halt(self) -> None:
        """Silence all scripts at once. Their errors would only follow from the first one."""
        super()._halt()
        for start in self._running.values():
            start.turns.is_killed = True

    def _waits(self) -> list[NodeWait]:
        return [wait for start in self._running.values() for wait in start.waits()]


class _ThreadStart(ScriptHost):
    """A start of a function, which shares its process with the other members."""

    def __init__(
        self,
        plan: StartPlan,
        turns: ScriptThread,
        network: MemoryNetwork,
        record: GroupRecord,
        site: SiteRecord,
        owners: TensorOwners,
    ) -> None:
        super().__init__(plan, turns, network, lambda method, *arguments: method(record, site, *arguments))
        self.record = record
        self._owners = owners
        self._key = object()  # stands for it in `owners`, which must not keep its tensors alive
        self._optimizers: weakref.WeakSet[Any] = weakref.WeakSet()
        self._lines: dict[TextIO, LabelledLines] = {}

    @property
    def is_mute(self) -> bool:
        return self.plan.group.is_mute or self.turns.is_killed

    @property
    def blocks_others(self) -> bool:
        """True within an `import`, since the next member would wait for Python's lock of that module."""
        return is_importing()

    def claim(self, named: Any, *, may_be_constant: bool = False) -> None:
        (self._owners.claim_if_changing if may_be_constant else self._owners.claim)(self._key, named)

    def before_step(self, optimizer: Any) -> None:
        """It also finds a shared model that the group never sees, such as a discriminator."""
        super().before_step(optimizer)
        if optimizer not in self._optimizers:
            self._optimizers.add(optimizer)
            trained = (each for group in optimizer.param_groups for each in group["params"] if each.requires_grad)
            self.claim((f"a parameter of the script's {type(optimizer).__name__}", each) for each in trained)

    def print_to(self, stream: TextIO, text: str) -> None:
        if not self.is_mute:
            self._lines.setdefault(stream, LabelledLines(stream, self.plan.index)).write(text)

    async def clean_up(self) -> None:
        """Do what the end of a process does: leave its groups without a goodbye, and flush its output."""
        while self.entries:
            await self.entries[-1].close(Killed)
        for stream in self._lines:
            self.print_to(stream, "\n")


def _is_news(record: logging.LogRecord) -> bool:
    start = _ThreadStart.current()
    if start is None:
        return True
    drop_advice(record)
    return not start.is_mute and start.record.is_news(record.getMessage(), start.clock())


def _signal(real: Callable[..., Any], number: int, handler: object) -> Any:
    """A simulated member gets no signals, and must not take those of the simulation."""
    return real(number, handler) if _ThreadStart.current() is None else signal.getsignal(number)


class _LabelledStream:
    """Writes each line of a member after its index, as `p2pfl launch` does."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        if (start := _ThreadStart.current()) is None:
            return self._stream.write(text)
        start.print_to(self._stream, text)
        return len(text)

    def writelines(self, lines: list[str]) -> None:
        self.write("".join(lines))

    def isatty(self) -> bool:
        return _ThreadStart.current() is None and self._stream.isatty()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)
