"""Histories of a service on a star: a loop without a count, with quiet spells, bad batches, kills and stops.

In each round, site i adds the round's number and 1 to the entry [i] of the model. It pools that change before or after
the mean, so each result shows its sites, their weights and its round.
"""

import asyncio
import logging
import math
import traceback
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import NamedTuple
from unittest.mock import patch

import numpy as np

import p2pfl
from p2pfl.script.simulation.wiring import signer_of
from p2pfl.sim.loop import run_virtual
from p2pfl.sums.protocols.secagg_client import Client
from tests.script.course_backend.histories.record import Breach, Note
from tests.sums.absences.judge import shown_sites

SERVER = -1
SEATS = 6
_FAULT_SECONDS = 20  # All faults begin before this time, which is that of about five rounds.
_OUTAGE_SECONDS = (1, 3, 8, 20, 45, 100)  # Around the grace periods, and beyond the minute of a loop with a count.
_RECOVERY_SECONDS = 200  # A dial, a grace period and a pause may follow each other.
_CALL_SECONDS = 0.65  # A masked call has six round trips.
_LAST_ROUNDS = 2
_TOLERANCE = 0.01  # The rounding of masked sums is far below this, and the smallest site's share far above.


class Spell(NamedTuple):
    kind: str
    """`quiet`: a site has no rows. `bad`: its batches have NaN. `kill`: a node is down. `stop`: a site has left by
    `break`. `late`: it has not begun. A newcomer is late, and a site that retires stops for ever."""
    node: int
    begin: float
    end: float


class Ambush(NamedTuple):
    """Kills nodes so long after the pooled call that follows the mean of a round has begun."""

    round: int
    delay: float
    outages: dict[int, float]


@dataclass
class ServicePlan:
    seed: int
    founders: int
    is_masked: bool
    halves: tuple[str, ...]
    """The script pools `before` the mean, `after` it, both or neither."""
    has_local: bool
    withholding: set[int] = field(default_factory=set)
    spells: list[Spell] = field(default_factory=list)
    ambush: Ambush | None = None

    @property
    def sites(self):
        return range(self.founders + any(each.kind == "late" for each in self.spells))

    @property
    def staying(self):
        return set(self.sites) - {each.node for each in self.spells if each.end == math.inf}

    @property
    def calm(self):
        """The time from which all sites that stay are up, and have good rows."""
        return max(each.begin if each.end == math.inf else each.end for each in self.spells)

    def holds(self, kind, node):
        return any((each.kind, each.node) == (kind, node) and each.begin <= now() < each.end for each in self.spells)


def draw_service(seed):
    rng = Random(f"endless {seed}")
    halves = rng.choice([(), ("before",), ("after",), ("after",), ("before", "after")])
    plan = ServicePlan(seed, rng.choice([3, 4, 4, 5]), rng.random() < 0.8, halves, has_local=rng.random() < 0.4)
    if plan.is_masked and rng.random() < 0.4:
        plan.withholding = set(rng.sample(range(plan.founders), rng.randint(1, plan.founders)))
    if rng.random() < 0.35:
        plan.spells.append(Spell("late", plan.founders, 0, _draw_time(rng)))
    # Without the consent of all, the rule on absences may rightly wait for a site that has retired.
    if len(plan.sites) > 3 and not plan.withholding and rng.random() < 0.5:
        plan.spells.append(Spell("stop", rng.randrange(plan.founders), _draw_time(rng), math.inf))
    for _ in range(rng.randint(1, 4)):
        _draw_spells(plan, rng)
    if "after" in halves and rng.random() < 0.8:
        victims = rng.sample([SERVER, SERVER, *range(plan.founders)], rng.choice([1, 2, 3]))
        outages = {node: rng.choice(_OUTAGE_SECONDS) for node in victims}
        plan.ambush = Ambush(rng.randrange(2), round(rng.uniform(0, _CALL_SECONDS), 2), outages)
    return plan


def _draw_time(rng):
    return round(rng.uniform(4, _FAULT_SECONDS), 2)


def _draw_spells(plan, rng):
    kind = rng.choice(["quiet", "quiet", "quiet", "bad", "kill", "kill", "stop"])
    nodes = [*plan.sites, SERVER, SERVER] if kind == "kill" else [*plan.sites]
    begin = _draw_time(rng)
    seconds = rng.choice(_OUTAGE_SECONDS)
    for node in sorted(set(rng.sample(nodes, rng.choice([1, 1, 2, len(nodes)])))):
        plan.spells.append(Spell(kind, node, begin, round(begin + seconds * rng.uniform(0.5, 1), 2)))


def now():
    return asyncio.get_running_loop().time()


def weight_of(site):
    return 10 + 3 * site


def change_of(site, round):
    return np.eye(SEATS, dtype=np.float32)[site] * (1 + round % 7)


def mean_of(sites, round):
    """The hand-written mean of these sites' changes."""
    return sum(weight_of(site) * change_of(site, round) for site in sites) / sum(map(weight_of, sites))


class ServiceTrial:
    """Runs the nodes of one history on a `MemoryNetwork`, and notes what they get."""

    def __init__(self, plan):
        self.plan = plan
        self.notes = []
        self._sites = {signer_of(plan.seed, site).peer_id: site for site in plan.sites}
        self._full_rounds = set()  # Those whose means have all sites that stay, since the faults have ended.
        self._nodes = {}
        self._processes = {}
        self._ambush = plan.ambush  # It is None once it has been laid.

    def run(self):
        lines = logging.Handler()
        lines.addFilter(self._note_line)
        with (
            TemporaryDirectory() as folder,
            patch.object(logging.getLogger("p2pfl"), "handlers", [lines]),
            patch.object(Client, "decide", self._noting_sums(Client.decide)),
        ):
            run_virtual(self._run(Path(folder)))
        return self

    def of(self, *kinds):
        return [note for note in self.notes if note.kind in kinds]

    def __str__(self):
        return "\n".join(map(str, self.notes))

    def _note(self, site, kind, **facts):
        self.notes.append(Note(now(), site, 0, kind, **facts))

    def _note_line(self, line):
        if line.levelno >= logging.WARNING:
            trace = "".join(traceback.format_exception(line.exc_info[1], limit=-4)) if line.exc_info else ""
            self._note(SERVER, "crash" if trace else "warning", text=line.getMessage() + trace)
        return False

    def _noting_sums(self, real_decide):
        def decide(client, survivors, confirmations):
            decided = real_decide(client, survivors, confirmations)
            members = {self._sites[each] for each in client.roster.chosen(survivors)}
            self._note(self._sites[client.me], "reveals", contributors=members)
            return decided

        return decide

    async def _run(self, folder):
        network = p2pfl.MemoryNetwork(seed=self.plan.seed, latency_ms=50)
        lives = {node: asyncio.create_task(self._live(network, folder, node)) for node in (SERVER, *self.plan.sites)}
        for spell in self.plan.spells:
            if spell.kind == "kill":
                asyncio.get_running_loop().call_at(spell.begin, self._kill, spell.node)
        staying = {lives[site] for site in self.plan.staying}
        while staying and (seconds := self.plan.calm + _RECOVERY_SECONDS - now()) > 0:  # An ambush moves that time.
            _, staying = await asyncio.wait(staying, timeout=max(seconds, 1))
        for node, life in lives.items():
            if node in self.plan.staying | {SERVER} and not life.done():
                self._note(node, "waiting", text="; ".join(what for what, _ in self._nodes[node].waits()))
            life.cancel()
            self._kill(node)
        await asyncio.wait([*lives.values(), *self._processes.values()])

    def _kill(self, index):
        process = self._processes.get(index)
        if process is not None and process.cancel():
            self._note(index, "killed")
            node = self._nodes[index]
            node.transport.network.kill(node.id)

    def _lay_ambush(self, round):
        ambush = self._ambush
        if ambush is None or ambush.round != round or self._full_rounds:
            return
        self._ambush = None
        begin = now() + ambush.delay
        for node, seconds in ambush.outages.items():
            self.plan.spells.append(Spell("kill", node, begin, begin + seconds))
            asyncio.get_running_loop().call_at(begin, self._kill, node)

    async def _live(self, network, folder, index):
        """Keep a node up between its outages, as a service manager does."""
        plan = self.plan
        signer = signer_of(plan.seed, index)
        await asyncio.sleep(0.01 * (index + 1))  # The seats are given in the order of arrival.
        while True:
            while any(plan.holds(kind, index) for kind in ("kill", "stop", "late")):  # noqa: ASYNC110
                await asyncio.sleep(0.25)
            name = "server" if index == SERVER else f"site-{index}"
            node = self._nodes[index] = p2pfl.Node(transport=network.transport(signer=signer), listen=name, name=name)
            process = self._processes[index] = asyncio.create_task(self._process(node, folder / name, index))
            await asyncio.wait([process])
            if not process.cancelled() and not process.result():
                return
            await asyncio.sleep(0.01)

    async def _process(self, node, folder, index):
        """Returns whether the node has only been stopped."""
        plan = self.plan
        options = {"topology": "star", "sites": plan.founders, "masked": plan.is_masked, "folder": folder}
        self._note(index, "start")
        try:
            async with node:
                if index == SERVER:
                    return await p2pfl.Group(node, **options).serve()
                consents = index not in plan.withholding
                async with p2pfl.Group(node, peers="server", may_be_left_out=consents, **options) as group:
                    return await self._train(group, index)
        except Exception:
            is_killed = asyncio.current_task().cancelling() > 0
            if not is_killed:
                self._note(index, "crash", text=traceback.format_exc(-4))
            return is_killed

    async def _train(self, group, site):
        plan = self.plan
        rng = Random(f"{plan.seed} {site} {now()}")
        local = [{"steps": np.zeros(1)}] if plan.has_local else []
        rounds = group.rounds(np.zeros(SEATS, np.float32), local=local)
        async for each in rounds:
            self._note(site, "round", round=each.number, result=each.state[None].copy())
            if plan.holds("stop", site):
                self._note(site, "stopped")
                return True
            weight = 0 if plan.holds("quiet", site) else weight_of(site)
            change = change_of(site, each.number) * (math.nan if plan.holds("bad", site) else 1)
            if weight:
                each.state[:] += change
                # Later rounds are slower, since a long outage would otherwise cost dozens of them.
                await asyncio.sleep(rng.uniform(0.3, 2) + 12 * (_FAULT_SECONDS < now() < plan.calm))
            await self._pool(group, site, each.number, "before", change, weight)
            await each.average(weight)
            is_usable = bool(weight) and bool(np.isfinite(change).all())
            assert each.skipped != is_usable
            sites = self._note_result(group, site, "mean", each.number, each.state, counted=each.counted)
            if sites:
                self._lay_ambush(each.number)
            await self._pool(group, site, each.number, "after", change, weight)
            if now() > plan.calm and sites == plan.staying:
                self._full_rounds.add(each.number)
            if len(self._full_rounds) >= _LAST_ROUNDS:
                await group.finish()
        self._note(site, "final", result=rounds.state[None].copy())
        return False

    async def _pool(self, group, site, round, half, value, weight):
        if half in self.plan.halves:
            result = await group.average(value, weight, name=half)
            self._note_result(group, site, half, round, result, counted=group.counted)

    def _note_result(self, group, site, kind, round, result, *, counted):
        sites = {self._sites[each] for each in group.contributors}
        self._note(site, kind, round=round, result=result[None].copy(), contributors=sites, counted=counted)
        return sites


def judge_service(trial):
    """The first breach of each rule."""
    first = {}
    for judge in (_judge_means, _judge_calls, _judge_sums, _judge_end):
        for breach in judge(trial):
            first.setdefault(breach.rule, breach)
    return [*first.values()]


def _is_close(one, other):
    return np.allclose(one, other, rtol=0, atol=_TOLERANCE)


def _judge_means(trial):
    """Follows the global model from round to round, with the contributors that the sites were told."""
    starts = {}
    for note in trial.of("round"):
        # A restart that repeats a round, only to reach a call after its mean, has the later model.
        starts.setdefault(note.round, note.result)
    told = {}
    for note in trial.of("mean"):
        if note.contributors and told.setdefault(note.round, note.contributors) != note.contributors:
            yield Breach("two means of one round", note)
        if note.counted and note.site not in note.contributors:
            yield Breach("counted, but not in the mean", note)
        if note.counted and not _is_close(note.result, starts[note.round] + mean_of(note.contributors, note.round)):
            yield Breach("wrong mean", note)
    for round in starts.keys() & {each - 1 for each in starts}:
        step = (starts[round + 1] - starts[round])[0]
        sites = told.get(round) or set(np.flatnonzero(abs(step) > _TOLERANCE).tolist())
        if not sites or not _is_close(step, mean_of(sites, round)):
            yield Breach("wrong step", trial.of("round")[-1], f"round {round}: {step}")
    models = [*starts.values(), *(note.result for note in trial.of("final"))]
    for note in trial.of("round", "mean"):
        if not any(_is_close(note.result, model) for model in models):
            yield Breach("a model that was never global", note)


def _judge_calls(trial):
    results = {}
    for note in trial.of("before", "after"):
        sites = note.contributors
        if not sites:
            if note.counted or not np.isnan(note.result).all():
                yield Breach("a result without contributors has numbers", note)
            continue
        if results.setdefault((note.kind, note.round), sites) != sites and note.counted:
            yield Breach("two results of one call", note)
        # A site that is behind gets a later round's result, and after a lost mean that of the round before.
        rounds = [note.round] if note.counted else range(note.round - 1, note.round + 6)
        if not any(_is_close(note.result, mean_of(sites, round)) for round in rounds):
            yield Breach("wrong pooled result", note)


def _judge_sums(trial):
    plan = trial.plan
    sums = trial.of("reveals")
    if plan.is_masked and not sums:
        yield Breach("the sums are not recorded", trial.notes[-1])
    if shown := shown_sites([note.contributors for note in sums], set(plan.sites) - plan.withholding):
        yield Breach("the sums show a site without consent", sums[-1], f"nodes {shown}")
    for note in sums:
        if len(note.contributors) < 3:
            yield Breach("a masked sum of too few", note)


def _judge_end(trial):
    plan = trial.plan
    for note in trial.of("crash"):
        yield Breach("error", note)
    for note in trial.of("waiting"):
        if note.site != SERVER:
            yield Breach("the run does not go on", note)
    finals = [note for note in trial.of("final") if note.site in plan.staying]
    for note in finals:
        if note.time < plan.calm or not _is_close(note.result, finals[0].result):
            yield Breach("wrong end", note)
    is_healthy = not plan.withholding and all(each.kind in ("quiet", "late") for each in plan.spells)
    for note in trial.of("warning") if is_healthy else ():
        yield Breach("a healthy service warns", note)


def try_service(seed):
    """Raises AssertionError if this history breaks the contract."""
    plan = draw_service(seed)
    breaches = judge_service(ServiceTrial(plan).run())
    assert not breaches, "\n".join(map(str, [plan, *breaches]))
