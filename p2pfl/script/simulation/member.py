"""One simulated member: a start of its script, and the `Group` that it enters. All below that is the real code."""

import asyncio
import math
import random
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple, Protocol, Self

from p2pfl.errors import UserError
from p2pfl.learn.seeded import seed_generators
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.link.memory.secrets import seeded_bytes
from p2pfl.modules.stateful import is_nnx
from p2pfl.node.events import Event
from p2pfl.node.naming import known_name
from p2pfl.node.node import Node
from p2pfl.peer_protocol.member.options import GroupOptions
from p2pfl.privacy.noise import Keyed, Source
from p2pfl.script.backend.settings import LoopSettings
from p2pfl.script.backend.tree_calls import TreeCall, read_at_once
from p2pfl.script.loop.rounds import GroupRound, GroupRounds
from p2pfl.script.loop.skips import RoundEnd
from p2pfl.script.loop.stay import ProcessEntry
from p2pfl.script.peer_backend.entry import GroupEntry
from p2pfl.script.peer_backend.program import Program
from p2pfl.script.places.simulated import SIMULATED, SIMULATING, GroupThread, refuse_in_simulation
from p2pfl.script.simulation.deadlines import Deadline, NewDeadlines
from p2pfl.script.simulation.record import CourseRun, GroupRecord, RoundModels, RoundPlace, SiteRecord, node_name
from p2pfl.script.simulation.settings import ScriptSettings
from p2pfl.script.simulation.turns import Killed, ScriptLoop, outside_of_script
from p2pfl.script.simulation.wiring import new_node, signer_of
from p2pfl.sums.absences.exchange import exchange_of
from p2pfl.sums.narrow import WIDE_BITS
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.walk import walk
from p2pfl.sums.vectors import chunks_hash
from p2pfl.text import joined

__all__ = ["GroupPlan", "NodeWait", "ScriptStart", "SimulatedEntry", "SimulatedRounds", "StartPlan", "watch_optimizers"]


@dataclass(frozen=True, slots=True)
class GroupPlan:
    """One simulated group: the run itself, a baseline with a single member, or a run of a restart check."""

    settings: ScriptSettings
    """Its `nodes` is what the script reads as `group.size`."""
    folder: Path
    peers: tuple[str, ...] = ()
    is_baseline: bool = False
    """A baseline has no masks and no policy."""
    is_check: bool = False
    """A run of a restart check has no masks either. Its members tell the record of their models."""

    @property
    def is_mute(self) -> bool:
        return self.is_baseline or self.is_check


@dataclass(frozen=True, slots=True)
class StartPlan:
    """One start of a member's script."""

    group: GroupPlan
    index: int
    number: int
    """Counts the starts of this member, from 1."""
    time: float
    coordinates: CourseRun | None = None
    """The run that a node without a script serves."""
    kills_due: frozenset[RoundPlace] = frozenset()

    @property
    def variables(self) -> dict[str, str]:
        return {SIMULATING: "1", "P2PFL_RANK": str(self.index), "P2PFL_SIZE": str(self.group.settings.nodes)}

    @property
    def seed(self) -> int:
        return int.from_bytes(seeded_bytes(self._seed_text, 8)) >> 1

    @property
    def _seed_text(self) -> str:
        return f"{self.group.settings.seed}/{self.index}/{self.number}"

    def seed_generators(self) -> None:
        seed_generators(self.seed)
        random.seed(self._seed_text)  # from the same number, it would repeat numpy's draws


class NodeWait(NamedTuple):
    """Something that a simulated node waits for."""

    sentence: str
    sites: tuple[str, ...] = ()
    """The names of the missing sites, if a sum without them would show a site's data."""


class ScriptTurns(GroupThread, Protocol):
    """Lets a script and the event loop of its node take turns."""

    is_killed: bool

    @property
    def loop(self) -> asyncio.AbstractEventLoop: ...

    @property
    def is_current(self) -> bool:
        """Whether the caller is the script's own blocking code."""


class ScriptStart:
    """A member's script from its start until it ends or is killed."""

    def __init__(self, plan: StartPlan, turns: ScriptTurns, network: MemoryNetwork, tell: Callable[..., None]) -> None:
        seed = plan.group.settings.seed
        self.plan = plan
        self.turns = turns
        self.signer = signer_of(seed, plan.index)
        self._network = network
        self._node: Node | None = None  # the latest
        self.clock = turns.loop.time
        self.entries: list[ProcessEntry[Any]] = []
        """The groups that it is in."""
        self.loop_numbers = count(1)
        """A restarted script calls `group.rounds` for its finished loops too, so each loop keeps its number."""
        self._tell = tell
        self._noise_source = Keyed(seeded_bytes(f"{seed}/noise/{plan.index}/{plan.number}", 32))
        self._optimizer_steps = 0  # since the last mean
        self._shown_models = 0
        self._last_training = 0.0  # its seconds
        self._trained_seconds = 0.0  # of the present training, before the script has computed it

    @classmethod
    def current(cls) -> Self | None:
        """The one that the calling code belongs to."""
        start = SIMULATED.get()
        return start if isinstance(start, cls) else None

    @property
    def blocks_others(self) -> bool:
        """Whether no other member could run while the calling code waits."""
        return False

    def new_node(self, peers: Sequence[str] = ()) -> Node:
        self._node = new_node(self._network, self.signer, node_name(self.plan.index), peers)
        return self._node

    def tell[*ArgumentsT](
        self, method: Callable[[GroupRecord, SiteRecord, *ArgumentsT], None], *arguments: *ArgumentsT
    ) -> None:
        """Call a method of the group's record for this member."""
        self._tell(method, *arguments)

    def run_main[ResultT](self, main: Awaitable[ResultT]) -> ResultT:
        """The script's `asyncio.run`."""
        return self.thread().run(lambda: main)

    def thread(self) -> GroupThread:
        if self.blocks_others:
            refuse_in_simulation("a Group that is entered while its module is imported")
        if not self.turns.is_current:
            refuse_in_simulation("a plain `with Group` within asyncio or another thread")
        return self.turns

    @contextmanager
    def holding(self, entry: ProcessEntry[Any]) -> Iterator[None]:
        """Keep it among `entries` during the block. Raises Killed."""
        if self.turns.is_killed:
            raise Killed
        self.entries.append(entry)
        try:
            yield
        finally:
            self.entries.remove(entry)

    @property
    def ledgers(self) -> Path:
        return self.plan.group.folder / node_name(self.plan.index) / "privacy"

    def noise_home(self) -> tuple[Path, Source]:
        if self.plan.group.is_check:  # the noise would pass for a state that the restart has lost
            raise UserError("RecordNoise must draw new noise after a restart, so check the script without it")
        return self.ledgers, self._noise_source

    def waits(self) -> list[NodeWait]:
        """The waits of its latest node. A named run is on a guest of that node."""
        host = self._node
        nodes = [] if host is None or not host.is_running else [host, *host.runs.guests]
        found = []
        for node in (each for each in nodes if isinstance(each, Node)):
            exchange = exchange_of(node)
            if exchange is not None and (awaited := exchange.awaited) is not None:
                found.append(NodeWait(f"{awaited.step} waits for {joined(awaited.sites)}", awaited.sites))
            else:
                found += [NodeWait(f"{node.name} waits for {what}") for what, _ in node.waits()[:1]]
        return found

    @property
    def new_deadlines(self) -> NewDeadlines:
        loop = self.turns.loop
        assert isinstance(loop, ScriptLoop), "all scripts are simulated on such a loop"
        return loop.new_deadlines

    def before_step(self, optimizer: Any) -> None:
        self._optimizer_steps += 1
        self.new_deadlines.forget()

    def show_model(self, tree: Callable[[], object]) -> None:
        """Tell the record of this member's first two models, so that it finds equal updates."""
        self._shown_models += 1
        if self._shown_models <= 2 and self.plan.number == 1:
            self.tell(GroupRecord.note_model, _hash_of(tree))

    async def train(self, weight: float, deadlines: list[Deadline]) -> None:
        """Let the time pass in which the script has trained for a mean with this weight.

        `deadlines`: those that the script has set after the training, which therefore do not count it.
        """
        self.tell(GroupRecord.note_training, weight, self._optimizer_steps)
        self._optimizer_steps = 0
        self._last_training = self.plan.group.settings.training_seconds(self.plan.index, weight)
        spent, self._trained_seconds = self._trained_seconds, 0.0
        seconds = max(0.0, self._last_training - spent)
        for deadline in deadlines:
            deadline.postpone(seconds)
        await self.work(seconds)

    async def work(self, seconds: float) -> None:
        """Let so much time pass, and count it as training."""
        if self.turns.is_killed:
            raise Killed
        self.tell(GroupRecord.note_work, float(seconds))
        try:
            await asyncio.sleep(seconds)
        except asyncio.CancelledError:
            self.tell(GroupRecord.note_work_cut)
            raise

    async def begin_training(self) -> None:
        """Is awaited before the script gets a round."""

    def claim(self, named: Any, *, may_be_constant: bool = False) -> None:
        """See `TensorOwners`. Only members that share a process need it."""

    def measure(self, model_bytes: int) -> None:
        """See `MemoryNeed`. Only a member with a process of its own can do it."""


def _hash_of(tree: Callable[[], object]) -> str:
    """Empty for a model that cannot be read. Its mean raises that error."""
    try:
        leaves, _ = FlatTree.form_of(tree())
        return chunks_hash(leaf.raw() for leaf in leaves)
    except UserError:
        return ""


class SimulatedEntry(GroupEntry):
    """A stay in a group on a node of the simulated network, in which training takes virtual time."""

    def __init__(self, options: GroupOptions, start: ScriptStart) -> None:
        super().__init__(options)
        self._start = start
        self._has_loop = False

    @property
    def index(self) -> int:
        return self._start.plan.index

    @property
    def size(self) -> int:
        return self._start.plan.group.settings.nodes

    def invitation(self) -> str:
        raise UserError("no host can join a simulated group; to try invitations, run the script with `p2pfl launch`")

    def checked_bits(self, bits: int) -> int:
        group = self._start.plan.group
        return WIDE_BITS if group.is_baseline or group.is_check else super().checked_bits(bits)

    async def open(self) -> None:
        self._stack.enter_context(self._start.holding(self))
        with outside_of_script():
            running = self._start.new_node()
            node = await running.__aenter__()
            self._stack.push_async_exit(partial(_stop_node, running))
            self._options = replace(self._options, node=node)
            await super().open()

    async def _be_admitted(self) -> Program:
        program = await super()._be_admitted()
        start = self._start
        assert self.site.run.home is not None, "each simulated member has a folder"
        start.tell(GroupRecord.note_admission, str(self.site.run.home.relative_to(start.plan.group.folder)))
        self.note_step()
        run = self._run
        program.recorder.history.follow(lambda result: start.tell(GroupRecord.note_result, run, result))
        return program

    @property
    def _run(self) -> str:
        return self.node.members.own.run

    def note_step(self) -> None:
        """Tell the record how far this member has got."""
        self._start.tell(GroupRecord.note_step, self._run, self.step)

    def rounds[TreeT](self, model: TreeT, settings: LoopSettings) -> GroupRounds[TreeT]:
        self._has_loop = True
        return SimulatedRounds(self._begin_rounds, self.node.emit, model, settings, self._start, self.note_step)

    async def call[TreeT](self, asked: TreeCall[TreeT]) -> TreeT:
        """In a script without `rounds`, each `average` of arrays follows a training."""
        start = self._start
        deadlines = start.new_deadlines.of_current_task()  # before the clock can move
        program = await self.admitted()
        read = read_at_once(partial(FlatTree.of, asked.tree))
        leaves = walk(asked.tree)[0] if asked.operation == "average" and not self._has_loop else []
        is_model = any(math.prod(getattr(leaf, "shape", ())) > 1 for _, leaf in leaves)
        if is_model:
            start.claim(leaves, may_be_constant=True)
            start.show_model(lambda: asked.tree)
            await start.train(asked.weight, deadlines)
        result = await program.call(self._loop.watching(asked), read)
        start.tell(GroupRecord.note_weight, self.step, None if asked.operation == "sum" else asked.weight)
        self.note_step()
        if is_model:
            counted = [known_name(each, self.node.members) for each in self.contributors]
            start.tell(GroupRecord.note_mean, self._run, self.step, counted)
        return result


async def _stop_node(running: AbstractAsyncContextManager[object], *error: Any) -> bool | None:
    """A node closes each link in a task. As a task of the script, each would swap the state of the process."""
    with outside_of_script():
        return await running.__aexit__(*error)


class SimulatedRounds[TreeT](GroupRounds[TreeT]):
    """Each mean follows a training."""

    def __init__(
        self,
        begin: Any,
        emit: Callable[[Event], None],
        model: TreeT,
        settings: LoopSettings,
        start: ScriptStart,
        note_step: Callable[[], None],
    ) -> None:
        self._loop_number = next(start.loop_numbers)
        # It is the same in every topology, whichever site gives the first weights.
        seed = seeded_bytes(f"{start.plan.group.settings.seed}/first weights/{self._loop_number}", 8)
        super().__init__(begin, emit, model, replace(settings, first_seed=int.from_bytes(seed)))
        self._start = start
        self._note_step = note_step
        self._start_hash = ""  # of the model with which the present round has begun, in a restart check

    def _borrowed(self) -> FlatTree[Any]:
        form = super()._borrowed()
        if self._round is None:
            self._start.measure(sum(leaf.nbytes for leaf in form.layout.leaves))
        return form

    async def advance(self) -> GroupRound[TreeT] | None:
        is_first = self._round is None
        round = await super().advance()
        self._note_step()
        if is_first and round is not None:
            if not self._settings.is_endless:
                self._start.tell(GroupRecord.note_loop, len(self) - round.number)
            self._start.show_model(self._model.tree)
            self._start.claim([("the model", self._given)] if is_nnx(self._given) else walk(self._model.tree())[0])
            self._start.claim((f"local[{number}]", each) for number, each in enumerate(self._settings.local))
        if round is not None:
            if self._start.plan.group.is_check:
                self._start_hash = _hash_of(self._model.tree)
            await self._start.begin_training()
            self._start.new_deadlines.forget()
        return round

    async def average(self, round: GroupRound[TreeT], weight: float) -> RoundEnd:
        self._start.show_model(self._model.tree)
        await self._start.train(weight, self._start.new_deadlines.of_current_task())
        if self._start.plan.group.is_check:
            await self._check_round(RoundPlace(self._loop_number, round.number + 1), weight)
        return await super().average(round, weight)

    async def _check_round(self, place: RoundPlace, weight: float) -> None:
        """A kill comes before the update leaves, so that the restarted script has to train this round again."""
        if place in self._start.plan.kills_due:
            self._start.tell(GroupRecord.note_kill_due, place)
            await asyncio.Event().wait()  # only the kill ends this wait
        self._start.tell(
            GroupRecord.note_round, place, RoundModels(self._start_hash, _hash_of(self._model.tree), weight)
        )


def watch_optimizers() -> AbstractContextManager[object]:
    """Tell each member of the steps of its torch optimizers, from now until the result is left."""
    from torch.optim.optimizer import register_optimizer_step_pre_hook  # noqa: PLC0415 - optional

    def before_step(optimizer: object, *_: object) -> None:
        if (start := ScriptStart.current()) is not None:
            start.before_step(optimizer)

    return register_optimizer_step_pre_hook(before_step)
