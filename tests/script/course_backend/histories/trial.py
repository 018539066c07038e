"""Simulates one history, and judges it."""

import asyncio
import errno
import gc
import logging
import os
import re
import shutil
import traceback
from collections import Counter
from contextlib import ExitStack, suppress
from copy import deepcopy
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from unittest.mock import patch

import p2pfl
from p2pfl.script.simulation import course_nodes as simulated
from p2pfl.script.simulation.member import ScriptStart
from p2pfl.script.simulation.record import node_name
from p2pfl.script.simulation.wiring import signer_of
from p2pfl.sums.protocols.secagg_client import Client
from tests.script.course_backend.histories.absences import judge_absences
from tests.script.course_backend.histories.calls import judge_calls
from tests.script.course_backend.histories.ends import CANNOT_TAKE_UP, judge_end_of_run, judge_ends
from tests.script.course_backend.histories.hangs import with_operators
from tests.script.course_backend.histories.means import judge_means
from tests.script.course_backend.histories.optimizers import judge_parameter
from tests.script.course_backend.histories.plan import LATENCY_SECONDS, Fault, draw_plan, kill_victim
from tests.script.course_backend.histories.record import Note, Record
from tests.script.course_backend.histories.returns import judge_returns
from tests.script.course_backend.histories.script import Script
from tests.script.course_backend.histories.server import serve

_NOTES = "in place of break|the local state .* begins anew"  # the judges ask for these too
_MEMORY = "/dev/shm"
_REPAIR_SECONDS = 20  # until an operator starts a node again that has stopped with an error; longer each time


def try_seed(topology, seed):
    """Raises AssertionError if this history breaks the contract."""
    plan = draw_plan(topology, seed)
    breaches = judge(Trial(plan).run())
    assert not breaches, "\n".join(map(str, [plan, *breaches]))


def judge(record):
    """The first breach of each rule."""
    breaches = []
    for run in range(record.plan.runs):
        for judge_run in (judge_means, judge_parameter, judge_calls, judge_end_of_run, judge_returns, judge_absences):
            breaches += judge_run(record.of_run(run))
    first = {}
    for breach in (*breaches, *judge_ends(record)):
        first.setdefault(breach.rule, breach)
    return [*first.values()]


class Trial:
    def __init__(self, plan):
        if plan.victim is not None:
            kill_victim(plan, _first_unmasking(plan) - LATENCY_SECONDS / 2)
        self._plan = plan
        self._record = Record(deepcopy(plan))  # its faults will also have the stops after errors
        self._ids = {node: signer_of(plan.seed, node).peer_id for node in plan.nodes}
        self._network = None
        self._unended = set(plan.sites)
        self._all_ended = asyncio.Event()
        self._starts = Counter()  # by node
        self._runs = Counter()  # by site: the one that its script is in
        self._is_started_by_hand = {site: asyncio.Event() for site in plan.sites}
        self._backups = None  # the server's, in a history that restores one
        self._waits = {}  # by site: a function that says what it waits for

    def run(self):
        with ExitStack() as held:
            folder = Path(held.enter_context(TemporaryDirectory(dir=_MEMORY if os.access(_MEMORY, os.W_OK) else None)))
            if self._plan.backup_round is not None:
                self._backups = _Backups(folder)
            events = logging.getLogger("p2pfl.events")
            events.addFilter(self._note_warning)  # before the simulator's filter, which drops echoes at other sites
            held.callback(events.removeFilter, self._note_warning)
            other_lines = logging.Handler()
            other_lines.addFilter(self._note_warning)
            held.enter_context(patch.object(logging.getLogger("p2pfl"), "handlers", [other_lines]))
            held.enter_context(self._noting_sums())
            if self._plan.hang is not None:
                held.enter_context(with_operators(self._record, self._ids))
            if self._plan.column.runs:
                held.enter_context(patch.object(simulated, "coordinate", self._server))
                held.enter_context(self._filling_disks())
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
        if plan.column.servers and not plan.does_server_stay:
            outages.append((plan.reopening, plan.reopening + 1, -1))
        rows = ["seat,seconds,online"]
        for begin, end, node in sorted(outages):
            seat = node if node in plan.sites else node_name(node)
            rows += [f"{seat},{begin},0", f"{seat},{end},1"]
        trace = folder / "trace.csv"
        trace.write_text("\n".join(rows))
        quorum = {"course.min_clients": plan.min_clients} if plan.min_clients else {}
        return {
            **plan.column.settings,
            **quorum,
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
            node = start.plan.index
            self._record.notes.append(
                Note(start.clock(), node, self._starts[node], kind, run=self._runs[node], **facts)
            )
            if kind == "round" and facts["round"] == self._plan.backup_round:
                self._backups.take()

    def _noting_sums(self):
        """Notes the members of each sum for which a site is about to give out its shares."""
        real_decide = Client.decide
        indexes = {peer_id: node for node, peer_id in self._ids.items()}

        def decide(client, survivors, confirmations):
            decided = real_decide(client, survivors, confirmations)
            members = {indexes[each] for each in client.roster.chosen(survivors)}
            site = indexes[client.me]
            now = asyncio.get_running_loop().time()
            note = Note(now, site, self._starts[site], "reveals", contributors=members, run=self._runs[site])
            self._record.notes.append(note)
            return decided

        return patch.object(Client, "decide", decide)

    def _note_warning(self, line):
        if line.exc_info and line.levelno >= logging.ERROR:  # a node logs the error of a handler, and goes on
            trace = traceback.format_exception(line.exc_info[1], limit=-4)
            self._note("crash", text="".join([line.getMessage(), "\n", *trace]))
        elif line.levelno >= logging.WARNING or re.search(_NOTES, line.getMessage()):
            self._note("warning", text=line.getMessage())
        return False

    async def _site(self):
        start = ScriptStart.current()
        site = start.plan.index
        self._waits[site] = start.waits
        if self._network is None:
            self._network = start._network
            self._schedule_faults()
        while not start.turns.is_killed:
            if site in self._unended:
                await self._operate(start, self._run_script)
                if start.turns.is_killed:
                    return
                self._unended.remove(site)
            if not self._unended:
                self._all_ended.set()
            # It does not return yet: once most scripts have, the simulator would not restart a peer.
            await _first_of(self._all_ended.wait(), self._is_started_by_hand[site].wait())
            if self._all_ended.is_set():
                return
            self._is_started_by_hand[site].clear()

    async def _server(self, start):
        """The simulator starts one for each run. All but the first come after the end, and so return at once."""
        if not self._all_ended.is_set():
            await _first_of(self._all_ended.wait(), self._operate(start, partial(serve, plan=self._plan)))

    async def _operate(self, start, program):
        """Runs a node's program, and starts it again after each error of p2pfl."""
        node = start.plan.index
        with suppress(TimeoutError):
            async with asyncio.timeout_at(self._plan.horizon):
                while await self._has_failed(start, program):
                    now = start.clock()
                    disk = self._full_disk(node, now)
                    back = (now if disk is None else disk.end) + _REPAIR_SECONDS * self._starts[node]
                    self._record.plan.faults.append(Fault("stop", (node,), now, back))
                    await asyncio.sleep(back - now)

    async def _has_failed(self, start, program):
        node = start.plan.index
        self._starts[node] += 1
        self._runs[node] = 0
        self._note("start" if node in self._plan.sites else "serves")
        try:
            await program(start)
        except p2pfl.P2pflError as error:
            self._note("error", text=repr(error))
            if node not in self._plan.sites and CANNOT_TAKE_UP in str(error):
                self._backups.put_newer_back()
            return True
        except Exception:
            self._note("crash", text=traceback.format_exc(-4))
        else:
            self._note("end" if node in self._plan.sites else "served")
        return False

    async def _run_script(self, start):
        indexes = {peer_id: node for node, peer_id in self._ids.items()}
        for run in range(self._plan.runs):
            self._runs[start.plan.index] = run
            await Script(self._plan, start.plan.index, indexes, self._note).run(run)

    def _note_waits(self, kind, time):
        for site in sorted(self._unended):
            errors = [note.text for note in self._record.of("error", site=site)]
            text = "; ".join([each.sentence for each in self._waits[site]()] or errors[-1:])
            self._record.notes.append(Note(time, site, self._starts[site], kind, text=text, run=self._runs[site]))

    def _start_one_script(self):
        """For the sites that still wait. A site that has left its loops early may lack the final models itself."""
        self._note_waits("stranded", self._plan.reopening)
        exited = sorted(set(self._plan.sites) - self._unended - {self._plan.leaver})
        if self._unended and exited:
            site = Random(self._plan.seed).choice(exited)
            self._unended.add(site)
            self._is_started_by_hand[site].set()

    def _full_disk(self, node, time):
        disks = (fault for fault in self._plan.faults if fault.kind == "disk" and node in fault.nodes)
        return next((fault for fault in disks if fault.begin <= time < fault.end), None)

    def _filling_disks(self):
        """On a full disk no file gets new content, but the old ones can be overwritten in place, and logs grow."""
        real_open = Path.open

        def open_unless_full(path, mode="r", *arguments, **options):
            start = ScriptStart.current()
            if "w" in mode and start is not None and self._full_disk(start.plan.index, start.clock()):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))
            return real_open(path, mode, *arguments, **options)

        return patch.object(Path, "open", open_unless_full)

    def _schedule_faults(self):
        loop = asyncio.get_running_loop()
        if not self._plan.column.servers:
            loop.call_at(self._plan.reopening, self._start_one_script)
        if self._backups is not None:
            outage = self._plan.faults[0]
            loop.call_at((outage.begin + outage.end) / 2, self._restore_server)
        last_look = self._plan.horizon - 1
        loop.call_at(last_look, self._note_waits, "waiting", last_look)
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

    def _restore_server(self):
        if not self._record.of("final", "break", "finish"):  # A restore after the end is not among these histories.
            self._backups.restore()

    def _cut_one_link(self, peer_id, rng):
        if remotes := sorted(link.remote for link in self._network.links.get(peer_id, ())):
            self._network.cut(peer_id, rng.choice(remotes))


def _first_unmasking(plan):
    """The time at which the victim gives out its shares of the first mean. A history without faults shows it."""
    calm = Trial(replace(plan, faults=[], victim=None, backup_round=None)).run()
    trained = calm.of("trained", site=plan.victim)[0].time
    return next(note.time for note in calm.of("reveals", site=plan.victim) if note.time > trained)


class _Backups:
    """The copies of the server's runs. Its operator keeps the folder that a backup replaces."""

    def __init__(self, folder):
        self._runs = folder / "run" / "server" / "job"
        self._older = folder / "older"
        self._newer = folder / "newer"

    def take(self):
        if not (self._older.exists() or self._newer.exists()):
            shutil.copytree(self._runs, self._older)

    def restore(self):
        if self._older.exists():
            self._runs.rename(self._newer)
            self._older.rename(self._runs)

    def put_newer_back(self):
        shutil.rmtree(self._runs)
        self._newer.rename(self._runs)


async def _first_of(*works):
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(work) for work in works]
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            task.cancel()
