"""Simulates a course, and keeps what its server, or one neighbour, receives of one seat.

The roles are the real ones, and all follow the protocol. So the result has the course's clipping, noise and
compression, and of a masked sum it has only the sum.
"""

from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from torch import Tensor

from p2pfl.attacks.wiretap import Wiretap
from p2pfl.compute.around import ComputeDecorator
from p2pfl.compute.cohort import CohortCompute
from p2pfl.compute.job import Compute, FitJob, Job
from p2pfl.course.audit.results import OutOfTime
from p2pfl.course.build import Setup
from p2pfl.course.catalogue import CATALOGUE
from p2pfl.errors import require
from p2pfl.link.memory.network import MemoryLink
from p2pfl.node.node import Node
from p2pfl.rounds.common_settings import CommonSettings
from p2pfl.rounds.gossip.strategy import MixedModel, Stepping
from p2pfl.rounds.messages import Train, Update
from p2pfl.rounds.server.collector import Collected
from p2pfl.rounds.server.server import Server
from p2pfl.sim.loop import run_virtual
from p2pfl.sim.world import World
from p2pfl.wire.packet import Packet

__all__ = ["AUDITED", "Eavesdropper", "Glimpse"]


AUDITED = tuple(name for name, entry in CATALOGUE.items() if entry.audited)
"""The algorithms whose messages begin with a whole model, or with its change."""


class Glimpse(NamedTuple):
    """One round, as the curious node knows it. Models are (layout.numel,)."""

    round: int
    before: Tensor
    """The model that the seat has trained from. A neighbour takes the last one that it has received."""
    after: Tensor
    """The seat's model after its training; of a masked sum, the mean of all models in it."""


@dataclass(frozen=True, slots=True)
class Eavesdropper:
    """The curious node of a course, which watches `seat`. Raises ConfigError for a course that it cannot read."""

    setup: Setup
    seat: int

    def __post_init__(self) -> None:
        config, mend = self.setup.config, "audit the course without it"
        name, shape = config.course.name, config.shape
        reads = f"p2pfl audit reads only built-in table and vertical methods, and {', '.join(AUDITED)}; name one"
        require(name in AUDITED, f"course.name is {name!r}, but {reads}")
        unread = {
            "course.private": shape.settings.private,
            "course.robust.groups": shape.settings.robust_groups,
            "course.coordinator": shape.settings.is_elected,
            "topology.open": config.topology.open,
            "a model or data in [nodes]": self.setup.variants is not None,
        }
        for setting, given in unread.items():
            require(not given, f"the course sets {setting}, which p2pfl audit cannot follow; {mend}")
        others = [seat for seat in self.setup.shards if seat or shape.flow == "peers"]
        choices = f"name one from {min(others)} to {max(others)}"
        require(self.seat in others, f"--seat is {self.seat}, which sends no updates; {choices}")

    @property
    def curious(self) -> int:
        """The seat that receives the updates: the server, or the first neighbour that `seat` sends to."""
        if self.setup.config.shape.flow == "server":
            return 0
        graph = self.setup.topology.union
        require(bool(graph.neighbors(self.seat)), f"--seat is {self.seat}, which has no neighbour; name another")
        return graph.neighbors(self.seat)[0]

    @property
    def summed(self) -> bool:
        """Whether the curious node sees only a masked sum."""
        return self.setup.config.shape.settings.has_secure_sums

    def __str__(self) -> str:
        return "the server" if self.setup.config.shape.flow == "server" else f"the neighbour in seat {self.curious}"

    def listen(self, rounds: int, check: Callable[[], None]) -> list[Glimpse]:
        """Simulate the first `rounds`, with the noise of the whole course. Returns those with an update of the seat.

        `check` is called after each round. If it raises OutOfTime, the rounds so far are returned.
        """
        setup, config = self.setup, self.setup.config
        notes = _Notes(self, check)
        if setup.budgets is not None:
            setup.budgets.accounts.clear()

        def roles(seat: int, compute: Compute) -> tuple[object, ...]:
            made = setup.roles(seat, _Watched(compute, notes) if seat == self.seat else compute, rounds)
            if seat == self.curious:
                role, kind = made[0], type(made[0])
                curious = _CuriousServer if isinstance(role, Server) else _CuriousNeighbour
                role.__class__ = type(kind.__name__, (curious, kind), {"notes": notes})
            return made

        world = World(
            setup.topology.n, roles, CohortCompute(), config.network, config.devices, config.seed, setup.sleepers,
            config.availability, setup.servers,
        )  # fmt: skip
        sender, tap = world.peer_id(self.seat), Wiretap(world.peer_id(self.curious), Update)

        def watch(link: MemoryLink, packet: Packet) -> None:
            if link.local == sender:
                tap(link, packet)
                notes.updates += [heard.message for heard in tap.heard if isinstance(heard.message, Update)]
                tap.heard.clear()

        world.memory.watch = watch
        with suppress(OutOfTime):
            run_virtual(world.run(lambda seconds, seat, event: None))
        return notes.glimpses


@dataclass(slots=True)
class _Notes:
    """The record of one simulation."""

    of: Eavesdropper
    check: Callable[[], None]
    glimpses: list[Glimpse] = field(default_factory=list)
    updates: list[Update] = field(default_factory=list)  # of the seat, since the last round
    trained: set[int] = field(default_factory=set)  # the rounds in which the seat was in the cohort


class _Watched(ComputeDecorator):
    """Notes the rounds in which a seat trains. A server knows them, also with a masked sum."""

    def __init__(self, compute: Compute, notes: _Notes) -> None:
        super().__init__(compute)
        self._notes = notes

    async def run[ResultT](self, job: Job[ResultT]) -> ResultT:
        if isinstance(job, FitJob):
            self._notes.trained.add(job.round)
        return await super().run(job)


class _CuriousServer(Server):
    """A server that keeps each model that it sends, and the answer of one seat."""

    notes: _Notes
    _asked: Tensor
    _so_far: Tensor | float = 0.0  # the sum of the seat's messages, if each is the change of its update

    async def _ask(self, round: int) -> Train:
        request = await super()._ask(round)
        self._asked = self._strategy.decoded(self._strategy.down.vector(request.params))[: len(self.params)].clone()
        return request

    async def _absorb(self, collected: Collected, round: int) -> None:
        notes, compress = self.notes, self.notes.of.setup.config.compress.up
        if notes.of.summed:
            got = collected.mean if round in notes.trained else None
        else:
            update = next((each for each in notes.updates if each.round == round), None)
            got = None if update is None else self._strategy.up.vector(update.params, finite=False)
        notes.updates.clear()
        if got is not None:
            got = got[: len(self.params)].clone()
            if compress.incremental:
                got = self._so_far = got + self._so_far
            is_change = self._strategy.relative or not compress.plain
            notes.glimpses.append(Glimpse(round, self._asked, self._asked + got if is_change else got))
        notes.check()
        await super()._absorb(collected, round)


class _CuriousNeighbour(Stepping):
    """A node that keeps the models of one neighbour, or the sums that have them."""

    notes: _Notes
    _last_shares: tuple[float, Collection[int]] = (1.0, ())

    def _shares(self, round: int, heard: Collection[int]) -> tuple[float, dict[int, float]]:
        self._last_shares = found = super()._shares(round, heard)
        return found

    async def _mixture(self, node: Node, round: int, shared: Tensor) -> MixedModel:
        honest: Any = super()  # the class after this one is that of the real role
        mixture: MixedModel = await honest._mixture(node, round, shared)
        (own, senders), seat, glimpses = self._last_shares, self.notes.of.seat, self.notes.glimpses
        got = mixture.heard.get(seat)
        if self.notes.of.summed and seat in senders:
            got = (mixture.params - own * shared) / (1 - own)
        before = glimpses[-1].after if glimpses else self._learner.model.initial
        if got is not None and (round or CommonSettings(self._settings).order == "adapt"):  # else it is untrained
            glimpses.append(Glimpse(round, before, got[: len(before)].clone()))
        self.notes.check()
        return mixture
