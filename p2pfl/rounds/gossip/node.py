"""Shared parts of algorithms without a server: training, the distance between models, and the end of a run."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from p2pfl.errors import ComputeError, CourseError, RemoteProtocolError
from p2pfl.journal.journal import Journal
from p2pfl.learn.memory import like
from p2pfl.learn.params import is_finite
from p2pfl.learn.training.train import FitResult
from p2pfl.node.connection import Connection
from p2pfl.node.events import CourseEnded, Trouble, UpdateMissing
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer, require_seat
from p2pfl.node.waits.deadlines import change_by, wait_while
from p2pfl.privacy.account import PlanUsed
from p2pfl.rounds.clock import RoundClock
from p2pfl.rounds.durable import RoundStore
from p2pfl.rounds.gossip.catch_up import CatchUp, Lead, NeighbourRounds, Pull, Pulled, WentOnAlone, links
from p2pfl.rounds.gossip.group_pace import GroupPace
from p2pfl.rounds.gossip.row_counts import RowCounts
from p2pfl.rounds.gossip.settings import GossipSettings
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.script_hooks import ENDED_BY_SCRIPT, MadeMean, script_of
from p2pfl.system.offload import offload
from p2pfl.topology.schedule import Schedule
from p2pfl.wire.message import Message
from p2pfl.wire.reveals import Reveals

if TYPE_CHECKING:
    from p2pfl.node.overlay.overlay import Overlay

__all__ = [
    "GossipTraining", "Gossiping", "RoundsDone", "RoundsSkipped", "awaited_until", "consensus_distance",
    "finite_models", "neighborhood",
]  # fmt: skip

_GREETING_SECONDS = 1.0  # a link that takes longer is not waited for


class GossipTraining:
    """A node's training in each round.

    If it fails, the node continues with an untrained model, because others need it.
    """

    def __init__(self) -> None:
        self.repeats = 0
        """The number of repeated rounds so far. Each repetition draws new batches."""
        self.fails = False
        """Whether the last training failed."""
        self.weight = 0.0
        """The number of examples in the last training, or the weight that a script has given it; 0 if it failed."""
        self.row_counts: RowCounts | None = None
        """Gets the rows of each training, if the course weighs by them."""
        self._succeeded = False
        self._failure: ComputeError | PlanUsed | None = None

    async def fit(self, node: Node, learner: Learner, params: Tensor, round: int) -> FitResult | None:
        """Train; see Learner.fit. None if it fails; this is reported."""
        return await self.attempt(node, round, learner.fit(params, round, use=self.use("fit")))

    def use(self, what: str) -> str:
        """The name of a training's purpose for `Learner.fit`. It differs for repeated rounds."""
        return f"{what}, {self.repeats} repeated" if self.repeats else what

    async def attempt(self, node: Node, round: int, training: Awaitable[FitResult]) -> FitResult | None:
        """Wait for a training. None if it fails; this is reported."""
        try:
            fitted = await training
        except (ComputeError, PlanUsed) as error:
            self._failure, self.fails = error, True
            self.weight = 0.0
            if not (self.repeats and isinstance(error, PlanUsed)):  # a node that waits for others then only mixes
                node.emit(UpdateMissing.because(round + 1, node.name, error))
            return None
        self._succeeded, self.fails = True, False
        self.weight = float(fitted.num_examples)
        if self.row_counts is not None:
            await self.row_counts.count(node, fitted.num_examples)
        return fitted

    def check(self) -> None:
        """Raise CourseError at the end if the training has always failed."""
        if self._failure is not None and not self._succeeded:
            raise CourseError(f"this node has not trained in any round; last error: {self._failure}") from self._failure


async def finite_models(node: Node, round: int, heard: Mapping[int, Tensor]) -> dict[int, Tensor]:
    """The models of a round (from 0) that have only finite numbers, in the order of seats. The others are reported."""
    finite = {seat: heard[seat] for seat in sorted(heard) if await offload(len(heard[seat]), is_finite, heard[seat])}
    for seat in sorted(heard.keys() - finite.keys()):
        node.emit(UpdateMissing(round + 1, f"seat {seat}", "its model has NaN or infinite numbers", "unusable"))
    return finite


def consensus_distance(own: Tensor, heard: Iterable[Tensor]) -> float | None:
    """Measure the distance between a node's model and those that it has received: sqrt(mean over j of ||x_j - x_i||^2).

    The models are flat vectors. None if none was received. Models that are not finite are ignored.

    >>> consensus_distance(torch.zeros(2), [torch.tensor([3.0, 4.0]), torch.tensor([0.0, 1.0])])
    3.605551275463989
    """
    difference = like(own)  # `torch.dist` would take new memory for each, beside the blocks that lie idle
    every = (float(torch.linalg.vector_norm(torch.sub(model, own, out=difference))) ** 2 for model in heard)
    squares = [*filter(math.isfinite, every)]
    return math.sqrt(math.fsum(squares) / len(squares)) if squares else None


class RoundsDone(Message, tag="Standing", reveals=Reveals.NOTHING):
    """The sender will send nothing more for this round (from 0) or earlier ones.

    If `round` is the last, it has finished.
    """

    round: int


@dataclass(frozen=True, slots=True)
class RoundsSkipped(Trouble):
    """The node has skipped most rounds of the course."""

    skipped: int
    rounds: int
    confirmed: bool
    """Whether it knows that other nodes have trained in them. If not, the run has failed."""

    def __str__(self) -> str:
        why = "other nodes trained in them" if self.confirmed else "nothing confirms that others trained in them"
        return f"{self.skipped} of {self.rounds} rounds were skipped; {why}"


# -- a node ------------------------------------------------------------------------------------------------------------
def neighborhood(schedule: Schedule, seat: int) -> tuple[int, ...]:
    """All seats that this seat exchanges models with in any round."""
    return tuple(sorted({*schedule.union.neighbors(seat), *schedule.union.senders(seat)}))


class Gossiping:
    """One node of the graph: its state, and its answers to neighbours. Subclasses run the rounds."""

    _stays = True
    """Whether neighbours may still need its answers after its last round. It then stays until they have
    finished, too.
    """
    mixes_in_step = False
    """Whether each round waits for the models of all neighbours, and mixes them by the weights of the graph."""
    _when_alone = "trained alone"
    """Words for a round that brought nothing from the neighbours."""
    finale: Callable[[Node], Awaitable[None]] | None = None
    """Makes the final model after the last round; see rounds/finish."""

    def __init__(
        self,
        learner: Learner,
        settings: GossipSettings,
        neighbors: tuple[int, ...],
        stop: int | None = None,
        journal: Journal | None = None,
    ) -> None:
        """`neighbors`: the seats that it exchanges messages with. `stop`: pause before this round (from 0)."""
        self.params: Tensor = learner.model.initial
        self._learner = learner
        self._settings = settings
        self._fixed_neighbors = neighbors
        self._overlay: Overlay | None = None
        self._waits_alone = True  # for a neighbour, if it has none
        self._clock = RoundClock(settings.round_seconds, settings.rejoin_seconds)
        self._group_pace = GroupPace(settings.rejoin_seconds, endless=settings.endless)
        self._stop = settings.rounds if stop is None else min(stop, settings.rounds)
        self._round = 0  # models of this round and of later ones are kept
        self._training = GossipTraining()
        self._durable = RoundStore(journal)
        self._pace = NeighbourRounds(settings.defence.liars)
        self._ended: set[int] = set()  # neighbours that have finished
        self._skipped = 0  # rounds that it has left out to catch up
        self._unconfirmed = 0  # rounds in which, for all it knows, nobody has trained
        self._lone = 0  # rounds that brought nothing from the neighbours
        self._stopped = ""  # the reason for an early stop
        self._set_up()

    def _set_up(self) -> None:
        """Create the attributes of a subclass that needs no further arguments."""

    def open(self, overlay: Overlay) -> None:
        """Take the neighbours from an overlay, as in an open course. Call this before `run`."""
        self._overlay, overlay.forgotten = overlay, self._forget
        self._pace.by_majority = True
        self._group_pace.is_open = True

    def weigh_by(self, row_counts: RowCounts) -> None:
        """Weigh models by the rows of their sites, which this role of the same node knows. Call this before `run`."""
        self._training.row_counts = row_counts

    @property
    def row_counts(self) -> RowCounts | None:
        """The rows of this site and of its neighbours; None if all sites count the same."""
        return self._training.row_counts

    def _weighted(self, row: dict[int, float]) -> dict[int, float]:
        """The weights of the neighbours' models, by seat, from those that they have if all sites count the same."""
        return row if self.row_counts is None else self.row_counts.weighted(row)

    async def _note_mean(self, node: Node, round: int, others: Iterable[int]) -> None:
        """Tell a script whose models `params` has from this round. Those with the weight 0 have added nothing."""
        counts = None if self.mixes_in_step else self.row_counts  # in step, `others` has no such site
        seats = {seat for seat in others if counts is None or counts.of(seat)}
        if self._training.weight:
            seats.add(self._learner.seat)
        await script_of(node).note_mean(MadeMean(round, sorted(seats), 0.0, self.params))

    @property
    def _neighbors(self) -> tuple[int, ...]:
        return self._fixed_neighbors if self._overlay is None else self._overlay.seats

    @property
    def neighbors(self) -> Collection[int]:
        """The seats of the present neighbours."""
        return self._neighbors

    def _forget(self, seat: int) -> None:
        """Drop what is known of a former neighbour."""
        self._pace.forget(seat)
        self._ended.discard(seat)

    def _hears(self, node: Node, seat: int) -> bool:
        """Whether a neighbour may still send something."""
        return node.hears(seat) and (self._overlay is None or self._overlay.expects(seat))

    def _holding(self, seat: int) -> AbstractContextManager[None]:
        """Keep the link to a neighbour during the block; see `Overlay.holding`."""
        return nullcontext() if self._overlay is None else self._overlay.holding((seat,))

    async def _run_rounds(self, node: Node, run_round: Callable[[Node, int], Awaitable[None]]) -> None:
        """Run all rounds (from 0) and leave. A node that has fallen behind continues where its neighbours are."""
        lead = await self._begin(node)
        while True:
            if lead is not None:
                self._follow(lead)
                self._group_pace.restart()
            if self._round >= self._stop:
                break
            if await self._turn(node) and (lead := await self._rejoin(node)) is not None:
                self._clock.began = -math.inf  # no round has begun, so no pause is due
                continue
            if not await script_of(node).run_round(self._round, partial(run_round, node, self._round)):
                self._stopped = ENDED_BY_SCRIPT
                self._stop = self._round
                node.notify_change()  # a neighbour's request may wait for the round that will not come
            lead = await self._behind(node)
        await self._part(node)
        self._end(node)

    def _follow(self, lead: Lead) -> None:
        """Continue where a neighbour is."""
        self._round, self.params = lead.round, lead.params

    async def _behind(self, node: Node) -> Lead | None:
        """The state of a neighbour, if all neighbours that we hear are several rounds ahead."""
        if self._round >= self._stop or not self._pace.anybody_beyond(self._round):
            return None  # the usual case, which avoids looking at every link
        audible = [seat for seat in self._senders if node.hears(seat)]
        return await self._lead_of(node, audible) if self._pace.is_beyond(audible, self._round) else None

    @property
    def _senders(self) -> Iterable[int]:
        """The neighbours that send their models to this node."""
        return self._neighbors

    def _check_round(self, round: int) -> None:
        """Raise RemoteProtocolError unless the course has the round (from 0) of a received model."""
        rounds = self._settings.rounds
        if not 0 <= round < rounds:
            raise RemoteProtocolError(f"received a model of round {round + 1}; the course has {rounds} rounds")

    async def _begin(self, node: Node) -> Lead | None:
        """Connect to the neighbours. Returns their state if this node is late."""
        if self._overlay is None:
            return self._counted(await self._catching_up(node).begin(self._neighbors), was_down=self._round > 0)
        await self._overlay.join(node, begun=self._round > 0)
        return await self._rejoin(node)

    async def _rejoin(self, node: Node) -> Lead | None:
        """The state of the present neighbours, if they have gone on without this node."""
        with nullcontext() if self._overlay is None else self._overlay.holding(self._neighbors):
            return await self._lead_of(node, self._neighbors)

    async def _turn(self, node: Node) -> bool:
        """Wait until the next round may begin, and let an overlay do its upkeep. Returns whether the node was cut off.

        A node that has lost neighbours keeps their pace. In an open or endless course, one without any runs no rounds.
        It goes on alone only when the others have had twice the time that the rest of the course needs, so never in an
        endless course.
        """
        if self._overlay is not None:
            self._overlay.turn()
        if waits := self._waits_alone and self._is_alone(node):
            usual = max(self._clock.usual, self._group_pace.seconds)
            seconds = self._settings.rejoin_seconds + 2 * usual * (self._settings.rounds - self._round)
            with node.waiting("a neighbour; this node runs no rounds alone", kind="too_few"):
                await wait_while(node, lambda: self._is_alone(node), None if self._settings.endless else seconds)
            if self._is_alone(node):
                node.emit(WentOnAlone(self._round + 1, ()))
        self._waits_alone = not self._is_alone(node) and not self._ended
        if waits or self._is_alone(node):
            self._group_pace.restart()
        await self._keep_pace(node, self._round)
        await self._clock.tick()
        return waits

    async def _keep_pace(self, node: Node, round: int) -> None:
        """Wait until the neighbours that are cut off would begin this round (from 0), or are back."""
        await self._group_pace.keep(node, round, self._neighbors, self._stretch)

    def _stretch(self) -> float:
        """The multiple of the group's pace that this node keeps while neighbours are lost; 0 if it is behind."""
        is_behind = bool(self._ended) or self._pace.anybody_reached(self._round + 1)
        return 0.0 if is_behind else 1.0

    def _is_alone(self, node: Node) -> bool:
        """Whether the node must wait for a neighbour. In a closed course with an end, it only keeps the pace."""
        if self._overlay is not None:
            return not self._neighbors
        return self._settings.endless and bool(self._neighbors) and not any(map(node.hears, self._neighbors))

    async def _lead_of(self, node: Node, seats: Collection[int]) -> Lead | None:
        """The state of these neighbours, if they are several rounds ahead."""
        if (lead := await self._catching_up(node).lead_of(seats)) is not None:
            self._pace.surplus = min(self._pace.surplus, max(0, self._round - lead.round))
            lead = replace(lead, round=lead.round + self._pace.surplus)
        return self._counted(lead)

    def _counted(self, lead: Lead | None, *, was_down: bool = False) -> Lead | None:
        """Count the rounds that following a lead skips. A node that was down expects that others have gone on.

        In an open course, no round is owed: a node may join and leave at any time.
        """
        if lead is not None and self._overlay is None:
            skipped = max(0, lead.round - self._round)
            self._skipped += skipped
            self._unconfirmed += 0 if lead.confirmed or was_down else skipped
        return lead

    @property
    def skipped_most(self) -> RoundsSkipped | None:
        """The report of a node that has skipped more than half of the course, or None."""
        rounds = self._settings.rounds
        if 2 * self._unconfirmed > rounds:
            return RoundsSkipped(self._unconfirmed, rounds, confirmed=False)
        return RoundsSkipped(self._skipped, rounds, confirmed=True) if 2 * self._skipped > rounds else None

    def _catching_up(self, node: Node) -> CatchUp:
        round = self._round - self._pace.surplus
        return CatchUp(node, self._learner, self._settings, round, self._stop, self._public())

    def _neighbor(self, peer: Peer) -> int:
        """The seat of a message's sender. Raises RemoteProtocolError if it is no neighbour."""
        return require_seat(peer, *self._neighbors) if self._overlay is None else self._overlay.seat_of(peer)

    async def _part(self, node: Node) -> None:
        """Announce that this node has finished, and stay until the neighbours that need it have finished or are gone.

        If `_stays` is true, all neighbours may need it. In any case, it waits for neighbours whose links it relays, for
        those that were cut off a short time ago, and for those that have returned but not yet announced their seat.
        """
        patience, now = self._settings.rejoin_seconds, asyncio.get_running_loop().time()
        carried = {end for route in node.relay.routes.values() for end in route.ends}

        def needs_us(peer: Peer) -> bool:
            cut_off = peer.lost_at is not None and peer.lost_at > now - patience
            return self._stays or peer in carried or cut_off or peer.seat is None

        members = {seat: node.members.last_at(seat) for seat in self._neighbors}
        neighbors = {seat: node.peer(member.id) for seat, member in members.items() if member is not None}
        needing = {seat: peer for seat, peer in neighbors.items() if needs_us(peer)}
        greeted = asyncio.Event()
        greeting = asyncio.create_task(self._greet(node, self._settings.rounds, greeted))

        def relays() -> bool:
            ends = (end for route in node.relay.routes.values() for end in route.ends)
            return any(end.seat not in self._ended for end in ends)

        try:
            if self._durable.journal is not None:  # a host may stay for the verdict, so its goodbye is no sign
                with suppress(TimeoutError):
                    async with asyncio.timeout(_GREETING_SECONDS):
                        await greeted.wait()
            with node.waiting("neighbours that have not finished", kind="unfinished"):
                await self._outlast(node, needing)
            if self.finale is not None and self._is_last_stop:
                await self.finale(node)
            with node.waiting("the end of links that this node relays"):
                await wait_while(node, relays, patience)
        finally:
            greeting.cancel()

    async def _greet(self, node: Node, round: int, greeted: asyncio.Event) -> None:
        """Tell every neighbour that this node has ended a round, again over every new link."""
        told: dict[int, Connection] = {}
        while True:
            looked = node.changes
            before, told = told, links(node, self._neighbors)
            fresh = [node.peer(link.link.remote) for seat, link in told.items() if link is not before.get(seat)]
            await node.tell_all(fresh, RoundsDone(round))
            greeted.set()
            await node.change(looked)

    async def _outlast(self, node: Node, neighbors: Mapping[int, Peer]) -> None:
        """Wait until each of these neighbours has finished, is gone for good, or has joined another run."""
        patience, loop, members = self._settings.rejoin_seconds, asyncio.get_running_loop(), node.members
        while True:
            looked = node.changes
            ends = [
                awaited_until(peer, patience)
                for seat, peer in neighbors.items()
                if seat not in self._ended and seat in self._neighbors and members.last_at(seat) == members.get(peer.id)
            ]
            last = max(ends, default=-math.inf)
            if last <= loop.time():
                return
            await change_by(node, looked, last)

    def _end(self, node: Node) -> None:
        """Report the end of the course, unless this is a pause.

        Raises CourseError if the training has always failed.
        """
        self._training.check()
        if self._is_last_stop:
            if (skipped := self.skipped_most) is not None:
                node.emit(skipped)
            alone = f"seat {self._learner.seat} {self._when_alone}"
            ended = CourseEnded.after(self._stop, self._stopped, self._lone, alone)
            node.emit(ended if skipped is None or skipped.confirmed else CourseEnded(self._stop, str(skipped)))

    @property
    def _is_last_stop(self) -> bool:
        """Whether the course ends at `_stop`, and does not only pause."""
        return bool(self._stopped) or self._stop == self._settings.rounds

    def _count_if_cut_off(self, node: Node) -> None:
        """Count a round as one alone if no neighbour is heard. At its own pace, a node expects no model in a round."""
        self._lone += bool(self._neighbors or self._overlay) and not any(map(node.hears, self._neighbors))

    def _public(self) -> Tensor:
        """The model that is sent to a neighbour that is late."""
        return self.params

    def _position(self) -> tuple[int, Tensor]:
        """The round and the model that a neighbour is told."""
        return self._round - self._pace.surplus, self._public()

    @Pull.handler
    async def pull(self, request: Pull, peer: Peer) -> Pulled:
        self._neighbor(peer)
        round, model = self._position()
        return await offload(len(model), request.answer, self._learner, round, model, over=round >= self._stop)

    @RoundsDone.handler
    def standing(self, message: RoundsDone, peer: Peer) -> None:
        seat = self._neighbor(peer)
        self._pace.note(seat, message.round)
        if message.round >= self._settings.rounds:
            self._ended.add(seat)
        peer.node.notify_change()


def awaited_until(peer: Peer, rejoin_seconds: float) -> float:
    """The time, on the event loop's clock, until which a peer counts as linked.

    One that has left on purpose counts no more.
    """
    if peer.connected:
        is_in_next_run = peer.seat is None and script_of(peer.node).has_gone_on(peer)
        return -math.inf if is_in_next_run else math.inf
    return -math.inf if peer.lost_at is None else peer.lost_at + rejoin_seconds
