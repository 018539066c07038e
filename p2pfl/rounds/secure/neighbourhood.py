"""Gossip with secure aggregation: a node learns the weighted sum of its neighbours' models, but no single model.

The protocol is that of sums/protocols/neighbourhood.py. In each round, every node receives one sum and contributes
to those of its neighbours. After training, a node asks its neighbours for keys, and they answer once they have trained,
too. Then it finds the ranges of their models, and asks for the masked models. So a session is short. A neighbour that
is lost before the session is left out of the sum. If one is lost during the session, the receiver gets no sum in this
round; nobody else is affected.

If sums are combined, over rounds or by colluders, a missing neighbour could be solved for. Where all are neighbours,
the others go on without it after a pause; see `LeftOutSeats`. On other graphs they get no sum, and stop if that lasts.

Where all are neighbours, a course can weigh its sites by their rows. These are then the weights in each sum,
so the receiver learns only their total, and gets the mean that a server would take.
"""

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any

import msgspec
import numpy as np
import torch
from torch import Tensor

from p2pfl.crypto.drg import SEED_BYTES
from p2pfl.errors import (
    AggregationAborted,
    ConfigError,
    CourseError,
    JournalError,
    LinkError,
    PolicyError,
    RemoteProtocolError,
)
from p2pfl.formats.rounds import left_out_record
from p2pfl.journal.entries import JournalEntry
from p2pfl.learn.params import is_finite
from p2pfl.node.events import AggregationFailed, UpdateMissing
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer, require_seat
from p2pfl.privacy.packing import low_bits, pack, packed_bytes, sign_extended, unpack
from p2pfl.privacy.recorded_sums import label_of
from p2pfl.rounds.algorithm import RoleState, SeatContext, as_tensor
from p2pfl.rounds.common_settings import CommonSettings
from p2pfl.rounds.gossip.catch_up import Lead
from p2pfl.rounds.gossip.partial import PartialSharing
from p2pfl.rounds.gossip.strategy import Adapt, MixedModel, Stepping
from p2pfl.rounds.secure.cuts import CutWatch, admit_update
from p2pfl.rounds.secure.messages import Keys
from p2pfl.rounds.secure_settings import FIXED_BOUNDS
from p2pfl.sums.cover import MOST_SHARE, split_off_cover
from p2pfl.sums.encoding import Mean, Words
from p2pfl.sums.masked.member import AggregationLeft, signer_of
from p2pfl.sums.masked.messages import Masked, MaskedExtents, MeasureExtents
from p2pfl.sums.masked.pledges import UNSAVED
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.protocols.exposure import refuse_exposure, without
from p2pfl.sums.protocols.neighbourhood import LeftOutSeats, Neighbour, admit_neighbours, neighbourhood_session
from p2pfl.sums.protocols.ranges import Measurement, total_ranges
from p2pfl.sums.protocols.secagg_masks import masking
from p2pfl.sums.protocols.unanimous import Collector
from p2pfl.sums.secagg import AdvertisedKeys, AggregationSession
from p2pfl.sums.sum_record import SumRecord
from p2pfl.sums.trees.updates import UpdateEncoding, WeightedVector
from p2pfl.sums.vectors import digest, tensors_of, words_of, words_schema
from p2pfl.system.offload import offload, unhurried
from p2pfl.topology.mixing import mixing_matrix
from p2pfl.topology.schedule import Schedule
from p2pfl.topology.weights import topology_weights
from p2pfl.wire.message import Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Schema, Tensors, TensorSpec

__all__ = ["GiveMasked", "HoodSum", "JoinSum", "SummingMixer"]

_LEFT_OUT = "left_out"
_SHOWN = "shown"
_SCALE = "scale"
_NONCE_BYTES = 16
_FLOAT_ERROR = 2.0**-21  # relative; from scaling in float32, and from rounding the mean to it
_ROUNDS_KEPT = 2  # a neighbour that waits for us is at most one round behind


class JoinSum(Request[Keys], reveals=Reveals.NOTHING):
    """The sender has trained in this round (from 0) and asks for keys for the sum of its neighbourhood.

    The answer is empty if the receiver is already in a later round or has no finite model.
    """

    session: str
    round: int


class GiveMasked(Request[Masked], reveals=Reveals.RANGES):
    """The packed ranges of the sum. Send your model, weighted and masked."""

    session: str
    ranges: bytes
    cover: float | None = None
    """As in Mask."""


@dataclass(frozen=True, slots=True)
class HoodSum:
    """The sum of a node's neighbours in a round."""

    mean: Tensor
    """The mean of the models x_j of `seats`, weighted by w_ij, or by their rows."""
    seats: frozenset[int]
    """The neighbours whose models are in the sum."""
    clipped: float
    """The share of their entries that were clipped."""
    weight: float = 0.0
    """The total of their weights in the sum."""


@dataclass(frozen=True, slots=True)
class _Pledge:
    """Our part in the sum of one neighbour."""

    party: Neighbour
    round: int
    addend: WeightedVector
    encoding: UpdateEncoding
    measured: Measurement
    seats: Mapping[str, int]
    """By id, the seats of the receiver's neighbours."""
    weight: float
    """That of our training in this sum."""


class SummingMixer(Stepping):
    """A node that mixes with sums of its neighbours' models.

    After an absence, it joins their current round with its own model.
    """

    _stays = True  # neighbours may still ask for the last model
    _when_alone = "got no sum and trained alone"

    def __init__(self, context: SeatContext, steps: Adapt) -> None:
        """Raises ConfigError if the sums would reveal models."""
        settings, spec = context.settings, context.settings.secagg
        check_sums(context.settings, context.topology)
        super().__init__(context.learner, settings, context.topology, steps, context.stop, context.journal)
        self._seat = context.learner.seat
        self._deadline = settings.deadline_seconds or None
        self._floors = context.floors or SiteMinimums()
        self._record = self._floors.record or SumRecord()
        self._run = context.journal.run if context.journal is not None else ""
        self._numel = steps.parts.numel
        self._spans = steps.parts.spans
        self._bits = spec.bits or (FIXED_BOUNDS["bits"] if spec.packed else 0)
        self._schema = f"{context.learner.model.layout.digest}/{self._numel}"
        self._packed = spec.packed
        self._cuts = CutWatch()
        self._whole = spec.colluders > 1 or spec.window > 1
        self._shown: dict[int, Tensor] = {}  # by round: the model that we contribute
        self._scales: dict[int, float] = {}  # by round: the `_scale` of the training in that model
        self._by_rows = CommonSettings(settings).gossips_by_rows
        known = 0 if context.learner.is_script else len(context.learner.shard or ())
        self._rows = float(max(1, known))  # as the last training has counted them
        self._refusal: PolicyError | None = None  # found in a neighbour's session; ends this node's round
        self._idle_seats: set[int] = set()  # the neighbours without a training in our latest session
        self._pledged: dict[int, _Pledge] = {}  # by the seat of the receiver: our last contribution
        kept = None if context.journal is None else context.journal.intact(JournalEntry.SUMS)
        self._gave = {int(seat): int(str(round)) for seat, round in (kept or {}).items()}
        """The last round in which each neighbour got our model in its sum, by seat. A restart does not change it."""
        self._spec, graph = spec, context.topology.at(0)
        is_full = context.topology.period == 1 and all(len(graph.senders(i)) == graph.n - 1 for i in range(graph.n))
        self._regroups = self._whole and is_full  # whether sums go on without a missing neighbour
        self._left_out = LeftOutSeats(last=max(self._gave.values(), default=-1))
        self._refused_since: tuple[int, float] | None = None  # the round and the time from which no sum was safe
        if context.journal is not None and (kept := context.journal.intact(JournalEntry.LEFT_OUT)) is not None:
            self._recall(kept)

    def state(self) -> RoleState:
        state = {**super().state(), _LEFT_OUT: msgspec.json.encode(self._left_out).decode()}
        is_patient = self._script is not None and self._script.hooks.patience > 0
        if is_patient and self._round - 1 in self._shown:  # a neighbour that has no sum yet waits out our restart
            state[_SHOWN] = self._shown[self._round - 1]
            state[_SCALE] = self._scales[self._round - 1]
        return state

    def resume(self, state: RoleState) -> None:
        super().resume(state)
        self._recall(state)
        if _SHOWN in state:
            self._shown[self._round - 1] = as_tensor(state[_SHOWN])
            self._scales[self._round - 1] = float(state.get(_SCALE, 0.0))

    def _recall(self, state: Mapping[str, object]) -> None:
        """Take a stored record, unless ours is newer."""
        stored = msgspec.json.decode(left_out_record(state, _LEFT_OUT, self._round), type=LeftOutSeats)
        newest = max(self._left_out, stored, key=lambda each: each.first)
        self._left_out = replace(newest, last=max(self._left_out.last, stored.last))

    def _public(self) -> Tensor:
        return self._learner.model.initial

    def _follow(self, lead: Lead) -> None:
        super()._follow(Lead(lead.round, self.params))
        assert self._node is not None, "a node follows others only while it runs"
        self._node.notify_change()  # a neighbour may be waiting for a round that we have skipped

    async def _mixture(self, node: Node, round: int, shared: Tensor) -> MixedModel:
        found = await self._gather(node, round, shared)
        self._round = round + 1
        if self._refusal is not None:
            raise self._refusal
        own, row = self._shares(round, found.seats)
        if self._by_rows and found.seats:
            own = self._own_share_by_rows(row, found.weight)
        mixed = torch.lerp(found.mean, shared, own)  # equal entries keep their bits
        metrics = {"clipped": found.clipped} if found.seats else {}
        return MixedModel(mixed, {}, len(found.seats) + 1, metrics, found.seats - self._idle_seats)

    def _own_share_by_rows(self, row: Mapping[int, float], their_rows: float) -> float:
        """The weight of our model beside a sum of so many rows. `row`: the graph's weights of those in the sum.

        We keep the weights of missing neighbours, whose rows are unknown. So the mean of the others by rows stays.
        """
        mean_rows = (self._rows + their_rows) / (len(row) + 1)
        return 1 - max(row.values()) * their_rows / mean_rows  # all weights of a full graph are equal

    # -- our own sum -----------------------------------------------------------------------------------------------

    async def _gather(self, node: Node, round: int, shared: Tensor) -> HoodSum:
        """Offer `shared` for the neighbours' sums of this round, and collect our own.

        The result is empty if the session fails.
        """
        self._rows = self._training.weight or self._rows
        self._shown[round] = shared
        self._shown.pop(round - _ROUNDS_KEPT, None)
        self._scales[round] = self._scale
        self._scales.pop(round - _ROUNDS_KEPT, None)
        self._idle_seats.clear()
        node.notify_change()
        signer = signer_of(node)
        session = self._session(round, self._seat, signer.peer_id, signer.draw(_NONCE_BYTES).hex())
        encoding = self._encoding(round, self._seat)
        collector = Collector(session, self._size(encoding), signer.verifies)
        node.agree(words_schema(session.terms.ring, collector.size))
        try:
            with node.waiting(f"the sum of round {round + 1}", kind="models"):
                await self._await_trainings(node, round)
                self._check_own(round, await self._enlist(node, collector))
                return await self._add_up(node, collector, encoding, shared)
        except (AggregationAborted, RemoteProtocolError) as error:
            node.emit(AggregationFailed(round + 1, str(error)))
            return HoodSum(shared, frozenset(), 0.0)

    @property
    def _scale(self) -> float:
        """The factor by which the last training counts in our model, up to a constant that all sites share."""
        weight = self._training.weight
        if self._script is not None and self._script.hooks.traits.scales_changes:
            return weight
        return float(weight > 0)

    async def _await_trainings(self, node: Node, round: int) -> None:
        """In a script's course, wait until all neighbours have trained and are linked.

        A neighbour gives its keys only once in a round. If they were asked for now, any restart or broken link before
        the slowest one has trained would cost the sum.
        """
        if self._script is None:
            return

        def is_missing(seat: int) -> bool:
            return node.at(seat) is None or not self._pace.reached(seat, round)

        senders = self._schedule.at(round).senders(self._seat)
        self._script.tell_done(round)
        await self._script.wait_to_mix(lambda: filter(is_missing, senders))

    def _check_own(self, round: int, absent: tuple[int, ...]) -> None:
        """Raise AggregationAborted unless our sum may do without these seats.

        Raises CourseError if no sum was safe for a quarter of the course, two windows and `course.rejoin_seconds`.
        """
        since, self._refused_since = self._refused_since, None
        if len(absent) == len(self._schedule.at(round).senders(self._seat)):
            raise AggregationAborted("no neighbour takes part")
        if why := self._danger(absent):
            now, settings = asyncio.get_running_loop().time(), self._settings
            self._refused_since = first, began = since or (round, now)
            lasts = round - first >= max(settings.rounds / 4, 2 * self._spec.window)
            if lasts and now - began >= settings.rejoin_seconds:
                raise CourseError(
                    f"seat {self._seat} has got no sum since round {first + 1}: {why}; start the missing nodes again "
                    "and repeat this command, or begin a course with topology.family 'full' and nodes to spare"
                )
            raise AggregationAborted(why)
        if self._regroups:
            self._left_out.adding(absent, round, self._spec.window)

    def _danger(self, absent: tuple[int, ...]) -> str:
        """The reason why no pause makes sums without these seats safe; empty if there is none."""
        if not absent or not self._whole:
            return ""
        schedule: Any = self._schedule  # see check_sums
        if self._regroups and _hides(schedule, absent, self._spec.colluders, self._spec.window):
            return ""
        return f"sums without seat {' and '.join(map(str, absent))} could reveal models"

    async def _enlist(self, node: Node, collector: Collector) -> tuple[int, ...]:
        """Collect keys from neighbours that have trained in time. Reports the others, and returns their seats."""
        round = collector.session.round
        senders = self._schedule.at(round).senders(self._seat)
        missing: dict[int, Exception] = dict.fromkeys(senders, LinkError("it is not linked"))
        peers = {peer: seat for seat in senders if (peer := node.at(seat)) is not None}
        if self._script is not None:  # the time for those that have not trained is over
            missing |= dict.fromkeys(peers.values(), TimeoutError())
            peers = {peer: seat for peer, seat in peers.items() if self._pace.reached(seat, round)}
        asking = node.ask_all(peers, JoinSum(collector.session.nonce, round))
        with suppress(TimeoutError):
            async with asyncio.timeout(self._deadline), asking as replies:
                async for peer, keys in replies:
                    if not keys.keys:
                        missing[peers[peer]] = TimeoutError("it is in a later round, or its model is not finite")
                        continue
                    try:
                        collector.enlist(peer.id, AdvertisedKeys(peer.id, keys.keys, keys.signature))
                        del missing[peers[peer]]
                    except AggregationAborted as error:
                        missing[peers[peer]] = error
        missing |= {peers[peer]: failure for peer, failure in asking.failed.items()}
        missing |= {peers[peer]: TimeoutError() for peer in asking.waiting}
        for seat, reason in missing.items():
            node.emit(UpdateMissing.because(round + 1, f"seat {seat}", reason))
        return tuple(sorted(missing))

    async def _add_up(self, node: Node, collector: Collector, encoding: UpdateEncoding, own: Tensor) -> HoodSum:
        """Add up the models of all members.

        Raises AggregationAborted if the sum would hide nobody or a member is lost.
        """
        adverts = [(each.peer, each.keys, each.signature) for each in collector.close_list()]
        floors = self._admitting(node, receiver=node.id)
        floors.check(collector.roster)
        admit_neighbours(floors, collector.roster)
        peers = [node.peer(peer_id) for peer_id, _, _ in adverts]
        nonce, bits = collector.session.nonce, encoding.sum_bits
        async with node.ask_all(peers, MeasureExtents(nonce, list(range(len(peers))), adverts)) as measured:
            summands = [extents.summand async for _, extents in measured]
        _require_all(measured.failed)
        extents, cover = split_off_cover(summands, has_counts=collector.roster.finds_cover)
        ranges = total_ranges(extents, encoding.range_count)
        if self._packed:
            node.agree(_packed_schema(collector.size, bits))
        async with node.ask_all(peers, GiveMasked(nonce, ranges, cover)) as replies:
            async for peer, masked in replies:
                words = await offload(collector.size, self._words, masked.words, collector, bits)
                collector.add(peer.id, words, await digest(words), masked.signature)
        _require_all(replies.failed)
        total = collector.total()[-encoding.size(self._numel) :]
        total = sign_extended(total, bits) if self._packed else total
        mean = await offload(len(total), encoding.mean, total, len(peers), ranges)
        seats = frozenset(require_seat(peer, *self._neighbors) for peer in peers)
        idle = (peer for peer in peers if collector.roster[peer.id].is_idle)
        self._idle_seats = {require_seat(peer, *self._neighbors) for peer in idle}
        return HoodSum(await offload(len(own), _settled, mean, encoding, ranges, own), seats, mean.clipped, mean.weight)

    def _words(self, tensors: Tensors, collector: Collector, bits: int) -> Words:
        """Read a neighbour's masked integers. Raises RemoteProtocolError for an unexpected shape."""
        ring, size = collector.session.terms.ring, collector.size
        if not self._packed:
            return words_of(tensors, ring, size)
        if tensors.schema != _packed_schema(size, bits):
            raise RemoteProtocolError(f"received {tensors}; agreed are {size} packed integers of {bits} bits")
        return unpack(tensors["packed"], bits, size, ring)

    # -- the sums of our neighbours --------------------------------------------------------------------------------

    @JoinSum.handler
    async def join(self, request: JoinSum, peer: Peer) -> Keys:
        """Join a neighbour's session after training.

        This happens once per round, because two sums with the same model could reveal it.
        """
        seat, node = require_seat(peer, *self._neighbors), peer.node
        if not 0 <= request.round < self._settings.rounds:
            raise RemoteProtocolError(
                f"the sum of round {request.round + 1} was requested; the course has {self._settings.rounds} rounds"
            )
        graph = self._schedule.at(request.round)
        if self._seat not in graph.senders(seat):
            raise RemoteProtocolError(f"this node is not a neighbour of seat {seat} in round {request.round + 1}")
        self._pace.note(seat, request.round)
        node.notify_change()
        shared = await self._given(node, request.round)
        pledged = seat in self._pledged and self._pledged[seat].round >= request.round
        given = self._gave.get(seat, -1) >= request.round
        if shared is None or pledged or given or not is_finite(shared):
            return Keys(b"", "")
        self._record.begin(self._floors.sessions_per_hour)
        members = {member.id: other for other in graph.senders(seat) if (member := node.members.at(other)) is not None}
        session = self._session(request.round, seat, peer.id, request.session)
        floors = self._admitting(node, receiver=peer.id)
        scale = self._scales[request.round]
        needs_all = self._whole and not self._regroups
        party = Neighbour(session, signer_of(node), floors, members, whole=needs_all, scale=scale)
        addend = self._addend(shared, topology_weights(graph, seat))
        encoding = self._encoding(request.round, seat)
        measured = encoding.measurement(addend, signer_of(node).draw(SEED_BYTES))
        self._pledged[seat] = _Pledge(party, request.round, addend, encoding, measured, members, addend.weight * scale)
        return Keys(party.advert.keys, party.advert.signature)

    @MeasureExtents.handler
    async def measure(self, request: MeasureExtents, peer: Peer) -> MaskedExtents:
        with self._taking_part(peer, request.session) as (seat, pledge):
            pledge.party.join([AdvertisedKeys(*each) for each in request.adverts])
            if self._regroups:
                self._attend(seat, pledge)
            return MaskedExtents(pledge.party.measure(range(len(request.adverts)), *pledge.measured))

    @GiveMasked.handler
    async def give(self, request: GiveMasked, peer: Peer) -> Masked:
        with self._taking_part(peer, request.session) as (seat, pledge):
            party = pledge.party
            admit_update(peer.node, self._floors, pledge.weight, request.cover)
            party.fix_ranges(request.ranges)
            self._check_share(pledge, request.ranges)
            masks, binding = party.masks()
            words = await self._encoded(peer.node, pledge, request.ranges)
            await unhurried(masking(words, masks, binding))
            await self._give(seat, pledge.round)
            tensors = tensors_of(words)
            if self._packed:
                bits = pledge.encoding.sum_bits
                words = low_bits(words, bits)
                packed = await offload(len(words), pack, words, bits)
                tensors = Tensors(_packed_schema(len(words), bits), (packed.data.toreadonly(),))
            signature = party.sign(await digest(words))
            party.wipe()
            return Masked(tensors, signature)

    @contextmanager
    def _taking_part(self, peer: Peer, session: str) -> Iterator[tuple[int, _Pledge]]:
        """The seat of a receiver, and our part in its session. Any failure of the block ends that part."""
        seat = require_seat(peer, *self._neighbors)
        pledge = self._pledged.get(seat)
        if pledge is None or pledge.party.session.nonce != session:
            raise AggregationAborted("this node does not take part in this session")
        try:
            yield seat, pledge
        except BaseException as error:
            pledge.party.wipe()
            if isinstance(error, AggregationAborted):
                peer.node.emit(AggregationLeft.because(pledge.round + 1, error))
            raise

    def _check_share(self, pledge: _Pledge, ranges: bytes) -> None:
        """Raise AggregationAborted, and stop this node, if its rows would make a sum nearly its own model."""
        if not (self._by_rows and self._floors.forbids_dominance and pledge.weight):
            return
        # The total is blurred upwards. Without our own blurred part, it is the most that the others can have.
        blurred = float((pledge.measured.extents * pledge.measured.factors)[0])
        others = max(0.0, pledge.encoding.total_weight(ranges) - blurred)
        share = pledge.weight / (pledge.weight + others)
        if share >= MOST_SHARE:
            self._refusal = PolicyError(
                f"this site has at least {int(100 * share)} % of the rows in a neighbour's masked sum, which would "
                "nearly show its model; set course.weights to 'equal', or allow it with --unequal-sums",
                ("unequal_sums",),
            )
            raise AggregationAborted("this site has withdrawn its model")  # the neighbour is not told why

    def _addend(self, shared: Tensor, weights: Mapping[int, float]) -> WeightedVector:
        """Our model in a sum with these weights. Only unequal ones can tell its addends apart."""
        addend = WeightedVector(shared.numpy(), self._rows if self._by_rows else weights[self._seat])
        if not self._by_rows and len(set(weights.values())) == 1:
            return addend
        origin = self._learner.model.initial
        if isinstance(self._steps, PartialSharing):
            origin = self._steps.shared_part(origin)
        return addend._replace(origin=origin.numpy())

    def _attend(self, seat: int, pledge: _Pledge) -> None:
        """Note the seats that a neighbour's list leaves out. Raises AggregationAborted unless that is safe."""
        listed = {pledge.seats[peer] for peer in pledge.party.roster.peers}
        absent = tuple(sorted(set(self._schedule.at(pledge.round).senders(seat)) - listed))
        left_out = self._left_out.adding(absent, pledge.round, self._spec.window)
        if why := self._danger(absent):
            raise AggregationAborted(why)
        self._left_out = left_out

    async def _give(self, seat: int, round: int) -> None:
        """Record that a neighbour gets our model in its sum of this round. Raises AggregationAborted if that fails."""
        self._gave[seat] = round
        if self._durable.journal is None:
            return
        try:
            if self._left_out.first:
                await self._durable.journal.keep(JournalEntry.LEFT_OUT, {_LEFT_OUT: self.state()[_LEFT_OUT]})
            await self._durable.journal.keep(
                JournalEntry.SUMS, {str(seat): round for seat, round in self._gave.items()}
            )
        except JournalError as error:
            raise AggregationAborted(UNSAVED) from error

    async def _given(self, node: Node, round: int) -> Tensor | None:
        """The model that we contribute in a round, after training; None if we are in a later round."""
        while round not in self._shown and self._round <= round < self._stop:
            await node.change()
        return self._shown.get(round)

    async def _encoded(self, node: Node, pledge: _Pledge, ranges: bytes) -> Words:
        encoding, addend = pledge.encoding, pledge.addend
        if not (pledge.measured.extents <= encoding.tree.ranges(ranges)).all():
            raise AggregationAborted("the ranges of the sum are too small for this site's own vector")
        clipped, excess = await offload(self._numel if encoding.clip else 0, encoding.clipping, addend, ranges)
        self._cuts.clipping(node, pledge.round, encoding.clip, excess)
        label = self._label(encoding, ranges)
        words: Words = np.empty(len(label) + encoding.size(self._numel), dtype="<u4")
        words[: len(label)] = label
        secret = signer_of(node).draw(SEED_BYTES)
        await unhurried(encoding.encoding_steps(words[len(label) :], addend, ranges, secret, clipped))
        return words

    # -- shared parts ----------------------------------------------------------------------------------------------

    def _admitting(self, node: Node, receiver: str) -> SiteMinimums:
        """The conditions that every sum must meet, our own and those of others."""
        return replace(self._floors, admits=node.transport.admits, server=receiver)

    def _session(self, round: int, seat: int, receiver: str, nonce: str) -> AggregationSession:
        """The session in which the node in this seat receives a sum."""
        weights = topology_weights(self._schedule.at(round), seat)
        terms = self._encoding(round, seat), self._schema
        return neighbourhood_session(self._run, round, receiver, nonce, weights, terms)

    def _encoding(self, round: int, seat: int) -> UpdateEncoding:
        """The encoding of the sum that the node in this seat receives."""
        members = len(self._schedule.at(round).senders(seat))
        whole = 0.0 if self._by_rows else 1.0  # the graph's weights add up to one, and rows to the sum's own total
        return UpdateEncoding(self._spans, members, self._bits, self._spec.clip, clip_weight=whole, may_be_packed=True)

    def _label(self, encoding: UpdateEncoding, ranges: bytes) -> Words:
        """The words before those of a model. Packed words have no room for a label."""
        return np.empty(0, "<u4") if self._packed else label_of(encoding, ranges)

    def _size(self, encoding: UpdateEncoding) -> int:
        return len(self._label(encoding, bytes(2 * encoding.range_count))) + encoding.size(self._numel)


def _settled(mean: Mean, encoding: UpdateEncoding, ranges: bytes, own: Tensor) -> Tensor:
    """The neighbours' mean, with the node's own number wherever the two differ only by rounding.

    So an entry that is equal at all nodes keeps its bits. With few bits, this would swallow real differences.
    """
    if not encoding.bits:
        for places, error in encoding.errors(ranges, mean.weight):
            theirs, ours = mean.vector[places], own.numpy()[places]
            np.copyto(theirs, ours, where=np.abs(theirs - ours) <= error + _FLOAT_ERROR * np.abs(ours))
    return torch.from_numpy(mean.vector)


def _require_all(failed: Mapping[Peer, Exception]) -> None:
    for peer, failure in failed.items():
        raise AggregationAborted(f"{peer.label} has left the session: {failure}") from failure


def _packed_schema(size: int, bits: int) -> Schema:
    return (TensorSpec("packed", "u8", (packed_bytes(size, bits),)),)


def check_sums(settings: Any, topology: Schedule) -> None:
    """Raise ConfigError if sums over neighbours would reveal the model of one of them."""
    schedule: Any = topology  # which is frozen, and so can be looked up
    _refuse_leaks(schedule, settings.rounds, settings.secagg.colluders, settings.secagg.window)


@lru_cache(maxsize=64)
def _hides(schedule: Schedule, absent: tuple[int, ...], colluders: int, window: int) -> bool:
    """Whether the sums of a fixed graph without these seats pass the check that the whole graph has passed."""
    try:
        refuse_exposure([without(mixing_matrix(schedule.at(0)), absent)] * window, colluders, window)
    except ConfigError:
        return False
    return True


@lru_cache(maxsize=8)
def _refuse_leaks(schedule: Schedule, rounds: int, colluders: int, window: int) -> None:
    """Raise ConfigError unless the sums hide every node in all rounds.

    Cached, because all seats of a process ask the same.
    """
    distinct = rounds if schedule.period is None else min(rounds, schedule.period + window - 1)
    refuse_exposure([mixing_matrix(schedule.at(round)) for round in range(distinct)], colluders, window)
