"""Puts a `RecordGuard` before the calls of a member's program. The ledger's disk must not block the event loop."""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from p2pfl.errors import JournalError, PrivacySpent
from p2pfl.host.monitoring.status import PrivacyAnswer, PrivacyStatus
from p2pfl.journal.disk import Folder
from p2pfl.node.events import Event, Note, Trouble
from p2pfl.node.node import Node
from p2pfl.peer_protocol.member.site_rules import RowRule
from p2pfl.peer_protocol.status.history_file import GROUP_EPSILON
from p2pfl.privacy.gate import Gate
from p2pfl.privacy.policy import Policy
from p2pfl.privacy.record_guard import NoisyTraining, RecordGuard
from p2pfl.script.backend.models import SharedModel
from p2pfl.script.local.objects import LocalObjects
from p2pfl.sums.trees.walk import walk

if TYPE_CHECKING:
    from p2pfl.privacy.record_budget import RecordBudget

__all__ = ["GroupNoise", "NoiseSite", "NoiseWarning"]


@dataclass(frozen=True, slots=True)
class NoiseWarning(Trouble):
    """The privacy budget is spent."""

    sentence: str

    def __str__(self) -> str:
        return f"WARNING: {self.sentence}"


class NoiseSite(NamedTuple):
    """The site whose records the noise protects."""

    node: Node
    policy: Policy
    gate: Gate
    run: str
    home: Path | None
    seat_in_trial: Callable[[], int | None]
    """Gives None on a real host, where all charges count. That could come back to the run at another place."""
    is_simulated: bool
    show_budget: Callable[[RecordBudget], None]
    on_charge: Callable[[], object] = bool
    is_in_job: bool = False


class GroupNoise:
    """Each method comes before something leaves, or is stored. All raise UserError and JournalError."""

    def __init__(self, site: NoiseSite) -> None:
        self.gate = site.gate
        self.is_spent = False
        """Whether the budget has kept the last update back. The end of the loop is then this site's own doing."""
        self._site = site
        self._events: deque[Event] = deque()  # from other threads, too
        self._guard = RecordGuard(site.policy, site.gate, self._note, self._warn)
        self.rows = RowRule(site.node, site.policy)
        self._round = 0
        self._kept_steps = 0  # the steps behind the stored epsilon

    async def adopt(self, noise: NoisyTraining | None) -> None:
        """Guard this training from now on; None: the last one."""
        if noise is None or noise is self._guard.noise:
            return
        site = self._site
        seat = site.seat_in_trial()
        adopting = partial(self._guard.adopt, noise, site.run, seat, site.home, is_simulated=site.is_simulated)
        await self._guarded(adopting, blocks=True)
        site.show_budget(noise.budget)
        await self._guarded(self._guard.tell_of_start)

    async def before_loop(self, model: SharedModel, local: Sequence[Any]) -> None:
        """Before the first weights."""
        others = [*model.tensors()]
        if self._guard.noise is not None:
            from p2pfl.modules.personal import personal_tensors  # noqa: PLC0415 - needs torch

            others += personal_tensors(LocalObjects(local).personal())
        tree = model.tree()
        shared = tree if model.module is not None else dict(walk(tree)[0])
        await self._guarded(lambda: self._guard.check_model(shared, others))
        if model.module is None:
            await self._guarded(lambda: self._guard.note_unwatched("a pytree"))
        await self._guarded(self._guard.charge_or_refuse)

    def begin_round(self, number: int, model: SharedModel) -> None:
        self._round = number
        self._guard.begin_training(model.module)

    async def before_mean(self, weight: float) -> float:
        """Returns the weight with which the model may leave."""
        if self._guard.noise is None:  # otherwise the guard has counted the rows of the loader
            self.rows.check(weight)
        home = self._site.home
        if weight and home is not None and self._guard.noise is None:
            had_noise = (home / GROUP_EPSILON).exists()
            if self._guard.mark_if_plain(home, had_noise=had_noise) and had_noise:
                spent = PrivacyAnswer("No guarantee", "The run has gone on without its RecordNoise.")
                await Folder(home).write(GROUP_EPSILON, msgspec.json.encode(PrivacyStatus(spent=spent)))
        allowed = await self._guarded(lambda: self._guard.weight_of_update(self._round, weight))
        self.is_spent = bool(weight) and not allowed
        noise = self._guard.noise
        if self._site.is_in_job and noise is not None and self.is_spent:
            raise PrivacySpent(noise.budget.refusal)  # the submitter sees no warning, and counts on every site
        return allowed

    async def before_call(self, operation: str, tree: Any, weight: float) -> float:
        """The same for a call of `start_from`, `average` or `sum`. A script without `rounds` sends its model so."""
        if not weight:
            return weight
        noise = self._guard.noise
        named = walk(tree)[0]
        if noise is None or operation == "sum" or not all(noise.trains(leaf) for _, leaf in named):
            await self._guarded(lambda: self._guard.check_values(f"the values of group.{operation}", named))
            if operation in ("average", "sum"):  # first weights have no rows behind them
                self.rows.check(weight)
        elif operation == "average":
            await self._guarded(lambda: self._guard.note_unwatched("a model outside of rounds"))
            return await self.before_mean(weight)
        else:
            await self._guarded(self._guard.charge_or_refuse)
        return weight

    def before_save(self) -> None:
        """Before the local state is saved, through which steps would outlast a restart. It blocks."""
        if (noise := self._guard.noise) is not None:
            noise.budget.void(noise.other_training())
            is_changed = noise.budget.has_uncharged or noise.budget.uncovered
            self._guard.charge(self._round, is_forced=True)
            self._tell()
            if is_changed:
                self._keep_epsilon()

    async def _guarded[ResultT](self, work: Callable[[], ResultT], *, blocks: bool = False) -> ResultT:
        noise = self._guard.noise
        is_charging = noise is not None and noise.budget.has_uncharged
        try:
            return await asyncio.to_thread(work) if blocks or is_charging else work()
        finally:
            self._tell()
            # Reading the optimizer's state may have charged the steps already.
            if noise is not None and (is_charging or noise.budget.uncovered or noise.steps != self._kept_steps):
                self._kept_steps = noise.steps
                self._keep_epsilon()

    def _keep_epsilon(self) -> None:
        """A folder has only the status of its latest run, and a user must state the epsilon of each model."""
        self._site.on_charge()
        if (home := self._site.home) is not None and (noise := self._guard.noise) is not None:
            spent, budget = noise.budget.status()
            content = msgspec.json.encode(PrivacyStatus(spent=spent, budget=budget))
            with suppress(JournalError):  # the ledger has the steps
                Folder(home).store(GROUP_EPSILON, content, durable=False)

    def _note(self, sentence: str) -> None:
        self._events.append(Note(sentence))

    def _warn(self, sentence: str) -> None:
        self._events.append(NoiseWarning(sentence))

    def _tell(self) -> None:
        while self._events:
            self._site.node.emit(self._events.popleft())
