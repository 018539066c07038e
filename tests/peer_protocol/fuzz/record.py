"""Notes what happens in a trial. The checks read it afterwards."""

import asyncio
import math
from contextlib import contextmanager
from dataclasses import dataclass, field
from unittest.mock import patch

import numpy as np

from p2pfl.consensus.held_sums import HoldAndReveal
from p2pfl.peer_protocol.calls.commits import Commits
from p2pfl.peer_protocol.calls.step_maker import StepMaker
from p2pfl.peer_protocol.calls.step_members import StepMembers
from p2pfl.sums.masked.messages import Reveal
from p2pfl.sums.trees.layout import TreeLayout
from tests.node.kit import Log


def now():
    return asyncio.get_running_loop().time()


@dataclass(eq=False)
class Process:
    """One start of a member's script."""

    member: int
    log: Log
    started: float
    entered: float = math.inf
    left: float = math.inf  # the end of its script
    rounds: list[tuple[float, int]] = field(default_factory=list)  # the start and the number of each
    learnt: dict[int, float] = field(default_factory=dict)  # the time at which it had each step

    def learnt_of(self, step):
        return min((time for number, time in self.learnt.items() if number >= step.number), default=math.inf)

    def told(self, kind):
        return [(time, event) for time, event in self.log.events if isinstance(event, kind)]


@dataclass(eq=False)
class Call:
    process: Process
    kind: str  # "mean", a name, or the call's order among the unnamed ones of its round
    round: int
    token: int
    made: float
    worked: float  # seconds since the result of the call before
    marks: np.ndarray | None = None  # of the trained model
    counted: bool | None = None  # as the script was told


@dataclass(eq=False)
class Step:
    """A committed sum or mean. contents.py finds its `calls` from its numbers."""

    number: int
    is_mean: bool
    round: int  # the number of earlier means
    attempts: list[float]  # the start of each
    committed: float
    leaves: dict[str, np.ndarray]
    calls: dict[int, Call] = field(default_factory=dict)  # by member

    @property
    def began(self):
        return self.attempts[-1]

    @property
    def call(self):
        """One of its calls, of the latest round among them."""
        return max(self.calls.values(), key=lambda call: call.round)

    def __str__(self):
        what = f"the mean of round {self.round}" if self.is_mean else "a sum"
        return f"step {self.number} ({what}, of {sorted(self.calls)}, from {self.began:.2f} to {self.committed:.2f})"


@dataclass
class Fault:
    kind: str
    victim: int
    began: float
    ended: float = math.inf


class Record:
    def __init__(self):
        self.processes = {}  # by node
        self.calls = []
        self.steps = []
        self.faults = []
        self.results = {}  # as the scripts got them, by step
        self.models = {}  # the same, by the number of means that have led to them
        self.counted = {}  # the last round, by member
        self.attempts = 0
        self.reveals = 0
        self.exposed = []  # for each member of a round's mean whose masks began to come off: its name, round and time
        self.changed = asyncio.Event()
        self._attempts = {}  # by step

    @property
    def means(self):
        return [step for step in self.steps if step.is_mean]

    def _note_exposed(self, members):
        adding = members._commits._sum
        if adding is not None and adding.call.operation == "round.average":
            names = [each.name for each in members._node.members if each.id in {peer.id for peer in members._links}]
            self.exposed += [(name, adding.call.position.round, now()) for name in names]

    def processes_of(self, member):
        return [process for process in self.processes.values() if process.member == member]

    def calls_of(self, member):
        return [call for call in self.calls if call.process.member == member]

    def note_counted(self, member, round):
        self.counted[member] = round
        self.changed.set()

    @contextmanager
    def watching_steps(self):
        """See each step as it is made, since after a crash no script may get it."""
        catch_up, make, ask_stage = Commits.catch_up, StepMaker.make, StepMembers.ask_stage

        async def watched_catch_up(commits, node):
            await catch_up(commits, node)
            self._note_state(node, commits.state)

        async def watched_make(maker, step):
            if not step.call.is_start:
                self._attempts.setdefault(maker._commits.state.step + 1, []).append(now())
                self.attempts += 1
                self.changed.set()
            await make(maker, step)

        async def watched_stage(members, requests, take):
            if any(isinstance(request, Reveal | HoldAndReveal) for request in requests.values()):
                self.reveals += 1
                self._note_exposed(members)
                self.changed.set()
            await ask_stage(members, requests, take)

        with (
            patch.object(Commits, "catch_up", watched_catch_up),
            patch.object(StepMaker, "make", watched_make),
            patch.object(StepMembers, "ask_stage", watched_stage),
        ):
            yield

    def _note_state(self, node, state):
        process = next(each for own, each in reversed(self.processes.items()) if own.id == node.id)
        if state.step not in process.learnt:
            process.learnt[state.step] = now()
            self.changed.set()
        if state.step > len(self.steps):
            result = state.newest
            views = TreeLayout.parse(result.layout).views(result.content)
            leaves = {leaf.name: entries.reshape(leaf.shape).copy() for leaf, entries in views}
            attempts = self._attempts.pop(state.step)
            self.steps.append(Step(state.step, result.call.is_mean, len(self.means), attempts, now(), leaves))
