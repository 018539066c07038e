"""Checks in every simulation that gossip keeps the mean of all models, and the total weight of push-sum.

Averaging must not change the sum of all models; only local training may. So the sum must move exactly as far as local
training has moved each model. To save time, each model is represented by one number, its product with a random vector.
If averaging changes the sum of all models, it also changes the sum of these numbers.
"""

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from p2pfl.algorithms.gossip.pushsum import MassLost, PushSumNode
from p2pfl.compute.around import Watched
from p2pfl.compute.job import Compute, FitJob, Job
from p2pfl.node.events import Event, UpdateMissing
from p2pfl.rounds.client_events import CaughtUp
from p2pfl.rounds.gossip.node import Gossiping
from p2pfl.rounds.gossip.push_sum_account import PushSumAccount, held, owed
from p2pfl.rounds.gossip.strategy import Stepping
from p2pfl.sim.report import NOBODY, Unbalanced
from p2pfl.sim.world import Observer
from p2pfl.topology.mixing import keeps_mean
from p2pfl.topology.schedule import Schedule

__all__ = ["Balance"]

_LOOKED_AT = 1 << 8  # parameters to check, the last ones of a model: wrong mixing weights affect all parameters
_EVERY = 8  # one in so many rounds is checked: checking all would add up to 5% to the time outside of training
_TOLERANCE = 1e-5  # relative to the size of the models
_ROUNDING = 1e-7  # more tolerance for each round: rounding errors of float32, which add up in D²
_WEIGHT_TOLERANCE = 1e-6
_DISTURBING = (UpdateMissing, CaughtUp, MassLost)  # an update that only one end of a link misses moves the mean


@dataclass(slots=True)
class _Round:
    """The sum of all models in one round: before training, and its change by training."""

    trained: int = 0
    before: float = 0.0
    learned: float = 0.0


class Balance:
    """Checks all nodes of a run, through all its simulated worlds."""

    def __init__(self, schedule: Schedule, numel: int, told: Observer) -> None:
        """`numel`: the number of trained parameters. The running statistics after them need not keep their sum."""
        self.moved = 0.0
        """The change of the mean of all models by averaging, in the checked rounds, relative to the size of the
        models."""
        self.mass: float | None = None
        """With push-sum: the total weight of all nodes at the end."""
        self.excuse = ""
        """The reason why the mean may move; empty if it must not."""
        self.broken: list[str] = []
        """The broken invariants, one sentence each."""
        self._schedule = schedule
        self._told = told
        self._seconds = 0.0  # of the last event
        self._in_rounds = False  # whether all nodes average once between two trainings
        self._probe = torch.randn(min(numel, _LOOKED_AT), generator=torch.Generator().manual_seed(0))
        self._probed = slice(numel - len(self._probe), numel)
        self._largest = 0.0  # norm of any model so far: rounding errors are relative to it
        self._roles: dict[int, Sequence[object]] = {}  # of this world, by seat
        self._rounds: defaultdict[int, _Round] = defaultdict(_Round)  # unfinished rounds; without common rounds, only 0
        self._due: dict[int, float] = {}  # the expected sum of all models after a number of rounds

    def begin(self, seat: int, roles: Sequence[object]) -> None:
        """Register the roles of a node before it starts or resumes."""
        self._roles[seat] = roles
        self._in_rounds = any(isinstance(role, Stepping) for role in roles)

    def on(self, compute: Compute) -> Compute:
        """Wrap the compute backend of a world, so that all training is observed."""
        return Watched(compute, self._note)

    def see(self, seconds: float, event: Event) -> None:
        """Take note of an event. Call this for every event of every node."""
        self._seconds = seconds
        if isinstance(event, _DISTURBING):
            self.excuse = self.excuse or "updates were missing"

    def end(self, round: int) -> None:
        """Make the last checks of a world, after so many rounds."""
        if purses := self._purses():
            self.mass = math.fsum(weight for weight, _ in held(purses))
            if abs(self.mass - (due := owed(purses))) > _WEIGHT_TOLERANCE:
                self._tell(round, f"the total push-sum weight is {self.mass:.6f}, but should be {due:.6f}")
        if not self._in_rounds and 0 in self._rounds:
            self._due[round] = self._rounds[0].before + self._rounds[0].learned
        if round in self._due:
            self._compare(round, self._total())
        self._rounds.clear()
        self._due.clear()

    async def _note(self, done: Sequence[tuple[Job[Any], Any]]) -> None:
        """Record the results of training, before the nodes use them."""
        done = [(job, result) for job, result in done if not isinstance(result, Exception)]
        fitted = [(job, result) for job, result in done if isinstance(job, FitJob) and self._is_looked_at(job.round)]
        if not fitted:
            return
        if not self._in_rounds and not self._rounds:
            self._rounds[0].before = self._total()
        weighed = self._weigh([*(job.params for job, _ in fitted), *(result.params for _, result in fitted)])
        before, after = weighed.chunk(2)
        if not self._in_rounds:
            self._rounds[0].learned += float(after.sum() - before.sum())
            return
        for (job, _), start, end in zip(fitted, before.tolist(), after.tolist(), strict=True):
            self._add(job.round, start, end)

    def _is_looked_at(self, round: int) -> bool:
        """Whether the models of this round are needed: the averaging of the round or of the one before is checked."""
        return not self._in_rounds or round % _EVERY < 2

    def _add(self, round: int, before: float, after: float) -> None:
        """Add one node's training in a round. After the last node, compare the sum with the expected one."""
        together = self._rounds[round]
        together.trained += 1
        together.before += before
        together.learned += after - before
        if together.trained == self._schedule.n:
            if round in self._due:
                self._compare(round, together.before)
            self._due = {round + 1: together.before + together.learned}
            del self._rounds[round]

    def _compare(self, round: int, total: float) -> None:
        """Compare the sum of all models after so many rounds, `total`, with the expected sum."""
        moved = (total - self._due[round]) / (self._schedule.n * self._largest) if self._largest else 0.0
        if not math.isfinite(moved):
            self.excuse = self.excuse or "models have diverged"
            return
        self.moved += moved
        if self.excuse or abs(moved) <= _TOLERANCE + _ROUNDING * round:
            return
        if self._in_rounds and not keeps_mean(self._schedule.at(round - 1)):
            self.excuse = "links are one-way"
        else:
            self.excuse = f"round {round} breaks an invariant"  # so this is reported only once
            self._tell(round, f"averaging has moved the mean of all models by {abs(moved):.1e} of their size")

    def _tell(self, round: int, reason: str) -> None:
        found = Unbalanced(round, reason)
        self.broken.append(str(found))
        self._told(self._seconds, NOBODY, found)

    def _weigh(self, vectors: Sequence[Tensor]) -> Tensor:
        """Compute the number that represents each vector, with shape (vectors,)."""
        table = torch.stack([vector[self._probed] for vector in vectors])
        self._largest = max(self._largest, float(torch.linalg.vector_norm(table, dim=1).max()))
        return (table @ self._probe).double()

    def _total(self) -> float:
        """The sum over the models of all nodes and, with push-sum, over messages that have not arrived yet."""
        if purses := self._purses():
            return float(self._weigh([value for _, value in held(purses)]).sum())
        every = (role for roles in self._roles.values() for role in roles)
        return float(self._weigh([role.params for role in every if isinstance(role, Gossiping)]).sum())

    def _purses(self) -> dict[int, PushSumAccount]:
        return {
            seat: role.purse for seat, roles in self._roles.items() for role in roles if isinstance(role, PushSumNode)
        }

    def entries(self) -> dict[str, object]:
        """The metrics for report.json."""
        mass = {} if self.mass is None else {"mass": self.mass}
        return {"mean_moved": self.moved, **mass, "broken_invariants": self.broken}

    def __str__(self) -> str:
        mass = "" if self.mass is None else f"; the total push-sum weight is {self.mass:.6f}"
        by = f"{abs(self.moved):.1e} of their size"
        if self.excuse:
            return f"averaging has moved the mean of all models by {by}: {self.excuse}{mass}"
        return f"averaging has kept the mean of all models to {by}{mass}"
