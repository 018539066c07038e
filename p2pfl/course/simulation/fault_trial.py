"""Runs a small, fast course under a schedule of faults, and reports the invariants that it violates."""

import asyncio
import gc
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import cache, cached_property, partial
from itertools import permutations
from random import Random
from typing import Any

from torch import nn

from p2pfl.algorithms.gossip.pushsum import PushSumNode
from p2pfl.compute.inline import Inline
from p2pfl.compute.job import Compute
from p2pfl.consensus.messages import Promised, Stand
from p2pfl.consensus.replica import Snapshot
from p2pfl.course.building.setup import roles_of
from p2pfl.course.config import Config, TopologySpec
from p2pfl.course.privacy_budgets import Budgets, budgets_of, sampling_of
from p2pfl.data.dataset import Dataset, Shard
from p2pfl.data.partition import partition
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec, PartitionSpec
from p2pfl.errors import ConfigError, require
from p2pfl.journal.disk import Disk
from p2pfl.journal.journal import Journal
from p2pfl.learn.compression.settings import CompressSpec
from p2pfl.learn.model import Model
from p2pfl.learn.model_building import build_model
from p2pfl.learn.specs import MetricsSpec, ModelSpec, TrainSpec
from p2pfl.node.settings import NodeSettings
from p2pfl.privacy.account import Account
from p2pfl.privacy.spec import PrivacySpec
from p2pfl.rounds.algorithm import Algorithm, HoldsModel, SeatContext
from p2pfl.rounds.common_settings import CommonSettings
from p2pfl.rounds.compatibility import check_options
from p2pfl.rounds.election.torch_states import TorchArrays
from p2pfl.rounds.election.training_peer import TrainingPeer
from p2pfl.rounds.gossip.own_pace import OwnPace
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.secure.session import distributed
from p2pfl.rounds.secure_settings import FIXED_BOUNDS
from p2pfl.rounds.server.client_roster import unseen_seats
from p2pfl.rounds.server.server import Server
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import Strategy
from p2pfl.rounds.server.wrappers.partial import PartialSettings
from p2pfl.sim.devices import DeviceSpec
from p2pfl.sim.disk import SimulatedDisk
from p2pfl.sim.faults.checkers import Evidence, Violation, check
from p2pfl.sim.faults.history import History, Sent, WatchedDisk, WatchedLedger
from p2pfl.sim.faults.invariants import checked, has_one_server
from p2pfl.sim.faults.nemesis import FAULTS, Draw, Fault, Ground, Rot, haunt
from p2pfl.sim.faults.sickness import (
    RESTARTS,
    SICKNESS,
    WRONG_SLICES,
    HostRestart,
    LostFolder,
    Sick,
    SickCompute,
    miscounting,
)
from p2pfl.sim.faults.tracer import Tracer
from p2pfl.sim.faults.turnover import AMBUSHES, NEWCOMERS, TURNOVER, Guards
from p2pfl.sim.health import Health
from p2pfl.sim.loop import VirtualLoop, run_virtual
from p2pfl.sim.network import NetworkSpec
from p2pfl.sim.open_world import OpenWorld
from p2pfl.sim.process import wall_clocks
from p2pfl.sim.world import World
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.sliced.slicer import Slicer
from p2pfl.sums.sum_record import SumRecord
from p2pfl.sums.thresholds import FEWEST_MASKED
from p2pfl.topology.families import AnySchedule
from p2pfl.topology.graph import OPEN
from p2pfl.topology.mixing import keeps_mean

__all__ = ["Trial", "settled_memory"]

_ROUNDS = 3
_OPEN_ROUNDS = 8  # enough for newcomers to catch up
_EXAMPLES = 4  # of each client
_PATIENCE_SECONDS = 300.0  # after the last fault; a course that can still end does so within this time
_FAULTY = 3.0  # the period with faults, as a multiple of the course's duration without faults
_LINGER_SECONDS = 1.0  # after the end, for tasks that are still finishing
_DIAL_SECONDS = (0.1, 0.1, 1.0, 3.0)  # in an open course, where links come and go meanwhile; TCP may need retries
_SLICED_EVERY = 3  # seeds, of which the last adds by slices where the course could
_RUN = "trial"
_LAST = ("3.*",)  # the last layer of Layered


@cache
def _digits() -> Dataset:
    return load_dataset(DataSpec(subsample=0.05), 0)


@contextmanager
def settled_memory() -> Iterator[None]:
    """Limit garbage collection during the block to objects made inside it.

    Each trial ends with a collection, which would otherwise visit the 200,000 objects of torch.
    """
    was_frozen = gc.get_freeze_count() > 0
    gc.collect()
    gc.freeze()
    try:
        yield
    finally:
        if not was_frozen:  # it would also undo the program's own freezing
            gc.unfreeze()


class Layered(nn.Sequential):
    """A model for partial sharing. A client can keep the first layer, the last, or the normalisation between them."""

    def __init__(self, outputs: int) -> None:
        super().__init__(nn.Flatten(), nn.Linear(64, 16), nn.LayerNorm(16), nn.Linear(16, outputs))


@dataclass(frozen=True, eq=False)
class Trial:
    """A course on a topology with a tiny model, tiny shards and a few rounds.

    Training marks each update; see Tracer.
    """

    course: Algorithm
    settings: Any  # an instance of `course.settings`
    topology: AnySchedule
    invariants: tuple[str, ...]
    dataset: Dataset = field(default_factory=_digits)
    metrics: MetricsSpec = field(default_factory=MetricsSpec)
    privacy: PrivacySpec = field(default_factory=PrivacySpec)
    compress: CompressSpec = field(default_factory=CompressSpec)
    opening: TopologySpec | None = None
    """The settings of an open course. `topology` then has the seats with which it begins."""
    hosts: Callable[..., World] | None = None
    """Makes a world whose nodes enrol as hosts do, such as hosting/hosted_world.py. RESTARTS need it."""

    def __post_init__(self) -> None:
        """Raises ConfigError if the course cannot run on the topology, or does not support the compression."""
        problem = None if self.topology.family == OPEN else self.course.needs(self.topology.union)
        require(problem is None, f"topology: {self.course.name} cannot run on {self.topology!r}: {problem}")
        check_options(self.course, {"course": self.settings, "compress": self.compress, "privacy": self.privacy})
        common, changes = CommonSettings(self.settings), dict[str, Any]()
        if common.rounds > (most := _ROUNDS if self.opening is None else _OPEN_ROUNDS):
            changes["rounds"] = most
        if common.private:  # the layers of Layered have other names
            changes["private"] = _LAST
        if common.has_secure_sums and (self.privacy.plain or self.privacy.in_steps):  # bounds would change the marks
            bounds = {name: 0 for name in FIXED_BOUNDS if hasattr(self.settings.secagg, name)}
            changes["secagg"] = replace(self.settings.secagg, **bounds)
        object.__setattr__(self, "settings", replace(self.settings, **changes))

    @property
    def n(self) -> int:
        """Number of seats."""
        return self.topology.n

    @property
    def _seats(self) -> int:
        """Number of seats, with those of newcomers."""
        return self.n if self.opening is None else self.n + NEWCOMERS

    @property
    def numel(self) -> int:
        """Number of the model's parameters."""
        return self._model.layout.numel

    @property
    def bears(self) -> tuple[str, ...]:
        """The kinds of faults that the course must survive.

        Elections and secure aggregation rely on what a node has written down, so their nodes do not survive "rot".
        """
        forgetful = self._elects or CommonSettings(self.settings).has_secure_sums
        return tuple(kind for kind in (*FAULTS, *self._further) if not forgetful or kind != "rot")

    @property
    def _further(self) -> Mapping[str, tuple[float, Draw]]:
        """The kinds of faults besides FAULTS."""
        kinds = {} if self.opening is None else dict(TURNOVER)
        if self._elects:
            kinds |= {**AMBUSHES, **WRONG_SLICES}
        if has_one_server(self.course):
            kinds |= SICKNESS
            kinds |= RESTARTS if self.opening is None and self.hosts is not None else {}
        return kinds

    @property
    def _is_personal(self) -> bool:
        traits = self.course.traits
        return traits is not None and traits.stateful and "I9" not in (traits.invariants or ())

    @property
    def _elects(self) -> bool:
        return CommonSettings(self.settings).is_elected

    @cached_property
    def ground(self) -> Ground:
        """The seats, the links and the period in which faults can happen."""
        union = self.topology.union
        links = tuple((seat, other) for seat in range(self.n) for other in union.neighbors(seat))
        if self._elects or not links:  # voters and overlays may link any two
            links = tuple(permutations(range(self.n), 2))
        steps = tuple(sorted({Stand.tag, Promised.tag, *(sent.tag for _, sent in self._plain.of(Sent) if sent.tag)}))
        tears = not self._elects  # a node with a torn vote does not restart
        seconds = _FAULTY * self._plain.entries[-1].seconds
        return Ground(self.n, links, seconds, tears, self._further, steps, () if self._elects else self.leading)

    @cached_property
    def leading(self) -> tuple[int, ...]:
        """The seat of the server: seat 0, if the algorithm has one."""
        return () if 0 in self.course.learners(self.topology.union) else (0,)

    @cached_property
    def _model(self) -> Model:
        if self.course.traits is not None and self.course.traits.contrastive:
            views = DataSpec(task="contrastive", augment=("noise",))
            small = ModelSpec("logistic", parameters={"outputs": 4})
            return build_model(small, replace(self.dataset, task=views.task), 0, data=views)
        divided = isinstance(self.settings, PartialSettings) or bool(CommonSettings(self.settings).private)
        return build_model(ModelSpec(f"{__name__}:Layered" if divided else "logistic"), self.dataset, 0)

    @cached_property
    def _shards(self) -> dict[int, Shard]:
        seats = [*self.course.holders(self.topology.union, self.settings), *range(self.n, self._seats)]
        spec = PartitionSpec("bootstrap", examples_per_client=_EXAMPLES)
        return dict(zip(seats, partition(self.dataset, spec, len(seats), 0), strict=True))

    @cached_property
    def _plain(self) -> History:
        """The history of a run without faults.

        Raises ConfigError if the course rejects the small model or its clients.
        """
        history = self.run(0, ())
        if isinstance(history.failure, ConfigError):
            raise _refused(history.failure)
        return history

    def violations(self, seed: int, faults: Sequence[Fault]) -> tuple[list[Violation], History]:
        """Run the course with these faults, and return the violated invariants.

        `seed`: for network, devices and disks.
        """
        history = self.run(seed, faults)
        equal = CommonSettings(self.settings).edge_rounds <= 1  # a client that misses an edge's round weighs less
        equal &= "I12" in (*self.invariants, *checked(self.course, self.settings, self.privacy, self.compress))
        # A client's own model exists nowhere else. After a damaged or lost file, it may lack a round or have one twice.
        lost = self._is_personal and any(isinstance(fault, Rot | LostFolder) for fault in faults)
        resilience = self.settings.secagg.resilience(self.settings.privacy) if self._elects else None
        only_votes = self._elects and self.settings.privacy != "plain" and not self.settings.server_trains
        evidence = Evidence(
            history, self._model.initial, self.leading, equal, None if lost else self._plain,
            central=self.privacy.mode == "cdp", strategy=self._strategy, clients=self._clients,
            keeps_mean=self._keeps_mean, is_open=self.opening is not None, in_steps=self.privacy.in_steps,
            voters=tuple(range(self.n if self.opening is None else 1)) if self._elects else (), resilience=resilience,
            outside_sums=frozenset([0] if only_votes else []), planned=self._planned,
            rounds=CommonSettings(self.settings).rounds, trainers=self._trainers, fewest=self._fewest,
            longest_round=self._longest_round,
        )  # fmt: skip
        return check(evidence, self.invariants), history

    def run(self, seed: int, faults: Sequence[Fault]) -> History:
        """Run the course once. Equal arguments give equal histories."""
        history = History(self._seats, self.numel, None if self._strategy is None else self._strategy.up)
        miscounts = any(isinstance(fault, Sick) and fault.symptom == "slice" for fault in faults)
        always_slices = miscounts or seed % _SLICED_EVERY == _SLICED_EVERY - 1
        is_hosted = any(isinstance(fault, HostRestart) for fault in faults)
        with wall_clocks():
            world = self.world(seed, history, always_slices=always_slices, is_hosted=is_hosted)
            later = [replace(each, at=each.at + world.begins_at, until=each.until + world.begins_at) for each in faults]
            run_virtual(self.haunted(world, history, later))
        return history

    def world(self, seed: int, history: History, *, always_slices: bool = False, is_hosted: bool = False) -> World:
        """Make the world of one run. It records everything in `history` except the faults."""
        disks = {seat: SimulatedDisk(Random(f"{seed}/disk/{seat}")) for seat in range(self._seats)}
        accounts = {} if self._budgets is None else dict(self._accounts(self._budgets, history))
        varies = CommonSettings(self.settings).has_secure_sums
        health = {seat: Health() for seat in disks}
        minimums = {seat: SiteMinimums(record=SumRecord()) for seat in disks}  # the record lies with the ledgers

        def roles_in(seat: int, device: Compute, disk: Disk, run: str) -> tuple[object, ...]:
            journal = Journal(WatchedDisk(disk, seat, history), run)
            tracer = Tracer(device, seat, self._seats, partial(history.trains, seat), varies=varies)
            compute = SickCompute(tracer, health[seat])
            context = self._context(seat, compute, journal, accounts.get(seat))
            made = roles_of(self.course, replace(context, floors=minimums[seat], always_slices=always_slices))
            for slicer in (role for role in made if isinstance(role, Slicer)):
                slicer.combine = miscounting(slicer.combine, health[seat])
            return made

        def roles(seat: int, device: Compute) -> tuple[object, ...]:
            return () if is_hosted else roles_in(seat, device, disks[seat], _RUN)

        network = NetworkSpec(latency_ms=30.0, latency_spread=0.5, jitter=0.5)
        devices = DeviceSpec(examples_per_second=8.0, spread=0.5, coordinator_examples_per_second=100.0)
        kind: Callable[..., World] = World if self.opening is None else partial(OpenWorld, contacts=self.n)
        if is_hosted:
            assert self.hosts is not None, "only a trial with hosts has their faults"
            kind = partial(self.hosts, roles_in=roles_in)
        all_train = self._elects and self.settings.server_trains
        world = kind(
            self.n, roles, Inline(), network, devices, seed,
            coordinators=() if all_train else self.leading, settings=NodeSettings(), mortal=True, disks=disks,
            elects=self._elects, health=health,
        )  # fmt: skip
        world.memory.watch = history.packet
        if isinstance(world, OpenWorld):
            world.made = Guards(world)
            world.memory.dial_seconds = partial(Random(f"{seed}/dials").choice, _DIAL_SECONDS)
        return world

    @cached_property
    def _strategy(self) -> Strategy | None:
        """The strategy of a single server that sees the updates in plain; None if there is no such server."""
        if not self.leading or not self.privacy.plain or CommonSettings(self.settings).has_secure_sums:
            return None
        try:
            journal = Journal(SimulatedDisk(Random(0)), _RUN)
            roles = roles_of(self.course, self._context(self.leading[0], Inline(), journal, None))
        except ConfigError as error:
            raise _refused(error) from error
        return next((role.strategy for role in roles if isinstance(role, Server | TrainingPeer)), None)

    @property
    def _clients(self) -> int:
        """The number of clients that a server trains with."""
        clients, settings = len(self._shards), self.settings
        return clients - (settings.rules.unseen_of(clients) if isinstance(settings, FedAvgSettings) else 0)

    @property
    def _trainers(self) -> frozenset[int]:
        if not isinstance(self.settings, FedAvgSettings):
            return frozenset(self._shards)
        return frozenset(self._shards) - unseen_seats(sorted(self._shards)[: self.n], self.settings.rules, 0)

    @cached_property
    def _fewest(self) -> int:
        """The healthy trainers that the settings of the course ask for in a round."""
        settings = self.settings
        if not isinstance(settings, FedAvgSettings):
            return 1
        clients = len(self._trainers.intersection(range(self.n)))
        if not settings.robust.plain or not self.compress.plain:  # rules and running sums that may need every client
            return clients
        fewest = max(1, settings.min_clients)
        if CommonSettings(settings).has_secure_sums:
            fewest = max(fewest, FEWEST_MASKED)
        if self._budgets is not None and self.privacy.mode == "ddp":
            noise = distributed(settings, self.privacy, clients, self.numel, self._budgets.plan(0).multiplier)
            fewest = max(fewest, noise.least(0))
        return fewest

    @property
    def _longest_round(self) -> float:
        if not isinstance(self.settings, FedAvgSettings):
            return 0.0
        return self.settings.deadline_seconds + self.settings.round_seconds + self.settings.rejoin_seconds

    @cached_property
    def _keeps_mean(self) -> bool:
        return all(keeps_mean(self.topology.at(round)) for round in range(_ROUNDS))

    @cached_property
    def _budgets(self) -> Budgets | None:
        seats = self.course.holders(self.topology.union, self.settings)
        samplings = {seat: sampling_of(self._shards[seat], TrainSpec()) for seat in seats}
        return budgets_of(Config(self.settings, privacy=self.privacy), self.topology, seats, self.numel, samplings)

    @cached_property
    def _planned(self) -> dict[int, float]:
        """The epsilon of the course, by seat. With privacy.participations, that of a server has no such limit."""
        plans = {} if self._budgets is None else {seat: self._budgets.plan(seat) for seat in range(self._seats)}
        limited = [seat for seat in plans if seat in self._shards or not self.privacy.participations]
        return {seat: plans[seat].total.epsilon(plans[seat].delta) for seat in limited}

    def _accounts(self, budgets: Budgets, history: History) -> Iterator[tuple[int, Account]]:
        """The privacy account of every seat. It survives restarts of the seat's process."""
        last = budgets.plans[self.n - 1]
        for seat, plan in (dict.fromkeys(range(self.n, self._seats), last) | dict(budgets.plans)).items():
            yield seat, Account(WatchedLedger(seat, history), plan, _RUN, owner=seat in self._shards)

    def _context(self, seat: int, compute: Compute, journal: Journal, account: Account | None) -> SeatContext:
        """The arguments for the roles of a seat, as on a host. They resume from the last round in the journal."""
        shard, test = self._shards.get(seat), self.dataset.test
        public = Shard(self.dataset, test.indices[:_EXAMPLES])  # for algorithms that distil
        learner = Learner(
            seat, 0, self._model, TrainSpec(), compute, shard, None, test, None, self.metrics, public=public
        )
        place = SeatContext(
            seat, self.topology, learner, self.settings, None, journal, self.compress,
            privacy=self.privacy, account=account,
        )  # fmt: skip
        if (spec := self.opening) is not None:
            from p2pfl.rounds.gossip.open_roles import on_overlay  # noqa: PLC0415 - loads the overlay

            place = replace(place, least=spec.least) if self.leading else on_overlay(place, spec.degree, spec.least)
        return place

    async def haunted(self, world: World, history: History, faults: Sequence[Fault]) -> None:
        """Run a world with these faults, and record how it ends. Needs a VirtualLoop."""
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop), "faults happen on virtual time"
        loop.is_virtual = False  # all faults end, so leaders wait for sick nodes as they do on hosts
        loop.set_exception_handler(history.unhandled)
        course = loop.create_task(world.run(history.event))
        nemesis = loop.create_task(haunt(world, faults, history.fault))
        well = max((fault.until for fault in faults), default=0.0)
        await asyncio.wait([course], timeout=well + _PATIENCE_SECONDS)
        if not course.done():
            history.waits = world.waits() or ["an unknown event"]
        for task in (nemesis, course):
            task.cancel()
        await asyncio.wait([nemesis, course])
        history.failure = None if course.cancelled() else course.exception()
        if not nemesis.cancelled() and (error := nemesis.exception()) is not None:
            raise error
        _note_results(world, history)
        await asyncio.sleep(_LINGER_SECONDS)
        gc.collect()  # asyncio reports an unread exception when its task is freed
        left = asyncio.all_tasks() - {asyncio.current_task()}
        history.leftovers += sorted(f"the task {task.get_name()} still runs" for task in left)


def _note_results(world: World, history: History) -> None:
    """Record what the roles of all seats have at the end."""
    for number, seat in world.seats.items():
        is_present = number in getattr(world, "present", world.seats)
        lacks_seat = not seat.roles and world.has_left(0)  # in a closed course, only the author gives seats
        if seat.tap.over or not is_present or lacks_seat:
            history.gone.add(number)
        has_ended = seat.through and is_present
        if world.elects and not seat.roles:
            history.abstaining.add(number)
        for role in seat.roles:
            if isinstance(role, TrainingPeer) and role.consensus.voter.abstains:
                history.abstaining.add(number)
            if isinstance(role, PushSumNode):
                history.purses[number] = role.purse
            if isinstance(role, OwnPace):
                history.repeats += role.repeats
            if isinstance(role, HoldsModel) and has_ended:
                history.models.setdefault(number, role.params)
            if isinstance(role, TrainingPeer) and has_ended and (last := role.consensus.committed) is not None:
                state = {**role.replica[role.hash_in(last)].state, "result": role.common}
                history.states[number] = Snapshot.of(TorchArrays(), state).manifest.hash


def _refused(error: ConfigError) -> ConfigError:
    return ConfigError(f"with the small model of this test, {error}")
