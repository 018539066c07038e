"""One simulated member: a start of its script, and the `Group` that it enters. All below that is the real code."""

from __future__ import annotations

import asyncio
import inspect
import math
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, TextIO, TypeVar

from p2pfl.app.simulation.scripts.record import GroupRecord, SiteRecord
from p2pfl.app.simulation.scripts.settings import ScriptSettings
from p2pfl.app.simulation.scripts.sharing import TensorOwners
from p2pfl.app.simulation.scripts.turns import Killed, ScriptLoop, ScriptThread, outside_of_script
from p2pfl.errors import UserError
from p2pfl.group.loop.entry import GroupEntry
from p2pfl.group.loop.program import Program, TreeCall, read_at_once
from p2pfl.group.loop.rounds import GroupRound, GroupRounds
from p2pfl.group.loop.settings import LoopSettings
from p2pfl.group.member.site import GroupOptions
from p2pfl.group.places.placing import on_trial
from p2pfl.group.places.simulated import SIMULATED, refuse_in_simulation
from p2pfl.link.memory.secrets import seeded_bytes
from p2pfl.node.naming import known_name
from p2pfl.node.node import Node
from p2pfl.privacy.noise import Keyed, Source
from p2pfl.privacy.policy import Policy
from p2pfl.sums.narrow import WIDE_BITS
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.walk import walk

__all__ = ["GroupPlan", "ScriptStart", "is_importing"]

TreeT = TypeVar("TreeT")


@dataclass(frozen=True, slots=True)
class GroupPlan:
    """One simulated group: the run itself, or a baseline with a single member."""

    settings: ScriptSettings
    """Its `nodes` is what the script reads as `group.size`."""
    folder: Path
    record: GroupRecord
    owners: TensorOwners
    is_baseline: bool = False
    """A baseline has no masks and no policy, and prints nothing."""


class ScriptStart:
    """A member's script from its start until it ends or is killed; see `SimulatedHost`."""

    def __init__(self, plan: GroupPlan, site: SiteRecord, turns: ScriptThread, new_node: Callable[[], Node]) -> None:
        self.plan = plan
        self.site = site
        self.turns = turns
        self.new_node = new_node
        self.clock = asyncio.get_running_loop().time
        self.entries: list[SimulatedEntry] = []
        """The groups that it is in."""
        self._noise_source = Keyed(seeded_bytes(f"{plan.settings.seed}/noise/{site.index}/{site.starts}", 32))
        self._key = object()  # stands for it in `plan.owners`, which must not keep its tensors alive
        self._unfinished_lines: dict[TextIO, str] = {}

    @staticmethod
    def current() -> ScriptStart | None:
        """The one that the calling code belongs to."""
        start = SIMULATED.get()
        return start if isinstance(start, ScriptStart) else None

    def thread(self) -> ScriptThread:
        if is_importing():  # the next member would wait for Python's lock of that module, and so stop the simulation
            refuse_in_simulation("a Group that is entered while its module is imported")
        if not self.turns.is_current:
            refuse_in_simulation("a plain `with Group` within asyncio or another thread")
        return self.turns

    def entry(self, options: GroupOptions) -> SimulatedEntry:
        if options.node is not None:
            raise UserError("a simulation cannot move a node of your own into its network; let the Group make its node")
        if not isinstance(asyncio.get_running_loop(), ScriptLoop):
            refuse_in_simulation("an event loop that is not started by asyncio.run")
        if (dist := sys.modules.get("torch.distributed")) is not None and dist.is_available() and dist.is_initialized():
            refuse_in_simulation("a script with torch.distributed")
        plan = self.plan
        peers = tuple(site.name for site in plan.record.sites)
        options = replace(on_trial(options, self.site.index, plan.folder), peers=peers, is_simulated=True)
        return SimulatedEntry(replace(options, masked=False, policy=Policy()) if plan.is_baseline else options, self)

    def noise_home(self) -> tuple[Path, Source]:
        return self.plan.folder / self.site.name / "privacy", self._noise_source

    async def train(self, weight: float) -> None:
        """Let the time pass in which the script has trained for a mean with this weight."""
        if self.site.first_weight is None:
            self.site.first_weight = weight
        await self.work(self.plan.settings.training_seconds(self.site.index, weight))

    async def work(self, seconds: float) -> None:
        """Let so much time pass, and count it as training."""
        if self.turns.is_killed:
            raise Killed
        record = self.plan.record
        record.longest_training = max(record.longest_training, seconds)
        began = self.clock()
        try:
            await asyncio.sleep(seconds)
        finally:
            self.site.training_seconds += self.clock() - began

    def claim(self, named: Any, *, may_be_constant: bool = False) -> None:
        """See `TensorOwners`."""
        owners = self.plan.owners
        (owners.claim_if_changing if may_be_constant else owners.claim)(self._key, named)

    def print_to(self, stream: TextIO, text: str) -> None:
        """Write the lines that are complete, each with this member's label."""
        if self.plan.is_baseline or self.turns.is_killed:
            return
        unwritten = self._unfinished_lines.get(stream, "") + text
        *lines, self._unfinished_lines[stream] = unwritten.replace("\r", "\n").split("\n")
        stream.write("".join(f"[{self.site.index}] {line}\n" for line in lines if line))

    async def clean_up(self) -> None:
        """Do what the end of a process does: leave its groups without a goodbye, and flush its output."""
        while self.entries:
            await self.entries[-1].close(Killed)
        for stream in self._unfinished_lines:
            self.print_to(stream, "\n")


class SimulatedEntry(GroupEntry):
    """A stay in a group on a node of the simulated network, in which training takes virtual time."""

    def __init__(self, options: GroupOptions, start: ScriptStart) -> None:
        super().__init__(options)
        self._start = start
        self._has_loop = False

    @property
    def index(self) -> int:
        return self._start.site.index

    @property
    def size(self) -> int:
        return self._start.plan.settings.nodes

    def invitation(self) -> str:
        raise UserError("no host can join a simulated group; to try invitations, run the script with `p2pfl launch`")

    def checked_bits(self, bits: int) -> int:
        return WIDE_BITS if self._start.plan.is_baseline else super().checked_bits(bits)

    async def open(self) -> None:
        if self._start.turns.is_killed:
            raise Killed
        self._start.entries.append(self)
        self._stack.callback(self._start.entries.remove, self)
        with outside_of_script():
            node = await self._stack.enter_async_context(self._start.new_node())
            self._options = replace(self._options, node=node)
            await super().open()

    async def _be_admitted(self) -> Program:
        program = await super()._be_admitted()
        start = self._start
        assert self.site.run.home is not None, "each simulated member has a folder"
        start.site.folder = str(self.site.run.home.relative_to(start.plan.folder))
        start.site.weights = {}
        self.note_step()
        program.recorder.history.follow(partial(start.plan.record.note_result, self._run))
        return program

    @property
    def _run(self) -> str:
        return self.node.members.own.run

    def note_step(self) -> None:
        """Tell the record how far this member has got."""
        self._start.plan.record.note_step(self._start.site, self._run, self.step)

    def rounds(self, model: TreeT, settings: LoopSettings) -> GroupRounds[TreeT]:
        self._has_loop = True
        return _SimulatedRounds(self._begin_rounds, model, settings, self._start, self.note_step)

    async def call(self, asked: TreeCall[TreeT]) -> TreeT:
        """In a script without `rounds`, each `average` of arrays follows a training."""
        start = self._start
        program = await self.admitted()
        read = read_at_once(partial(FlatTree.of, asked.tree))
        leaves = walk(asked.tree)[0] if asked.operation == "average" and not self._has_loop else []
        is_model = any(math.prod(getattr(leaf, "shape", ())) > 1 for _, leaf in leaves)
        if is_model:
            start.claim(leaves, may_be_constant=True)
            await start.train(asked.weight)
        result = await program.call(asked, read)
        start.site.weights[self.step] = None if asked.operation == "sum" else asked.weight
        self.note_step()
        if is_model:
            counted = [known_name(each, self.node.members) for each in self.contributors]
            start.plan.record.note_mean(self._run, self.step, counted)
        return result


class _SimulatedRounds(GroupRounds[TreeT]):
    """Each mean follows a training."""

    def __init__(
        self, begin: Any, model: TreeT, settings: LoopSettings, start: ScriptStart, note_step: Callable[[], None]
    ) -> None:
        super().__init__(begin, model, settings)
        self._start = start
        self._note_step = note_step

    async def advance(self) -> GroupRound[TreeT] | None:
        is_first = self._round is None
        round = await super().advance()
        self._note_step()
        if is_first and round is not None:
            self._start.claim(walk(self._model.tree())[0])
            self._start.claim((f"local[{number}]", each) for number, each in enumerate(self._settings.local))
        return round

    async def average(self, round: GroupRound[TreeT], weight: float) -> bool:
        await self._start.train(weight)
        return await super().average(round, weight)


def is_importing() -> bool:
    """Whether the caller runs within an `import`."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_code.co_name != "_find_and_load":
        frame = frame.f_back
    return frame is not None
