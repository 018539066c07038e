"""Simulates one history, and judges it."""

import asyncio
import gc
import logging
import os
import traceback
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

import p2pfl
from p2pfl.app.simulation.scripts.member import ScriptStart
from p2pfl.app.simulation.scripts.record import node_name
from p2pfl.app.simulation.scripts.wiring import signer_of
from tests.app.topologies.histories.calls import judge_calls
from tests.app.topologies.histories.ends import judge_ends
from tests.app.topologies.histories.means import judge_means
from tests.app.topologies.histories.plan import LATENCY_SECONDS, draw_plan
from tests.app.topologies.histories.record import Note, Record
from tests.app.topologies.histories.script import Script

_MEMORY = "/dev/shm"


def try_seed(topology, seed):
    """Raises AssertionError if this history breaks the contract."""
    plan = draw_plan(topology, seed)
    breaches = judge(Trial(plan).run())
    assert not breaches, "\n".join(map(str, [plan, *breaches]))


def judge(record):
    """The first breach of each rule."""
    first = {}
    for breach in (*judge_means(record), *judge_calls(record), *judge_ends(record)):
        first.setdefault(breach.rule, breach)
    return [*first.values()]


class Trial:
    def __init__(self, plan):
        self._plan = plan
        self._record = Record(plan)
        self._ids = {node: signer_of(plan.seed, node).peer_id for node in plan.nodes}
        self._network = None
        self._unended = set(plan.sites)
        self._all_ended = asyncio.Event()

    def run(self):
        with ExitStack() as held:
            folder = Path(held.enter_context(TemporaryDirectory(dir=_MEMORY if os.access(_MEMORY, os.W_OK) else None)))
            events = logging.getLogger("p2pfl.events")
            events.addFilter(self._note_warning)  # before the simulator's filter, which drops echoes at other sites
            held.callback(events.removeFilter, self._note_warning)
            if not gc.get_freeze_count():  # the simulator collects at each restart, and would walk through all of torch
                gc.freeze()
                held.callback(gc.unfreeze)
            try:
                p2pfl.simulate(self._site, folder=folder / "run", settings=self._settings(folder))
            except Exception:  # of a server, or of the simulator
                self._record.notes.append(Note(self._plan.horizon, -1, 0, "crash", text=traceback.format_exc(-4)))
        return self._record

    def _settings(self, folder):
        plan = self._plan
        outages = [(each.begin, each.end, *each.nodes) for each in plan.faults if each.kind in ("kill", "late")]
        if plan.column.servers:
            outages.append((plan.reopening, plan.reopening + 1, -1))
        rows = ["seat,seconds,online"]
        for begin, end, node in sorted(outages):
            seat = node if node in plan.sites else node_name(node)
            rows += [f"{seat},{begin},0", f"{seat},{end},1"]
        trace = folder / "trace.csv"
        trace.write_text("\n".join(rows))
        return plan.column.settings | {
            "nodes": len(plan.sites),
            "seed": plan.seed,
            "train_seconds": 0.01,  # by default it follows the weight, which may be billions
            "network.latency_ms": 1000 * LATENCY_SECONDS,
            "network.latency_spread": 0.3,
            "availability.trace": str(trace),
        }

    def _note(self, kind, **facts):
        start = ScriptStart.current()
        if start is not None and not start.turns.is_killed:
            self._record.notes.append(Note(start.clock(), start.plan.index, start.plan.number, kind, **facts))

    def _note_warning(self, line):
        if line.levelno >= logging.WARNING:
            self._note("warning", text=line.getMessage())
        return False

    async def _site(self):
        start = ScriptStart.current()
        if self._network is None:
            self._network, *_ = start.new_node.args
            self._schedule_faults()
        if start.plan.index in self._unended:
            await self._run_script(start)
            if start.turns.is_killed:
                return
            self._unended.remove(start.plan.index)
        if not self._unended:
            self._all_ended.set()
        await self._all_ended.wait()  # once most scripts have returned, the simulator would not restart a peer

    async def _run_script(self, start):
        indexes = {peer_id: node for node, peer_id in self._ids.items()}
        waits = []
        look = asyncio.get_running_loop().call_at(self._plan.horizon - 1, lambda: waits.extend(start.waits()))
        self._note("start")
        try:
            async with asyncio.timeout_at(self._plan.horizon) as limit:
                await Script(self._plan, start.plan.index, indexes, self._note).run()
        except Exception as error:
            if limit.expired():
                self._note("waiting", text="; ".join(waits))
            elif isinstance(error, p2pfl.P2pflError):
                self._note("error", text=repr(error))
            else:
                self._note("crash", text=traceback.format_exc(-4))
        else:
            self._note("end")
        finally:
            look.cancel()

    def _schedule_faults(self):
        loop = asyncio.get_running_loop()
        for peer_id in self._ids.values():
            self._network.names.add(peer_id, peer_id)  # a partition also holds for a node that starts within it
        for fault in self._plan.faults:
            inside = [self._ids[node] for node in fault.nodes]
            outside = [peer_id for peer_id in self._ids.values() if peer_id not in inside]
            if fault.kind in ("freeze", "split"):
                loop.call_at(fault.begin, self._network.partition, inside, outside)
                loop.call_at(fault.end, self._network.heal, inside, outside)
            if fault.kind == "split":
                for pair in product(inside, outside):
                    loop.call_at(fault.begin, self._network.cut, *pair)
            if fault.kind == "cut":
                loop.call_at(fault.begin, self._cut_one_link, *inside, Random(fault.begin))

    def _cut_one_link(self, peer_id, rng):
        if remotes := sorted(link.remote for link in self._network.links.get(peer_id, ())):
            self._network.cut(peer_id, rng.choice(remotes))
